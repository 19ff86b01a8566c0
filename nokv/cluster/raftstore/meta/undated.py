"""The timestamps at which a region cannot be read, because it took writes while no coordinator answered. Pure.

Such an *undated* write belongs somewhere between the last timestamp that is known to precede it and the first one that
is known to follow it. A reader in between could not tell whether it should see the write, so the region refuses it.
Two empty write batches with reserved proposal ids open and close such a span. docs/internals/transactions.md has the
argument.
"""

from nokv.cluster.mvcc import TS_MAX

Spans = tuple[tuple[int, int], ...]
"""Disjoint ranges (low, high] in rising order. The last one is open if its `high` is TS_MAX."""

OPEN_ID = (1 << 64) - 1
CLOSE_ID = (1 << 64) - 2
"""The ids of the entries that open and close a span. A region records its spans from its first closing entry on."""
SPANS_MAX = 32
"""At this bound the two oldest spans become one, which refuses more readers and is therefore safe."""


def is_open(spans: Spans | None) -> bool:
    """Return True if the last span has been opened and not closed yet."""
    if not spans:
        return False
    _, last_high = spans[-1]
    return last_high == TS_MAX


def covers(spans: Spans | None, timestamp: int) -> bool:
    """Return True if `timestamp` is in one of the spans, so that a read at it must be refused."""
    return any(low < timestamp <= high for low, high in spans) if spans else False


def within(spans: Spans | None, after_ts: int, until_ts: int) -> Spans:
    """Return the parts of the spans that lie in (after_ts, until_ts]."""
    parts = ((max(low, after_ts), min(high, until_ts)) for low, high in spans or ())
    return tuple((low, high) for low, high in parts if low < high)


def after_marker(spans: Spans | None, proposal_id: int, timestamp: int) -> Spans:
    """Return the spans after the entry OPEN_ID or CLOSE_ID with this timestamp."""
    spans = spans or ()
    if proposal_id == OPEN_ID:
        return _normalized((*spans, (timestamp, TS_MAX)))
    if not is_open(spans):
        return spans
    opened_ts, _ = spans[-1]
    return (*spans[:-1], (opened_ts, timestamp))


def joined(one: Spans | None, other: Spans | None) -> Spans | None:
    """Return the spans of a region that results from a merge. None stands for a region that records none."""
    return None if one is None and other is None else _normalized((one or ()) + (other or ()))


def _normalized(spans: Spans) -> Spans:
    """Sort the spans, join those that overlap, and then join the oldest until at most SPANS_MAX are left."""
    result: list[tuple[int, int]] = []
    for low, high in sorted(spans):
        if result:
            last_low, last_high = result[-1]
            if low <= last_high:
                result[-1] = (last_low, max(last_high, high))
                continue
        result.append((low, high))
    while len(result) > SPANS_MAX:
        (low, _), (_, high) = result[:2]
        result[:2] = [(low, high)]
    return tuple(result)
