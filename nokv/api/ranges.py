"""Sets of stored keys, as sorted lists of ranges that do not touch each other. Pure.

A range (first, end) has the keys with first <= key < end, and an `end` of None means no bound.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from operator import itemgetter

from nokv.api.arguments import successor
from nokv.api.types import Range

BOUND_BYTES_MAX = 96
"""`coarsened` cuts the bounds of ranges to this length."""
_FIRST = itemgetter(0)


def merged(ranges: Iterable[Range]) -> list[Range]:
    """Return the keys of any ranges as a set."""
    result: list[Range] = []
    for first, end in sorted(ranges, key=_FIRST):
        if end is not None and end <= first:
            continue
        last_first, last_end = result[-1] if result else (b"", b"")
        if not result or (last_end is not None and last_end < first):
            result.append((first, end))
        elif last_end is not None and (end is None or end > last_end):
            result[-1] = last_first, end
    return result


def contains(keys: Sequence[Range], wanted: Range) -> bool:
    """Return True if the set has every key of a range."""
    first, end = wanted
    position = bisect_right(keys, first, key=_FIRST)
    if position == 0:
        return False
    _, found_end = keys[position - 1]
    return found_end is None or (end is not None and end <= found_end)


def first_overlap(keys: Sequence[Range], ranges: Iterable[Range]) -> bytes | None:
    """Return a key of the set that is in one of the ranges, or None. The ranges may come in any order."""
    for first, end in ranges:
        position = bisect_right(keys, first, key=_FIRST)
        if position:
            _, end_before = keys[position - 1]
            if end_before is None or first < end_before:
                return first
        if position < len(keys):
            following, _ = keys[position]
            if end is None or following < end:
                return following
    return None


def widened(keys: Sequence[Range], key: bytes) -> Range:
    """Return the range of the longest prefix that `key` shares with the start of a range in the set."""
    position = bisect_right(keys, key, key=_FIRST)
    neighbours = keys[max(position - 1, 0) : position + 1]
    prefix = key[: max((_shared_bytes(key, first) for first, _ in neighbours), default=0)]
    return prefix, successor(prefix)


def coarsened(keys: list[Range], fits: Callable[[list[Range]], bool]) -> list[Range]:
    """Return a superset that `fits`, or else a single range. Gaps between similar keys are closed first."""
    if fits(keys):
        return keys
    keys = merged((first[:BOUND_BYTES_MAX], _shortened_end(end)) for first, end in keys)
    similarity = [_shared_bytes(before, after) for (before, _), (after, _) in pairwise(keys)]
    gaps = sorted(range(len(similarity)), key=similarity.__getitem__)  # gap n follows range n; the widest come first
    result = keys
    while gaps and not fits(result):
        del gaps[min(len(gaps) * 3 // 4, 4096) :]
        cuts = [-1, *sorted(gaps), len(keys) - 1]
        result = [(keys[before + 1][0], keys[last][1]) for before, last in pairwise(cuts)]
    return result


def _shortened_end(end: bytes | None) -> bytes | None:
    return end if end is None or len(end) <= BOUND_BYTES_MAX else successor(end[:BOUND_BYTES_MAX])


def _shared_bytes(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix."""
    size = min(len(one), len(other))
    difference = int.from_bytes(one[:size]) ^ int.from_bytes(other[:size])
    return size - (difference.bit_length() + 7) // 8
