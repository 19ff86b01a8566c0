"""Shows keys as the values that programs wrote, and parses that notation. Pure.

    ("ada", 450)            a key of several parts, or its first parts (docs/internals/formats/typed.md)
    UUID("6f1c1f0e-...")    a UUID, alone or as a part; likewise date("2026-03-01") and datetime("2026-03-01T14:30:00")
    (None, Decimal("1.5"))  these two kinds of parts are parsed, but only a declaration makes them recognizable
    int(450)                a key of `typed(key=int)`
    cache("ns", "key")      an entry of a cache; cache("ns/c") is any of its other rows, by the bytes after their mark
    redis(0, "key")         a key of the Redis server, after its space; redis("!") is any of its other rows

A *mark* is the prefix with which all rows of a cache, or of the Redis server, begin. A *space* is the number that
stands for a Redis database in its rows.

Without a declaration, the types are recognized from the bytes. Printable text always stays text. Other
bytes may match by chance, which does no harm, because `parse_typed` gives the same bytes back. Nothing is evaluated or
unpickled, and no result contains a control character.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime
from typing import Any

from nokv._ext.typed.parts import Part, Parts, leading_parts
from nokv.api.codecs import key_codec
from nokv.api.hidden import RECORDS_FAMILY, split_own_key
from nokv.api.literal import format_literal, parse_literal, printable, quote_bytes, quote_text
from nokv.cluster.keyspace import CATALOG_KEY, PLAIN, PREFIX_BYTES, RESERVED, in_area
from nokv.errors import UsageError

CACHE_MARK = b"\xffcache\xc1\x02"
REDIS_MARK = b"\xffR"
_INT_HEADS = (0x7F, 0x80)
"""The first bytes of the integers below 2^56. Eight bytes that begin differently are more likely something else."""

# These patterns are compiled on first use, because most commands never see a typed key.
_UUID = r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
# A string is in double quotes with backslash escapes, or in single quotes without any.
_STRING = r"""(?:"(?:[^"\\]|\\.)*+"|'[^'\\]*+')"""
_CALL = rf"(?:UUID|Decimal|datetime|date)\({_STRING}\)"
_NUMBER = r"-?inf|-?[0-9]++(?:\.[0-9]++)?(?:e[-+]?[0-9]++)?"
_PART = rf"(?:{_CALL}|{_UUID}|b?{_STRING}|True|False|None|{_NUMBER})"
_PART_LIST = rf"\(\s*+{_PART}(?:\s*+,\s*+{_PART})*+\s*+,?\s*+\)"  # in parentheses, with an optional trailing comma
_TYPED = rf"{_CALL}|(?:int|cache|redis)?{_PART_LIST}"
_BEGINNINGS = ("(", "UUID(", "Decimal(", "date(", "datetime(", "int(", "cache(", "redis(")
_CACHE_ENTRY = rb"(?s)([^/]*)/es(.*)"  # after the mark: the namespace and the key
_REDIS_KEY = rb"(?s)d(.{4})k(.*)"  # after the mark: the space and the key
_TO_STRONG_SEPARATOR = rb".[^:/|#\x00-\x1f]*+[:/|#\0]"
_TO_WEAK_SEPARATOR = rb".[^-_. \x00-\x1f]*+[-_. ]"
_WORD = rb"(?s)%b|%b|[A-Za-z]++" % (_TO_STRONG_SEPARATOR, _TO_WEAK_SEPARATOR)
"""Text up to a strong separator such as `:`, or else up to a weak one such as `-`, or else a run of letters."""


def format_key(key: bytes, *, limit: int = 0) -> str:
    """Return `key` as a typed value if it is one, and otherwise as a literal. `limit` cuts a key with more bytes."""
    typed = typed_text(key)
    if typed is not None:
        # The notation is longer than its bytes, so it gets two characters for each byte of the limit.
        if limit and len(key) > limit and len(typed) > 2 * limit:
            return f"{typed[: 2 * limit]}... ({len(key):,} bytes)"
        return typed
    literal = format_literal(key, limit=limit)
    # Text that looks like a typed key is quoted, so that it parses as text again.
    return f'"{literal}"' if typed_end(literal) == len(literal) else literal


def format_raw_key(raw: bytes, names: Mapping[int, str], *, limit: int = 0) -> str:
    """Format a raw key of a cluster, such as a region's bound. A key in a family follows its name: `orders: int(7)`.

    `names` maps family ids to names. A family that it lacks is shown by its id."""
    if not in_area(raw):
        return format_key(PLAIN.unwrap(raw), limit=limit)
    if raw.startswith(CATALOG_KEY):
        return "(the catalog of families)"
    # A split may have shortened a bound to a part of the id.
    family_id = int.from_bytes(raw[:PREFIX_BYTES].ljust(PREFIX_BYTES, b"\0")[len(RESERVED) :])
    name, key = family_and_key(names.get(family_id, f"family {family_id}"), raw[PREFIX_BYTES:])
    return f"{printable(name)}: {format_key(key, limit=limit)}"


