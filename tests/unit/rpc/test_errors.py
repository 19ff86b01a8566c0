"""Pin the error table and the enum numbers, which processes of consecutive releases exchange."""

import grpc
import pytest

from nokv import errors
from nokv.errors import (
    AmbiguousTimestamp,
    Busy,
    BytesRequired,
    Closed,
    Conflict,
    Corruption,
    DeadlineExceeded,
    EpochNotMatch,
    Forked,
    Indeterminate,
    InvariantError,
    KeyLocked,
    KeyNotInRegion,
    Locked,
    MemberRefused,
    ModeError,
    NoKVError,
    NotAllowed,
    NotFound,
    NotLeader,
    NotSupported,
    NotTrusted,
    PreconditionFailed,
    ReadOnly,
    RegionNotFound,
    RetryError,
    SchemaMismatch,
    StoreNotMatch,
    Unavailable,
    Unreadable,
    UsageError,
    WrongCluster,
)
from nokv.pb import kv_pb2
from nokv.rpc.errors import (
    NOT_LEASE_HOLDER,
    RegionErrorKind,
    control_error_form,
    error_from_name,
    error_of_kind,
    error_of_status,
    kind_of,
    store_error_form,
)

# (class, as sent by meta-roots and coordinators, as sent by stores, kind in the response to a batched request)
SAID = [
    (AmbiguousTimestamp, ("precondition", "FAILED_PRECONDITION"), ("precondition-failed", "FAILED_PRECONDITION"), 13),
    (Busy, ("busy", "RESOURCE_EXHAUSTED"), ("busy", "UNAVAILABLE"), 6),
    (errors.Claimed, ("busy", "RESOURCE_EXHAUSTED"), ("busy", "UNAVAILABLE"), 6),
    (errors.Overloaded, ("busy", "RESOURCE_EXHAUSTED"), ("busy", "UNAVAILABLE"), 6),
    (BytesRequired, ("usage", "INVALID_ARGUMENT"), ("invalid", "INVALID_ARGUMENT"), 9),
    (Closed, ("usage", "INVALID_ARGUMENT"), ("invalid", "INVALID_ARGUMENT"), 9),
    (Conflict, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (Corruption, ("corruption", "DATA_LOSS"), ("corruption", "DATA_LOSS"), 12),
    (DeadlineExceeded, ("deadline", "DEADLINE_EXCEEDED"), ("deadline-exceeded", "DEADLINE_EXCEEDED"), 7),
    (errors.Duplicate, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (EpochNotMatch, ("epoch-not-match", "FAILED_PRECONDITION"), ("epoch-not-match", "FAILED_PRECONDITION"), 2),
    (Forked, ("usage", "INVALID_ARGUMENT"), ("invalid", "INVALID_ARGUMENT"), 11),
    (Indeterminate, ("indeterminate", "UNAVAILABLE"), ("indeterminate", "DEADLINE_EXCEEDED"), 8),
    (InvariantError, ("invariant", "INTERNAL"), ("error", "UNKNOWN"), 9),
    (KeyLocked, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (KeyNotInRegion, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 4),
    (Locked, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (MemberRefused, ("member-refused", "FAILED_PRECONDITION"), ("precondition-failed", "FAILED_PRECONDITION"), 13),
    (ModeError, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (NoKVError, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (NotAllowed, ("not-allowed", "PERMISSION_DENIED"), ("not-allowed", "PERMISSION_DENIED"), 9),
    (NotFound, ("not-found", "NOT_FOUND"), ("not-found", "NOT_FOUND"), 20),
    (NotLeader, ("not-leader", "FAILED_PRECONDITION"), ("not-leader", "FAILED_PRECONDITION"), 1),
    (NotSupported, ("not-supported", "UNIMPLEMENTED"), ("not-supported", "UNIMPLEMENTED"), 10),
    (NotTrusted, ("unavailable", "UNAVAILABLE"), ("unavailable", "UNAVAILABLE"), 6),
    (PreconditionFailed, ("precondition", "FAILED_PRECONDITION"), ("precondition-failed", "FAILED_PRECONDITION"), 13),
    (ReadOnly, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 11),
    (RegionNotFound, ("unavailable", "UNAVAILABLE"), ("region-not-found", "NOT_FOUND"), 3),
    (RetryError, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (errors.FellBehind, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 9),
    (StoreNotMatch, ("unavailable", "UNAVAILABLE"), ("error", "UNKNOWN"), 5),
    (Unavailable, ("unavailable", "UNAVAILABLE"), ("unavailable", "UNAVAILABLE"), 6),
    (SchemaMismatch, ("corruption", "DATA_LOSS"), ("corruption", "DATA_LOSS"), 12),
    (Unreadable, ("corruption", "DATA_LOSS"), ("corruption", "DATA_LOSS"), 12),
    (UsageError, ("usage", "INVALID_ARGUMENT"), ("invalid", "INVALID_ARGUMENT"), 9),
    (WrongCluster, ("wrong-cluster", "FAILED_PRECONDITION"), ("precondition-failed", "FAILED_PRECONDITION"), 13),
]
UNDERSTOOD = {
    "not-leader": NotLeader,
    "epoch-not-match": EpochNotMatch,
    "busy": Busy,
    "wrong-cluster": WrongCluster,
    "member-refused": MemberRefused,
    "precondition": PreconditionFailed,
    "not-allowed": NotAllowed,
    "not-found": NotFound,
    "not-supported": NotSupported,
    "indeterminate": Indeterminate,
    "deadline": DeadlineExceeded,
    "unavailable": Unavailable,
    "usage": UsageError,
    "corruption": Corruption,
    "invariant": InvariantError,
    "precondition-failed": PreconditionFailed,
    "deadline-exceeded": DeadlineExceeded,
    "invalid": UsageError,
    "error": NoKVError,
    "not-lease-holder": NotLeader,
    "region-not-found": Unavailable,
    "of a newer release": Unavailable,
}
BY_STATUS = {
    "OK": Unavailable,
    "CANCELLED": Unavailable,
    "UNKNOWN": Unavailable,
    "INVALID_ARGUMENT": UsageError,
    "DEADLINE_EXCEEDED": DeadlineExceeded,
    "NOT_FOUND": NotFound,
    "ALREADY_EXISTS": PreconditionFailed,
    "PERMISSION_DENIED": Unavailable,
    "RESOURCE_EXHAUSTED": Busy,
    "FAILED_PRECONDITION": PreconditionFailed,
    "ABORTED": Unavailable,
    "OUT_OF_RANGE": UsageError,
    "UNIMPLEMENTED": NotSupported,
    "INTERNAL": Unavailable,
    "UNAVAILABLE": Unavailable,
    "DATA_LOSS": Corruption,
    "UNAUTHENTICATED": Unavailable,
}
BY_KIND = [
    (1, NotLeader),
    (2, EpochNotMatch),
    (3, RegionNotFound),
    (4, KeyNotInRegion),
    (5, StoreNotMatch),
    (6, Busy),
    (7, DeadlineExceeded),
    (8, Indeterminate),
    (9, UsageError),
    (10, NotSupported),
    (11, ReadOnly),
    (12, Corruption),
    (13, PreconditionFailed),
    (20, NotFound),
]


def made(cls: type[NoKVError]) -> NoKVError:
    return ModeError("x", mode="cluster") if cls is ModeError else cls("x")


def test_every_class_is_pinned() -> None:
    assert {cls.__name__ for cls, *_ in SAID} == set(errors.__all__)


@pytest.mark.sample(10)
@pytest.mark.parametrize(("cls", "control", "store", "kind"), SAID, ids=lambda value: getattr(value, "__name__", ""))
def test_what_is_said(cls: type[NoKVError], control: tuple[str, str], store: tuple[str, str], kind: int) -> None:
    error = made(cls)
    assert control_error_form(error) == control
    assert store_error_form(error) == store
    assert kind_of(error).value == kind


def test_what_is_understood() -> None:
    assert {name: type(error_from_name(name, "x")) for name in UNDERSTOOD} == UNDERSTOOD
    assert {name for _, *said, _ in SAID for name, _ in said} | {NOT_LEASE_HOLDER.name} <= set(UNDERSTOOD)
    assert NOT_LEASE_HOLDER == ("not-lease-holder", "FAILED_PRECONDITION")


def test_what_a_status_alone_means() -> None:
    assert {status.name: error_of_status(status.name) for status in grpc.StatusCode} == BY_STATUS


def test_what_a_kind_means() -> None:
    assert [(kind.value, error_of_kind(kind)) for kind in RegionErrorKind] == BY_KIND


def test_kinds_are_those_of_the_proto() -> None:
    proto = {name.removeprefix("REGION_ERROR_"): number for name, number in kv_pb2.RegionErrorKind.items()}
    del proto["NONE"]
    assert {kind.name: kind.value for kind in RegionErrorKind} == proto
