"""Compare the cost of puts and gets in each process with etcd's: `python -m bench.callers`.

Each cluster has three members and syncs every write. Both run throughout and are loaded alternately, so they see the
same machine. Each caller does one operation at a time: a put of a 256-byte value under a random key, or a linearizable
get. NoKV is driven by its public clients: `nokv.connect` for one caller, and the asyncio client for many. etcd is
driven by bench/http2.py, because a gRPC client in Python would be slower than etcd itself.

The output shows operations per second and their latency, followed by the CPU time of one operation in each process, in
microseconds. CPU time is the limit on a busy machine. Any latency beyond the sum of these times is spent waiting for
the disk, the network or the scheduler.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Protocol

from bench.etcd import EtcdCluster, EtcdLoad
from bench.processor import total_ns
from nokv.admin.blocking import CoordinatorAdmin
from nokv.cli.commands.data.bench_cluster import stage_table
from nokv.cli.commands.data.stages import StageTime, StoreClocks, run_measured
from nokv.client import AsyncClusterClient
from nokv.client.blocking import ClusterClient
from nokv.client.load import ClientTimer, ClusterLoad
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.rpc.tls import load_tls

KEYS = [b"bench/%06d" % n for n in range(10_000)]
VALUE = random.Random(1).randbytes(256)
VERBS = ("put", "get")
US = 1e6


class Load(Protocol):
    """One client of one cluster."""

    processes: dict[str, int]
    """The process ids of the cluster by role. One role is named "leader"."""

    async def fill(self) -> None:
        """Put every key."""
        ...

    async def run(self, verb: str, callers: int, seconds: float) -> list[float]:
        """Return the duration of each operation in seconds. Raise if an operation fails."""
        ...

    async def close(self) -> None: ...


class NoKVLoad:
    """A load from the public clients: a blocking one for a single caller, and asyncio tasks for many.

    `stages` uses a separate client that records times.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        coordinators, tls_dir = cluster.coordinator_addresses, cluster.client_tls_dir
        tls = load_tls(tls_dir)
        client, other = (AsyncClusterClient(coordinators, timeout_s=30, tls_dir=tls_dir) for _ in range(2))
        self._clients = client, other
        self._load, self._watched = (ClusterLoad(each, KEYS, VALUE) for each in self._clients)
        self._single = ClusterClient(coordinators, timeout_s=30, tls_dir=tls_dir)
        self._watch, self._clocks = ClientTimer(other), StoreClocks(coordinators, tls)
        with CoordinatorAdmin(coordinators[0], timeout_s=10, tls=tls) as control:
            leader = control.route(KEYS[0])[1]
        self.processes = {
            "leader" if record.address == leader else record.name: record.pid for record in cluster.records
        }

    async def fill(self) -> None:
        await self._load.fill()

    async def run(self, verb: str, callers: int, seconds: float) -> list[float]:
        if callers == 1:
            return await asyncio.to_thread(run_single, self._single, verb, seconds)
        return await self._load.run(verb, callers, seconds)

    async def stages(self, verb: str, callers: int, seconds: float) -> list[StageTime]:
        """Return the time spent in each stage of an operation, as `nokv bench --dir` reports it."""
        return await run_measured(self._watched, self._watch, self._clocks, verb, callers, seconds)

    async def close(self) -> None:
        await asyncio.to_thread(self._single.close)
        await asyncio.gather(*(client.close() for client in self._clients))


def run_single(client: ClusterClient, verb: str, seconds: float) -> list[float]:
    """Run one blocking caller, and return the duration of each operation in seconds."""
    rng, clock, took = random.Random(0), time.perf_counter, []
    last = clock()
    end = last + seconds
    while last < end:
        key = rng.choice(KEYS)
        if verb == "put":
            client.put(key, VALUE)
        elif client.get(key) != VALUE:
            raise RuntimeError("a get has the wrong answer")
        before, last = last, clock()
        took.append(last - before)
    return took


@dataclass(frozen=True, slots=True)
class Row:
    """The results of one operation with a given number of callers on one cluster."""

    system: str
    verb: str
    callers: int
    per_second: float
    p50_ms: float
    p99_ms: float
    client_us: float
    leader_us: float
    follower_us: float
    """The mean of the two followers."""
    rest_us: float
    """The total of all other processes in the cluster."""