def family_and_key(family: str, key: bytes) -> tuple[str, bytes]:
    """Return both as they are shown to a user. A row of the hidden family is shown by its purpose."""
    if family != RECORDS_FAMILY:
        return family, key
    owner, rest = split_own_key(key)
    # The first byte of any other row says what it notes about the family whose name follows.
    return ("(the declarations)", key[1:]) if owner is None else (f"(the indexes of {owner})", rest)


def is_text(data: bytes) -> bool:
    """Return True if `data` is printable UTF-8."""
    return data.decode("utf-8", "surrogateescape").isprintable()


def owner_of(key: bytes) -> tuple[str, str] | None:
    """Return the part of NoKV that keeps this row in its own format and the tool that changes it, or None."""
    if key.startswith(REDIS_MARK):
        return "the Redis server", "redis-cli with `nokv redis`"
    return ("a cache", "nokv.Cache in Python") if key.startswith(CACHE_MARK) else None


def typed_text(key: bytes) -> str | None:
    """Return `key` in the notation of this module, or None if it is text or other bytes."""
    if is_text(key):
        return None

    # The rows of caches and of the Redis server. The two groups of each pattern are the namespace or space and the key.
    if key.startswith(CACHE_MARK):
        row = key[len(CACHE_MARK) :]
        entry = re.fullmatch(_CACHE_ENTRY, row)
        return f"cache({_string(entry[1])}, {_string(entry[2])})" if entry else f"cache({_string(row)})"
    if key.startswith(REDIS_MARK):
        row = key[len(REDIS_MARK) :]
        head = re.fullmatch(_REDIS_KEY, row)
        return f"redis({int.from_bytes(head[1])}, {_string(head[2])})" if head else f"redis({_string(row)})"

    # The keys of typed databases: a plain integer, or parts that make up the whole key.
    if len(key) == 8 and key[0] in _INT_HEADS:
        return f"int({key_codec(int).decode(key)})"
    parts = leading_parts(key)
    parsed_bytes = max((end for _, end in parts), default=0)
    if not parts or parsed_bytes != len(key):
        return None
    # A single UUID or date stands alone. Any other single part is written as a tuple of one.
    text = tuple_text([part for part, _ in parts])
    return text[len("(") : -len(",)")] if len(parts) == 1 and text.endswith("),)") else text


def tuple_text(parts: Sequence[object]) -> str:
    """Return the notation of a key with these parts, or of the first parts of one."""
    return f"({', '.join(map(_part_text, parts))}{',' * (len(parts) == 1)})"


def _string(data: bytes) -> str:
    try:
        return quote_text(data.decode())
    except UnicodeDecodeError:
        return quote_bytes(data)


def _part_text(part: object) -> str:
    if isinstance(part, str):
        return quote_text(part)
    if isinstance(part, bytes):
        return quote_bytes(part)
    if isinstance(part, date):
        return f'{type(part).__name__}("{part.isoformat()}")'
    return repr(part) if isinstance(part, int | float | None) else f'{type(part).__name__}("{part}")'


def next_prefix(key: bytes, known: int) -> bytes:
    """Return the shortest natural prefix of `key` that has more than `known` bytes, or else the whole key.

    Such a prefix ends after a part of a typed key, or after a separator such as `:` or `/` in text."""
    # After a mark, skip the namespace or space: group 2 of each pattern is the user's own key.
    for mark, pattern in ((CACHE_MARK, _CACHE_ENTRY), (REDIS_MARK, _REDIS_KEY)):
        if key.startswith(mark):
            if known < len(mark):
                return mark
            if named := re.compile(pattern).match(key, len(mark)):
                known = max(known, named.start(2))
            break
    else:  # The key has no mark.
        if typed_text(key) is not None:
            return next((key[:end] for _, end in leading_parts(key) if end > known), key)

    # Extend the prefix by one word, or by one byte if no word begins here.
    word = re.compile(_WORD).match(key, known)
    return key[: word.end() if word else known + 1]


def is_uuid(text: str) -> bool:
    """Return True if `text` is a UUID in its usual form, with four hyphens."""
    return len(text) == 36 and re.fullmatch(_UUID, text) is not None


def begins_typed(text: str) -> bool:
    """Return True if `text` begins as a typed key does."""
    return text.startswith(_BEGINNINGS)


