"""Eviction of the least recently used entries, without a list of all entries. Pure.

Each entry has an access time, which is any integer that rises with the time of its last use. The owner walks over all
entries in rounds, a slice at a time. It removes those that the `Cutoff` names, and adds the others to a `Census`. At
the end of a round, the census gives the cutoff for the next one.
"""

from typing import NamedTuple

ACCESS_TIMES_MAX = 256  # beyond this number, neighbouring access times are counted together


class Cutoff:
    """Evicts all entries older than `access_time`, and the given share of those that have exactly this access time.

    With the default arguments it evicts nothing.
    """

    def __init__(self, access_time: int = -1, share: float = 0.0, owed: float = 0.5) -> None:
        self.access_time = access_time
        self.share = share
        self.owed = owed  # the fraction of an eviction that is carried over to the next entry

    def evicts(self, access_time: int) -> bool:
        """Return True if an entry with this access time is to go. Call this once per entry: it updates `owed`."""
        if access_time != self.access_time:
            return access_time < self.access_time
        evicted, self.owed = divmod(self.owed + self.share, 1)
        return evicted > 0


class Slice(NamedTuple):
    """The entries in a range of keys that are examined together, and the cutoff for them."""

    start: bytes
    end: bytes  # empty if it is unbounded
    pairs: list[tuple[bytes, bytes]]
    cutoff: Cutoff
    ends_round: bool


class Census:
    """The number of bytes with each access time."""

    def __init__(self, sizes: dict[int, int] | None = None) -> None:
        self.sizes = {} if sizes is None else sizes

    def add(self, access_time: int, size: int) -> None:
        """Count an entry of `size` bytes."""
        self.sizes[access_time] = self.sizes.get(access_time, 0) + size
        if len(self.sizes) > ACCESS_TIMES_MAX:
            # Merge pairs in the older half. The newer entries keep their exact times.
            access_times = sorted(self.sizes)
            for older, newer in zip(access_times[: ACCESS_TIMES_MAX // 2 : 2], access_times[1::2], strict=False):
                self.sizes[older] += self.sizes.pop(newer)

    def cutoff(self, keep_bytes: int) -> Cutoff:
        """Return the cutoff that leaves the newest `keep_bytes` bytes."""
        for access_time, size in sorted(self.sizes.items(), reverse=True):
            if size > keep_bytes:
                return Cutoff(access_time, 1 - keep_bytes / size)
            keep_bytes -= size
        return Cutoff()
