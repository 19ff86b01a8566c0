"""All exception classes of NoKV. The class of an error says who has to act.

UsageError      The caller must change the call.
RetryError      The state has changed. Retry; the attributes say where.
Unavailable     No server can answer now. `Indeterminate` means that a write may or may not have happened.
Corruption      Stored or received bytes are wrong. Stop, and keep the evidence.
InvariantError  A bug in NoKV. Crash this process and let the replicas continue.

Every error has a one-line message, an optional one-line `hint` that says what to do next, and an `exit_code` for the
command line. `get` returns None for a missing key, and does not raise.
"""

from typing import Any, ClassVar

__all__ = [
    "AmbiguousTimestamp",
    "Busy",
    "BytesRequired",
    "Claimed",
    "Closed",
    "Conflict",
    "Corruption",
    "DeadlineExceeded",
    "Duplicate",
    "EpochNotMatch",
    "FellBehind",
    "Forked",
    "Indeterminate",
    "InvariantError",
    "KeyLocked",
    "KeyNotInRegion",
    "Locked",
    "MemberRefused",
    "ModeError",
    "NoKVError",
    "NotAllowed",
    "NotFound",
    "NotLeader",
    "NotSupported",
    "NotTrusted",
    "Overloaded",
    "PreconditionFailed",
    "ReadOnly",
    "RegionNotFound",
    "RetryError",
    "SchemaMismatch",
    "StoreNotMatch",
    "Unavailable",
    "Unreadable",
    "UsageError",
    "WrongCluster",
]


class NoKVError(Exception):
    """The base class of NoKV's errors.

    `hint` says what to do next, or is empty. Tracebacks show it below the message.
    """

    exit_code: ClassVar[int] = 1

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(f"hint: {hint}")

    def __reduce__(self) -> tuple[Any, ...]:
        """Make errors picklable (for multiprocessing and concurrent.futures), whatever arguments their class takes."""
        return _restored, (type(self), self.args, self.__dict__)


def _restored(kind: type[NoKVError], args: tuple[Any, ...], attributes: dict[str, Any]) -> NoKVError:
    error = kind.__new__(kind, *args)
    error.__dict__.update(attributes)
    if notes := attributes.get("__notes__"):
        error.__notes__ = [*notes]  # a copy may get notes of its own
    return error


# -- the caller must change the call ----------------------------------------------------------------
class UsageError(NoKVError, ValueError):
    """The call is invalid: for example a bad option, a reversed range, a key that is too long, or a misused handle."""

    exit_code = 2


class BytesRequired(UsageError, TypeError):
    """A key or value is not bytes (text must be encoded first), or an argument does not consist of pairs of them."""


class Closed(UsageError):
    """The handle was closed, or the process forked after it was opened."""

    def __init__(self, message: str, *, hint: str = "open it again, or make a new one") -> None:
        super().__init__(message, hint=hint)


