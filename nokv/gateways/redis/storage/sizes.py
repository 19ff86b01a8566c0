"""How many bytes keys take before compression, and the rows that record and limit that on a cluster. Pure.

While a cluster has `maxmemory`, each transaction adds its growth to a *size row* of the database. Each worker has its
own slot, as for the count of keys. The row without a slot holds the size of what was written before.

A *row* is a key of the store, and a *head* is the row that describes one Redis key. A *space* is the prefix of one
database's rows. A *worker* runs transactions (`server/cluster.py`), and its *slot* is a byte that ends the names of the
rows in which it counts.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec
from msgspec import msgpack

from nokv._ext.redis.containers import FIELDS, MESSAGES
from nokv._ext.redis.heads import SPACES, Entry, Space
from nokv._ext.redis.keyspace import Keyspace
from nokv._ext.redis.ranks import ITEMS
from nokv._ext.redis.unit import UnitOfWork
from nokv.gateways.redis.storage.layout import (
    HASH,
    HEADS,
    KEY_ROWS_BYTES,
    LIST,
    MEMBERS,
    SECTION_AT,
    SET,
    SHORT_STRING,
    STREAM,
    STRING,
    ZSET,
    Pair,
    span,
    unpack,
)

OUT_OF_MEMORY = "OOM command not allowed when used memory > 'maxmemory'."
HEAD_BYTES = 32
ROW_BYTES = 12
"""What a head, and each other row of a key, count beside their names and values."""
COMPARED_AT_ONCE_MAX = 4096
PIECE_BYTES_MAX = 1 << 20
SCANNED_SAMPLES_MAX = 16  # More samples are read in pages, because their rows may be large.
_HEAD_HEADER_BYTES = 13  # A short string's value follows this much of its head.
_SIZES = b"b"
_TAGS = {HASH: FIELDS, SET: ITEMS, ZSET: ITEMS, LIST: b"", STREAM: MESSAGES}
"""For each kind of collection, the byte that follows a key's prefix in the rows of its members."""


class Quota(msgspec.Struct, array_like=True, frozen=True):
    """`maxmemory` of a cluster. `nokv/gateways/redis/server/quota.py` maintains it.

    A row of release 0.5.0 or earlier lacks the last two fields, and its database has no recorded sizes."""

    bytes_max: int = 0
    policy: str = "noeviction"
    live_bytes: int = 0
    """This field and the next two are unused. They stay because the fields are stored by position."""
    written_bytes: int = 0
    counted_bytes: int = 0
    requests: int = 0
    """It grows with each change of the settings. The next field is unused."""
    counted_requests: int = 0
    is_full: bool = False
    leased_until_ms: int = 0
    """No other gateway begins to count or to evict before this time."""
    counted_ms: int = 0
    """The time of the count since which the size rows have been complete, or 0."""
    recording_gateways: int = 0
    """All gateways up to this number record sizes, or had stopped before that count."""


NO_QUOTA = Quota()
_QUOTA = msgpack.Decoder(Quota)


def decode_quota(row: bytes | None) -> Quota:
    return NO_QUOTA if row is None else unpack(_QUOTA, row)


def row_bytes(row: bytes, value: bytes | None) -> int:
    """Return what a head, or another row of a key, counts towards the limit."""
    if value is None:
        return 0
    # The prefixes of the rows do not count. Nor does the value of a head, except for a short string in it.
    if row.startswith(MEMBERS, SECTION_AT):
        return ROW_BYTES + len(row) - KEY_ROWS_BYTES + len(value)
    string_bytes = len(value) - _HEAD_HEADER_BYTES if value and value[0] == SHORT_STRING else 0
    return HEAD_BYTES + len(row) - SECTION_AT - 1 + string_bytes  # The 1 is the byte of the section.


def total_bytes(rows: Iterable[Pair]) -> int:
    return sum(row_bytes(row, value) for row, value in rows)


def belongs_to_key(row: bytes) -> bool:
    """Return True for a head or another row of a Redis key, which are the rows that count towards the limit."""
    return row.startswith(SPACES) and row.startswith((HEADS, MEMBERS), SECTION_AT)


def size_row(row: bytes, slot: bytes = b"") -> bytes:
    """Return a size row of the space that has this row or prefix."""
    return row[:SECTION_AT] + _SIZES + slot


def encode_size(size: int) -> bytes:
    return size.to_bytes(8, signed=True)


def decode_size(value: bytes | None) -> int:
    return int.from_bytes((value or b"")[:8], signed=True)


def recorded_bytes(space: Space, keyspace: Keyspace) -> int:
    """Return the sum of all size rows of a database."""
    return sum(decode_size(value) for _, value in keyspace.unit.scan(*span(size_row(space.prefix))))


def record_growth(before: UnitOfWork, writes: Mapping[bytes, bytes | None], slot: bytes) -> tuple[int, list[Pair]]:
    """Return how much these writes add to the keys, and the size rows that record it. `before` does not see them."""
    growth: Counter[bytes] = Counter()  # by the prefix of each space
    written = list(filter(belongs_to_key, writes))
    for first in range(0, len(written), COMPARED_AT_ONCE_MAX):
        rows = written[first : first + COMPARED_AT_ONCE_MAX]
        before.prefetch(rows)
        for row in rows:
            before.moved_bytes = 0  # These reads are not subject to the limit for one command.
            growth[row[:SECTION_AT]] += row_bytes(row, writes[row]) - row_bytes(row, before.get(row))

    changes = {size_row(prefix, slot): change for prefix, change in growth.items() if change}
    return growth.total(), [(row, encode_size(decode_size(before.get(row)) + changes[row])) for row in changes]


def read_piece(start: bytes, end: bytes, rows_max: int, keyspace: Keyspace) -> tuple[list[Pair], bytes | None]:
    """Return the first rows of a range, and where the rest begins unless there is none. Large rows end it early."""
    rows: list[Pair] = []
    size = 0
    for row, value in keyspace.unit.walk(start, end):
        rows.append((row, value))
        size += len(row) + len(value)
        if len(rows) >= rows_max or size >= PIECE_BYTES_MAX:
            return rows, row + b"\0"
    return rows, None


def estimated_bytes(keyspace: Keyspace, entry: Entry, samples: int) -> int:
    """Extrapolate a collection's size from its first `samples` members. With 0, all members are read."""
    if entry.kind == STRING or not entry.size:
        return HEAD_BYTES + len(entry.key) + entry.size
    start, end = span(entry.rows + _TAGS[entry.kind])
    total = count = 0
    unit = keyspace.unit
    rows = unit.scan(start, end, limit=samples) if 0 < samples <= SCANNED_SAMPLES_MAX else unit.walk(start, end)
    for row, value in rows:
        total += ROW_BYTES + len(row) - len(start) + len(value)
        count += 1
        if count == samples:
            break
    rows_per_member = 2 if entry.kind == ZSET else 1
    return HEAD_BYTES + len(entry.key) + total * entry.size * rows_per_member // max(count, 1)
