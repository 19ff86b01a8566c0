"""Chooses where to split a busy region, so that each part gets half of its load. Pure.

For about a second the leader samples the keys that clients ask for (splitter.py), and the region is split at their
median. A split does not help if one key has most of the load. Nor does it help if the load moves, as when keys are
written in order, because all of it would soon be in one part again.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

from nokv._ext.cluster.transaction import written_keys
from nokv.cluster.raftstore.request import ReadRequest, StepRequest, WriteRequest

NOTED_MIN = 50
"""Minimum number of sampled keys for choosing a split point."""
NOTED_MAX = 20_000
"""A sample is full when it has this many keys, or when they have the following total size."""
NOTED_BYTES_MAX = 4 << 20
_SCAN_START: Final = 0  # the position of the first key in a scan command


class KeyNotes:
    """A sample of the keys of requests, in the order of their arrival. Once it is full, further keys are ignored."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._bytes = 0

    def note(self, request: ReadRequest | WriteRequest) -> None:
        """Add the keys of a request to the sample. A scan counts as its first key."""
        if len(self.keys) >= NOTED_MAX or self._bytes >= NOTED_BYTES_MAX:
            return
        if isinstance(request, StepRequest):
            keys = request.step.keys
        elif isinstance(request, WriteRequest):
            keys = sorted(written_keys(request.commands))
        else:
            keys = [read if isinstance(read, bytes) else read[_SCAN_START] for read in request.reads]
        self.keys += keys[: NOTED_MAX - len(self.keys)]
        self._bytes += sum(map(len, keys))


def load_middle(keys: Sequence[bytes]) -> tuple[bytes, str]:
    """Choose a split key from a non-empty sample of keys, given in the order of their arrival.

    Return (the first key of the upper part, ""), or (the median, the reason why a split would not help).
    """
    ordered, count = sorted(keys), len(keys)

    # The median may occur many times. Split before or after all of them, whichever is nearer to the middle.
    middle = ordered[count // 2]
    below, up_to = bisect_left(ordered, middle), bisect_right(ordered, middle)
    is_after_nearer = abs(2 * up_to - count) < abs(2 * below - count)
    if up_to < count and is_after_nearer:
        middle, below = ordered[up_to], up_to
    if 4 * min(below, count - below) < count:  # one key fills the range between the quartiles
        return ordered[count // 2], "most of its load goes to one key"

    # The earlier and the later half of the sample must each have at least an eighth of its keys on either side.
    for half in (keys[: count // 2], keys[count // 2 :]):
        lower = sum(key < middle for key in half)
        if 8 * min(lower, len(half) - lower) < len(half):
            return middle, "its load moves on from key to key"
    return middle, ""
