"""The gRPC status of each error. The service `Data` promises that only UNKNOWN leaves a write's outcome open."""

import errno
import os

from nokv import errors
from nokv.gateways.grpc.service import TooLarge
from nokv.rpc.http2.server import Refusal
from nokv.rpc.http2.status import StatusCode

_UNKNOWN_OUTCOME = (StatusCode.UNKNOWN, "indeterminate")  # Clients and proxies repeat a call after UNAVAILABLE.
_UNAVAILABLE = (StatusCode.UNAVAILABLE, "unavailable")
_PRECONDITION = (StatusCode.FAILED_PRECONDITION, "precondition")
_NO_SPACE = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))  # Another process may have met it, so it is text.

# An error has the status and the trailer `nokv-error` of its nearest class in this table.
_STATUSES: dict[type, tuple[StatusCode, str]] = {
    errors.UsageError: (StatusCode.INVALID_ARGUMENT, "usage"),
    errors.NotFound: (StatusCode.NOT_FOUND, "not-found"),
    errors.Conflict: (StatusCode.ABORTED, "conflict"),
    errors.FellBehind: (StatusCode.OUT_OF_RANGE, "fell-behind"),
    errors.NotAllowed: (StatusCode.PERMISSION_DENIED, "not-allowed"),
    errors.NotSupported: (StatusCode.UNIMPLEMENTED, "not-supported"),
    errors.Corruption: (StatusCode.DATA_LOSS, "corruption"),
    errors.SchemaMismatch: (StatusCode.FAILED_PRECONDITION, "schema-mismatch"),
    errors.Duplicate: (StatusCode.ALREADY_EXISTS, "duplicate"),
    errors.Busy: (StatusCode.RESOURCE_EXHAUSTED, "busy"),
    TooLarge: (StatusCode.RESOURCE_EXHAUSTED, "too-large"),
    errors.PreconditionFailed: _PRECONDITION,
    errors.ModeError: _PRECONDITION,
    errors.ReadOnly: _PRECONDITION,
    errors.RetryError: _UNAVAILABLE,
    errors.Unavailable: _UNAVAILABLE,
    errors.Closed: _UNAVAILABLE,
    errors.Indeterminate: _UNKNOWN_OUTCOME,
    errors.NoKVError: _UNKNOWN_OUTCOME,
}


def status_of(error: errors.NoKVError) -> Refusal:
    """Return the code, the details and the trailers that report `error`."""
    code, name = next(_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
    if isinstance(error, errors.ReadOnly) and error.cause:
        if not error.wrote_nothing:
            code, name = _UNKNOWN_OUTCOME  # The disk has failed, possibly while it synced this write.
        elif any(text in error.cause for text in _NO_SPACE):
            code, name = StatusCode.RESOURCE_EXHAUSTED, "no-space"
    details = f"{error} ({error.hint})" if error.hint else str(error)
    return code, details, (("nokv-error", name),)
