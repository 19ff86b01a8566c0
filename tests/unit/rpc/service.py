"""A gRPC service for the tests of HTTP/2."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio

MESSAGE_BYTES_MAX = 8 << 20


class Service:
    """A service with every kind of call. Its messages are plain bytes."""

    def __init__(self) -> None:
        self.cancelled = asyncio.Event()
        self.seen: list[Any] = []

    async def echo(self, request: bytes, context: Any) -> bytes:
        self.seen.append(dict(context.invocation_metadata()))
        if request == b"abort":
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION, "100 % wrong: ü", (("why", "x"), ("raw-bin", b"\0\xff"))
            )
        if request == b"raise":
            raise ValueError("a bug")
        if request == b"hang":
            try:
                await asyncio.Event().wait()
            finally:
                self.cancelled.set()
        return request

    async def count(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        await context.send_initial_metadata((("hello", "you"),))
        for number in range(int(request)):
            yield b"%d" % number
        context.set_trailing_metadata((("bye", "now"),))

    async def join(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return b",".join([request async for request in requests])

    async def chat(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request[::-1]
            if request == b"enough":
                return

    async def greet(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        await context.send_initial_metadata((("hello", "first"),))
        async for request in requests:
            yield request

    def add_to(self, server: Any) -> None:
        methods = {
            "Echo": grpc.unary_unary_rpc_method_handler(self.echo),
            "Count": grpc.unary_stream_rpc_method_handler(self.count),
            "Join": grpc.stream_unary_rpc_method_handler(self.join),
            "Chat": grpc.stream_stream_rpc_method_handler(self.chat),
            "Greet": grpc.stream_stream_rpc_method_handler(self.greet),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Test", methods),))


OPTIONS = [("grpc.max_receive_message_length", MESSAGE_BYTES_MAX), ("grpc.max_send_message_length", -1)]
