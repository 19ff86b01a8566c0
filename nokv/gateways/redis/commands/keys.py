"""Commands for keys of any type, and for whole databases. Pure.

A key is stored as a *head*, the row with its type, size and expiry, and as further rows for the members of a
collection. A *space* is the set of rows that one database uses at present.
"""

from nokv._ext.redis import strings
from nokv._ext.redis.heads import Entry, decode_head
from nokv._ext.redis.ranks import Ranked
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.text import matches, to_integer
from nokv.gateways.redis.commands.cursors import Page, literal_prefix, parse_cursor
from nokv.gateways.redis.commands.draws import random_row
from nokv.gateways.redis.commands.sets import INTSET_MEMBERS_MAX
from nokv.gateways.redis.core.arguments import INT_MAX, INT_MIN, choice, database, int32, integer, options, syntax_error
from nokv.gateways.redis.core.call import OK, OVERDUE_MAX, Call, Reply
from nokv.gateways.redis.core.table import Family, quoted
from nokv.gateways.redis.storage.layout import DATABASES, HASH, LIST, SET, STREAM, STRING, SWAPS, TYPE_NAMES, span
from nokv.gateways.redis.storage.sizes import estimated_bytes

family = Family("generic")
server_family = Family("server")

_SAME = "ERR source and destination objects are the same"

# The sizes up to which Redis, with its default settings, uses the compact encoding of each type.
_EMBSTR_BYTES_MAX = 44
_LISTPACK_FIELDS_MAX = 512
_LISTPACK_MEMBERS_MAX = 128

family.writes("DEL key [key ...]")(strings.delete)
family.writes("UNLINK key [key ...]")(strings.delete)
family.reads("EXISTS key [key ...]")(strings.exists)
family.reads("TOUCH key [key ...]")(strings.exists)


@family.reads("TYPE key")
def type_(call: Call, key: bytes) -> Reply:
    entry = call.find(key)
    return TYPE_NAMES[entry.kind] if entry else "none"


@family.writes("EXPIRE key seconds [NX|XX|GT|LT]", unit_ms=1000, relative=True)
@family.writes("PEXPIRE key milliseconds [NX|XX|GT|LT]", unit_ms=1, relative=True)
@family.writes("EXPIREAT key unix-seconds [NX|XX|GT|LT]", unit_ms=1000, relative=False)
@family.writes("PEXPIREAT key unix-milliseconds [NX|XX|GT|LT]", unit_ms=1, relative=False)
def expire(call: Call, key: bytes, time: bytes, *words: bytes, unit_ms: int, relative: bool) -> Reply:
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {quoted(word)}")
    given = set(map(bytes.upper, words))
    if b"NX" in given and len(given) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if given >= {b"GT", b"LT"}:
        raise CommandError("ERR GT and LT options at the same time are not compatible")

    ms = integer(time) * unit_ms
    at_ms = call.now_ms + ms if relative else ms
    if ms < INT_MIN or at_ms > INT_MAX:
        raise CommandError(f"ERR invalid expire time in '{call.command.name}' command")
    if (entry := call.find(key)) is None:
        return 0
    for condition in given:
        if not may_expire(condition, entry.expires_ms, at_ms):
            return 0
    call.expire(entry, at_ms)
    return 1


def may_expire(condition: bytes, old_ms: int, at_ms: int) -> bool:
    """Return True if NX, XX, GT or LT allows a new expiry. An old one of 0 is none, which is later than any other."""
    holds = {b"NX": not old_ms, b"XX": old_ms > 0, b"GT": 0 < old_ms < at_ms, b"LT": not old_ms or at_ms < old_ms}
    return holds[condition]


