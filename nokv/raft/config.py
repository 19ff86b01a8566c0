"""Options of one Raft node. Every limit has a unit in its name or is a count."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Protocol

from nokv.errors import UsageError
from nokv.raft.types import LOCAL_APPLY_THREAD, NO_LIMIT, NO_NODE

__all__ = ["RaftConfig", "RaftLogger", "ReadMode"]


class RaftLogger(Protocol):
    """Where the machine tells what it does. Called in the middle of a step: must not call back."""

    def debug(self, text: str, /) -> None: ...
    def info(self, text: str, /) -> None: ...
    def warning(self, text: str, /) -> None: ...
    def error(self, text: str, /) -> None: ...


class ReadMode(enum.IntEnum):
    SAFE = 0
    """A read waits for a quorum of heartbeat answers. Depends on no clock."""
    LEASE = 1
    """Within a lease a read is answered at once (lease.py). Safe only while no clock runs faster than another by more
    than `clock_drift_percent`. Needs check_quorum, and members with `vote_promise_ns`."""


@dataclass(slots=True, kw_only=True)
class RaftConfig:
    id: int
    election_ticks: int = 10
    heartbeat_ticks: int = 2
    applied: int = 0
    """Last index the state machine had applied before this start. Nothing at or below it is handed out again."""
    pre_vote: bool = True
    check_quorum: bool = True
    read_mode: ReadMode = ReadMode.SAFE
    clock_drift_percent: int = 20
    """By how much one member's clock may run faster than another's. Shortens the lease."""
    vote_promise_ns: int = 0
    """A member that answers a leader with a lease votes for nobody for so long. `election_ticks` must take longer, or
    the member would miss its own elections. 0: it promises nothing, and a lease has to do without it."""
    promised_until_ns: int = 0
    """A promise of an earlier life of this member may last until its clock shows this."""
    max_size_per_msg: int = 1 << 20
    """Bytes of entries in one MsgApp (at least one entry always goes)."""
    max_committed_size_per_ready: int = 0
    """Bytes of committed entries in one Ready, and in flight to the apply thread. 0: as max_size_per_msg."""
    max_uncommitted_entries_size: int = NO_LIMIT
    """Bytes of proposals not yet committed; more are dropped with ProposalDropped."""
    max_inflight_msgs: int = 256
    max_inflight_bytes: int = NO_LIMIT
    async_storage_writes: bool = False
    skip_bcast_commit: bool = False
    """The commit index travels with the next entries, or with a heartbeat at the next tick. Members then apply an entry
    a little later, and each write costs half the messages. A change of members is told at once, and so is a member
    that has forwarded a proposal or a read."""
    thrifty: bool = False
    """While proposals follow each other closely, only the fastest quorum gets each entry at once. The other members get
    several together, after a few calls of `RawNode.pulse` or at the next tick. Saves only with `skip_bcast_commit`."""
    tell_commit_in_pauses: bool = False
    """With both: the commit index waits for the next entries only while proposals follow each other closely."""
    reads_ask_quorum: bool = False
    """A read asks as few members whether this one still leads as a quorum needs. If they do not answer by the next
    tick, it asks all."""
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False
    vote_floor: tuple[int, int, int] = (0, 0, 0)
    """(log term, index, term), for a member that may have forgotten something: it votes only for a log that reaches as
    far, and only in a later term, and campaigns on the same conditions."""
    quiet_after_ticks: int = 0
    """A leader that had nothing to do for so many ticks lets its group go quiet (docs/raft.md says what the driver owes
    it). 0: never, and no leader can talk this member into it."""
    logger: RaftLogger | None = None

    def validate(self) -> None:
        if self.id == NO_NODE:
            raise UsageError("raft id must not be 0")
        if self.id >= LOCAL_APPLY_THREAD:
            raise UsageError("raft id is reserved for a local storage thread")
        if self.heartbeat_ticks < 1:
            raise UsageError("heartbeat_ticks must be at least 1")
        if self.election_ticks <= self.heartbeat_ticks:
            raise UsageError("election_ticks must be greater than heartbeat_ticks")
        if self.quiet_after_ticks < 0:
            raise UsageError("quiet_after_ticks must not be negative")
        if self.max_inflight_msgs < 1:
            raise UsageError("max_inflight_msgs must be at least 1")
        if self.max_inflight_bytes < self.max_size_per_msg:
            raise UsageError("max_inflight_bytes must be at least max_size_per_msg")
        if self.read_mode is ReadMode.LEASE and not self.check_quorum:
            raise UsageError("lease reads need check_quorum")
        if self.clock_drift_percent < 0 or self.vote_promise_ns < 0:
            raise UsageError("clock_drift_percent and vote_promise_ns must not be negative")
