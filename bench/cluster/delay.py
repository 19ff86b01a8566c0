"""Count the round trips of each kind of call on a slow network, beside etcd: `python -m bench.cluster.delay`.

Both systems have three members on loopback, and every server advertises a relay that delays each direction by 30 ms.
One caller makes a steady stream of each call, on etcd through `etcd://` at its leader. A cell is the median time of a
call, divided by 60 ms. Our keys lie in two regions.
"""

import asyncio
import itertools
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import nokv
from bench.harness.etcd import EtcdCluster, find_leader
from bench.harness.manual import machine
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.client.loop_thread import LoopThread
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.first_start import first_start

DELAY_S = 0.03
WARM_UP, CALLS = 6, 11
BORDER = b"m"
KEYS = [b"%s%d" % (letter, number) for letter in (b"l", b"m") for number in range(5)]


async def _relay(port: int, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop, due = asyncio.get_running_loop(), 0.0
        with suppress(OSError):
            while data := await source.read(1 << 16):
                due = max(loop.time() + delay_s, due + 1e-6)  # timers with equal times have no order
                loop.call_at(due, lambda data=data: sink.is_closing() or sink.write(data))  # type: ignore[misc]
        loop.call_later(2 * delay_s, sink.close)

    try:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        writer.close()
        return
    await asyncio.gather(pump(reader, server_writer), pump(server_reader, writer))


def relays(addresses: Iterable[str], delay_s: float = DELAY_S) -> Callable[[str], str]:
    """Start a relay for each address, and return a function that replaces these addresses in a text by their relays."""
    found = {}
    for address in addresses:
        (port,) = free_ports(1)
        relay = partial(_relay, int(address.rpartition(":")[2]), delay_s)
        LoopThread.shared().run(asyncio.start_server(relay, "127.0.0.1", port))
        found[address] = f"127.0.0.1:{port}"
    return partial(re.sub, r"127\.0\.0\.1:\d+", lambda match: found.get(match[0], match[0]))


@contextmanager
def two_regions(directory: Path, *, delayed: bool, delay_s: float = DELAY_S) -> Iterator[str]:
    """Run a cluster of three stores whose keys are split at BORDER, and yield its address."""
    cluster = LocalCluster.create(directory, meta_roots=1)
    far = relays((record.address for record in cluster.records if delayed), delay_s)
    for record in cluster.records:
        words = record.arguments
        record.arguments = [word if words[at - 1] == "--addr" else far(word) for at, word in enumerate(words)]
        record.arguments += ["--advertise-addr", far(record.address)]
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        for record in cluster.role("store") if delayed else ():  # `first_start` has introduced them without relays
            cluster.stop(record.name)
            cluster.start(record.name)
        connect_admin(cluster.coordinator_addresses, wait_s=60).run(split_region, BORDER)
        yield far(cluster.coordinator_addresses[0])
    finally:
        cluster.stop_all()


class DelayedEtcd(EtcdCluster):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.far = relays(f"127.0.0.1:{port}" for port in (*self.client_ports, *self.peer_ports))

    def command(self, index: int) -> list[str]:
        return [word if word.startswith("--listen") else self.far(word) for word in super().command(index)]


def increment(txn: Any, keys: tuple[bytes, ...] = (b"counter",)) -> None:
    txn.put_many({key: b"%d" % (int(value or 0) + 1) for key, value in zip(keys, txn.get_many(keys), strict=True)})


def calls_on(db: Any) -> dict[str, Callable[[], object]]:
    ranges = ((b"range:%05d" % number, b"range:%05d." % number) for number in itertools.count())
    return {
        "get": lambda: db.get(KEYS[0]),
        "put": lambda: db.put(KEYS[0], b"value"),
        "`put_many` over two regions": lambda: db.put_many({KEYS[0]: b"value", KEYS[-1]: b"value"}),
        "`get_versioned`, then `put(expect=)`": lambda: db.put(b"page", b"", expect=db.get_versioned(b"page")[1]),
        "`run` that reads and writes one key": lambda: db.run(increment),
        "scan of ten pairs over two regions": lambda: list(db.scan(KEYS[0], limit=len(KEYS))),
        "`delete_range`": lambda: db.delete_range(*next(ranges)),
    }


def median_s(call: Callable[[], object], calls: int = CALLS) -> float:
    times = []
    for _ in range(WARM_UP + calls):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return statistics.median(times[WARM_UP:])


def round_trips(address: str) -> dict[str, float]:
    with nokv.connect(address, timeout_s=30) as db:
        db.put_many(dict.fromkeys(KEYS, b"value"))
        return {name: median_s(call) / (2 * DELAY_S) for name, call in calls_on(db).items()}


def main() -> None:
    if not EtcdCluster.available:
        print("bench.cluster.delay needs the program etcd.")
        return
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        with two_regions(Path(directory) / "nokv", delayed=True) as address:
            ours = round_trips(address)
        with DelayedEtcd(Path(directory)) as etcd:
            theirs = round_trips("etcd://" + etcd.far(etcd.addresses[asyncio.run(find_leader(etcd))]))
    print("| round trips | NoKV | etcd |\n|---|--:|--:|")
    for name, count in ours.items():
        print(f"| {name} | {count:.1f} | {theirs[name]:.1f} |")
    print(f"\n{machine()} The peer was etcd {EtcdCluster.version()}.")


if __name__ == "__main__":
    main()