@family.reads("TTL key", unit_ms=1000, relative=True)
@family.reads("PTTL key", unit_ms=1, relative=True)
@family.reads("EXPIRETIME key", unit_ms=1000, relative=False)
@family.reads("PEXPIRETIME key", unit_ms=1, relative=False)
def ttl(call: Call, key: bytes, *, unit_ms: int, relative: bool) -> Reply:
    """Return the expiry, rounded to the unit. As in Redis, -2 stands for no key, and -1 for no expiry."""
    if (entry := call.find(key)) is None:
        return -2
    if not entry.expires_ms:
        return -1
    ms = entry.expires_ms - call.now_ms if relative else entry.expires_ms
    return (ms + unit_ms // 2) // unit_ms


@family.writes("PERSIST key")
def persist(call: Call, key: bytes) -> Reply:
    entry = call.find(key)
    return entry is not None and call.persist(entry)


@family.writes("RENAME key newkey", only_new=False)
@family.writes("RENAMENX key newkey", only_new=True)
def rename(call: Call, key: bytes, new_key: bytes, *, only_new: bool) -> Reply:
    entry, old = call.existing(key), call.find(new_key)
    if old and only_new:
        return 0
    if key != new_key:
        if old:
            call.remove(old)
        # The rows of a key are named by an id, so only its head has to move.
        call.remove_head(entry)
        entry.key = new_key
        call.save(entry)
        call.notify("g", b"rename_from", key)
        call.notify("g", b"rename_to", new_key)
    return 1 if only_new else OK


@family.writes("COPY source destination [DB index] [REPLACE]")
def copy(call: Call, source: bytes, destination: bytes, *words: bytes) -> Reply:
    db, replaces = call.db, False
    for name, values in options(words, {b"DB": 1, b"REPLACE": 0}):
        if name == b"DB":
            db = database(int32(values[0]))
        else:
            replaces = True
    if (db, destination) == (call.db, source):
        raise CommandError(_SAME)
    entry = call.find(source)
    with call.selected(db):
        if entry is None:
            return 0
        is_copied = _copy(call, entry, destination, replaces)
        if not is_copied:
            return 0
        call.notify("g", b"copy_to", destination)
    return 1


@family.writes("MOVE key index")
def move(call: Call, key: bytes, index: bytes) -> Reply:
    if (db := database(int32(index))) == call.db:
        raise CommandError(_SAME)
    entry = call.find(key)
    with call.selected(db):
        if entry is None:
            return 0
        is_copied = _copy(call, entry, key, replaces=False)
        if not is_copied:
            return 0
    call.remove(entry)
    call.notify("g", b"move_from", key)
    with call.selected(db):
        call.notify("g", b"move_to", key)
    return 1


def _copy(call: Call, source: Entry, key: bytes, replaces: bool) -> bool:
    """Store a copy of `source` as `key` in the selected database. Return False if an existing key prevents that."""
    if old := call.find(key):
        if not replaces:
            return False
        call.remove(old)
    entry = call.replace(key, source.kind, None)
    entry.value = source.value
    entry.size = source.size
    entry.fields = source.fields
    entry.expires_ms = source.expires_ms
    entry.field_expiry_ms = source.field_expiry_ms
    if source.rows:
        entry.rows = call.new_rows()
        for row, value in call.unit.scan(*span(source.rows)):
            call.unit.put(entry.rows + row[len(source.rows) :], value)
    call.save(entry)
    return True


@family.reads("KEYS pattern")
def keys(call: Call, pattern: bytes) -> Reply:
    return [key for key in call.keys(literal_prefix(pattern)) if matches(pattern, key)]


@family.reads("SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]")
def scan(call: Call, cursor: bytes, *words: bytes) -> Reply:
    number, page = parse_cursor(cursor), Page(words, with_type=True)

    def key_count() -> int:
        count, _expiring = call.counts(call.space)
        return count

    next_cursor, rows = page.read(call, call.space.heads, number, key_count)
    entries = (decode_head(call.space, key, head) for key, head in rows)
    alive = filter(call.is_alive, entries)
    return next_cursor, [entry.key for entry in alive if page.type in (None, TYPE_NAMES[entry.kind].encode())]


@family.reads("RANDOMKEY")
def randomkey(call: Call) -> Reply:
    if row := random_row(call, call.space.heads):
        key, _ = row
        if call.find(key):
            return key
    return next(call.keys(), None)  # The drawn key may have expired, and any other one will do.


@family.reads("DBSIZE")
def dbsize(call: Call) -> Reply:
    if call.state.has_peers:  # a key that is not counted must not come back
        call.remove_overdue(call.overdue(call.space.expiries, OVERDUE_MAX))
    count, _expiring = call.counts(call.space)
    return count


@family.writes("FLUSHDB [ASYNC|SYNC]", every=False)
@family.writes("FLUSHALL [ASYNC|SYNC]", every=True)
def flush(call: Call, mode: bytes = b"SYNC", *more: bytes, every: bool) -> Reply:
    choice(mode, b"ASYNC", b"SYNC")  # The mode is checked, but makes no difference.
    if more:
        raise syntax_error()
    for db in range(DATABASES) if every else [call.db]:
        call.flush(db)
    return OK


@family.writes("SWAPDB index1 index2")
def swapdb(call: Call, one: bytes, other: bytes) -> Reply:
    first, second = map(database, (int32(one, "invalid first DB index"), int32(other, "invalid second DB index")))
    call.assign({first: call.spaces[second].number, second: call.spaces[first].number})
    if first != second:
        for db in (first, second):  # WATCH must notice a swap even if it is reversed again.
            call.unit.put(SWAPS + bytes([db]), call.state.new_id())
    return OK


@family.declare("SELECT index")
def select(call: Call, index: bytes) -> Reply:
    call.select(database(int32(index)))
    return OK


@family.reads("OBJECT|ENCODING key")
def encoding(call: Call, key: bytes) -> Reply:
    """Return the encoding that Redis would use for a new value of this type and size. It does not describe the rows."""
    if (entry := call.find(key)) is None:
        return None
    if entry.kind == STRING:
        if to_integer(entry.value) is not None:
            return b"int"
        return b"embstr" if entry.size <= _EMBSTR_BYTES_MAX else b"raw"
    if entry.kind in (LIST, STREAM):
        return b"quicklist" if entry.kind == LIST else b"stream"
    if entry.kind == SET:
        numbers = entry.size <= INTSET_MEMBERS_MAX and None not in map(to_integer, Ranked(call, entry).between())
        return b"intset" if numbers else b"hashtable"
    if entry.kind == HASH:
        return b"listpack" if entry.size <= _LISTPACK_FIELDS_MAX else b"hashtable"
    return b"listpack" if entry.size <= _LISTPACK_MEMBERS_MAX else b"skiplist"


@family.reads("OBJECT|REFCOUNT key")
def refcount(call: Call, key: bytes) -> Reply:
    """Return 1 for any key that exists, because keys never share a value."""
    return 1 if call.find(key) else None


@server_family.reads("MEMORY|USAGE key [SAMPLES count]")
def memory_usage(call: Call, key: bytes, *words: bytes) -> Reply:
    samples = 5  # the default of Redis
    for _, (value,) in options(words, {b"SAMPLES": 1}):
        if (samples := integer(value)) < 0:
            raise syntax_error()
    entry = call.find(key)
    return estimated_bytes(call, entry, samples) if entry else None
