"""gRPC's status codes, connectivity states and error class. Pure: it does no IO.

They mirror grpcio's, so that a data client can start without importing grpcio. That package is loaded only for blocking
channels and generated services.
"""

from collections.abc import Iterable
from enum import Enum
from typing import Any

EOF: Any = type("EOF", (), {"__repr__": lambda _: "EOF"})()
"""The value that `read` returns after the last message."""
UNPROCESSED = ("nokv-unprocessed", "1")
"""The trailer with which a NoKV server marks a call that it refused at a limit, before any service saw it."""


class StatusCode(Enum):
    """The status codes as (number, name), like `grpc.StatusCode`. The server accepts both classes."""

    OK = (0, "ok")
    CANCELLED = (1, "cancelled")
    UNKNOWN = (2, "unknown")
    INVALID_ARGUMENT = (3, "invalid argument")
    DEADLINE_EXCEEDED = (4, "deadline exceeded")
    NOT_FOUND = (5, "not found")
    ALREADY_EXISTS = (6, "already exists")
    PERMISSION_DENIED = (7, "permission denied")
    RESOURCE_EXHAUSTED = (8, "resource exhausted")
    FAILED_PRECONDITION = (9, "failed precondition")
    ABORTED = (10, "aborted")
    OUT_OF_RANGE = (11, "out of range")
    UNIMPLEMENTED = (12, "unimplemented")
    INTERNAL = (13, "internal")
    UNAVAILABLE = (14, "unavailable")
    DATA_LOSS = (15, "data loss")
    UNAUTHENTICATED = (16, "unauthenticated")


class Connectivity(Enum):
    IDLE = "idle"
    CONNECTING = "connecting"
    READY = "ready"
    TRANSIENT_FAILURE = "transient failure"
    SHUTDOWN = "shutdown"


class RpcError(Exception):
    """A failed call, with the same accessor methods as grpcio's errors.

    `unprocessed` is True only if no service can have seen the call: it was never sent, or the server rejected it with
    GOAWAY, REFUSED_STREAM or the `UNPROCESSED` trailer. No status code can prove that.
    """

    def __init__(
        self,
        code: StatusCode,
        details: str = "",
        trailers: Iterable[tuple[str, str | bytes]] = (),
        *,
        unprocessed: bool = False,
    ) -> None:
        super().__init__(code, details)
        self.unprocessed = unprocessed
        self._code = code
        self._details = details
        self._trailers = tuple(trailers)

    def __str__(self) -> str:
        return f"{self._code.name}: {self._details}"

    def code(self) -> StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def trailing_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return self._trailers
