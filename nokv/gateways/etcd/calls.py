"""The calling convention of the API's methods, shared by gRPC and JSON. Messages are serialized protobuf."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from dataclasses import dataclass

from nokv.rpc.http2.status import RpcError
from nokv.rpc.roles import Role


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity and options of the client that makes a call.

    `common_name` and `role` come from its certificate, and a role of None allows nothing. With `needs_leader`, the call
    fails on a member that knows no leader. `push` sends a stream's response directly, which avoids waking a task for
    each. It returns False if the response would have to wait. `peer` is its address, which only a login needs.
    """

    token: str = ""
    common_name: str = ""
    needs_leader: bool = False
    role: Role | None = Role.NODE
    push: Callable[[bytes], bool] | None = None
    peer: str = ""


Reply = Callable[[bytes | RpcError], None]
"""Receives the result of a call, once. It runs while entries are applied, so it must not raise or call a service."""

Unary = Callable[[bytes, Caller, Reply], None]

Stream = Callable[[AsyncIterator[bytes], Caller], AsyncGenerator[bytes]]
"""A streaming method. It raises RpcError on failure, and the caller must close the generator."""


def is_abandoned(reply: Reply) -> bool:
    """Return True if the client has stopped waiting. A reply that can detect this has an `abandoned` attribute."""
    return bool(getattr(reply, "abandoned", False))


def caller_of(
    metadata: Iterable[tuple[str, str | bytes]], common_name: str = "", role: Role | None = Role.NODE
) -> Caller:
    """Return the caller with the token and the options that etcd's clients put into the metadata."""
    given = dict(metadata)
    token = str(given.get("token") or given.get("authorization", "")).removeprefix("Bearer ")
    return Caller(token, common_name, given.get("hasleader") == "true", role)
