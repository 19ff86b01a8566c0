"""The limits and timeouts of a store."""

from dataclasses import dataclass
from typing import NamedTuple

from nokv.rpc.region import PART_BYTES

LARGE_REGION_BYTES = 12 << 30


class SizeLimits(NamedTuple):
    """The sizes at which regions change by themselves. A size of 0 turns that change off."""

    split_bytes: int
    """A larger region is halved."""
    part_bytes: int
    """A larger region is divided before it is copied."""
    join_bytes: int
    """Neighbours that are being written join up to this size. It leaves room to grow before the next split."""


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The settings of one store. A *part* is a region that is small enough to be copied to another store at once."""

    election_ticks: int = 10
    heartbeat_ticks: int = 2
    pause_ms: int = 1_150
    """A leader whose connection stays open may be silent for this long, but for at most three election timeouts.

    This covers a sync of 900 ms on its event loop, and the time since its previous heartbeat.
    """
    quiet_after_ticks: int = 10
    """A region without writes for this long is not ticked until the next one. 0 turns that off."""
    deadline_ms_default: int = 5_000
    log_entries_max: int = 1_000_000
    """A Raft log with more entries than this keeps none for members that are away."""
    log_entries_slack: int = 5_000
    """A truncation keeps this many entries for followers that are slightly behind. It is due at four times as many."""
    log_bytes_max: int = 32 << 20
    """A log with more bytes than this is also truncated, to half of this size, unless a member needs more."""
    logs_bytes_max: int = 256 << 20
    """If the logs of all regions together exceed this size, the longest ones keep no entries for followers."""
    max_size_per_msg: int = 1 << 20
    max_inflight_msgs: int = 256
    max_inflight_bytes: int = 16 << 20
    """Maximum number of bytes on their way to one follower."""
    max_uncommitted_bytes: int = 160 << 20
    """Room for two of the largest values, and for smaller writes beside them."""
    start_renewal_s: int = 3_600
    """The interval at which the store renews its start. A copy of its directory from before is then known to be old."""
    split_above_bytes: int | None = None
    """A region that is larger than this is split in half. 0 turns that off, and None leaves it to `size_limits`."""
    part_bytes: int = PART_BYTES
    """The size of the largest part."""
    join_after_s: float = 30
    """Neighbours join when both have been written for this long. 0 turns that off."""
    split_above_ops: int = 0
    """A region with more reads and writes per second than this is split at the median of its load. 0 turns that off."""
    merge_after_s: int = 300
    """Small neighbours are merged when neither has been written for this long. 0 turns that off."""
    promote_lag_entries: int = 1_000
    """A learner that is more than this many entries behind is not promoted."""

    def size_limits(self) -> SizeLimits:
        """Return the limits of regions. They grow beyond a part only if their parts can join again after a copy."""
        joins = self.join_after_s and self.merge_after_s
        split_bytes = self.split_above_bytes
        if split_bytes is None:
            split_bytes = LARGE_REGION_BYTES if joins else self.part_bytes
        if not joins:
            return SizeLimits(split_bytes, part_bytes=split_bytes, join_bytes=0)
        return SizeLimits(split_bytes, part_bytes=min(self.part_bytes, split_bytes), join_bytes=2 * split_bytes // 3)
