"""The errors of the Raft state machine."""

from nokv.errors import InvariantError, NoKVError, RetryError


class ProposalDropped(RetryError):
    """The proposal was not appended to any log, so it is safe to retry.

    The causes are a missing leader, a leader transfer in progress, or too much uncommitted data.
    """

    def __init__(self, message: str = "the Raft group cannot take a proposal now") -> None:
        super().__init__(message)


class StepRejected(RetryError):
    """The message was not meant for this node and changed nothing. The caller should drop it."""


class PeerNotFound(StepRejected):
    """A response came from a node that is not a member."""

    def __init__(self, message: str = "the sender of this response is not a member of the Raft group") -> None:
        super().__init__(message)


class StepLocalMessage(StepRejected):
    """A local-only message type arrived from another node."""

    def __init__(
        self, message: str = "another node has sent a type of message that is only used within a node"
    ) -> None:
        super().__init__(message)


class ConfChangeError(NoKVError, ValueError):
    """The change is invalid in the current configuration. Nothing was changed."""


class LogLost(InvariantError):
    """Some member has lost entries that it acknowledged, because its disk was wiped or restored from an old copy.

    This is not a bug in this process, so only the affected group must stop voting and responding.

    If `diverged` is false, this member lost the entries, and the others can rebuild it. If it is true, this member has
    committed entries that conflict with the leader's. It may hold the only copy, so only an operator may discard them.
    """

    def __init__(self, message: str, *, diverged: bool = False) -> None:
        super().__init__(message)
        self.diverged = diverged


class StorageError(NoKVError):
    """The base class of the errors that a LogStorage raises."""


class Compacted(StorageError):
    """The requested index is before the first retained entry."""

    def __init__(self, message: str = "the entry has been removed from the start of the log") -> None:
        super().__init__(message)


class LogUnavailable(StorageError):
    """The requested index is after the last entry."""

    def __init__(self, message: str = "the log ends before this entry") -> None:
        super().__init__(message)


class SnapshotTemporarilyUnavailable(StorageError):
    """The snapshot is still being created. Ask again on a later tick."""

    def __init__(self, message: str = "the snapshot is still being created") -> None:
        super().__init__(message)
