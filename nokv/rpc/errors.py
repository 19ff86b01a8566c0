"""The single table that maps NoKV's errors to their wire representation and back. Pure: it does no IO.

A failed call carries a gRPC status, and an error name in the `nokv-error` trailer. In a stream of requests, each
refused request is answered with a `RegionErrorKind` (kv.proto) instead. Names, statuses and kinds must never change,
because adjacent releases interoperate. For a few errors, stores use different names from meta-roots and coordinators.
"""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from nokv.errors import (
    Busy,
    Corruption,
    DeadlineExceeded,
    EpochNotMatch,
    Indeterminate,
    InvariantError,
    KeyNotInRegion,
    MemberRefused,
    NoKVError,
    NotAllowed,
    NotFound,
    NotLeader,
    NotSupported,
    PreconditionFailed,
    ReadOnly,
    RegionNotFound,
    StoreNotMatch,
    Unavailable,
    UsageError,
    WrongCluster,
)
from nokv.rpc.region import Region


class RegionErrorKind(Enum):
    """The values of `RegionErrorKind` in kv.proto."""

    NOT_LEADER = 1
    EPOCH_NOT_MATCH = 2
    REGION_NOT_FOUND = 3
    KEY_NOT_IN_REGION = 4
    STORE_NOT_MATCH = 5
    BUSY = 6
    DEADLINE = 7
    INDETERMINATE = 8
    INVALID = 9
    NOT_SUPPORTED = 10
    READ_ONLY = 11
    CORRUPTION = 12
    TOO_OLD = 13
    FAMILY_DROPPED = 20


class ErrorForm(NamedTuple):
    """The wire form of an error: the value of the `nokv-error` trailer, and the name of the gRPC status."""

    name: str
    status: str


class _Row(NamedTuple):
    """The wire forms of one error class. Where a field is None, the form of the base class is used."""

    error: type[NoKVError]
    control: ErrorForm | None = None  # as reported by meta-roots and coordinators
    store: ErrorForm | None = None  # as reported by a store's admin service
    kind: RegionErrorKind | None = None  # as the response to one request in a stream


_Kind = RegionErrorKind
_NOT_LEADER = ErrorForm("not-leader", "FAILED_PRECONDITION")
_EPOCH_NOT_MATCH = ErrorForm("epoch-not-match", "FAILED_PRECONDITION")
_NOT_ALLOWED = ErrorForm("not-allowed", "PERMISSION_DENIED")
_NOT_FOUND = ErrorForm("not-found", "NOT_FOUND")
_NOT_SUPPORTED = ErrorForm("not-supported", "UNIMPLEMENTED")
_CORRUPTION = ErrorForm("corruption", "DATA_LOSS")
_UNAVAILABLE = ErrorForm("unavailable", "UNAVAILABLE")

_TABLE = (
    _Row(NotLeader, _NOT_LEADER, _NOT_LEADER, _Kind.NOT_LEADER),
    _Row(EpochNotMatch, _EPOCH_NOT_MATCH, _EPOCH_NOT_MATCH, _Kind.EPOCH_NOT_MATCH),
    _Row(RegionNotFound, None, ErrorForm("region-not-found", "NOT_FOUND"), _Kind.REGION_NOT_FOUND),
    _Row(KeyNotInRegion, None, None, _Kind.KEY_NOT_IN_REGION),
    _Row(StoreNotMatch, None, None, _Kind.STORE_NOT_MATCH),
    _Row(Busy, ErrorForm("busy", "RESOURCE_EXHAUSTED"), ErrorForm("busy", "UNAVAILABLE"), _Kind.BUSY),
    _Row(
        Indeterminate,
        ErrorForm("indeterminate", "UNAVAILABLE"),
        ErrorForm("indeterminate", "DEADLINE_EXCEEDED"),
        _Kind.INDETERMINATE,
    ),
    _Row(
        DeadlineExceeded,
        ErrorForm("deadline", "DEADLINE_EXCEEDED"),
        ErrorForm("deadline-exceeded", "DEADLINE_EXCEEDED"),
        _Kind.DEADLINE,
    ),
    _Row(Unavailable, _UNAVAILABLE, _UNAVAILABLE, _Kind.BUSY),
    _Row(WrongCluster, ErrorForm("wrong-cluster", "FAILED_PRECONDITION")),
    _Row(MemberRefused, ErrorForm("member-refused", "FAILED_PRECONDITION")),
    _Row(
        PreconditionFailed,
        ErrorForm("precondition", "FAILED_PRECONDITION"),
        ErrorForm("precondition-failed", "FAILED_PRECONDITION"),
        _Kind.TOO_OLD,  # On the data path this only means a read of versions that were collected.
    ),
    _Row(NotAllowed, _NOT_ALLOWED, _NOT_ALLOWED),
    _Row(NotFound, _NOT_FOUND, _NOT_FOUND, _Kind.FAMILY_DROPPED),
    _Row(NotSupported, _NOT_SUPPORTED, _NOT_SUPPORTED, _Kind.NOT_SUPPORTED),
    _Row(ReadOnly, None, None, _Kind.READ_ONLY),
    _Row(UsageError, ErrorForm("usage", "INVALID_ARGUMENT"), ErrorForm("invalid", "INVALID_ARGUMENT"), _Kind.INVALID),
    _Row(Corruption, _CORRUPTION, _CORRUPTION, _Kind.CORRUPTION),
    _Row(InvariantError, ErrorForm("invariant", "INTERNAL")),
    _Row(NoKVError, _UNAVAILABLE, ErrorForm("error", "UNKNOWN"), _Kind.INVALID),
)

