"""Thrifty replication: chooses the members that get new entries later, in batches.

See "A busy leader" in docs/internals/raft.md.

A commit needs only a quorum, and a member handles several small entries at nearly the cost of one. Raft tolerates any
delay of a message, so this does not affect safety.

A *fast tick* is a call that the driver makes every few milliseconds while proposals arrive. The leader is *busy* from a
proposal until the driver finds that proposals have paused. A busy leader sends each entry to the members that made the
last commit, and holds it back from the others, the *spared* members, until the next *release*.
"""

from collections.abc import Collection

from nokv.cluster.raft.progress import ProgressState
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import NodeRole

_REPLICATE = ProgressState.REPLICATE

HELD_BYTES_MAX = 128 << 10
"""After this much data, the next entry and all held-back ones are sent to every member."""


class Thrift:
    """Decides when a leader's entries go to the spared members. `Replication` does the sending.

    These invariants hold, and `check` asserts them:

    - Only a leader is busy, and only a busy leader spares members.
    - A busy leader has released no more than its log holds: `released <= last_index`.
    - No more than HELD_BYTES_MAX of data are held back.
    """

    __slots__ = (
        "_held_bytes",
        "_held_fast_ticks",
        "_last_index_at_fast_tick",
        "_proposed_since_fast_tick",
        "_state",
        "busy",
        "held_ticks",
        "released",
        "spared",
    )

    def __init__(self, state: MemberState) -> None:
        self._state = state
        self.spared: Collection[int] = ()
        """The members that the last commit did not need. The others therefore form the fastest quorum."""
        self.released = 0
        """Entries up to this index are sent to every member."""
        self.busy = False
        """True from a proposal until the next pause in proposals."""
        self.held_ticks = 0
        """The number of ticks since the last release."""
        self._proposed_since_fast_tick = False
        self._last_index_at_fast_tick = 0
        self._held_fast_ticks = 0  # the fast ticks with proposals since the last release
        self._held_bytes = 0  # the data that was proposed since the last release

    def check(self) -> None:
        """Assert the invariants of the class. The simulator calls this after every step."""
        assert self._held_bytes <= HELD_BYTES_MAX
        if self.busy:
            assert self._state.role is NodeRole.LEADER
            assert self.released <= self._state.log.last_index()
        else:
            assert not self.spared

    def reset(self) -> None:
        """Stop being busy, because proposals have paused or the member's term or role has changed."""
        self.busy = False
        self.spared = ()

    def hold_back(self, size_bytes: int, proposer_id: int) -> Collection[int]:
        """Note a proposal that was just appended, and return the members that should not be sent its entries yet."""
        state = self._state
        first_after_pause = not self.busy
        self.busy = True
        self._proposed_since_fast_tick = True
        self._held_bytes += size_bytes

        held_enough = self._held_fast_ticks >= state.config.held_fast_ticks_max or self._held_bytes > HELD_BYTES_MAX
        # A release by a tick would not show which members are fastest now, as that of a new entry does.
        is_nearly_due = self.held_ticks >= state.config.election_ticks * 3 // 4
        membership_may_change = state.pending_conf_index > state.log.applied
        if first_after_pause or held_enough or is_nearly_due or membership_may_change:
            self.release()
            return ()
        if proposer_id in self.spared:
            return self._spared_instead_of(proposer_id)
        return self.spared

    def _spared_instead_of(self, proposer_id: int) -> Collection[int]:
        """Return the members to leave out for a proposal that a spared member has forwarded.

        That member waits for its entry, so it gets it at once. If it forms a quorum with the leader, as it does among
        three voters, then all others can wait instead.
        """
        state = self._state
        proposer = state.progress.get(proposer_id)
        if proposer is None or proposer.state is not _REPLICATE:
            return self.spared  # it cannot take the entry now
        # Ask which index would be committed if only these two members had an entry 1.
        two_are_a_quorum = state.membership.committed({state.id: 1, proposer_id: 1}) > 0
        left_out = set(state.progress) if two_are_a_quorum else set(self.spared)
        left_out.remove(proposer_id)
        return left_out

    def note_commit(self) -> None:
        """Spare the members that do not have the entry that has just been committed."""
        committed = self._state.log.committed
        spared = []
        for node_id, progress in self._state.progress.items():
            if progress.match < committed:
                spared.append(node_id)
        self.spared = spared

    def spare_instead(self, members: Collection[int]) -> None:
        """Spare these members instead of the present ones, if the others form a quorum that keeps up."""
        state = self._state
        keeping_up = {
            node_id: 1
            for node_id, progress in state.progress.items()
            if node_id not in members and progress.state is _REPLICATE and progress.match >= self.released
        }
        keeping_up[state.id] = 1
        if self.spared and state.membership.committed(keeping_up) > 0:
            self.spared = members

    def release(self) -> None:
        """Let every member have the entries that were held back so far."""
        self.released = self._state.log.last_index()
        self.held_ticks = 0
        self._held_fast_ticks = 0
        self._held_bytes = 0

    def fast_tick(self, *, others_busy: bool) -> bool:
        """Count one fast tick, and return True if the proposals have paused.

        With many groups, each one's proposals are rare even on a busy driver. A group therefore stays busy with the
        others, unless it waits for a commit, which a member that was spared could complete.
        """
        state = self._state
        # A commit is late if an entry has waited for it during a whole fast tick.
        commit_is_late = state.log.committed < self._last_index_at_fast_tick
        self._last_index_at_fast_tick = state.log.last_index()
        if not self._proposed_since_fast_tick:
            return commit_is_late or not others_busy
        self._proposed_since_fast_tick = False
        if commit_is_late:
            # A member of the quorum may have stalled, so the next proposal must go to every member.
            self._held_fast_ticks = state.config.held_fast_ticks_max
        else:
            self._held_fast_ticks += 1
        return False
