"""Measure whether a cluster gets faster with more machines: `python -m bench.cluster.scale_out [--grow]`.

The machines are imitated. Each store and the coordinator get an equal, small share of a core, through a control group
with a quota. The clients have no limit. Timers are not slowed down, so idle work weighs more than on real machines.
This needs Linux and root.

A shape is STORES:REGIONS, always with three replicas. Its replicas and leaders are placed evenly beforehand, so it
measures the data path. Each store adds --tasks callers, which are divided among --clients processes.

get, put   one random key of 48,000, with a value of 256 bytes
txn, txn2  a transaction that reads and writes one or two random keys
idle       no callers

--grow measures the scheduler instead. Three stores with default options serve puts, and six more join. The number of
callers stays the same, and each has its own client, as the workers of a web service do. With --grow-batched, those of a
process share one. In the end, the acknowledged puts are read back.
"""

import argparse
import asyncio
import itertools
import multiprocessing
import os
import random
import resource
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.pool import Pool
from pathlib import Path
from statistics import median
from typing import Any

import nokv
from bench.cluster.shapes import VALUE, check
from bench.harness.manual import machine, markdown, publish
from bench.harness.nokv_cluster import leaders
from bench.harness.processor import process_seconds
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.admin.maintenance.leader import with_leader
from nokv.admin.maintenance.move import move_region
from nokv.admin.maintenance.split import split_region
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.first_start import first_start

KEYS = 48_000
REPLICAS = 3
GROWN_STORES = 9
PERIOD_US = 20_000
WARM_UP_S = 3
ROW_S = 30
"""The time that one row of --grow covers."""
NEW_KEY_EVERY = 16
"""With --grow, one in this many puts writes a key that is never overwritten, so that no later put hides its loss."""
WAIT_S, POLL_S = 60.0, 0.02
WORKS = ("idle", "get", "put", "txn", "txn2")


def key(number: int) -> bytes:
    return b"k%06d" % number


