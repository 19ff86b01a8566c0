"""The limits and timeouts of a store."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["StoreOptions"]


@dataclass(frozen=True, slots=True)
class StoreOptions:
    election_ticks: int = 10
    heartbeat_ticks: int = 2
    pause_ms: int = 1_150
    """A leader whose connection stays open may be silent for this long, but for at most three election timeouts.

    This covers a sync of 900 ms on its event loop, and the time since its previous heartbeat.
    """
    quiet_after_ticks: int = 10
    """A region without writes for this long is not ticked until the next one. 0 turns that off."""
    deadline_ms_default: int = 5_000
    log_entries_max: int = 20_000
    """A Raft log with more entries than this is truncated."""
    log_entries_slack: int = 5_000
    """The number of entries that a truncation keeps for followers that are slightly behind."""
    log_bytes_max: int = 32 << 20
    """A log with more bytes than this is also truncated, to half of this size."""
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
    split_above_bytes: int = 512 << 20
    """A region that is larger than this is split in half. 0 turns that off."""
    split_above_ops: int = 0
    """A region with more reads and writes per second than this is split at the median of its load. 0 turns that off."""
    merge_after_s: int = 300
    """Small neighbours are merged when neither has been written for this long. 0 turns that off."""
    promote_lag_entries: int = 1_000
    """A learner that is more than this many entries behind is not promoted."""
