"""Calculations with `RangeSafePoints`, which give each key the timestamp below which its old versions may go. Pure.

They consist of one `timestamp` for all keys, and of the `kept` ranges, each of which has a lower one (`after_ts`)
because a watcher needs its history. A *sweep* is a run of garbage collection. The coordinator's safe points say what a
sweep may remove. Those of a replica say what its sweeps may have removed.
"""

from bisect import bisect_left
from collections.abc import Iterable

from nokv.cluster.control import RangeHistory, RangeSafePoints
from nokv.cluster.keyspace import intersection

KEPT_BYTES_MAX = 256 << 10
"""A replica keeps no more range safe points than fit into this size. Watchers of the others may get FellBehind."""
_RANGE_BYTES = 16  # the stored size of a range, without its two bounds


def divide(low: bytes, high: bytes, *sources: RangeSafePoints) -> list[RangeHistory]:
    """Divide [low, high) into adjacent pieces, each with the highest timestamp that one of `sources` gives its keys."""
    # A timestamp can change only at a bound of a kept range, so a piece may start at each of those.
    bounds = {bound for source in sources for kept in source.kept for bound in (kept.low, kept.high)}
    starts = [low, *sorted(bound for bound in bounds if low < bound and (not high or bound < high))]
    ends = [*starts[1:], high]
    by_source = [_timestamps_at(starts, source) for source in sources]
    highest = map(max, zip(*by_source, strict=True))

    # Join the neighbours that have the same timestamp.
    pieces: list[RangeHistory] = []
    for start, end, timestamp in zip(starts, ends, highest, strict=True):
        if pieces and pieces[-1].after_ts == timestamp:
            pieces[-1] = pieces[-1]._replace(high=end)
        else:
            pieces.append(RangeHistory(start, end, timestamp))
    return pieces


def from_pieces(timestamp: int, pieces: Iterable[RangeHistory]) -> RangeSafePoints:
    """Return safe points that are at `timestamp`, except in the pieces that are below it."""
    kept, size = [], 0
    for piece in pieces:
        if piece.after_ts < timestamp:
            size += _RANGE_BYTES + len(piece.low) + len(piece.high)
            if size > KEPT_BYTES_MAX:
                break
            kept.append(piece)
    return RangeSafePoints(timestamp, tuple(kept))


def highest_in(low: bytes, high: bytes, range_safe_points: RangeSafePoints) -> int:
    """Return the highest safe point of any key in [low, high)."""
    return max(piece.after_ts for piece in divide(low, high, range_safe_points))


def lowest_in(low: bytes, high: bytes, range_safe_points: RangeSafePoints) -> int:
    """Return the lowest safe point of any key in [low, high)."""
    overlapping = [one.after_ts for one in range_safe_points.kept if intersection(low, high, one.low, one.high)]
    return min([range_safe_points.timestamp, *overlapping])


def _timestamps_at(keys: list[bytes], range_safe_points: RangeSafePoints) -> list[int]:
    """Return the safe point of each of the sorted `keys`."""
    timestamps = [range_safe_points.timestamp] * len(keys)
    for low, high, after_ts in range_safe_points.kept:
        for at in range(bisect_left(keys, low), bisect_left(keys, high) if high else len(keys)):
            timestamps[at] = min(timestamps[at], after_ts)
    return timestamps
