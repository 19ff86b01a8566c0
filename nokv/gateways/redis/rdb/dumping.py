"""Reads the keys of all databases as one unit sees them, with one page of rows in memory at a time. Pure.

A *unit* of work reads one snapshot of the rows. A key's *head* is the row with its type, size and expiry, and a *space*
is the set of rows that one database uses.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from nokv._ext.redis import strings
from nokv._ext.redis.containers import FIELDS, MESSAGES
from nokv._ext.redis.heads import Entry, Space, decode_head
from nokv._ext.redis.ranks import ITEMS, score_of
from nokv._ext.redis.snapshot import Scan, SnapshotRows
from nokv.errors import Corruption, NotFound
from nokv.gateways.redis.core.call import Call
from nokv.gateways.redis.rdb.keys import ConsumerGroup, Key, Totals
from nokv.gateways.redis.storage import layout
from nokv.gateways.redis.storage.field_expiry import BY_TIME, expiries
from nokv.gateways.redis.storage.layout import HASH, LIST, SET, STRING, ZSET, Pair, span
from nokv.gateways.redis.storage.stream import ID_MAX, MESSAGE_FIELDS, Stream

PAGE_BYTES = 1 << 20
PAGE_KEYS = 64
PREFETCHED_MEMBERS_MAX = 128


def stored_keys(call: Call) -> Iterator[Key]:
    """Yield every key. Raise NotFound if no Redis gateway has ever used this store."""
    for db, space in enumerate(_spaces(call)):
        for entries in _pages(call, space):
            _fetch_small_collections(call, entries)
            for entry in entries:
                call.unit.moved_bytes = 0  # The limit on the bytes that a command reads starts again for each key.
                yield stored_key(call, db, entry)


def key_count(call: Call) -> int:
    """Return the number of stored keys, which includes those that have just expired."""
    return sum(keys for keys, _expiring in map(call.stored_counts, _spaces(call)))


def _spaces(call: Call) -> Sequence[Space]:
    if (catalog := call.unit.get(layout.CATALOG)) is None:
        raise NotFound("there is no Redis data here", hint="nokv export writes plain keys and values")
    return layout.decode_catalog(catalog)


def _pages(call: Call, space: Space) -> Iterator[list[Entry]]:
    """Yield the entries that have not expired, in lists of a bounded size."""
    heads = call.unit.walk(*span(space.heads))
    while page := list(islice(heads, PAGE_KEYS)):
        entries = (decode_head(space, row[len(space.heads) :], head) for row, head in page)
        yield [entry for entry in entries if not 0 < entry.expires_ms < call.now_ms]


def _fetch_small_collections(call: Call, entries: list[Entry]) -> None:
    """Ask a cluster for the rows of these keys in one round trip. Rows that this misses are fetched when they are read.

    Collections that were created one after the other have consecutive ids, and share a scan."""
    source = call.unit.source
    if not isinstance(source, SnapshotRows) or source.fetch is None:
        return
    small = [entry for entry in entries if entry.kind != STRING and entry.size <= PREFETCHED_MEMBERS_MAX]
    scans: list[Scan] = []
    for entry in sorted(small, key=lambda entry: entry.rows):
        start, end = span(entry.rows)
        limit = 3 * entry.size + 8  # A member has up to three rows, and a collection has a few of its own.
        if scans and scans[-1].end == start:
            scans[-1] = scans[-1]._replace(end=end, limit=scans[-1].limit + limit)
        else:
            scans.append(Scan(start, end, reverse=False, limit=limit))
    if scans:
        source.fetch([], scans)


def stored_key(call: Call, db: int, entry: Entry) -> Key:
    """Return one key, whose items are read when they are iterated."""
    # The head's time may be left over from fields that no longer expire.
    has_expiring = entry.field_expiry_ms and call.unit.scan(*span(entry.rows + BY_TIME), limit=1)
    field_expiry_ms = entry.field_expiry_ms if has_expiring else 0
    return Key(db, entry.key, entry.kind, entry.expires_ms, _items(call, entry), entry.size, field_expiry_ms)


def has_expiring_fields(call: Call) -> bool:
    """Return True if any hash has a field with an expiry."""
    if call.version() < layout.EXPIRING_FIELDS_VERSION:
        return False
    for db, space in enumerate(layout.decode_catalog(call.unit.get(layout.CATALOG))):
        # The index also has hashes whose expiring fields were deleted or made persistent.
        for row, _ in call.unit.walk(*span(space.field_expiries)):
            name = row[len(space.field_expiries) + layout.TIME_BYTES :]
            head = call.unit.get(space.heads + name)
            if head is not None and stored_key(call, db, decode_head(space, name, head)).field_expiry_ms:
                return True
    return False


def _fields(call: Call, entry: Entry) -> Iterator[tuple[Any, ...]]:
    """Yield (field, value) for each field of a hash, with its expiry time as a third item if it has one."""
    for field, value in _rows(call, entry, FIELDS):
        (at_ms,) = expiries(call, entry, [field])
        yield (field, value, at_ms) if at_ms else (field, value)


def _items(call: Call, entry: Entry) -> Iterator[Any]:
    """Return the contents of a key: the pages of a string, or the members of a collection."""
    if entry.kind == STRING:
        return (strings.read(call, entry, at, at + PAGE_BYTES) for at in range(0, entry.size, PAGE_BYTES))
    if entry.kind == HASH:
        return _fields(call, entry)
    if entry.kind == LIST:
        return (value for _, value in _rows(call, entry, b""))
    if entry.kind == SET:
        return (member for member, _ in _rows(call, entry, ITEMS))
    if entry.kind == ZSET:
        return ((item[layout.SCORE_BYTES :], score_of(item)) for item, _ in _rows(call, entry, ITEMS))
    return _stream(call, entry)


def _rows(call: Call, entry: Entry, tag: bytes) -> Iterator[Pair]:
    """Yield the rows of a collection. A file states their number first, so a wrong size raises Corruption."""
    prefix, count = entry.rows + tag, 0
    for row, value in call.unit.walk(*span(prefix)):
        count += 1
        if count <= entry.size:
            yield row[len(prefix) :], value
    if count != entry.size:
        raise Corruption(f"the Redis key {entry.key[:64]!r} has a wrong size", expected=entry.size, found=count)


def _stream(call: Call, entry: Entry) -> Iterator[Any]:
    """Yield a stream's messages, then its totals, and then its consumer groups."""
    stream = Stream(call, entry)
    for id_, fields in _rows(call, entry, MESSAGES):
        yield int.from_bytes(id_), layout.unpack(MESSAGE_FIELDS, fields)
    yield Totals(stream.last, stream.last_deleted, stream.added)
    for readers in stream.groups():
        consumers = {consumer.name: consumer.seen_ms for consumer in readers.consumers()}
        pending = dict(readers.all_pending(0, ID_MAX))
        yield ConsumerGroup(readers.group.name, readers.delivered, readers.group.read, consumers, pending)
