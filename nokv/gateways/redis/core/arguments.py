"""Arguments that many commands share, with the error texts that clients of Redis expect. Pure."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import to_float, to_integer
from nokv.gateways.redis.storage.layout import DATABASES

INT_MAX = (1 << 63) - 1
INT_MIN = -(1 << 63)
NOT_A_FLOAT = "ERR value is not a valid float"


def syntax_error() -> CommandError:
    return CommandError("ERR syntax error")


def integer(word: bytes, message: str = "", low: int = INT_MIN, high: int = INT_MAX) -> int:
    """Parse an integer from `low` to `high`. `message` replaces the usual errors."""
    value = to_integer(word)
    if value is None:
        raise CommandError(f"ERR {message or 'value is not an integer or out of range'}")
    if not low <= value <= high:
        raise CommandError(f"ERR {message or f'value is out of range, value must between {low} and {high}'}")
    return value


def natural(word: bytes) -> int:
    """Parse an integer that is not negative."""
    return integer(word, "value is out of range, must be positive", low=0)


def int32(word: bytes, message: str = "") -> int:
    return integer(word, message, -(1 << 31), (1 << 31) - 1)


def database(number: int) -> int:
    """Return `number` if it is the index of a database, and otherwise raise CommandError."""
    if not 0 <= number < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return number


def double(word: bytes, message: str = NOT_A_FLOAT) -> float:
    value = to_float(word)
    if value is None:
        raise CommandError(message)
    return value


def timeout_ms(seconds: bytes) -> int:
    """Parse the timeout of a blocking command. As in Redis, one that is too large counts as negative."""
    value = double(seconds, "ERR timeout is not a float or out of range") * 1000
    if not -1 < value <= INT_MAX:
        raise CommandError("ERR timeout is negative")
    return math.ceil(value)


def choice(word: bytes, *allowed: bytes) -> int:
    """Return the index of the word among the allowed ones, or raise a syntax error."""
    if word.upper() not in allowed:
        raise syntax_error()
    return allowed.index(word.upper())


def options(
    words: Sequence[bytes], known: Mapping[bytes, int], unknown_error: Callable[[bytes], str] | None = None
) -> Iterator[tuple[bytes, Sequence[bytes]]]:
    """Yield each option in upper case, with its values. `known` says how many values each takes.

    A word that is unknown or lacks its values is a syntax error, or has the error text `unknown_error(word)`.
    """
    at = 0
    while at < len(words):
        name = words[at].upper()
        if name not in known or at + known[name] >= len(words):
            raise CommandError(unknown_error(words[at])) if unknown_error else syntax_error()
        values = words[at + 1 : at + 1 + known[name]]
        at += 1 + len(values)
        yield name, values


def multi_pop(words: Sequence[bytes], *ends: bytes) -> tuple[Sequence[bytes], bool, int]:
    """Parse `numkeys key [key ...] END [COUNT count]` into the keys, whether END is `ends[1]`, and the count."""
    key_count = integer(words[0], "numkeys should be greater than 0", low=1)
    end_at = 1 + key_count  # the position of END, after `numkeys` and the keys
    if end_at >= len(words):
        raise syntax_error()
    is_second_end = bool(choice(words[end_at], *ends))
    count = 0  # It stays 0 until COUNT is given, which is allowed only once.
    for _, (value,) in options(words[end_at + 1 :], {b"COUNT": 1}):
        if count:
            raise syntax_error()
        count = integer(value, "count should be greater than 0", low=1)
    return words[1:end_at], is_second_end, count or 1
