"""The data that a directory held before its promotion, addressed by raw keys (nokv/cluster/keyspace.py). Pure.

A promotion rewrites nothing. Plain keys stay in the engine's plain family, and each named family stays in its own
engine family, whose id becomes its id in the cluster. This module maps raw keys to those places.

A *promotion* turns a standalone directory into a store. A *raw key* is a key as the cluster sees it: that of a named
family begins with a prefix for the family. These prefixes form the *reserved area* of the key space, and a plain key
that would fall into it is *escaped* with a prefix too.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from typing import Any, NamedTuple

from nokv.cluster.keyspace import (
    AREA_END,
    AREA_START,
    PLAIN,
    PLAIN_NAME,
    PREFIX_BYTES,
    RESERVED,
    Keyspace,
    family_prefix,
    in_area,
    intersection,
)

Pair = tuple[bytes, bytes]


class Segment(NamedTuple):
    """A raw range whose promoted records are in one engine family, or in none if `space` is None.

    The engine's key is the raw key without the bytes `raw[keep:skip]`."""

    low: bytes
    high: bytes
    space: Keyspace | None
    keep: int = 0
    skip: int = 0

    def engine_range(self) -> tuple[bytes | None, bytes | None]:
        """Return the bounds of this segment in its engine family."""
        assert self.space is not None
        if not self.skip:  # Outside the reserved area, raw keys are stored as they are.
            return self.low or None, self.high or None
        low = self.space.unwrap(self.low) or None
        if self.high.startswith(self.space.prefix):
            return low, self.space.unwrap(self.high)
        # The segment reaches to the end of its prefix. In the plain family, the keys after the area follow from there.
        return low, None if self.space.id else AREA_END