class Duplicate(NoKVError):
    """A new record's key exists already, or two records would have the same values in a unique `index`. Nothing was
    written.

    `index` is None for a key."""

    exit_code = 4

    def __init__(self, message: str, *, index: str | None = None, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.index = index


class NotFound(NoKVError, KeyError):
    """A family, region, store or file does not exist. `db[key]` raises it too, because it is a KeyError."""

    exit_code = 3

    def __str__(self) -> str:  # KeyError would show the repr
        return str(self.args[0])


class ModeError(NoKVError):
    """The directory's `mode` does not allow this operation. `hint` names the command to run next."""

    exit_code = 4

    def __init__(self, message: str, *, mode: str, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.mode = mode


class PreconditionFailed(NoKVError):
    """The current state does not allow the request: for example a target that is not empty, ids that have changed, or a
    conflicting pending change."""

    exit_code = 4


class WrongCluster(PreconditionFailed):
    """The peer belongs to another cluster, so one of the two has been given wrong addresses. Nothing was done."""


class MemberRefused(PreconditionFailed):
    """This directory may not act as the member that it names: another process does, it is an older copy, or its data is
    gone."""


class NotSupported(NoKVError):
    """The operation is not implemented, or not available for this kind of database. Nothing was changed."""

    exit_code = 4


class NotAllowed(NoKVError):
    """The role of the caller's certificate, token or user does not allow this. Nothing was changed."""

    exit_code = 7


class Locked(NoKVError):
    """Another process holds the directory."""

    exit_code = 4


class ReadOnly(NoKVError):
    """Writes are refused, because the database was opened read-only or a sync has failed. `cause` gives the reason."""

    exit_code = 4
    wrote_nothing = False
    """True if a shared directory has refused the write before logging it. False leaves that open."""

    def __init__(self, message: str, *, cause: str = "", hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.cause = cause


class Forked(ReadOnly, Closed):
    """The process forked after the database was opened. The child may read it, and must not write to it."""

    exit_code = 4

    def __init__(self, message: str, *, cause: str = "", hint: str = "open it in one process only") -> None:
        super().__init__(message, cause=cause, hint=hint)


# -- the state has changed: retry ------------------------------------------------------------------
class RetryError(NoKVError):
    """The base class of errors that a client retries by itself, after refreshing its cached state."""

    exit_code = 5


class NotLeader(RetryError):
    """This peer is not the group's leader. `leader` is the leader's `Peer` and `address` its address, if known."""

    def __init__(self, message: str, *, region_id: int = 0, leader: Any = None, address: str = "") -> None:
        super().__init__(message)
        self.region_id = region_id
        self.leader = leader
        self.address = address


class EpochNotMatch(RetryError):
    """The region's range or membership changed. `regions` holds each current `Region` that this store knows."""

    def __init__(self, message: str, *, regions: tuple[Any, ...] = ()) -> None:
        super().__init__(message)
        self.regions = regions


class RegionNotFound(RetryError):
    """This store does not host the region."""

    def __init__(self, message: str, *, region_id: int = 0) -> None:
        super().__init__(message)
        self.region_id = region_id


class KeyNotInRegion(RetryError):
    """The key is outside the region that the request named."""


class StoreNotMatch(RetryError):
    """The request was meant for another store."""


class KeyLocked(RetryError):
    """A transaction holds a lock on the key. `lock` describes it."""

    def __init__(self, message: str, *, lock: object = None) -> None:
        super().__init__(message)
        self.lock = lock


class Conflict(RetryError):
    """Data that a transaction read was changed before it could commit. Nothing was written, so it can be run again.

    `first` and `end` bound the changed keys, and an `end` of None means the end of the family. If the write expected
    another version, `version` is the key's current one, or 0 if the key has no value."""

    def __init__(
        self,
        message: str,
        *,
        first: bytes = b"",
        end: bytes | None = None,
        version: int | None = None,
        hint: str = "",
    ) -> None:
        super().__init__(message, hint=hint)
        self.first = first
        self.end = end
        self.version = version


class AmbiguousTimestamp(Conflict, PreconditionFailed):
    """A region was written without a coordinator around the time of this snapshot, so it cannot tell what the snapshot
    should see. Take a new snapshot, or run the transaction again."""


class FellBehind(RetryError):
    """A watcher has missed changes. Watch again, and then read the current state."""


class Busy(RetryError):
    """A bounded queue is full, or writes are stopped until compaction catches up. Nothing was done."""


class Claimed(Busy):
    """A transaction with priority uses a key of this write. A client repeats the write until its deadline."""


# -- no server can answer now ----------------------------------------------------------------------
class Unavailable(NoKVError):
    """There is no quorum, no route or no coordinator. Nothing was done, unless the error is `Indeterminate`."""

    exit_code = 5


class NotTrusted(Unavailable):
    """A certificate is missing, has expired, or is from another CA or for another name, or only one side uses TLS.

    Retrying does not help until the configuration is fixed."""

    exit_code = 7


class DeadlineExceeded(Unavailable):
    """The deadline passed before an answer arrived. The call was a read, or a write that was never sent."""


class Overloaded(Busy, DeadlineExceeded):
    """A store is offered more than it can do, and could not take the call in time. Nothing was written."""


class Indeterminate(Unavailable):
    """The write may or may not have happened. Do not retry blindly: read first, and then decide."""


# -- stop -------------------------------------------------------------------------------------------
class Corruption(NoKVError):
    """Stored or received bytes are wrong. Nothing was changed. `path` and `offset` say where."""

    exit_code = 6

    def __init__(
        self,
        message: str,
        *,
        path: str = "",
        offset: int = -1,
        expected: object = None,
        found: object = None,
        hint: str = "",
    ) -> None:
        if path:
            message = f"{path} at offset {offset}: {message}" if offset >= 0 else f"{path}: {message}"
        if expected is not None or found is not None:
            message = f"{message} (expected {expected!r}, found {found!r})"
        super().__init__(message, hint=hint)
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found


class SchemaMismatch(Corruption):
    """Stored data is intact, but does not fit the types of a view, or a family has another declaration than the
    program."""


class Unreadable(Corruption):
    """The disk cannot read the data at `path` and `offset`, because of a bad sector or a truncated file."""


class InvariantError(NoKVError):
    """A bug in NoKV. The process must stop before it writes anything else."""