def typed_end(line: str, start: int = 0) -> int | None:
    """Return the end of the typed key that begins at `start`, or None if none begins there."""
    match = re.compile(_TYPED).match(line, start) if line.startswith(_BEGINNINGS, start) else None
    return match.end() if match else None


def parse_typed(text: str) -> bytes | None:
    """Return the key that `text` stands for, or None if it is not in the notation of this module.

    Raise UsageError if it is, but has an impossible value, such as a thirteenth month."""
    if typed_end(text) != len(text):
        return None
    try:
        name, _, _ = text.partition("(")
        return _encode(name, [_parse_part(part) for part in re.findall(_PART, text)])
    except (ValueError, ArithmeticError) as error:
        raise UsageError(f"{text[:80]!r} is not a valid key: {error}") from None


def spelled_parts(text: str) -> list[bytes | None] | None:
    """Return the spelling of each part of a typed key, without its quotes and its type, for a declaration to convert.

    The part `None` has no spelling. Return None if `text` is no typed key."""
    if typed_end(text) != len(text) or text.startswith(("cache", "redis")):
        return None
    return [None if part == "None" else _spelling(part) for part in re.findall(_PART, text)]


def _spelling(part: str) -> bytes:
    if part.endswith(")"):
        _, _, part = part[:-1].partition("(")
    if part.endswith("'"):
        return part.removeprefix("b")[1:-1].encode("utf-8", "surrogateescape")
    return parse_literal(part) if part.endswith('"') else part.encode()


def unfinished_prefix(text: str) -> bytes:
    """Return a prefix of all keys that begin with this unfinished notation, such as `("ada", UUID("6f`."""
    name, _, _ = text.partition("(")
    if name in ("cache", "redis"):
        # Close the text if it has reached its second part, so that it parses as a key.
        endings = ('")', ")") if "," in text else ()
        whole = next((text + end for end in endings if typed_end(text + end) and text[-1] not in ", "), "")
        return parse_typed(whole) or (CACHE_MARK if name == "cache" else REDIS_MARK)

    # Match the opening parenthesis and the parts that a comma has ended, or else the empty string.
    finished = re.match(rf"\((?:\s*{_PART}\s*,)*\s*|", text)
    assert finished is not None, "the pattern matches the empty string"
    prefix = parse_typed(finished[0] + ")") or b""
    last_part = text[finished.end() :]

    # An unfinished UUID or string adds its tag (u or s) and the bytes that have been typed so far: the complete pairs
    # of digits of a UUID, or the text of a string up to its first escape.
    if digits := re.match(r'UUID\("?((?:[0-9a-f]{2}-?)*)', last_part):
        return prefix + b"u" + bytes.fromhex(digits[1].replace("-", ""))
    if letters := re.match(r'"([^"\\]*)', last_part):
        return prefix + b"s" + letters[1].encode("utf-8", "surrogateescape")
    return prefix


def _encode(name: str, parts: list[Any]) -> bytes:
    """Return the key with these parts. `name` is the word before the parenthesis, which is empty for a tuple."""
    if name not in ("int", "cache", "redis"):
        return Parts([Part(int, is_optional=True) if part is None else type(part) for part in parts]).encode(parts)
    match name, [part.encode() if isinstance(part, str) else part for part in parts]:
        case "int", [int(number)]:
            return key_codec(int).encode(number)
        case "cache", [bytes(namespace), bytes(key)]:
            return CACHE_MARK + namespace + b"/es" + key
        case "redis", [int(space), bytes(key)]:
            return REDIS_MARK + b"d" + space.to_bytes(4) + b"k" + key
        case "cache" | "redis", [bytes(rest)]:
            return (CACHE_MARK if name == "cache" else REDIS_MARK) + rest
    raise ValueError('the forms are int(450), cache("namespace", "key") and redis(0, "key")')


def _parse_part(text: str) -> Any:
    """Return the Python value of a text that matches `_PART`."""
    from decimal import Decimal
    from uuid import UUID

    if is_uuid(text):
        return UUID(text)
    if text.endswith(")"):
        name, _, argument = text[:-1].partition("(")
        parsers: dict[str, Callable[[str], object]] = {
            "UUID": UUID,
            "Decimal": Decimal,
            "date": date.fromisoformat,
            "datetime": datetime.fromisoformat,
        }
        return parsers[name](_parse_part(argument))
    if text.endswith(('"', "'")):
        return _spelling(text) if text.startswith("b") else _spelling(text).decode()
    if text in ("True", "False", "None"):
        return None if text == "None" else text == "True"
    return int(text) if text.lstrip("-").isdigit() else float(text)
