"""Measure how long after a put its watchers have the change, beside etcd: `python -m bench.cluster.watch`.

Both systems have three members on loopback. One asyncio program puts 256 bytes at a time, and waits for the events
before its next put. Its watchers use a second connection, which for etcd is grpcio's. A row has the median time until
the last watcher of the key has the change, in rounds that alternate between the systems. The time from the return is 0
if the change came first. The idle watchers watch other prefixes. For the last row, NoKV's watched prefix is split into
100 regions.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc

from bench.cluster.shapes import VALUE
from bench.harness.etcd import PUT, EtcdCluster, find_leader
from bench.harness.manual import machine
from bench.harness.nokv_cluster import local_cluster, split_at
from nokv.api.arguments import successor
from nokv.client import AsyncClusterClient
from nokv.pb import etcd_pb2 as pb

KEY = b"watched:key"
SPLIT_ROW = "1 watcher of 100 regions"
ROWS = {"1 watcher": (1, 0), "1 watcher and 99 idle ones": (1, 99), "100 watchers": (100, 0), SPLIT_ROW: (1, 0)}

Put = Callable[[], Awaitable[object]]
Watch = Callable[[bytes], Awaitable[AsyncIterator[Any]]]


async def nokv_calls(stack: AsyncExitStack, addresses: list[str]) -> tuple[Put, Watch]:
    writer, reader = [await stack.enter_async_context(AsyncClusterClient(addresses)) for _ in range(2)]
    return lambda: writer.put(KEY, VALUE), lambda prefix: stack.enter_async_context(reader.watch(prefix=prefix))


async def etcd_calls(stack: AsyncExitStack, address: str) -> tuple[Put, Watch]:
    options = [("grpc.use_local_subchannel_pool", 1)]
    writer, reader = [await stack.enter_async_context(grpc.aio.insecure_channel(address, options)) for _ in range(2)]
    put: Any = writer.unary_unary(PUT, pb.PutRequest.SerializeToString, pb.PutResponse.FromString)
    stream: Any = reader.stream_stream(
        "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
    )

    async def watch(prefix: bytes) -> AsyncIterator[Any]:
        call = stream()
        stack.callback(call.cancel)
        create = pb.WatchCreateRequest(key=prefix, range_end=successor(prefix))
        await call.write(pb.WatchRequest(create_request=create))
        responses: AsyncIterator[Any] = aiter(call)
        assert (await anext(responses)).created
        return responses

    return lambda: put(pb.PutRequest(key=KEY, value=VALUE)), watch


async def delays_ms(put: Put, watch: Watch, busy: int, idle: int, puts: int) -> list[tuple[float, float]]:
    """Return the times from the call of each put, and from its return, to its last event."""

    async def arrival(events: AsyncIterator[Any]) -> float:
        await anext(events)
        return time.perf_counter()

    watchers = [await watch(b"watched:") for _ in range(busy)]
    others = [await watch(b"other:%d:" % number) for number in range(idle)]
    delays = []
    for _ in range(puts):
        arrivals = asyncio.gather(*map(arrival, watchers))
        await asyncio.sleep(0.02)
        called = time.perf_counter()
        await put()
        returned = time.perf_counter()
        last = max(await arrivals)
        delays.append(((last - called) * 1000, max(0.0, last - returned) * 1000))
    del others
    return delays


async def run(directory: Path, rounds: int, puts: int) -> None:
    with local_cluster(directory / "nokv") as cluster, EtcdCluster(directory) as etcd:
        leader = etcd.addresses[await find_leader(etcd)]
        print("| ms to the event | NoKV, from the call | etcd | NoKV, from the return | etcd |\n|---|--:|--:|--:|--:|")
        for name, (busy, idle) in ROWS.items():
            if name == SPLIT_ROW:
                await asyncio.to_thread(split_at, cluster, [b"watched:%02d" % number for number in range(99)])
            ours: list[tuple[float, float]] = []
            theirs: list[tuple[float, float]] = []
            for _ in range(rounds):
                async with AsyncExitStack() as stack:
                    calls = await nokv_calls(stack, list(cluster.coordinator_addresses))
                    ours += await delays_ms(*calls, busy, idle, puts)
                async with AsyncExitStack() as stack:
                    theirs += await delays_ms(*await etcd_calls(stack, leader), busy, idle, puts)
            medians = [statistics.median(one[at] for one in times) for at in (0, 1) for times in (ours, theirs)]
            print(f"| {name} | {' | '.join(f'{median:.2f}' for median in medians)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--puts", type=int, default=50, help="puts in each round")
    arguments = parser.parse_args()
    if not EtcdCluster.available:
        print("bench.cluster.watch needs the program etcd.")
        return
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        asyncio.run(run(Path(directory), arguments.rounds, arguments.puts))
    print(f"\n{machine()} The peer was etcd {EtcdCluster.version()}.")


if __name__ == "__main__":
    main()
