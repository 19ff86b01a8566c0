"""Hash fields that expire, as in Redis 7.4 and 8. Pure."""

from collections.abc import Sequence

from nokv._ext.redis.containers import FIELDS, hash_put
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.commands.keys import may_expire
from nokv.gateways.redis.core.arguments import integer, options, syntax_error
from nokv.gateways.redis.core.call import Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.field_expiry import expiries, remove_field, set_expiry
from nokv.gateways.redis.storage.layout import EXPIRING_FIELDS_VERSION, HASH

family = Family("hash")

EXPIRY_MS_MAX = (1 << 46) - 1
NO_FIELD, NO_EXPIRY, REFUSED, CHANGED, DELETED = -2, -1, 0, 1, 2  # what a reply says about each field
_FIELDS = "FIELDS numfields field [field ...]"
_UNITS = dict.fromkeys((b"EX", b"PX", b"EXAT", b"PXAT"), 1)
_EXPIRY = "EX seconds|PX milliseconds|EXAT unix-seconds|PXAT unix-milliseconds"


@family.writes(f"HEXPIRE key seconds [NX|XX|GT|LT] {_FIELDS}", unit=b"EX")
@family.writes(f"HPEXPIRE key milliseconds [NX|XX|GT|LT] {_FIELDS}", unit=b"PX")
@family.writes(f"HEXPIREAT key unix-seconds [NX|XX|GT|LT] {_FIELDS}", unit=b"EXAT")
@family.writes(f"HPEXPIREAT key unix-milliseconds [NX|XX|GT|LT] {_FIELDS}", unit=b"PXAT")
def hexpire(call: Call, key: bytes, time: bytes, *words: bytes, unit: bytes) -> Reply:
    entry, at_ms = call.open(key, HASH), _time(call, unit, time)
    given, fields = _arguments(words, dict.fromkeys((b"NX", b"XX", b"GT", b"LT"), 0))
    if len(given) > 1:
        raise CommandError("ERR Multiple condition flags specified")
    return _change(call, entry, fields, at_ms, condition=next(iter(given), b""))


@family.writes(f"HPERSIST key {_FIELDS}")
def hpersist(call: Call, key: bytes, *words: bytes) -> Reply:
    entry = call.open(key, HASH)
    _, fields = _arguments(words, {})
    return _change(call, entry, fields, at_ms=None)


@family.reads(f"HTTL key {_FIELDS}", unit_ms=1000, relative=True)
@family.reads(f"HPTTL key {_FIELDS}", unit_ms=1, relative=True)
@family.reads(f"HEXPIRETIME key {_FIELDS}", unit_ms=1000, relative=False)
@family.reads(f"HPEXPIRETIME key {_FIELDS}", unit_ms=1, relative=False)
def httl(call: Call, key: bytes, *words: bytes, unit_ms: int, relative: bool) -> Reply:
    def time_of(at_ms: int) -> int:
        ms = at_ms - call.now_ms if relative else at_ms
        return (ms + unit_ms - 1) // unit_ms if at_ms else NO_EXPIRY  # Unlike TTL, Redis rounds this up.

    entry = call.open(key, HASH)
    _, fields = _arguments(words, {})
    values, times = call.lookup(entry, FIELDS, fields), expiries(call, entry, fields)
    return [NO_FIELD if value is None else time_of(at_ms) for value, at_ms in zip(values, times, strict=True)]


@family.writes(f"HGETDEL key {_FIELDS}")
def hgetdel(call: Call, key: bytes, *words: bytes) -> Reply:
    entry = call.open(key, HASH)
    _, fields = _arguments(words, {})
    found = call.present(entry, FIELDS, fields)
    for field in found:
        remove_field(call, entry, field)
    if found:
        call.save(entry, b"hdel")
    return [found.pop(field, None) for field in fields]  # A field that is named twice is gone the second time.


