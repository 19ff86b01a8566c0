"""Compare a cluster with etcd on typical workloads, with three members each: `python -m bench.cluster.throughput`.

Everything runs on this machine, both systems sync every write, and values have 256 bytes. Each row is one shape: a
workload, a kind of callers and a number of regions. It alternates between NoKV and etcd several times, and shows the
medians. Each round of all rows takes a little over three minutes. NoKV's keys are split into more and more regions,
while etcd is unchanged. Every response is checked, and so is the sum of the numbers after transactions. shapes.py
describes the workloads. With --tls, all connections of both systems use mutual TLS. The callers are:

1 caller       one blocking client
32 tasks       tasks of one event loop on one client
16 threads     threads that share one blocking client; on etcd each has a connection
16 processes   processes with one blocking client each
"""

import argparse
import asyncio
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

import nokv
from bench.cluster.shapes import ALL_NUMBERS, INCREMENTS, INITIAL, SLOTS, VALUE, Client, EtcdClient, NoKVClient, check
from bench.harness.etcd import EtcdCluster, find_leader
from bench.harness.manual import machine, markdown
from bench.harness.nokv_cluster import leaders, local_cluster, promoted_cluster, split_at
from bench.harness.processor import process_seconds
from nokv.local.authority import issue_missing
from nokv.local.cluster import LocalCluster
from nokv.rpc.roles import Role

ONE, TASKS, THREADS, PROCESSES = "1 caller", "32 tasks", "16 threads", "16 processes"
ROWS = {
    1: [
        ("put", ONE), ("get", ONE), ("txn", ONE), ("put", TASKS), ("get", TASKS), ("txn", TASKS), ("counter", TASKS),
        ("put", PROCESSES), ("get", PROCESSES), ("txn", PROCESSES), ("put", THREADS), ("get", THREADS),
        ("ttl", TASKS), ("ttl", PROCESSES), ("scan10", ONE), ("load", ONE), ("scan", ONE),
    ],
    8: [
        ("put", TASKS), ("get", TASKS), ("txn", TASKS), ("txn2", TASKS), ("txn2", ONE), ("get20", ONE),
        ("put", PROCESSES), ("get", PROCESSES),
    ],
    64: [
        ("put", TASKS), ("get", TASKS), ("txn2", TASKS), ("get20", ONE), ("put", PROCESSES),
        ("load", ONE), ("scan", ONE),
    ],
}  # fmt: skip
PROMOTED_WORKS = ("put", "get", "txn2")
BULK = ("load", "scan")
BULK_PAIRS = 1_600 * SLOTS
WARM_UP_S = 0.08

Connect = Callable[[str], Client]


@dataclass(frozen=True, slots=True)
class Result:
    per_s: float
    cpu_us: float
    """The processor time of one operation in all processes, including the clients."""
    p99_ms: float


@dataclass(frozen=True, slots=True)
class Shape:
    """A row that has been measured. `ratio` is NoKV's rate divided by etcd's."""

    work: str
    callers: str
    ratio: float


def serve_orders(pipe: Connection, caller: int) -> None:
    """Run a client process. An order is (connect, address, work, seconds), and one without work learns the routes."""
    clients: dict[str, Client] = {}
    while True:
        connect, address, work, seconds = pipe.recv()
        if address not in clients:
            clients[address] = connect(address)
        if work:
            pipe.send(clients[address].run(work, caller, seconds))
        else:
            clients[address].learn_routes()
            pipe.send([])


class Workers:
    """The client processes. They are forked before any client exists, and an error in one ends the benchmark."""

    def __init__(self, count: int) -> None:
        self._pipes: list[Connection] = []
        self._processes = []
        for caller in range(count):
            near, far = multiprocessing.Pipe()
            process = multiprocessing.get_context("fork").Process(target=serve_orders, args=(far, caller), daemon=True)
            process.start()
            far.close()
            self._pipes.append(near)
            self._processes.append(process)
        self.pids = [process.pid or 0 for process in self._processes]

    def run(self, *order: object) -> list[float]:
        for pipe in self._pipes:
            pipe.send(order)
        return [took for pipe in self._pipes for took in pipe.recv()]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()


