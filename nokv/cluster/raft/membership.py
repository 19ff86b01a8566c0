"""Validates proposed membership changes, and applies committed ones.

In the thesis (chapter 4) a change takes effect as soon as it is in a member's log. Here, as in etcd-io/raft, it takes
effect when it is applied, so that it never has to be undone. Two rules keep the quorums of all members overlapping: the
leader admits a change only after it has applied the previous one, and a member does not campaign while it has a
committed change to apply (`elections.py`).
"""

from nokv.cluster.raft.confchange import Changer, ConfChangeV2, decode_conf_change, describe_conf_change, restore
from nokv.cluster.raft.errors import ConfChangeError
from nokv.cluster.raft.progress import ProgressMap
from nokv.cluster.raft.quorum import Configuration
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import ConfState, Entry


class MembershipChanges:
    """Admits changes into the leader's log, and switches a member to the configuration that results."""

    __slots__ = ("_state", "_superseded")

    def __init__(self, state: MemberState) -> None:
        self._state = state
        # The membership from before a snapshot that is not applied yet. Entries handed out earlier still apply to it.
        self._superseded: tuple[Configuration, ProgressMap] | None = None

    # -- validating ----------------------------------------------------------------------------------------------------
    def admit(self, entries: list[Entry], position: int) -> None:
        """Validate the proposed change at `entries[position]`, and replace it with an empty entry if it is refused."""
        state = self._state
        entry = entries[position]
        change = decode_conf_change(entry.kind, entry.data)
        refusal = self._refusal(not change.as_v2().changes)
        if not refusal:
            # No change is pending, so this one will apply to the current membership. If it failed then, every replica
            # would stop.
            try:
                self._after_change(change.as_v2())
            except ConfChangeError as error:
                refusal = str(error)
        if refusal and not state.config.disable_conf_change_validation:
            state.logger.info(
                f"member {state.id} refuses to change the membership {state.membership} "
                f"({describe_conf_change(change)}): {refusal}"
            )
            # The caller that waits for this index still gets an answer.
            entries[position] = Entry(0, 0)
        else:
            # This is the index that the entry is about to get. No other change is admitted until it is applied.
            state.pending_conf_index = state.log.last_index() + position + 1

    def _refusal(self, leaves_joint: bool) -> str:
        """Return the reason why a membership change is not allowed now, or "" if it is."""
        state = self._state
        pending, applied = state.pending_conf_index, state.log.applied
        # Two changes in flight could together change two voters, and the old and new quorums need then not overlap.
        if pending > applied:
            return f"the log may hold another change up to entry {pending}, and is applied only up to {applied}"
        if state.membership.is_joint and not leaves_joint:
            return "the joint membership of an earlier change must end first"
        if not state.membership.is_joint and leaves_joint:
            return "there is no joint membership to end"
        return ""

    # -- applying ------------------------------------------------------------------------------------------------------
    def apply(self, change: ConfChangeV2) -> ConfState:
        """Apply a committed change. If it is invalid, raise ConfChangeError and change nothing."""
        membership, progress = self._after_change(change)
        if self._superseded is not None:
            self._superseded = membership, progress
            return membership.conf_state()
        return self._switch_to(membership, progress)

    def _after_change(self, change: ConfChangeV2) -> tuple[Configuration, ProgressMap]:
        """Return the membership that `change` would lead to, without switching to it. Raises ConfChangeError."""
        state, config = self._state, self._state.config
        # Nothing is handed out while a snapshot is pending, so a change that arrives now was handed out earlier. The
        # snapshot's membership already includes it, so it applies to the previous membership.
        membership, progress = self._superseded or (state.membership, state.progress)
        changer = Changer(
            membership,
            progress,
            last_index=state.log.last_index(),
            inflight_max=config.max_inflight_msgs,
            inflight_bytes_max=config.max_inflight_bytes,
        )
        return changer.apply(change)

    def _switch_to(self, membership: Configuration, progress: ProgressMap) -> ConfState:
        """Make `membership` the one by which this member counts votes and commits."""
        state = self._state
        state.membership = membership
        state.progress = progress
        state.logger.info(f"member {state.id} now has the membership {membership}")
        own = progress.get(state.id)
        state.is_learner = own is not None and own.is_learner
        return membership.conf_state()

    # -- restoring from storage or a snapshot --------------------------------------------------------------------------
    def restore(self, conf_state: ConfState) -> None:
        """Switch to a stored membership. Raises ConfChangeError if no sequence of legal changes leads to it."""
        config = self._state.config
        restored = restore(
            conf_state,
            last_index=self._state.log.last_index(),
            inflight_max=config.max_inflight_msgs,
            inflight_bytes_max=config.max_inflight_bytes,
        )
        result = self._switch_to(*restored)
        wanted = ConfState(
            tuple(sorted(conf_state.voters)),
            tuple(sorted(conf_state.learners)),
            tuple(sorted(conf_state.voters_outgoing)),
            tuple(sorted(conf_state.learners_next)),
            conf_state.auto_leave,
        )
        if result != wanted:
            raise ConfChangeError(f"conf state {conf_state} does not describe a configuration, nearest is {result}")

    def supersede(self, conf_state: ConfState) -> None:
        """Like `restore`, but for a snapshot that has not been applied yet."""
        self._superseded = self._superseded or (self._state.membership, self._state.progress)
        self.restore(conf_state)

    def snapshot_applied(self) -> None:
        self._superseded = None
