"""Sends and restores snapshots, for a member that needs entries that the leader has compacted.

See Ongaro's thesis, section 5.1. Raft only decides when a snapshot is sent and whether it replaces the log. The driver
creates, transfers and installs the data.
"""

from nokv.cluster.raft.errors import SnapshotTemporarilyUnavailable
from nokv.cluster.raft.membership import MembershipChanges
from nokv.cluster.raft.progress import Progress, ProgressState
from nokv.cluster.raft.state import MemberState
from nokv.cluster.raft.types import ConfState, Message, MessageType, NodeRole, RaftSnapshot
from nokv.errors import InvariantError


class Snapshots:
    """The leader's and the follower's side of replacing a log with a snapshot."""

    __slots__ = ("_changes", "_state")

    def __init__(self, state: MemberState, changes: MembershipChanges) -> None:
        self._state = state
        self._changes = changes

    # -- leader --------------------------------------------------------------------------------------------------------
    def send(self, to: int, progress: Progress) -> bool:
        """Send a MsgSnap with the newest snapshot. Return False if none can be sent yet."""
        state = self._state
        # A snapshot is expensive, and one for a member that is down would be out of date when the member returns.
        if not progress.recent_active:
            state.logger.debug(f"member {state.id} sends member {to} no snapshot until it answers again")
            return False
        try:
            snapshot = state.log.snapshot()
        except SnapshotTemporarilyUnavailable:
            state.logger.debug(f"member {state.id} has no snapshot ready for member {to} yet")
            return False

        metadata = snapshot.metadata
        if metadata.index == 0:
            raise InvariantError("storage gave an empty snapshot for a log that was compacted")
        if to not in _members_of(metadata.conf_state):
            # The snapshot predates the member's addition, so the member would refuse it. A newer one will be created.
            state.logger.debug(
                f"member {state.id} needs a newer snapshot, because member {to} joined after the last one"
            )
            return False
        state.logger.debug(
            f"member {state.id} sends member {to} a snapshot at entry {metadata.index} of term {metadata.term}, "
            f"because its log begins at entry {state.log.first_index()}"
        )

        progress.become_snapshot(metadata.index)
        state.send(Message(MessageType.SNAP, to=to, snapshot=snapshot))
        return True

    def handle_status(self, message: Message, progress: Progress) -> None:
        """Handle the driver's report of whether the snapshot reached the member.

        A snapshot that has arrived may not be installed yet, so even a success leaves `match` as it is. Only the
        member's own response raises it.
        """
        if progress.state is not ProgressState.SNAPSHOT:
            return
        if message.reject:
            progress.pending_snapshot = 0  # Otherwise probing would start after a snapshot that never arrived.
        progress.become_probe()
        state = self._state
        outcome = "failed" if message.reject else "arrived"
        state.logger.debug(
            f"member {state.id} probes member {message.sender} again, because its snapshot has {outcome}"
        )
        # Replication resumes with the member's MsgAppResp after a success, or with the next heartbeat after a failure.
        progress.flow_paused = True

    # -- follower ------------------------------------------------------------------------------------------------------
    def handle_snapshot(self, message: Message) -> None:
        """Restore the leader's snapshot if it is needed, and tell the leader where to continue."""
        assert message.snapshot is not None
        state = self._state
        restored = self._restore(message.snapshot)
        # If the log was kept, only its committed part is certain to match the leader's.
        index = state.log.last_index() if restored else state.log.committed
        state.send(Message(MessageType.APP_RESP, to=message.sender, index=index))

    def _restore(self, snapshot: RaftSnapshot) -> bool:
        """Replace the log and the membership with the snapshot. Return False if this member does not need it."""
        state, metadata = self._state, snapshot.metadata
        log = state.log
        # The message is old or duplicated. Restoring it would take back entries that may have been applied.
        if metadata.index <= log.committed:
            state.logger.info(f"member {state.id} needs no snapshot at entry {metadata.index}, which it has committed")
            return False
        if state.role is not NodeRole.FOLLOWER:
            raise InvariantError(f"{state.role.label} was given a snapshot: only a follower's log may be replaced")
        conf_state = metadata.conf_state
        if state.id not in _members_of(conf_state):
            state.logger.warning(
                f"member {state.id} refuses a snapshot whose membership does not include it: {conf_state}"
            )
            return False

        if log.matches(metadata.index, metadata.term):
            # This member already has these entries and perhaps later ones, so it keeps its log.
            state.logger.info(
                f"member {state.id} keeps its log, which has entry {metadata.index} of the snapshot already, and "
                "commits up to that entry"
            )
            log.commit_to(metadata.index)
            return False

        # The log ends before the snapshot or conflicts with it, so none of its entries after the commit index can be
        # needed. The membership is replaced too, because the entries that changed it will never be applied here.
        log.restore(snapshot)
        self._changes.supersede(conf_state)
        state.logger.info(
            f"member {state.id} replaces its log with a snapshot at entry {metadata.index} of term {metadata.term}"
        )
        return True

    def applied(self, snapshot: RaftSnapshot) -> None:
        """Note that the snapshot is durable and applied."""
        log = self._state.log
        log.unstable.stable_snapshot_to(snapshot.metadata.index)
        if not log.has_unstable_snapshot():
            self._changes.snapshot_applied()


def _members_of(state: ConfState) -> tuple[int, ...]:
    """Return the ids of all members, including the outgoing voters of a joint configuration."""
    return (*state.voters, *state.learners, *state.voters_outgoing)