# -- the cluster ------------------------------------------------------------------------------------------------------
class Machines:
    """A local cluster whose processes can each be limited to `core` of a processor."""

    def __init__(self, cluster: LocalCluster, core: float) -> None:
        self.cluster = cluster
        self.address = ",".join(cluster.coordinator_addresses)
        self._quota_us = int(core * PERIOD_US)
        self._groups: list[Path] = []
        self._version_1 = Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists()

    def limit(self, records: Sequence[ProcessRecord]) -> None:
        for record in records:
            group = Path("/sys/fs/cgroup", "cpu" if self._version_1 else "", f"nokv-bench-{record.pid}")
            group.mkdir()
            self._groups.append(group)
            if self._version_1:
                (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                (group / "cpu.cfs_quota_us").write_text(str(self._quota_us))
            else:
                (group / "cpu.max").write_text(f"{self._quota_us} {PERIOD_US}")
            (group / "cgroup.procs").write_text(str(record.pid))

    def lift_limits(self) -> None:
        name, unlimited = ("cpu.cfs_quota_us", "-1") if self._version_1 else ("cpu.max", "max")
        for group in self._groups:
            (group / name).write_text(unlimited)

    def close(self) -> None:
        try:
            self.lift_limits()
        finally:
            self.cluster.stop_all()
            for group in self._groups:
                group.rmdir()


@contextmanager
def loaded_cluster(stores: int, regions: int, core: float, *, placed: bool = True) -> Iterator[Machines]:
    """Run a limited cluster that has all keys. Unless it is `placed`, it has the options of `nokv cluster up`."""
    flags = ["--spread-leaders"] if placed else ["--replicas", str(REPLICAS)]
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        cluster = LocalCluster.create(directory, meta_roots=1, stores=stores, options={"coordinator": flags})
        machines = Machines(cluster, core)
        try:
            first_start(cluster, [(number, number * 100 + 1) for number in range(1, REPLICAS + 1)])
            divide(cluster, regions, min(stores, regions) if placed else 1)
            with nokv.connect(machines.address, timeout_s=60) as db:
                db.put_many(((key(number), VALUE) for number in range(KEYS)), atomic=False)
            machines.limit(cluster.role("coordinator") + cluster.role("store"))
            yield machines
        finally:
            machines.close()


def divide(cluster: LocalCluster, regions: int, leading: int) -> None:
    """Make `regions` equal regions. The first `leading` stores each lead a run of them, which the next two follow."""
    coordinators, stores = cluster.coordinator_addresses, cluster.role("store")

    def split(number: int) -> None:
        connect_admin(coordinators, wait_s=WAIT_S, poll_s=POLL_S).run(split_region, key(number * KEYS // regions))

    runs = [range(at * regions // leading, (at + 1) * regions // leading) for at in range(leading)]
    for run in runs[1:]:
        split(run[0])
    region_ids = [region["id"] for region in connect_admin(coordinators).run(views.regions)["regions"]]
    for at, region_id in enumerate(region_ids):
        chosen = {stores[(at + n) % len(stores)].id for n in range(REPLICAS)}
        connect_admin(coordinators, wait_s=WAIT_S, poll_s=POLL_S).run(move_region, region_id, chosen)
    for store, region_id in zip(stores, region_ids, strict=False):
        connect_admin(wait_s=WAIT_S, poll_s=POLL_S).run(
            with_leader, store.address, region_id, partial(hand_over, store.id)
        )
    # The runs are split in turn, so that the numbers of leaders stay even and the coordinator moves none.
    for _, number in sorted(step for run in runs for step in enumerate(run[1:])):
        split(number)


async def hand_over(store_id: int, leader: StoreCalls, status: RegionStatus) -> None:
    assert status.region is not None
    peer = status.region.peer_on(store_id)
    assert peer is not None
    if status.leader_store_id != store_id:
        await leader.transfer_leader(status.region.region_id, peer.peer_id, WAIT_S)


# -- the client processes ---------------------------------------------------------------------------------------------
def run_callers(address: str, numbers: range, caller: Callable[[Any, int], Awaitable[None]], *, batched: bool) -> None:
    """Run a task for each number. If they are `batched`, they share one client."""

    async def one_client(group: Sequence[int]) -> None:
        async with nokv.connect_async(address, timeout_s=30) as db:
            await asyncio.gather(*(caller(db, number) for number in group))

    async def everyone() -> None:
        groups: Sequence[Sequence[int]] = [numbers] if batched else [[number] for number in numbers]
        await asyncio.gather(*map(one_client, groups))

    asyncio.run(everyone())


async def operate(db: Any, work: str) -> None:
    async def reverse(txn: Any) -> None:
        for one, value in zip(keys, await txn.get_many(keys), strict=True):
            txn.put(one, value[::-1])

    keys = [key(number) for number in random.sample(range(KEYS), 2 if work == "txn2" else 1)]
    if work == "get":
        check(len(await db.get(keys[0])) == len(VALUE), "a wrong value")
    elif work == "put":
        await db.put(keys[0], VALUE)
    else:
        await db.run(reverse)


def count_operations(address: str, work: str, tasks: int, start: float, end: float) -> tuple[int, int]:
    """Return how many operations succeeded between `start` and `end`, and how many failed at any time."""
    done = failed = 0

    async def caller(db: Any, _number: int) -> None:
        nonlocal done, failed
        while time.monotonic() < end:
            try:
                await operate(db, work)
            except nokv.NoKVError:
                failed += 1
            else:
                done += start <= time.monotonic() < end

    run_callers(address, range(tasks), caller, batched=True)
    return done, failed


def stamped(sequence: int) -> bytes:
    return sequence.to_bytes(8, "big") + VALUE[8:]


def record_puts(
    address: str, numbers: range, start: float, end: float, *, batched: bool
) -> tuple[Counter[int], dict[bytes, int], int]:
    """Run some of `numbers.stop` callers, each of which writes keys of its own.

    Return the puts of each row, the sequence number that each key must have, and the number of failed puts.
    """
    done: Counter[int] = Counter()
    expected: dict[bytes, int] = {}
    failed: list[bytes] = []

    async def caller(db: Any, number: int) -> None:
        for sequence in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
            written = key(random.randrange(number, KEYS, numbers.stop))
            if sequence % NEW_KEY_EVERY == 0:
                written += b"/%d" % sequence
            try:
                await db.put(written, stamped(sequence))
            except nokv.NoKVError:
                failed.append(written)
            else:
                expected[written] = sequence
                done[int((time.monotonic() - start) // ROW_S)] += 1

    run_callers(address, numbers, caller, batched=batched)
    for written in failed:  # A failed put may take effect at any later time.
        expected.pop(written, None)
    return done, expected, len(failed)


# -- the measurements -------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Result:
    per_s: float
    failed: int
    stores_us: float
    """The processor time of one operation in all stores."""
    busiest: float
    """The part of its limit that the busiest store used."""
    coordinator: float

    def cells(self) -> list[str]:
        counts = [f"{figure:,.0f}" for figure in (self.per_s, self.failed, self.stores_us)]
        return [*counts, f"{100 * self.busiest:.0f} %", f"{100 * self.coordinator:.0f} %"]


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def measure(pool: Pool, machines: Machines, work: str, options: argparse.Namespace) -> Result:
    stores = machines.cluster.role("store")
    pids = [record.pid for record in machines.cluster.role("coordinator") + stores]
    tasks = 0 if work == "idle" else options.tasks * len(stores) // options.clients
    start = time.monotonic() + WARM_UP_S
    end = start + options.seconds
    running = pool.starmap_async(count_operations, [(machines.address, work, tasks, start, end)] * options.clients, 1)
    sleep_until(start)
    before = {pid: process_seconds([pid]) for pid in pids}
    sleep_until(end)
    coordinator_s, *stores_s = (process_seconds([pid]) - before[pid] for pid in pids)
    done, failed = map(sum, zip(*running.get(120), strict=True))
    limit_s = options.core * options.seconds
    stores_us = sum(stores_s) / done * 1e6 if done else 0
    return Result(done / options.seconds, failed, stores_us, max(stores_s) / limit_s, coordinator_s / limit_s)


def measure_shape(pool: Pool, shape: str, options: argparse.Namespace) -> dict[str, Result]:
    """Measure each kind of work on a new cluster. Progress goes to standard error."""
    stores, regions = map(int, shape.split(":"))
    results = {}
    with loaded_cluster(stores, regions, options.core) as machines:
        for work in options.works:
            results[work] = measure(pool, machines, work, options)
            print(" | ".join([shape, work, *results[work].cells()]), file=sys.stderr)
        print(f"{shape} | leaders on the stores: {sorted(leaders(machines.cluster).values())}", file=sys.stderr)
    return results


def median_of(results: list[Result]) -> Result:
    """Return the median of each figure, and the sum of the failures."""
    return Result(
        per_s=median(result.per_s for result in results),
        failed=sum(result.failed for result in results),
        stores_us=median(result.stores_us for result in results),
        busiest=median(result.busiest for result in results),
        coordinator=median(result.coordinator for result in results),
    )


def rate_and_range(results: list[Result]) -> str:
    rates = [result.per_s for result in results]
    return f"{median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"


def measure_shapes(pool: Pool, options: argparse.Namespace) -> str:
    """Return tables of the rates and the costs. The shapes take turns."""
    runs = [{shape: measure_shape(pool, shape, options) for shape in options.shapes} for _ in range(options.runs)]
    works = [work for work in options.works if work != "idle"]
    rates, costs = [], []
    for shape in options.shapes:
        label = shape.replace(":", " : ")
        results = {work: [run[shape][work] for run in runs] for work in options.works}
        medians = {work: median_of(results[work]) for work in options.works}
        rates.append([label, *(rate_and_range(results[work]) for work in works)])
        costs += [[label, work, *medians[work].cells()] for work in options.works]
    header = ["shape", "work", "per second", "failed", "stores, us", "busiest store", "coordinator"]
    return "\n\n".join([markdown(["stores : regions", *works], rates), markdown(header, costs)])


def measure_growth(pool: Pool, options: argparse.Namespace) -> str:
    """Return a table of the puts before and after the stores have joined. Raise if an acknowledged put is lost."""
    callers, row_count = options.grow_callers, 1 + options.grow_seconds // ROW_S
    with loaded_cluster(REPLICAS, options.grow_regions, options.core, placed=False) as machines:
        cluster, placements = machines.cluster, []
        start = time.monotonic() + ROW_S  # The clients must all have connected before the first row.
        shares = [range(first, callers, options.clients) for first in range(options.clients)]
        orders = [(machines.address, numbers, start, start + row_count * ROW_S) for numbers in shares]
        running = pool.starmap_async(partial(record_puts, batched=options.grow_batched), orders, 1)
        for row in range(row_count):
            sleep_until(start + (row + 1) * ROW_S)
            placements.append(placement(cluster))
            while len(cluster.role("store")) < GROWN_STORES:
                machines.limit([cluster.start(cluster.add_store().name)])
        counts, expectations, failures = zip(*running.get(120), strict=True)
        machines.lift_limits()
        with nokv.connect(machines.address, timeout_s=60) as db:
            found = dict(db.scan())
    expected = [pair for each in expectations for pair in each.items()]
    lost = [written for written, sequence in expected if found.get(written) != stamped(sequence)]
    check(not lost, f"{len(lost)} acknowledged puts are lost, such as those of {lost[:3]}")
    rates = [sum(done[row] for done in counts) / ROW_S for row in range(row_count)]
    rows = [
        [f"{(row - 1) * ROW_S} to {row * ROW_S}" if row else "before", *cells, f"{rate:,.0f}", f"{rate / rates[0]:.2f}"]
        for row, (cells, rate) in enumerate(zip(placements, rates, strict=True))
    ]
    table = markdown(["seconds", "regions", "stores with replicas", "with leaders", "puts per second", "ratio"], rows)
    return (
        f"{table}\n\nThere were {callers} callers, and {sum(failures)} puts failed. "
        f"All {len(expected):,} keys that were read back had their last acknowledged value."
    )


def placement(cluster: LocalCluster) -> list[str]:
    """Return the numbers of regions, of stores with replicas, and of stores with leaders."""
    regions = connect_admin(cluster.coordinator_addresses).run(views.regions)["regions"]
    hosting = {peer["store_id"] for region in regions for peer in region["peers"]}
    leading = {region["leader"]["store_id"] for region in regions if region["leader"]}
    return [str(len(each)) for each in (regions, hosting, leading)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", default=["3:1", "3:3", "3:48", "6:48", "12:48"])
    parser.add_argument("--works", nargs="+", choices=WORKS, default=WORKS)
    parser.add_argument("--core", type=float, default=0.1, help="the share of a core that each server gets")
    parser.add_argument("--seconds", type=float, default=5, help="the length of one measurement of a shape")
    parser.add_argument("--runs", type=int, default=3, help="the number of new clusters for each shape")
    parser.add_argument("--tasks", type=int, default=32, help="the number of callers for each store")
    parser.add_argument("--clients", type=int, default=4, help="the number of client processes")
    parser.add_argument("--grow", action="store_true", help="add six stores to three, and leave the rest to NoKV")
    parser.add_argument("--grow-seconds", type=int, default=300, help="how long the puts go on after that")
    parser.add_argument("--grow-regions", type=int, default=6, help="the number of regions before that")
    parser.add_argument("--grow-callers", type=int, default=144, help="the number of callers throughout")
    parser.add_argument("--grow-batched", action="store_true", help="let the callers of a process share a client")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    options = parser.parse_args()
    if os.geteuid():
        parser.error("only root can create control groups")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with multiprocessing.get_context("spawn").Pool(options.clients) as pool:
        tables = measure_growth(pool, options) if options.grow else measure_shapes(pool, options)
    text = f"{tables}\n\n{machine()} Each server had {options.core:g} of a core."
    print(text)
    if options.publish:
        publish("growth" if options.grow else "scale-out", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
