"""Strings and counters. The most frequent commands are compiled in `nokv/_ext/redis/strings.pyx`. Pure."""

from nokv._ext.redis import strings
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import add_floats
from nokv.gateways.redis.core.arguments import NOT_A_FLOAT, integer, options, syntax_error
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.table import Family, wrong_arity
from nokv.gateways.redis.storage.layout import STRING

family = Family("string")

_EXPIRY_USAGE = "EX seconds|PX milliseconds|EXAT unix-seconds|PXAT unix-milliseconds"
_GETEX_OPTIONS = {b"EX": 1, b"PX": 1, b"EXAT": 1, b"PXAT": 1, b"PERSIST": 0}
_NO_EXPIRY = 0

family.reads("GET key")(strings.get)
family.reads("MGET key [key ...]")(strings.mget)
family.writes(f"SET key value [NX|XX] [GET] [{_EXPIRY_USAGE}|KEEPTTL]")(strings.set_)
family.writes("SETEX key seconds value")(strings.setex)
family.writes("INCR key")(strings.incrby)
family.writes("DECR key")(strings.decrby)
family.writes("INCRBY key increment")(strings.incrby)
family.writes("DECRBY key decrement")(strings.decrby)


@family.writes("SETNX key value")
def setnx(call: Call, key: bytes, value: bytes) -> Reply:
    return strings.set_(call, key, value, b"NX") is not None


@family.writes("PSETEX key milliseconds value")
def psetex(call: Call, key: bytes, time: bytes, value: bytes) -> Reply:
    return strings.set_(call, key, value, b"PX", time)


@family.writes("GETSET key value")
def getset(call: Call, key: bytes, value: bytes) -> Reply:
    return strings.set_(call, key, value, b"GET")


@family.writes("GETDEL key")
def getdel(call: Call, key: bytes) -> Reply:
    if (entry := call.find(key, STRING)) is None:
        return None
    value = strings.read(call, entry)
    call.delete(entry)
    return value


@family.writes(f"GETEX key [{_EXPIRY_USAGE}|PERSIST]")
def getex(call: Call, key: bytes, *words: bytes) -> Reply:
    if len(given := dict(options(words, _GETEX_OPTIONS))) > 1:
        raise syntax_error()
    if (entry := call.find(key, STRING)) is None:
        return None
    value = strings.read(call, entry)
    for unit, time in given.items():  # There is at most one option. PERSIST is the one without a time.
        if time:
            call.expire(entry, strings.expiry_of(call, unit, time[0]))
        else:
            call.persist(entry)
    return value


@family.writes("MSET key value [key value ...]", only_new=False)
@family.writes("MSETNX key value [key value ...]", only_new=True)
def mset(call: Call, *words: bytes, only_new: bool) -> Reply:
    if len(words) % 2:
        raise wrong_arity(call.command.name)
    if only_new and any(map(call.find, words[::2])):
        return 0
    for key, value in zip(words[::2], words[1::2], strict=True):
        strings.store(call, key, call.find(key), value, _NO_EXPIRY, b"set")
    return 1 if only_new else OK


@family.reads("STRLEN key")
def strlen(call: Call, key: bytes) -> Reply:
    return call.size(key, STRING)


@family.writes("APPEND key value")
def append(call: Call, key: bytes, value: bytes) -> Reply:
    entry = call.open(key, STRING)
    strings.write(call, entry, entry.size, value)
    call.save(entry, b"append")
    return entry.size


@family.reads("GETRANGE key start end")
@family.reads("SUBSTR key start end")
def getrange(call: Call, key: bytes, first: bytes, last: bytes) -> Reply:
    start, end = integer(first), integer(last)
    entry = call.open(key, STRING)
    # As in Redis, reversed negative indexes give nothing, even if both are before the string.
    return b"" if end < start < 0 else strings.read(call, entry, *clamped(start, end, entry.size))


@family.writes("SETRANGE key offset value")
def setrange(call: Call, key: bytes, offset: bytes, value: bytes) -> Reply:
    if (start := integer(offset)) < 0:
        raise CommandError("ERR offset is out of range")
    entry = call.open(key, STRING)
    if value:
        strings.write(call, entry, start, value)
        call.save(entry, b"setrange")
    return entry.size


@family.writes("INCRBYFLOAT key increment")
def incrbyfloat(call: Call, key: bytes, amount: bytes) -> Reply:
    old = call.find(key, STRING)
    total = float_sum(old.value if old else b"0", amount, NOT_A_FLOAT)
    strings.store(call, key, old, total, old.expires_ms if old else 0, b"incrbyfloat")
    return total


def float_sum(left: bytes, right: bytes, not_a_float: str) -> bytes:
    """Add two numbers that are given as text. `not_a_float` is the error for a text that is no number."""
    total = add_floats(left, right)  # It is None if a text is no number, and empty if the sum is not finite.
    if not total:
        raise CommandError(not_a_float if total is None else "ERR increment would produce NaN or Infinity")
    return total


def clamped(start: int, end: int, size: int) -> tuple[int, int]:
    """Return the slice for two inclusive indexes of a string. An end before the first byte means the first byte."""
    start, end = (max(index + size, 0) if index < 0 else index for index in (start, end))
    return start, min(end + 1, size)