async def measure(system: str, load: Load, verb: str, callers: int, seconds: float) -> Row:
    before = {name: total_ns(pid) for name, pid in load.processes.items()}
    own, began = time.process_time(), time.perf_counter()
    took = sorted(await load.run(verb, callers, seconds))
    lasted, own = time.perf_counter() - began, time.process_time() - own
    spent = {name: (total_ns(pid) - before[name]) / 1e9 for name, pid in load.processes.items()}
    per_operation = US / len(took)
    followers = [cost for name, cost in spent.items() if name.startswith(("store", "member"))]
    return Row(
        system,
        verb,
        callers,
        per_second=len(took) / lasted,
        p50_ms=took[len(took) // 2] * 1e3,
        p99_ms=took[len(took) * 99 // 100] * 1e3,
        client_us=own * per_operation,
        leader_us=spent["leader"] * per_operation,
        follower_us=statistics.fmean(followers) * per_operation,
        rest_us=(sum(spent.values()) - sum(followers) - spent["leader"]) * per_operation,
    )


def median(rows: Sequence[Row]) -> Row:
    """Return a row in which each measurement is the median of that measurement in `rows`."""
    first, values = rows[0], [asdict(row) for row in rows]
    names = [name for name in values[0] if isinstance(values[0][name], float)]
    figures = {name: statistics.median(row[name] for row in values) for name in names}
    return Row(first.system, first.verb, first.callers, **figures)


async def compare(
    loads: dict[str, Load], callers: Sequence[int], seconds: float, rounds: int, verbs: Sequence[str] = VERBS
) -> list[Row]:
    """Measure each operation and number of callers on one system after the other, and return the medians."""
    found: list[Row] = []
    for load in loads.values():
        await load.fill()
    for verb, count in itertools.product(verbs, callers):
        rows: dict[str, list[Row]] = {system: [] for system in loads}
        for turn in range(rounds + 1):
            for system, load in loads.items():
                row = await measure(system, load, verb, count, seconds)
                if turn:  # the first round is a warm-up
                    rows[system].append(row)
        found += map(median, rows.values())
        print(f"{verb}, {count} callers: done", file=sys.stderr)
    return found


async def stage_tables(loads: dict[str, Load], callers: Sequence[int], seconds: float) -> list[str]:
    """Return tables that show how long each stage of NoKV's operations takes."""
    ours = ((system, load) for system, load in loads.items() if isinstance(load, NoKVLoad))
    return [
        stage_table(f"{system} {verb}, {count} callers", await load.stages(verb, count, seconds)) + "\n"
        for (system, load), verb, count in itertools.product(ours, VERBS, callers)
    ]


def rate_table(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines of a table that compares the first system with the second, if there is one."""
    first, second = [*dict.fromkeys(row.system for row in rows), "-"][:2]
    yield f"| callers | verb | {first}/s | {second}/s | {first} / {second} | p50 ms | p99 ms |"
    yield "|--:|---|--:|--:|--:|--:|--:|"
    by_place = {(row.system, row.verb, row.callers): row for row in rows}
    for ours in (row for row in rows if row.system == first):
        peer = by_place.get((second, ours.verb, ours.callers))
        if peer is None:
            yield (
                f"| {ours.callers} | {ours.verb} | {ours.per_second:,.0f} | - | - | {ours.p50_ms:.2f} | "
                f"{ours.p99_ms:.2f} |"
            )
            continue
        yield (
            f"| {ours.callers} | {ours.verb} | {ours.per_second:,.0f} | {peer.per_second:,.0f} | "
            f"{ours.per_second / peer.per_second:.2f} | {ours.p50_ms:.2f} / {peer.p50_ms:.2f} | "
            f"{ours.p99_ms:.2f} / {peer.p99_ms:.2f} |"
        )


def cost_table(rows: Sequence[Row]) -> Iterator[str]:
    yield "| us of processor for each operation | client | leader | each follower | the rest |"
    yield "|---|--:|--:|--:|--:|"
    for row in rows:
        costs = (row.client_us, row.leader_us, row.follower_us, row.rest_us)
        figures = " | ".join(f"{cost:,.0f}" for cost in costs)
        yield f"| {row.system} {row.verb}, {row.callers} callers | {figures} |"


@contextmanager
def local_cluster(
    directory: Path, tls_dir: Path | None = None, *, coordinator_flags: Sequence[str] = ()
) -> Iterator[LocalCluster]:
    """Run a cluster of three meta-roots, one coordinator, and three stores that each have a replica of region 1."""
    cluster = LocalCluster.create(directory, tls_dir=tls_dir, options={"coordinator": list(coordinator_flags)})
    try:
        first_start(cluster, [(number, number * 100 + 1) for number in (1, 2, 3)])
        yield cluster
    finally:
        cluster.stop_all()


async def run(arguments: argparse.Namespace, directory: Path) -> list[Row]:
    loads: dict[str, Load] = {}
    with ExitStack() as stack:
        if arguments.tls:
            loads["nokv with TLS"] = NoKVLoad(stack.enter_context(local_cluster(directory / "tls", directory / "ca")))
        loads["nokv"] = NoKVLoad(stack.enter_context(local_cluster(directory / "nokv")))
        if EtcdCluster.available and not (arguments.alone or arguments.tls):
            (directory / "etcd").mkdir()
            loads["etcd"] = await EtcdLoad.start(stack.enter_context(EtcdCluster(directory / "etcd")), KEYS, VALUE)
        try:
            rows = await compare(loads, arguments.callers, arguments.seconds, arguments.rounds)
            if arguments.stages:
                print("\n".join(await stage_tables(loads, arguments.callers, arguments.seconds)))
        finally:
            for load in loads.values():
                await load.close()
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 32, 256])
    parser.add_argument("--seconds", type=float, default=2.0, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=5, help="the median of so many")
    parser.add_argument("--alone", action="store_true", help="without etcd")
    parser.add_argument("--tls", action="store_true", help="beside a cluster with certificates instead of etcd")
    parser.add_argument("--stages", action="store_true", help="print where the time of an operation goes, too")
    parser.add_argument("--dir", type=Path, help="where both keep their data; it decides what fsync costs")
    parser.add_argument("--json", type=Path, help="write the figures to this file as well")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nokv-bench-", dir=arguments.dir) as directory:
        rows = asyncio.run(run(arguments, Path(directory)))
    print("\n".join([*rate_table(rows), "", *cost_table(rows)]))
    if arguments.json is not None:
        arguments.json.write_text(json.dumps([asdict(row) for row in rows], indent=1) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
