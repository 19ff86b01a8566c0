"""Puts the services on an HTTP/2 server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Any

from nokv.gateway.etcd.calls import Caller, Stream, Unary, caller_of
from nokv.gateway.etcd.services import Services
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import RpcError
from nokv.rpc.roles import role_of_units
from nokv.rpc.transport import peer_name

__all__ = ["bind_services"]

_ANONYMOUS = Caller()


def bind_services(server: Server, services: Services) -> None:
    for path, unary in services.unary.items():
        server.add_unary(path, partial(_serve_unary, unary))
    for path, stream in services.streams.items():
        server.add_method(path, partial(_serve_stream, stream), request_streaming=True, response_streaming=True)


def _caller(call: Any) -> Caller:
    metadata = call.invocation_metadata()
    if subject := call.peer_certificate().get("subject"):
        units = [value for part in subject for name, value in part if name == "organizationalUnitName"]
        return caller_of(metadata, peer_name(call), role_of_units(units))
    return caller_of(metadata) if metadata else _ANONYMOUS


def _serve_unary(unary: Unary, request: bytes, call: Any) -> None:
    def reply(response: bytes | RpcError) -> None:
        if isinstance(response, bytes):
            call.answer(response)
        else:
            call.fail(response.code(), response.details())

    unary(request, _caller(call), reply)


async def _serve_stream(stream: Stream, requests: AsyncIterator[bytes], context: Any) -> None:
    try:
        async with aclosing(stream(requests, _caller(context))) as responses:
            async for response in responses:
                if not context.write_soon(response):
                    await context.write(response)
    except RpcError as error:
        await context.abort(error.code(), error.details())