@family.writes(f"HGETEX key [{_EXPIRY}|PERSIST] {_FIELDS}")
def hgetex(call: Call, key: bytes, *words: bytes) -> Reply:
    entry = call.open(key, HASH)
    given, fields = _arguments(words, _UNITS | {b"PERSIST": 0})
    if len(given) > 1:
        raise CommandError("ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified")
    values = call.lookup(entry, FIELDS, fields)
    for unit, time in given.items():  # There is at most one option. PERSIST is the one without a time.
        _change(call, entry, fields, at_ms=_time(call, unit, time[0]) if time else None)
    return values


@family.writes(f"HSETEX key [FNX|FXX] [{_EXPIRY}|KEEPTTL] FIELDS numfields field value [field value ...]")
def hsetex(call: Call, key: bytes, *words: bytes) -> Reply:
    given, pairs = _arguments(words, _UNITS | {b"FNX": 0, b"FXX": 0, b"KEEPTTL": 0}, width=2)
    expiry_options = given.keys() - {b"FNX", b"FXX"}
    if len(expiry_options) > 1 or given.keys() >= {b"FNX", b"FXX"}:
        raise syntax_error()
    times = [_time(call, unit, time[0]) for unit, time in given.items() if time]
    entry = call.open(key, HASH)

    # FXX requires that all of the fields exist, and FNX that none does.
    fields = pairs[::2]
    values = call.lookup(entry, FIELDS, fields)
    if (b"FXX" in given and None in values) or (b"FNX" in given and values.count(None) < len(values)):
        return 0

    keeps_expiries = b"KEEPTTL" in given
    hash_put(call, entry, tuple(pairs), keeps_expiries)
    call.save(entry, b"hset")
    for at_ms in times:
        _change(call, entry, fields, at_ms)
    return 1


def _arguments(
    words: Sequence[bytes], known: dict[bytes, int], width: int = 1
) -> tuple[dict[bytes, Sequence[bytes]], Sequence[bytes]]:
    """Return the options before FIELDS, and the words after its count. Each field has `width` of these words."""
    at = next((at for at, word in enumerate(words[:-1]) if word.upper() == b"FIELDS"), None)
    if at is None:
        raise CommandError("ERR Mandatory argument FIELDS is missing or not at the right position")
    given = dict(options(words[:at], known))
    count = integer(words[at + 1], "Parameter `numFields` should be greater than 0", low=1)
    field_words = words[at + 2 :]
    if count * width != len(field_words):
        raise CommandError("ERR The `numfields` parameter must match the number of arguments")
    return given, field_words


def _time(call: Call, unit: bytes, word: bytes) -> int:
    """Return the Unix time in milliseconds that the option EX, PX, EXAT or PXAT names."""
    if (count := integer(word)) < 0:
        raise CommandError("ERR invalid expire time, must be >= 0")
    unit_ms = 1000 if unit.startswith(b"EX") else 1
    from_ms = 0 if unit.endswith(b"AT") else call.now_ms
    at_ms = from_ms + count * unit_ms
    if at_ms > EXPIRY_MS_MAX:
        raise CommandError(f"ERR invalid expire time in '{call.command.name}' command")
    return at_ms


def _change(call: Call, entry: Entry, fields: Sequence[bytes], at_ms: int | None, condition: bytes = b"") -> list[int]:
    """Make fields expire at `at_ms`, or never if it is None. Return one of the codes above for each."""
    existing, codes = call.present(entry, FIELDS, fields), []
    expiries(call, entry, fields)  # a cluster is asked for all of them at once
    for field in fields:
        (old,) = expiries(call, entry, [field])
        if field not in existing:
            codes.append(NO_FIELD)
        elif at_ms is None:
            set_expiry(call, entry, field, 0)
            codes.append(CHANGED if old else NO_EXPIRY)
        elif condition and not may_expire(condition, old, at_ms):
            codes.append(REFUSED)
        elif at_ms <= call.now_ms:
            remove_field(call, entry, field)
            del existing[field]
            codes.append(DELETED)
        else:
            call.require_version(EXPIRING_FIELDS_VERSION)
            set_expiry(call, entry, field, at_ms)
            codes.append(CHANGED)
    if DELETED in codes:
        call.save(entry, b"hdel")
    elif CHANGED in codes:
        call.save(entry, b"hpersist" if at_ms is None else b"hexpire")
    return codes
