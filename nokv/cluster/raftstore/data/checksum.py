"""Checksums of key ranges, with which a promotion is verified (docs/internals/formats/region_digest.md).

Unlike a digest, the checksum of a range is the sum of those of its parts. So each replica reads in pages of its own
choice, and the result does not depend on the borders of regions.

A *promotion* turns a standalone directory into a store, and its earlier records are the *promoted* ones. A *segment* is
a range whose promoted records are in one engine family. The *floor* of a range is the commit timestamp of the newest
range delete over it, or 0.
"""

from dataclasses import dataclass

from nokv._ext.cluster.mvcc import decode_key, encode_key
from nokv._ext.cluster.walk import Walk
from nokv.cluster.keyspace import CATALOG_KEY
from nokv.cluster.mvcc.promoted import Segment
from nokv.cluster.mvcc.view import RegionView
from nokv.engine.db import DB

PAGE_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class Checksum:
    """The checksum of some records, their number, and the size of their keys and values."""

    value: int = 0
    keys: int = 0
    size: int = 0

    def __add__(self, other: Checksum) -> Checksum:
        return Checksum((self.value + other.value) % (1 << 64), self.keys + other.keys, self.size + other.size)


@dataclass(slots=True)
class ChecksumPage:
    """The checksums of the first part of a range."""

    promoted: Checksum
    """Covers the records from before the promotion, including those that later writes hide."""
    visible: Checksum
    """Covers the values that a reader sees."""
    next_key: bytes = b""
    """The start of the next page, or empty if the range is finished."""


class ChecksumReader:
    """Reads `view`, which shows `db` at `sequence`, at the timestamp `ts`. Any one thread may use it.

    Values that expire by `expired_ms` are left out, and locks are ignored."""

    def __init__(self, db: DB, sequence: int, view: RegionView, ts: int, expired_ms: int) -> None:
        self._db = db
        self._sequence = sequence
        self._view = view
        self._ts = ts
        self._expired_ms = expired_ms
        self._read_bytes = 0

    def page(self, start: bytes, end: bytes) -> ChecksumPage:
        """Return the checksums of about the first PAGE_BYTES of the raw range [start, end)."""
        page = ChecksumPage(Checksum(), Checksum())
        self._read_bytes = 0
        for low, high, floor in self._view.ranges.pieces(start, end, self._ts):
            for segment in self._view.promoted.segments(low, high):
                if self._read_bytes < PAGE_BYTES:
                    page.next_key = self._add(page, segment, floor)
                else:
                    page.next_key = segment.low
                if page.next_key:
                    return page
        return page

    def _add(self, page: ChecksumPage, segment: Segment, floor: int) -> bytes:
        """Add the beginning of a segment to the page. Return the key at which its rest begins, if it has one."""
        written, hidden, rest = self._commits(segment.low, segment.high, floor)
        if (space := segment.space) is not None:
            # Sum the promoted records of the same keys. Those that were written again are `hidden` from readers.
            start, end = segment._replace(high=rest or segment.high).engine_range()
            walk = self._walk(space.id, start, end)
            promoted, shown = walk.checksums(list(map(space.unwrap, hidden)))
            self._read_bytes += walk.read_bytes
            page.promoted += Checksum(*promoted)
            if not floor:  # A range tombstone hides all promoted records under it.
                page.visible += Checksum(*shown)
            if walk.next_key is not None:  # The promoted records end the page earlier, so sum the commits again.
                rest = space.wrap(walk.next_key)
                written, _, _ = self._commits(segment.low, rest, floor, whole=True)
        page.visible += written
        return rest

    def _commits(
        self, low: bytes, high: bytes, floor: int, *, whole: bool = False
    ) -> tuple[Checksum, list[bytes], bytes]:
        """Return the checksum of the cluster's own writes, the keys that it has written, and the first key not read."""
        _, write_family, default_family = self._view.family_ids
        walk = self._walk(write_family, encode_key(low), encode_key(high) if high else None, whole=whole)
        written, keys = walk.commits(self._ts, floor, default_family, CATALOG_KEY)
        self._read_bytes += walk.read_bytes
        return Checksum(*written), keys, b"" if walk.next_key is None else decode_key(walk.next_key)

    def _walk(self, family: int, start: bytes | None, end: bytes | None, *, whole: bool = False) -> Walk:
        """Return a walk over an engine family, which stops after PAGE_BYTES unless it must read the `whole` range."""
        bytes_max = 1 << 62 if whole else PAGE_BYTES  # No range is as large as the first number.
        return Walk(self._db, self._sequence, family, start, end, bytes_max=bytes_max, expired_ms=self._expired_ms)
