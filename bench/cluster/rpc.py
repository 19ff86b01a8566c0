"""NoKV's HTTP/2 beside grpcio: echo calls between two processes over loopback.

    python -m bench.cluster.rpc [--seconds 2] [--rounds 3]

Each implementation runs its own client against its own server, with the same handlers, the same kind of event loop and
no serialization, so the difference is the transport alone. The two alternate within each round, and the table shows the
median. Processor time is that of the client and the server together, including grpcio's threads.
"""

import argparse
import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import grpc

from bench.harness.manual import machine
from nokv.rpc.http2.server import Server
from nokv.rpc.transport import MESSAGE_BYTES, bind, open_channel
from nokv.server.daemon import run_loop

IMPLEMENTATIONS = ("nokv", "grpcio")
SERVICE = "bench.Echo"


class Case(NamedTuple):
    """`callers` tasks each keep one message in flight, as unary calls or on a stream of their own."""

    name: str
    streaming: bool
    callers: int
    message_bytes: int


class Result(NamedTuple):
    calls_per_s: float
    processor_us: float


CASES = (
    Case("unary, 1 caller, 100 B", False, 1, 100),
    Case("unary, 64 callers, 100 B", False, 64, 100),
    Case("stream, 1 caller, 100 B", True, 1, 100),
    Case("stream, 1 caller, 64 KiB", True, 1, 64 << 10),
    Case("stream, 1 caller, 1 MiB", True, 1, 1 << 20),
)


async def _echo(request: bytes, _context: Any) -> bytes:
    return request


async def _echo_stream(requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


async def _processor_time(_request: bytes, _context: Any) -> bytes:
    return repr(time.process_time()).encode()


async def serve(implementation: str) -> None:
    """Print the server's address, and serve until standard input is closed."""
    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(_echo),
        "Stream": grpc.stream_stream_rpc_method_handler(_echo_stream),
        "ProcessorTime": grpc.unary_unary_rpc_method_handler(_processor_time),
    }
    server: Any
    if implementation == "nokv":
        server = Server(message_bytes_max=MESSAGE_BYTES)
        server.add_registered_method_handlers(SERVICE, methods)
        address = bind(server, "127.0.0.1:0")
    else:
        server = grpc.aio.server()
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, methods)])
        server.add_registered_method_handlers(SERVICE, methods)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    print(address, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(0)


@contextmanager
def server_process(implementation: str) -> Iterator[str]:
    command = [sys.executable, "-m", "bench.cluster.rpc", "--serve", implementation]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()


async def _caller(channel: Any, case: Case, until: float) -> int:
    """Make calls until the time `until`, and return their number."""
    message, count = bytes(case.message_bytes), 0
    if not case.streaming:
        call = channel.unary_unary(f"/{SERVICE}/Unary")
        while time.perf_counter() < until:
            response = await call(message)
            assert len(response) == len(message)
            count += 1
        return count
    stream = channel.stream_stream(f"/{SERVICE}/Stream")()
    while time.perf_counter() < until:
        await stream.write(message)
        response = await stream.read()
        assert len(response) == len(message)
        count += 1
    stream.cancel()
    return count


async def measure(channel: Any, case: Case, seconds: float) -> Result:
    async def processor_s() -> float:
        return float(await channel.unary_unary(f"/{SERVICE}/ProcessorTime")(b"")) + time.process_time()

    await _caller(channel, case, time.perf_counter() + seconds / 10)  # Connect, and let the windows grow.
    processor_before, began = await processor_s(), time.perf_counter()
    calls = sum(await asyncio.gather(*(_caller(channel, case, began + seconds) for _ in range(case.callers))))
    elapsed_s = time.perf_counter() - began
    return Result(calls / elapsed_s, (await processor_s() - processor_before) / calls * 1e6)


async def compare(nokv_address: str, grpcio_address: str, seconds: float, rounds: int) -> None:
    print("| case | NoKV calls/s | grpcio calls/s | ratio | NoKV CPU µs/call | grpcio CPU µs/call |")
    print("|---|--:|--:|--:|--:|--:|")
    options = [("grpc.enable_http_proxy", 0)]
    async with open_channel(nokv_address) as ours, grpc.aio.insecure_channel(grpcio_address, options) as theirs:
        for case in CASES:
            pairs = [(await measure(ours, case, seconds), await measure(theirs, case, seconds)) for _ in range(rounds)]
            nokv, grpcio = (_median([pair[side] for pair in pairs]) for side in (0, 1))
            print(
                f"| {case.name} | {nokv.calls_per_s:,.0f} | {grpcio.calls_per_s:,.0f} "
                f"| {nokv.calls_per_s / grpcio.calls_per_s:.1f} "
                f"| {nokv.processor_us:,.0f} | {grpcio.processor_us:,.0f} |",
                flush=True,
            )


def _median(results: list[Result]) -> Result:
    return Result(*(statistics.median(values) for values in zip(*results, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of one measurement")
    parser.add_argument("--rounds", type=int, default=3, help="number of measurements of each case")
    parser.add_argument("--serve", choices=IMPLEMENTATIONS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        run_loop(serve(options.serve))
        return
    with server_process("nokv") as nokv_address, server_process("grpcio") as grpcio_address:
        run_loop(compare(nokv_address, grpcio_address, options.seconds, options.rounds))
    print(f"\n{machine()}")


if __name__ == "__main__":
    main()
