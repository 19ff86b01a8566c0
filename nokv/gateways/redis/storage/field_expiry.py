"""The expiry times of hash fields. Pure.

A field that expires has two more rows: one from the field to its time, and one that is ordered by time. The head holds
a time before which no field expires, so a hash without expired fields costs no extra read. Callers save the entry.
"""

from collections.abc import Sequence

from nokv._ext.redis.containers import FIELDS
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.keyspace import Keyspace
from nokv.gateways.redis.storage.layout import TIME_BYTES, span, u64

TIMES, BY_TIME = b"t", b"x"  # the tags of these two rows


def expiries(keyspace: Keyspace, entry: Entry, fields: Sequence[bytes]) -> list[int]:
    """Return the Unix time in milliseconds at which each field expires, or 0."""
    if not entry.field_expiry_ms:
        return [0] * len(fields)
    return [int.from_bytes(time or b"") for time in keyspace.lookup(entry, TIMES, fields)]


def set_expiry(keyspace: Keyspace, entry: Entry, field: bytes, at_ms: int) -> None:
    """Set the expiry time of a field that exists. 0 makes it persistent."""
    unit = keyspace.unit
    if entry.field_expiry_ms and (old := unit.get(entry.rows + TIMES + field)):
        unit.delete(entry.rows + BY_TIME + old + field)
        unit.delete(entry.rows + TIMES + field)
    if at_ms:
        unit.put(entry.rows + TIMES + field, u64(at_ms))
        unit.put(entry.rows + BY_TIME + u64(at_ms) + field, b"")
        entry.field_expiry_ms = min(entry.field_expiry_ms or at_ms, at_ms)


def remove_field(keyspace: Keyspace, entry: Entry, field: bytes) -> None:
    """Remove a field that exists, together with its expiry time."""
    set_expiry(keyspace, entry, field, 0)
    keyspace.unit.delete(entry.rows + FIELDS + field)
    entry.size -= 1


def remove_expired(keyspace: Keyspace, entry: Entry, limit: int) -> int:
    """Remove up to `limit` fields that have expired, and return their number."""
    unit, prefix, size_before = keyspace.unit, entry.rows + BY_TIME, entry.size
    start, field_at = prefix + u64(entry.field_expiry_ms), len(prefix) + TIME_BYTES
    entry.field_expiry_ms = 0  # The first field that stays sets it again.
    for row, _ in unit.walk(start, span(prefix)[1]):
        at_ms, field = int.from_bytes(row[len(prefix) : field_at]), row[field_at:]
        if at_ms >= keyspace.now_ms or size_before - entry.size == limit:
            entry.field_expiry_ms = at_ms
            break
        for each in (row, entry.rows + TIMES + field, entry.rows + FIELDS + field):
            unit.delete(each)
        entry.size -= 1
    return size_before - entry.size