class PromotedData:
    """Reads the promoted records in `engine`, a DB or a snapshot. `families` names the promoted families."""

    __slots__ = ("_by_prefix", "_engine", "_segments", "families")

    def __init__(self, engine: Any, families: Iterable[str] = ()) -> None:
        self._engine = engine
        self.families = {name: int(engine.family(name).id) for name in families}
        spaces = sorted((Keyspace(*item) for item in self.families.items()), key=lambda space: space.id)
        self._by_prefix = {space.prefix: space for space in spaces}
        self._segments = _segments_of(spaces) if spaces else _PLAIN_SEGMENTS

    def family(self, space: Keyspace, snapshot: Any = None) -> Any:
        """Return the engine's handle for the promoted records of `space`, in `snapshot` if one is given."""
        engine = self._engine if snapshot is None else snapshot
        return engine.family(space.name) if space.id else engine

    def get(self, raw: bytes, snapshot: Any = None) -> bytes | None:
        """Return the promoted value of a raw key, or None. It is read from `snapshot` if one is given."""
        space = self._space_of(raw)
        return None if space is None else self.family(space, snapshot).get(space.unwrap(raw))

    def get_many(self, keys: list[bytes], snapshot: Any = None) -> list[bytes | None]:
        if max(keys, default=b"") < RESERVED:  # All are plain keys that need no translation, as is usual.
            return self.family(PLAIN, snapshot).get_many(keys)  # type: ignore[no-any-return]
        return [self.get(raw, snapshot) for raw in keys]

    def row_of(self, raw: bytes) -> tuple[int, bytes] | None:
        """Return the engine's family id and key for `raw`, or None if its family was not promoted."""
        space = self._space_of(raw)
        return None if space is None else (space.id, space.unwrap(raw))

    def expires(self, raw: bytes) -> bool:
        """Return True if this key has a promoted value with a time to live."""
        return self.expiry(raw) is not None

    def expiry(self, raw: bytes) -> int | None:
        """Return the Unix time in milliseconds at which the promoted value of this key expires, if it does."""
        space = self._space_of(raw)
        # A DB knows whether any of its values may expire. An engine without that flag has to be searched.
        if space is None or not getattr(self._engine, "_expiring", True):
            return None
        key = space.unwrap(raw)
        with self.family(space).iterator(key, key + b"\0") as rows:
            return rows.expires_at_ms if rows.seek_first() else None

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False, values: bool = True) -> Iterator[Pair]:
        """Yield the raw keys of [low, high) with their values. Without `values`, these are empty and are not read."""
        if low >= AREA_END or (high and high <= RESERVED):  # The range has only plain keys that need no translation.
            rows: Iterator[Any] = self._engine.scan(low or None, high or None, reverse=reverse, values=values)
            return rows if values else zip(rows, repeat(b""))
        segments = [segment for segment in self.segments(low, high) if segment.space is not None]
        ordered = reversed(segments) if reverse else segments
        return chain.from_iterable(self._scan(segment, reverse=reverse, values=values) for segment in ordered)

    def segments(self, low: bytes, high: bytes) -> list[Segment]:
        """Divide [low, high) into segments, in order."""
        found = []
        for segment in self._segments:
            if (common := intersection(low, high, segment.low, segment.high)) is not None:
                start, end = common
                found.append(segment._replace(low=start, high=end))
        return found

    def joined_segments(self, low: bytes, high: bytes) -> list[Segment]:
        """Like `segments`, but those that hold no promoted record have no `space`, and such neighbours are joined."""
        joined: list[Segment] = []
        for segment in self.segments(low, high):
            if segment.space is not None and next(self._scan(segment, values=False), None) is not None:
                joined.append(segment)
            elif joined and joined[-1].space is None:
                joined[-1] = joined[-1]._replace(high=segment.high)
            else:
                joined.append(Segment(segment.low, segment.high, space=None))
        return joined

    def engine_ranges(self, low: bytes, high: bytes) -> list[tuple[str, bytes | None, bytes | None]]:
        """Return (engine family, start, end) for each family that may have promoted records in [low, high)."""
        ranges: dict[str, tuple[bytes | None, bytes | None]] = {}
        for segment in self.segments(low, high):
            if segment.space is not None:
                start, end = segment.engine_range()
                # The plain family has several segments. They adjoin in the engine, so each extends the first.
                first_start, _ = ranges.get(segment.space.name, (start, end))
                ranges[segment.space.name] = first_start, end
        return [(name, start, end) for name, (start, end) in ranges.items()]

    def raw_key(self, family: str, key: bytes) -> bytes:
        """Return the raw key of a key in this engine family."""
        return PLAIN.wrap(key) if family == PLAIN_NAME else family_prefix(self.families[family]) + key

    def _space_of(self, raw: bytes) -> Keyspace | None:
        """Return the family to which a raw key belongs, or None if that was not promoted."""
        return self._by_prefix.get(raw[:PREFIX_BYTES]) if in_area(raw) else PLAIN

    def _scan(self, segment: Segment, *, reverse: bool = False, values: bool) -> Iterator[Pair]:
        """Yield the records of one segment under their raw keys. The keys need a translation only if `skip` is set."""
        space = segment.space
        assert space is not None
        rows: Iterator[Any] = self.family(space).scan(*segment.engine_range(), reverse=reverse, values=values)
        wrap = space.prefix.__add__ if space.id else space.wrap  # the former saves a Python call for each key
        if not values:
            return zip(map(wrap, rows) if segment.skip else rows, repeat(b""))
        return ((wrap(key), value) for key, value in rows) if segment.skip else rows


def _segments_of(spaces: list[Keyspace]) -> list[Segment]:
    """Divide all raw keys into segments, given the promoted families in the order of their ids.

    The plain family has three: the keys before the reserved area, those that are escaped into it, and those after it.
    """
    segments = [
        Segment(b"", RESERVED, PLAIN),
        Segment(RESERVED, PLAIN.prefix, space=None),
        Segment(PLAIN.prefix, AREA_START, PLAIN, keep=len(RESERVED), skip=PREFIX_BYTES),
    ]
    for space in spaces:
        segments.append(Segment(segments[-1].high, space.prefix, space=None))
        low, high = space.bounds(b"", b"")
        segments.append(Segment(low, high, space, keep=0, skip=PREFIX_BYTES))
    return [*segments, Segment(segments[-1].high, AREA_END, space=None), Segment(AREA_END, b"", PLAIN)]


_PLAIN_SEGMENTS = _segments_of([])