class System:
    """One of the two clusters, with its clients."""

    def __init__(self, connect: Connect, address: str, pids: list[int], workers: Workers) -> None:
        self.client = connect(address)
        self._target = (connect, address)
        self._pids = [os.getpid(), *workers.pids, *pids]
        self._workers = workers
        self._loaded: list[bytes] = []  # the prefixes of the last load
        self._loads = 0

    def learn_routes(self) -> None:
        self.client.learn_routes()
        self._workers.run(*self._target, "", 0)

    def measure(self, work: str, callers: str, seconds: float, regions: int) -> Result:
        total = self._total() if work in INCREMENTS else 0
        pairs = self._new_pairs(regions) if work == "load" else []
        used_s, began = process_seconds(self._pids), time.perf_counter()
        if work == "load":
            self.client.load(pairs)
        elif work == "scan":
            check(sum(map(self.client.scan, self._loaded)) == BULK_PAIRS, "the scan found another number of pairs")
        else:
            took = self._run(work, callers, seconds)
        lasted, used_s = time.perf_counter() - began, process_seconds(self._pids) - used_s
        if work in BULK:
            return Result(BULK_PAIRS / lasted, used_s / BULK_PAIRS * 1e6, lasted * 1e3)
        if work in INCREMENTS:
            check(self._total() - total == INCREMENTS[work] * len(took), "the numbers do not add up to the commits")
        return Result(len(took) / lasted, used_s / len(took) * 1e6, sorted(took)[len(took) * 99 // 100] * 1e3)

    def _run(self, work: str, callers: str, seconds: float) -> list[float]:
        count = int(callers.split()[0])
        if callers == TASKS:
            return self.client.run_tasks(work, count, seconds)
        if callers == PROCESSES:
            return self._workers.run(*self._target, work, seconds)
        if callers == ONE:
            return self.client.run(work, 0, seconds)
        together = threading.Barrier(count)

        def one(caller: int) -> list[float]:
            together.wait()
            return self.client.run(work, caller, seconds)

        with ThreadPoolExecutor(count) as pool:
            return [took for each in pool.map(one, range(count)) for took in each]

    def _total(self) -> int:
        return sum(int.from_bytes(value[:8], "big") for value in self.client.get_many(ALL_NUMBERS))

    def _new_pairs(self, regions: int) -> list[tuple[bytes, bytes]]:
        """Return pairs in random order. Keys that begin with t follow all splits, and so are in one region."""
        self._loads += 1
        first, rng = b"t" if regions == 1 else b"s", random.Random(self._loads)
        self._loaded = [b"%s/%02d/l/%02d/" % (first, slot, self._loads) for slot in range(SLOTS)]
        keys = [b"%s%07d" % (prefix, n) for prefix in self._loaded for n in range(BULK_PAIRS // SLOTS)]
        rng.shuffle(keys)
        return [(key, rng.randbytes(len(VALUE))) for key in keys]


def divide(cluster: LocalCluster, have: int, regions: int) -> None:
    """Split `have` regions of equal size into `regions`."""
    slots = [slot for slot in range(0, SLOTS, SLOTS // regions) if slot % (SLOTS // have)]
    split_at(cluster, [b"s/%02d/" % slot for slot in slots])


def compare(
    systems: Sequence[System], label: str, regions: int, work: str, callers: str, options: argparse.Namespace
) -> Shape:
    """Measure and print one row."""
    if work not in BULK:
        for system in systems:
            system.measure(work, callers, WARM_UP_S, regions)
    rounds = 1 if work in BULK else options.rounds
    runs = [[system.measure(work, callers, options.seconds, regions) for system in systems] for _ in range(rounds)]
    ratio, figures = summarize(runs)
    print("| " + " | ".join((label, work, callers, *figures)) + " |", flush=True)
    return Shape(work, callers, ratio)


def summarize(runs: Sequence[Sequence[Result]]) -> tuple[float, list[str]]:
    """Return the ratio of a row and the cells with its figures. Each run is a pair of results: NoKV's and etcd's.

    The ratio is that of the two median rates, so that a reader gets it by dividing the rates in the cell beside it.
    """

    def medians(name: str) -> list[float]:
        return [statistics.median(getattr(run[side], name) for run in runs) for side in range(2)]

    def cell(name: str, form: str) -> str:
        return " / ".join(format(median, form) for median in medians(name))

    our_rate, etcd_rate = medians("per_s")
    ratio = our_rate / etcd_rate
    return ratio, [cell("per_s", ",.0f"), f"{ratio:.2f}", cell("cpu_us", ",.0f"), cell("p99_ms", ",.1f")]


def summary_table(shapes: Sequence[Shape]) -> str:
    """Return the means of the ratios, and the worst one.

    Loads and their scans do not count as single callers, because each of their calls carries thousands of pairs.
    """
    ratios = [shape.ratio for shape in shapes]
    single = [shape.ratio for shape in shapes if shape.callers == ONE and shape.work not in BULK]
    means = {"geometric mean of all shapes": ratios, "geometric mean of single callers": single}
    rows = [[name, f"{statistics.geometric_mean(each):.2f}"] for name, each in means.items() if each]
    return markdown(["of the rows with default options", "nokv / etcd"], [*rows, ["worst shape", f"{min(ratios):.2f}"]])


def start_nokv(
    stack: ExitStack, directory: Path, workers: Workers, *flags: str, authority: Path | None = None
) -> tuple[LocalCluster, System]:
    cluster = stack.enter_context(local_cluster(directory, coordinator_flags=flags, authority=authority))
    return cluster, connect_nokv(stack, cluster, workers)


def connect_nokv(stack: ExitStack, cluster: LocalCluster, workers: Workers) -> System:
    address, pids = ",".join(cluster.coordinator_addresses), [record.pid for record in cluster.records]
    system = System(partial(NoKVClient, tls_dir=cluster.client_tls_dir), address, pids, workers)
    stack.callback(system.client.close)
    system.client.load(INITIAL)
    return system


def start_etcd(stack: ExitStack, directory: Path, workers: Workers, authority: Path | None) -> System:
    directory.mkdir()
    tls_dir = None
    if authority is not None:
        issue_missing(authority, {"etcd": (["127.0.0.1"], Role.NODE)}, private=False)
        tls_dir = authority / "etcd"
    connect = partial(EtcdClient, tls_dir=tls_dir)
    with (
        EtcdCluster(directory, tls_dir) as members,
        closing(connect(members.addresses[asyncio.run(find_leader(members))])) as client,
    ):
        client.load(INITIAL)
        client.grant_leases()
        time.sleep(0.3)  # etcd writes its database every 100 ms, and replays the rest of its log
    # After a load, reads cost etcd 3.4 several times as much, until it is restarted.
    members.processes.clear()
    stack.enter_context(members)
    address = members.addresses[asyncio.run(find_leader(members))]
    system = System(connect, address, [process.pid for process in members.processes], workers)
    stack.callback(system.client.close)
    system.learn_routes()
    return system


def compare_spread(directory: Path, workers: Workers, etcd: System, options: argparse.Namespace) -> None:
    """Print the put row of eight regions for a cluster whose leaders are forced onto all three stores."""
    with ExitStack() as stack:
        cluster, ours = start_nokv(stack, directory, workers, "--spread-leaders", authority=options.authority)
        divide(cluster, 1, 8)
        deadline = time.monotonic() + 120
        while sorted(leaders(cluster).values()) != [2, 3, 3]:
            if time.monotonic() > deadline:
                raise SystemExit("the leaders are still uneven after two minutes")
        compare((ours, etcd), "8, spread", 8, "put", TASKS, options)


def compare_promoted(directory: Path, workers: Workers, etcd: System, options: argparse.Namespace) -> list[Shape]:
    """Print and return the rows of a directory that was copied in about 32 parts and then written to."""
    pairs = [(b"s/%02d/p/%07d" % (n % SLOTS, n), random.randbytes(len(VALUE))) for n in range(BULK_PAIRS)]
    label = f"promoted, {sum(len(key) + len(value) for key, value in pairs) / 1e6:.0f} MB"
    with nokv.open(directory / "seed") as db:
        db.put_many(pairs)
        db.compact()
    with ExitStack() as stack:
        promoted = promoted_cluster(directory / "promoted", directory / "seed", part_mib=1, authority=options.authority)
        cluster = stack.enter_context(promoted)
        ours = connect_nokv(stack, cluster, workers)
        ours.client.run("put", 0, options.settle)
        works = [work for work in PROMOTED_WORKS if not options.only or work in options.only]
        return [compare((ours, etcd), label, 1, work, TASKS, options) for work in works]


def run(options: argparse.Namespace, directory: Path) -> None:
    plan = [
        (regions, work, callers)
        for regions in sorted(options.regions)
        for work, callers in ROWS[regions]
        if not options.only or work in options.only or (work == "load" and "scan" in options.only)
    ]
    with ExitStack() as stack:
        workers = stack.enter_context(closing(Workers(int(PROCESSES.split()[0]))))
        etcd = start_etcd(stack, directory / "etcd", workers, options.authority)
        print("| regions | work | callers | per second | nokv / etcd | processor, us | p99, ms |")
        print("|--:|---|---|--:|--:|--:|--:|")
        if (8, "put", TASKS) in plan and not options.no_spread:
            compare_spread(directory / "spread", workers, etcd, options)
        shapes = compare_promoted(directory, workers, etcd, options) if options.settle else []
        cluster, ours = start_nokv(stack, directory / "nokv", workers, authority=options.authority)
        have = 0
        # The loads come last, because they would slow etcd's reads down.
        for regions, work, callers in sorted(plan, key=lambda row: row[1] in BULK):
            if regions > have:
                divide(cluster, have or 1, regions)
                have = regions
                ours.learn_routes()
            shapes.append(compare((ours, etcd), str(regions), regions, work, callers, options))
        print(f"\n{summary_table(shapes)}")
        led = leaders(cluster)
        print(f"\nAt the end, one store led {max(led.values())} of the {led.total()} regions.")
        runs = f"the median of {options.rounds} runs" if options.rounds > 1 else "from one run"
        peer = f"etcd {EtcdCluster.version()}{', and both used mutual TLS' if options.tls else ''}"
        print(f"\n{machine()} The peer was {peer}. Each rate is {runs} of {options.seconds:g} s.")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--regions", type=int, nargs="+", choices=sorted(ROWS), default=sorted(ROWS))
    parser.add_argument("--only", nargs="+", metavar="WORK", help="measure only these workloads")
    parser.add_argument("--rounds", type=int, default=3, help="the number of pairs of runs in a row")
    parser.add_argument("--seconds", type=float, default=3.0, help="the length of one run")
    parser.add_argument("--settle", type=float, default=60, help="seconds of puts after the promotion; 0 omits it")
    parser.add_argument("--no-spread", action="store_true", help="leave out the row with --spread-leaders")
    parser.add_argument("--tls", action="store_true", help="use mutual TLS in both systems")
    parser.add_argument("--dir", type=Path, help="where both keep their data, which decides what a sync costs")
    options = parser.parse_args()
    if not EtcdCluster.available:
        print("The cluster is not measured, because there is no etcd on PATH to compare it with.")
        return 0
    with tempfile.TemporaryDirectory(prefix="nokv-bench-", dir=options.dir) as directory:
        options.authority = Path(directory, "authority") if options.tls else None
        run(options, Path(directory))
    return 0


if __name__ == "__main__":
    sys.exit(main())
