"""A sorted index from keys to regions, used by both the rooted state and the coordinator's view.

Pure: it does no IO. The index holds only live regions that do not overlap, so the caller must check `overlapping`
before it inserts. Start keys are stored in blocks of a few hundred, so that an insertion into a million regions shifts
only one block.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping

from nokv.rpc.region import Region

BLOCK_MAX = 1024
"""Maximum number of regions in a block. A fuller block is split in half."""


class RangeIndex:
    """An index over `regions`, the owner's mapping from ids to descriptors. It stores only start keys and ids."""

    __slots__ = ("_count", "_firsts", "_ids", "_open_ends", "_regions", "_starts")

    def __init__(self, regions: Mapping[int, Region]) -> None:
        self._regions = regions
        self._count = 0
        self._firsts: list[bytes] = []  # the first start key of each block; no block is empty
        self._starts: list[list[bytes]] = []
        self._ids: list[list[int]] = []
        self._open_ends: set[bytes] = set()  # the keys at which a region starts and none ends, or the reverse

    def __len__(self) -> int:
        return self._count

    @property
    def has_holes(self) -> bool:
        """True if there are regions, and some keys are in none of them."""
        return bool(self._open_ends)

    def load(self, regions: Iterable[Region]) -> None:
        """Replace the contents of the index with `regions`, which may be in any order."""
        ordered = []
        self._open_ends.clear()
        for region in regions:
            ordered.append((region.start_key, region.region_id))
            self._toggle_ends(region)
        ordered.sort()
        step = BLOCK_MAX // 2
        blocks = [ordered[first : first + step] for first in range(0, len(ordered), step)]
        self._starts = [[start for start, _ in block] for block in blocks]
        self._ids = [[region_id for _, region_id in block] for block in blocks]
        self._firsts = [block[0] for block in self._starts]
        self._count = len(ordered)

    def copy(self, regions: Mapping[int, Region]) -> RangeIndex:
        """Return a copy of the index over `regions`, which must be a copy of the original mapping."""
        copied = RangeIndex(regions)
        copied._count = self._count
        copied._firsts = self._firsts.copy()
        copied._starts = [block.copy() for block in self._starts]
        copied._ids = [block.copy() for block in self._ids]
        copied._open_ends = self._open_ends.copy()
        return copied

    def _toggle_ends(self, region: Region) -> None:
        """Account for a region that comes or goes. The empty start of all keys meets their empty end."""
        self._open_ends ^= {region.start_key} ^ {region.end_key}

    def insert(self, region: Region) -> None:
        start = region.start_key
        self._count += 1
        self._toggle_ends(region)
        if not self._firsts:
            self._firsts, self._starts, self._ids = [start], [[start]], [[region.region_id]]
            return
        block = max(0, bisect_right(self._firsts, start) - 1)
        starts, ids = self._starts[block], self._ids[block]
        position = bisect_left(starts, start)
        starts.insert(position, start)
        ids.insert(position, region.region_id)
        self._firsts[block] = starts[0]
        if len(starts) > BLOCK_MAX:
            half = BLOCK_MAX // 2
            self._starts[block : block + 1] = [starts[:half], starts[half:]]
            self._ids[block : block + 1] = [ids[:half], ids[half:]]
            self._firsts.insert(block + 1, starts[half])

    def remove(self, region: Region) -> None:
        block = bisect_right(self._firsts, region.start_key) - 1
        starts, ids = self._starts[block], self._ids[block]
        position = bisect_left(starts, region.start_key)
        assert ids[position] == region.region_id
        del starts[position], ids[position]
        self._count -= 1
        self._toggle_ends(region)
        if starts:
            self._firsts[block] = starts[0]
        else:
            del self._firsts[block], self._starts[block], self._ids[block]

    def find(self, key: bytes) -> Region | None:
        """Return the region that covers `key`, or None if there is none."""
        block = bisect_right(self._firsts, key) - 1
        if block < 0:
            return None
        position = bisect_right(self._starts[block], key) - 1
        region = self._regions[self._ids[block][position]]
        return region if region.contains(key) else None

    def overlapping(self, start_key: bytes, end_key: bytes) -> Iterator[Region]:
        """Yield the regions that overlap [start_key, end_key) in key order. An empty `end_key` means no upper bound.

        The index must not be changed during the iteration.
        """
        block = max(0, bisect_right(self._firsts, start_key) - 1)
        position = max(0, bisect_right(self._starts[block], start_key) - 1) if self._firsts else 0
        while block < len(self._ids):
            ids = self._ids[block]
            while position < len(ids):
                region = self._regions[ids[position]]
                if end_key and region.start_key >= end_key:
                    return
                if not region.end_key or start_key < region.end_key:
                    yield region
                position += 1
            block, position = block + 1, 0
