"""Registers the etcd services with an HTTP/2 server, and counts their calls."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import Any

from nokv.gateways.etcd.calls import Caller, Reply, Stream, Unary, caller_of
from nokv.gateways.etcd.services import Services
from nokv.rpc.http2.calls import TaskCall, UnaryCall
from nokv.rpc.http2.metadata import Metadata
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.roles import role_of_units


@dataclass(slots=True)
class Traffic:
    """The call and byte counters of one method."""

    started: int = 0
    succeeded: int = 0
    failed: Counter[StatusCode] = field(default_factory=Counter)
    received_bytes: int = 0
    sent_bytes: int = 0


def bind_services(server: Server, services: Services) -> dict[str, Traffic]:
    """Register all methods of `services` with `server`, and return their counters by path."""
    traffic = {path: Traffic() for path in (*services.unary, *services.streams)}
    for path, unary in services.unary.items():
        serve_unary = _serve_login if path.endswith("/Authenticate") else _serve_unary
        server.add_unary(path, partial(serve_unary, unary, traffic[path]))
    for path, stream in services.streams.items():
        serve = partial(_serve_stream, stream, traffic[path])
        server.add_method(path, serve, request_streaming=True, response_streaming=True)
    return traffic


def identify(metadata: Metadata, certificate: dict[str, Any]) -> Caller:
    """Return the caller that a call's metadata and client certificate describe."""
    return _caller(metadata, certificate.get("subject", ()))


@lru_cache(maxsize=256)
def _caller(metadata: Metadata, subject: tuple[tuple[tuple[str, str], ...], ...]) -> Caller:
    # The subject of a certificate is a sequence of parts, each of which has (name, value) pairs.
    fields = [pair for part in subject for pair in part]
    common_name = next((value for name, value in fields if name == "commonName"), "")
    units = [value for name, value in fields if name == "organizationalUnitName"]
    return caller_of(metadata, common_name, role_of_units(units))


@dataclass(slots=True)
class _Reply:
    """The `Reply` of a unary call, which counts the response and sends it."""

    traffic: Traffic
    call: UnaryCall

    @property
    def abandoned(self) -> bool:
        return self.call.over

    def __call__(self, response: bytes | RpcError) -> None:
        if isinstance(response, bytes):
            self.traffic.succeeded += 1
            self.traffic.sent_bytes += len(response)
            self.call.answer(response)
        else:
            self.traffic.failed[response.code()] += 1
            self.call.fail(response.code(), response.details())


def _serve_unary(unary: Unary, traffic: Traffic, request: bytes, call: UnaryCall) -> None:
    traffic.started += 1
    traffic.received_bytes += len(request)
    unary(request, identify(call.invocation_metadata(), call.peer_certificate()), _Reply(traffic, call))


def _serve_login(unary: Unary, traffic: Traffic, request: bytes, call: UnaryCall) -> None:
    """Serve a call with the client's address. Other calls do without it, so that they can share a cached Caller."""

    def with_peer(data: bytes, caller: Caller, reply: Reply) -> None:
        unary(data, replace(caller, peer=call.peer()), reply)

    _serve_unary(with_peer, traffic, request, call)


async def _serve_stream(stream: Stream, traffic: Traffic, requests: AsyncIterator[bytes], call: TaskCall) -> None:
    def push(response: bytes) -> bool:
        """Send a response if that needs no waiting, and return True if it was sent."""
        if sent := call.write_now(response, soon=True):
            traffic.sent_bytes += len(response)
        return sent

    traffic.started += 1
    caller = identify(call.invocation_metadata(), call.peer_certificate())
    try:
        async with aclosing(stream(requests, replace(caller, push=push))) as responses:
            async for response in responses:
                if not push(response):
                    traffic.sent_bytes += len(response)
                    await call.write(response)
    except RpcError as error:
        traffic.failed[error.code()] += 1
        await call.abort(error.code(), error.details())
    except BaseException:
        traffic.failed[StatusCode.CANCELLED if call.over else StatusCode.UNKNOWN] += 1
        raise
    traffic.succeeded += 1