NOT_LEASE_HOLDER = ErrorForm("not-lease-holder", "FAILED_PRECONDITION")
"""The form in which a coordinator reports NotLeader."""

_BY_STATUS: Mapping[str, type[NoKVError]] = {
    "DEADLINE_EXCEEDED": DeadlineExceeded,
    "RESOURCE_EXHAUSTED": Busy,
    "INVALID_ARGUMENT": UsageError,
    "OUT_OF_RANGE": UsageError,
    "FAILED_PRECONDITION": PreconditionFailed,
    "ALREADY_EXISTS": PreconditionFailed,
    "NOT_FOUND": NotFound,
    "UNIMPLEMENTED": NotSupported,
    "DATA_LOSS": Corruption,
}

_CONTROL = {row.error: row.control for row in _TABLE if row.control is not None}
_STORE = {row.error: row.store for row in _TABLE if row.store is not None}
_KINDS = {row.error: row.kind for row in _TABLE if row.kind is not None}

# When decoding, the first row with a given name or kind wins.
_BY_NAME = {form.name: row.error for row in reversed(_TABLE) for form in (row.control, row.store) if form is not None}
_BY_NAME[NOT_LEASE_HOLDER.name] = NotLeader
_BY_NAME["region-not-found"] = Unavailable  # The caller retries later, or at another store.
_BY_KIND = {row.kind: row.error for row in reversed(_TABLE) if row.kind is not None}
assert set(_BY_KIND) == set(RegionErrorKind)


def _nearest[T](table: Mapping[type[NoKVError], T], error: NoKVError) -> T:
    """Return the table's value for the error's class, or for its nearest base class."""
    return next(table[cls] for cls in type(error).__mro__ if cls in table)


def control_error_form(error: NoKVError) -> ErrorForm:
    """Return the form in which meta-roots and coordinators report `error`."""
    return _nearest(_CONTROL, error)


def store_error_form(error: NoKVError) -> ErrorForm:
    """Return the form in which a store's admin service reports `error`."""
    return _nearest(_STORE, error)


def kind_of(error: NoKVError) -> RegionErrorKind:
    """Return the kind with which a store reports `error` for one request in a stream."""
    return _nearest(_KINDS, error)


def error_from_name(
    name: str, message: str, *, hint: str = "", address: str = "", regions: tuple[Region, ...] = ()
) -> NoKVError:
    """Build the error that a server reported as `name`. An unknown name, from a newer release, gives Unavailable.

    `address` is the leader's address and `regions` are the current descriptors, if the server sent them.
    """
    error = _BY_NAME.get(name, Unavailable)
    if error is NotLeader:
        return NotLeader(message, address=address)
    if error is EpochNotMatch:
        return EpochNotMatch(message, regions=regions)
    return error(message, hint=hint)


def error_of_status(status: str) -> type[NoKVError]:
    """Return the error class for a call that failed without a `nokv-error` trailer.

    If the status does not show whether the call took effect, the result is Unavailable.
    """
    return _BY_STATUS.get(status, Unavailable)


def error_of_kind(kind: RegionErrorKind) -> type[NoKVError]:
    return _BY_KIND[kind]
