"""The options of one Raft node."""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from nokv.cluster.raft.types import LOCAL_APPLY_THREAD, NO_LIMIT, NO_NODE
from nokv.errors import UsageError


class RaftLogger(Protocol):
    """Receives the state machine's log lines. It is called in the middle of a step, so it must not call the node."""

    def debug(self, text: str, /) -> None: ...
    def info(self, text: str, /) -> None: ...
    def warning(self, text: str, /) -> None: ...
    def error(self, text: str, /) -> None: ...


class ReadMode(enum.IntEnum):
    SAFE = 0
    """A read waits for heartbeat responses from a quorum. This does not depend on clocks."""
    LEASE = 1
    """A read is answered at once while the leader has a lease (lease.py).

    This is safe only if clock rates differ by at most `clock_drift_percent`. It requires `check_quorum`, and members
    that set `vote_promise_ns`.
    """


@dataclass(slots=True, kw_only=True)
class RaftConfig:
    """The options of a member. Those that etcd-io/raft also has keep its meaning."""

    id: int
    election_ticks: int = 10
    """A follower campaigns after a random time without a leader, of between this many ticks and twice as many."""
    heartbeat_ticks: int = 2
    """The interval of a leader's heartbeats. It should be so short that several can be lost without an election."""
    applied: int = 0
    """The last index that was applied before this start. Entries up to it are not returned for applying again."""
    pre_vote: bool = True
    """Ask whether an election could be won before raising the term, so that a returning member deposes no leader."""
    check_quorum: bool = True
    """A leader steps down if no quorum answers for an election timeout. Members that hear it ignore candidates."""
    read_mode: ReadMode = ReadMode.SAFE
    clock_drift_percent: int = 20
    """The assumed maximum difference between the members' clock rates. It shortens the lease."""
    vote_promise_ns: int = 0
    """How long a member refuses to vote after it has answered a leader that uses a lease.

    It must be shorter than the election timeout, or the member would miss its own elections. If it is 0, this member
    does not contribute to the lease.
    """
    promised_until_ns: int = 0
    """The clock reading until which a promise not to vote, made before the last restart, may still hold."""
    max_size_per_msg: int = 1 << 20
    """Maximum bytes of entries in one MsgApp. At least one entry is always sent."""
    max_committed_size_per_ready: int = 0
    """Maximum bytes of committed entries that are being applied at one time. 0 means `max_size_per_msg`."""
    max_uncommitted_entries_size: int = NO_LIMIT
    """Maximum bytes of uncommitted proposals. Further proposals raise ProposalDropped."""
    max_inflight_msgs: int = 256
    """Maximum number of unacknowledged MsgApp to one member. Further entries wait in the log."""
    max_inflight_bytes: int = NO_LIMIT
    async_storage_writes: bool = False
    """Hand out storage work as messages to two local threads, instead of waiting for `RawNode.advance`."""
    skip_bcast_commit: bool = False
    """Send a new commit index only with the next entries, or with a heartbeat at the next tick.

    This halves the messages per write, and followers apply entries slightly later. The index is still sent at once for
    a membership change, and to a member that has forwarded a proposal or a read.
    """
    thrifty: bool = False
    """While proposals arrive in quick succession, send each entry immediately only to the fastest quorum.

    The other members get them in batches, after a few calls of `RawNode.fast_tick` or at the next tick. This saves
    messages only together with `skip_bcast_commit`.
    """
    tell_commit_in_pauses: bool = False
    """With `thrifty` and `skip_bcast_commit`, delay the commit index only while the leader is busy."""
    appends_as_heartbeats: bool = False
    """With `thrifty`, a busy leader sends no heartbeats while every member answers its appends or its driver."""
    reads_ask_quorum: bool = False
    """Confirm leadership for a read with only a minimal quorum. If it does not respond by the next tick, ask all."""
    disable_proposal_forwarding: bool = False
    """A follower raises ProposalDropped instead of passing a proposal on to the leader."""
    disable_conf_change_validation: bool = False
    """The leader appends every proposed membership change. The driver must then allow only one valid one at a time."""
    step_down_on_removal: bool = False
    """A leader becomes a follower when it applies its own removal or demotion."""
    vote_floor: tuple[int, int, int] = (0, 0, 0)
    """(log term, index, term) for a member that may have lost data.

    The member votes or campaigns only for a log that reaches at least that far, and only in a later term.
    """
    quiet_after_ticks: int = 0
    """The number of idle ticks after which a leader lets its group go quiet (see docs/internals/raft.md).

    If it is 0, this member never goes quiet, even when its leader does.
    """
    logger: RaftLogger | None = None
    held_fast_ticks_max: int = 3
    """With `thrifty`, the number of fast ticks with proposals after which every member gets the held-back entries."""
    commit_in_votes: bool = False
    """Send the commit index with requests for votes and with their refusals, and learn it from them.

    A change of the members takes effect when it is applied. If the leader dies after telling only some members that
    one is committed, the member with the longest log may be a learner in its own view while the others need its vote.
    """
    grace_ticks: Callable[[int], int] | None = None
    """Given the leader's id, returns how long a follower waits beyond its election timeout before it campaigns.

    The driver may know that the leader could merely be paused. The follower still votes for others meanwhile.
    """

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
