"""The outdated ranges of a store: data that no replica owns any more, and whose replacement has not arrived yet.

Invariants:

1. Outdated ranges overlap neither each other nor a replica of the store, so no request ever reads them.
2. A key leaves a replica, and enters or leaves an outdated range, in the same atomic write that changes its owner. So
   a crash cannot leave a record without its data.
3. No range delete or range lock reaches across the border of an outdated range, just as none leaves its region.

A store that is behind gets a large region again in many parts. When the first part arrives, the local replica shrinks
to that part, and the rest of its data has no owner until the other parts follow. If the other stores are lost in those
minutes, that rest is the last copy. So the store keeps it in place, together with what `nokv region recover` needs in
order to serve it. The same happens to all data of a replica that is rebuilt or removed.

An outdated range ends when a snapshot replaces it, when a recovery adopts it, or when other stores confirm that
they have its keys (control/cleaner.py). Everything runs on one thread.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.keyspace import KeyRange, complement, intersection
from nokv.cluster.mvcc import FAMILY_LOCK
from nokv.cluster.mvcc.ranges import encode_range
from nokv.cluster.raftstore.data.commit_index import OUTDATED_PREFIX
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.raftstore.meta.localmeta import (
    ApplyState,
    LocalMeta,
    decode_applied,
    decode_record,
    decode_region,
    encode_applied,
    encode_record,
    encode_region,
)
from nokv.engine.db import DB
from nokv.errors import Corruption
from nokv.rpc.region import Region

_KIND_OUTDATED = 33
_HEAD = struct.Struct("<QBI")  # collected_ts, counts_versions, and the size of the descriptor's record


@dataclass(frozen=True, slots=True)
class OutdatedRange:
    """The data that a replica has left. `region` is its last descriptor, narrowed to the keys that are still here."""

    region: Region
    state: ApplyState
    collected_ts: int = 0
    """Versions below this timestamp may have been removed."""
    counts_versions: bool = False
    """True if the region counted the writes of each key (mvcc/counting.py)."""

    @property
    def record_key(self) -> bytes:
        return OUTDATED_PREFIX + self.region.start_key


@dataclass(slots=True)
class OutdatedChange:
    """A planned change of the outdated ranges. The caller writes `rows` atomically, and then passes it to `commit`."""

    ranges: list[OutdatedRange]
    """All outdated ranges after the change."""
    rows: list[tuple[int, bytes, bytes | None]]
    """(engine family, key, value), where None is a delete."""

    def add_to(self, batch: WriteBatch) -> None:
        for family, key, value in self.rows:
            if value is None:
                batch.delete(key, family)
            else:
                batch.put(key, value, family)


class OutdatedRanges:
    """The outdated ranges of one store. They change in two phases, `plan` and `commit`."""

    def __init__(self, db: DB, meta: LocalMeta) -> None:
        self._db = db
        self._local_family: int = meta.family.id
        self._ranges = [decode_outdated(value) for _, value in meta.family.scan(prefix=OUTDATED_PREFIX)]

    def __iter__(self) -> Iterator[OutdatedRange]:
        return iter(self._ranges)

    def __len__(self) -> int:
        return len(self._ranges)

    def overlapping(self, region: Region) -> list[OutdatedRange]:
        """Return the outdated ranges that share a key with `region`."""
        return [outdated for outdated in self._ranges if outdated.region.overlaps(region)]

    def plan(self, *, added: Sequence[OutdatedRange] = (), given_up: Sequence[KeyRange] = ()) -> OutdatedChange:
        """Plan to keep the data of the replicas `added`, and to give up the keys in `given_up`, whoever has them.

        The caller deletes, replaces or adopts the data in `given_up`.
        """
        kept = complement(list(given_up))
        ranges: list[OutdatedRange] = []
        rows: dict[tuple[int, bytes], bytes | None] = {}
        for position, outdated in enumerate([*self._ranges, *added]):
            is_stored = position < len(self._ranges)
            whole = outdated.region.start_key, outdated.region.end_key
            parts = _inside(whole, kept)
            if is_stored and parts == [whole]:
                ranges.append(outdated)
                continue

            # Replace its record by one for each part that stays. A part with the same start overwrites the delete.
            if is_stored:
                rows[self._local_family, outdated.record_key] = None
            if parts and parts != [whole]:
                rows |= self._narrowed_range_records(outdated.region, parts)
            for low, high in parts:
                part = replace(outdated, region=replace(outdated.region, start_key=low, end_key=high))
                ranges.append(part)
                rows[self._local_family, part.record_key] = encode_outdated(part)
        return OutdatedChange(ranges, [(family, key, value) for (family, key), value in rows.items()])

    def commit(self, change: OutdatedChange) -> None:
        """Adopt a planned change, whose rows the caller has written."""
        self._ranges = change.ranges

    def _narrowed_range_records(self, region: Region, parts: list[KeyRange]) -> dict[tuple[int, bytes], bytes | None]:
        """Return the rows that restrict the region's range deletes, range locks and fences to `parts`.

        Such a record is stored under its lower bound. If that is replaced, the deleted keys in the rest of its range
        would come back. Nothing is written outside of `parts`, where the new owner may have a record with the same key.
        """
        lock_family = self._db.family(FAMILY_LOCK).id
        rows: dict[tuple[int, bytes], bytes | None] = {}
        for key, record in region_view(self._db, region).ranges.stored().items():
            pieces = _inside((record.low, record.high), parts)
            # The old record is deleted only if its key stays here. Otherwise it goes with the data that is given up.
            if any(low == record.low for low, _ in pieces):
                rows[lock_family, key] = None
            for low, high in pieces:
                piece = replace(record, low=low, high=high)
                rows[lock_family, piece.key] = encode_range(piece)
        return rows

    def check(self, replicas: Iterable[Region]) -> None:
        """Test the first invariant, given the descriptors of the store's replicas."""
        for region in replicas if self._ranges else ():
            assert not self.overlapping(region), f"{region} overlaps an outdated range"
        assert all(self.overlapping(outdated.region) == [outdated] for outdated in self._ranges)


def key_ranges(regions: Iterable[Region]) -> list[KeyRange]:
    return [(region.start_key, region.end_key) for region in regions]


def without(ranges: list[KeyRange], others: list[KeyRange]) -> list[KeyRange]:
    """Return the parts of `ranges` that are in none of `others`."""
    return complement([*complement(ranges), *others])


def _inside(keys: KeyRange, ranges: list[KeyRange]) -> list[KeyRange]:
    """Return the parts of `keys` that are in one of `ranges`."""
    return [part for other in ranges if (part := intersection(*keys, *other)) is not None]


def encode_outdated(outdated: OutdatedRange) -> bytes:
    descriptor = encode_region(outdated.region)
    head = _HEAD.pack(outdated.collected_ts, outdated.counts_versions, len(descriptor))
    return encode_record(_KIND_OUTDATED, head + descriptor + encode_applied(outdated.state))


def decode_outdated(data: bytes) -> OutdatedRange:
    """Decode the result of `encode_outdated`. Raises Corruption."""
    what = "an outdated range"
    body = decode_record(_KIND_OUTDATED, data, what)
    if len(body) < _HEAD.size:
        raise Corruption(f"local metadata of {what} is malformed")
    collected_ts, counts_versions, descriptor_bytes = _HEAD.unpack_from(body)
    state_at = _HEAD.size + descriptor_bytes
    region, state = decode_region(body[_HEAD.size : state_at], what), decode_applied(body[state_at:], what)
    return OutdatedRange(region, state, collected_ts, bool(counts_versions))
