"""How a call ends, in gRPC's words, and the states of a connection. Pure.

gRPC's own package has the same names. It is loaded only where somebody uses its blocking channels or the services that
are generated for it: a client that puts one key starts without it.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Any

__all__ = ["EOF", "UNPROCESSED", "Connectivity", "RpcError", "StatusCode"]

EOF: Any = type("EOF", (), {"__repr__": lambda _: "EOF"})()
"""What `read` returns after the last message."""
UNPROCESSED = ("nokv-unprocessed", "1")
"""The trailer of a call that one of our servers refused for a limit, before any service saw it."""


class StatusCode(Enum):
    """Number and words, as in `grpc.StatusCode`: a server takes both."""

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
    """A call that failed. It is asked as gRPC's own errors are.

    `unprocessed` is True only if no service can have seen the call: it was never sent, or the server rejected it with
    GOAWAY, REFUSED_STREAM or the trailer `UNPROCESSED`. No status code proves that.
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
