"""Every exception class of NoKV, on one page. The class answers one question: who acts next?

UsageError     the caller must change the call
RetryError     the world moved: retry, the attributes say where
Unavailable    nobody can answer now; `Indeterminate` when a write may or may not have happened
Corruption     the bytes are wrong: stop, keep the evidence
InvariantError our own bug: crash this process and let the replicas carry on

Every error has a one-line message, an optional `hint` (what to do next, one line) and an `exit_code` that the command
line uses. A key that does not exist is `None`, never an exception.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from nokv.region import Peer, Region

__all__ = [
    "Busy",
    "BytesRequired",
    "Closed",
    "Conflict",
    "Corruption",
    "DeadlineExceeded",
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
    "PreconditionFailed",
    "ReadOnly",
    "RegionNotFound",
    "RetryError",
    "StoreNotMatch",
    "Unavailable",
    "Unreadable",
    "UsageError",
    "WrongCluster",
]


class NoKVError(Exception):
    """Base of everything NoKV raises on purpose. `hint` says what to do next, or is empty. A traceback
    shows it below the message."""

    exit_code: ClassVar[int] = 1

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(f"hint: {hint}")

    def __reduce__(self) -> tuple[Any, ...]:
        """An error crosses to another process (multiprocessing, concurrent.futures) whatever its class takes."""
        return _restored, (type(self), self.args, self.__dict__)


def _restored(kind: type[NoKVError], args: tuple[Any, ...], attributes: dict[str, Any]) -> NoKVError:
    error = kind.__new__(kind, *args)
    error.__dict__.update(attributes)
    if notes := attributes.get("__notes__"):
        error.__notes__ = [*notes]  # a copy may get notes of its own
    return error


# -- the caller must change the call ----------------------------------------------------------------
class UsageError(NoKVError, ValueError):
    """A bad option, a reversed range, a key that is too long, a handle used the wrong way."""

    exit_code = 2


class BytesRequired(UsageError, TypeError):
    """A key or value of another type than bytes (text must be encoded first), or something else than pairs of them."""


class Closed(UsageError):
    """The handle was closed, or the process forked after it was opened."""

    def __init__(self, message: str, *, hint: str = "open it again, or make a new one") -> None:
        super().__init__(message, hint=hint)


class NotFound(NoKVError, KeyError):
    """A named thing (family, region, store, file) does not exist. `db[key]` raises it too, as a KeyError."""

    exit_code = 3

    def __str__(self) -> str:  # KeyError would show the repr
        return str(self.args[0])


class ModeError(NoKVError):
    """The directory is in a mode in which this is not allowed. `mode` is what it is; `hint` names the next command."""

    exit_code = 4

    def __init__(self, message: str, *, mode: str, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.mode = mode


class PreconditionFailed(NoKVError):
    """State refuses the request: a target that is not empty, other ids than before, a conflicting pending change."""

    exit_code = 4


class WrongCluster(PreconditionFailed):
    """The other side belongs to another cluster. Nothing was done; the addresses that one of the two was given are
    wrong."""


class MemberRefused(PreconditionFailed):
    """This directory may not act as the member that it names: another process does, it is an older copy, or its data is
    gone."""


class NotSupported(NoKVError):
    """This is not built yet, or not in this shape of the system. Nothing was changed."""

    exit_code = 4


class NotAllowed(NoKVError):
    """The role of the caller's certificate, token or user does not allow this. Nothing was changed."""

    exit_code = 7


class Locked(NoKVError):
    """Another process holds the directory."""

    exit_code = 4


class ReadOnly(NoKVError):
    """Writes are refused: opened read-only, asked by a reader, or poisoned by a failed sync (`cause` says which)."""

    exit_code = 4

    def __init__(self, message: str, *, cause: str = "", hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.cause = cause


class Forked(ReadOnly, Closed):
    """The process forked after the database was opened. The child may read it, and must not write to it."""

    exit_code = 4

    def __init__(self, message: str, *, cause: str = "", hint: str = "open it in one process only") -> None:
        super().__init__(message, cause=cause, hint=hint)


# -- the world moved: retry, with a hint ------------------------------------------------------------
class RetryError(NoKVError):
    """Base of errors that a client retries by itself after it has refreshed what it knows."""

    exit_code = 5


class NotLeader(RetryError):
    """This peer does not lead the group. `leader` is who does, if known; `address` where, if known."""

    def __init__(self, message: str, *, region_id: int = 0, leader: Peer | None = None, address: str = "") -> None:
        super().__init__(message)
        self.region_id = region_id
        self.leader = leader
        self.address = address


class EpochNotMatch(RetryError):
    """The region's range or membership changed. `regions` holds the current descriptors this store knows."""

    def __init__(self, message: str, *, regions: tuple[Region, ...] = ()) -> None:
        super().__init__(message)
        self.regions = regions


class RegionNotFound(RetryError):
    """This store does not host the region."""

    def __init__(self, message: str, *, region_id: int = 0) -> None:
        super().__init__(message)
        self.region_id = region_id


class KeyNotInRegion(RetryError):
    """The key lies outside the region that the request named."""


class StoreNotMatch(RetryError):
    """The request was meant for another store."""


class KeyLocked(RetryError):
    """A transaction holds a lock on the key. `lock` describes it."""

    def __init__(self, message: str, *, lock: object = None) -> None:
        super().__init__(message)
        self.lock = lock


class Conflict(RetryError):
    """What a transaction read was written before it could commit. Nothing of it was done; run it again.

    `first` and `end` (None: to the end of the family) bound what changed. `version`: the one that the key has, if the
    write expected another; 0: there is no value."""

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


class FellBehind(RetryError):
    """A watcher has missed changes. Watch again, and then read the current state."""


class Busy(RetryError):
    """A bounded queue is full, or writes are stopped until compaction catches up. Nothing was done."""


# -- nobody can answer now --------------------------------------------------------------------------
class Unavailable(NoKVError):
    """No quorum, no route, no coordinator. Nothing was done."""

    exit_code = 5


class NotTrusted(Unavailable):
    """A certificate is missing, expired, of another CA or for another name; or one side speaks TLS and the other does
    not. Trying again does not help before somebody changes that."""

    exit_code = 7


class DeadlineExceeded(Unavailable):
    """The caller's deadline passed before an answer came. A read; or a write that was never sent."""


class Indeterminate(Unavailable):
    """The write may or may not have happened. Never retried blindly: read, then decide."""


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
        where = f"{path}" + (f" at offset {offset}" if offset >= 0 else "") if path else ""
        detail = "" if expected is None and found is None else f" (expected {expected!r}, found {found!r})"
        super().__init__(f"{where}: {message}{detail}" if where else f"{message}{detail}", hint=hint)
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found


class Unreadable(Corruption):
    """The disk cannot read what is stored at `path` and `offset`: a bad sector, or a file that somebody cut short."""


class InvariantError(NoKVError):
    """Our own bug. The process must stop before it writes anything else."""
