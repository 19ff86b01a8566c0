"""Measure the costs of a promoted cluster while it grows.

    python -m bench.cluster.stores [--stores 3 5 6]

The data is promoted in about 32 parts, as 7 GB would be, and the size of a part is scaled down to match. All other
options are the defaults. The cluster begins with the first number of stores, and then gets the further ones. Each time,
small puts go on until its regions have settled, and then the workloads take turns.

A figure is the processor time of one operation in the event loop of the busiest store, which limits a cluster whose
stores have their own machines. This needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.pool import Pool
from pathlib import Path
from statistics import mean, median
from typing import Any

import nokv
from bench.cluster.joining import DATA_OVER_PART, QUIET_S
from bench.cluster.promotion import NOKV
from bench.cluster.scale_out import KEYS, key, operate, run_callers, sleep_until
from bench.cluster.shapes import VALUE, check
from bench.harness.manual import machine, markdown
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.admin.maintenance.move import disk_of
from nokv.local.cluster import LocalCluster

WORKS = ("put", "txn2", "get", "scan10")
CLIENTS, WARM_UP_S = 4, 0.7
SETTLE_S_MAX = 1800
SIZE_OVER_PART = 19
"""A promotion halves a part until it is below the limit, so this ratio gives about 32 parts."""
FILLERS = 10
"""Each key of the load is followed by FILLERS keys that only take up space."""


class Cluster:
    """A cluster in `folder`, whose stores have the given options."""

    def __init__(self, folder: Path, store_options: str) -> None:
        self.folder = folder
        self._environment = {**os.environ, "NOKV_STORE_OPTIONS": store_options}

    def command(self, *words: object, target: Path | None = None) -> None:
        line = [*NOKV, *map(str, words), "--db", str(target or self.folder)]
        subprocess.run(line, cwd=self.folder, env=self._environment, stdout=subprocess.DEVNULL, check=True)

    def promote(self, stores: int, megabytes: int) -> None:
        seed, filler_bytes = self.folder / "seed", megabytes * 10**6 // (KEYS * FILLERS)
        with nokv.open(seed) as db:
            for number in range(KEYS):
                db.put(key(number), VALUE)
                db.put_many((key(number) + b"+%d" % at, os.urandom(filler_bytes)) for at in range(FILLERS))
            db.compact()
        self.command("migrate", "init", "--store", 1, "--region", 1, "--peer", 101, target=seed)
        self.command("cluster", "up", "--seed", seed, "--no-tls", "--stores", stores, "--meta-roots", 1, "--detach")
        targets = [f"--target={store.id}:{store.id}01@{store.address}" for store in self.processes().role("store")[1:3]]
        self.command("migrate", "expand", "--region", 1, "--part-size", math.ceil(megabytes / SIZE_OVER_PART), *targets)

    def processes(self) -> LocalCluster:
        return LocalCluster.load(self.folder)

    def regions(self) -> list[Any]:
        return list(connect_admin(self.processes().coordinator_addresses).run(views.regions)["regions"])

    def loop_seconds(self) -> list[float]:
        paths = [Path(f"/proc/{store.pid}/schedstat") for store in self.processes().role("store")]
        return [int(path.read_text().split()[0]) / 1e9 for path in paths]

    def placement(self) -> list[str]:
        """Return the numbers of regions and of leading stores, and the fullest disk over the mean."""
        regions, disks = self.regions(), []
        for record in self.processes().role("store"):
            disks.append(connect_admin().run(lambda admin, at: disk_of(admin.store(at)), record.address).used_bytes)
        leading = {region["leader"]["store_id"] for region in regions if region["leader"]}
        return [str(len(regions)), str(len(leading)), f"{max(disks) / mean(disks):.2f}"]


@contextmanager
def promoted(options: argparse.Namespace) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as folder:
        cluster = Cluster(Path(folder), f"part_bytes={options.megabytes * 10**6 // DATA_OVER_PART}")
        try:
            cluster.promote(options.stores[0], options.megabytes)
            yield cluster
        finally:
            cluster.command("cluster", "down")


async def settle(cluster: Cluster) -> None:
    """Write until no region has changed for QUIET_S."""
    began = changed_at = time.monotonic()
    before = None
    async with nokv.connect_async(cluster.folder, timeout_s=30) as db:
        while time.monotonic() < changed_at + QUIET_S:
            await asyncio.gather(asyncio.sleep(2), *(operate(db, "put") for _ in range(200)))
            members = [(region["id"], region["peers"]) for region in await asyncio.to_thread(cluster.regions)]
            if members != before:
                check(time.monotonic() < began + SETTLE_S_MAX, "the regions do not settle")
                before, changed_at = members, time.monotonic()


def count_operations(folder: str, work: str, tasks: int, start: float, end: float) -> int:
    """Return how many operations ended between `start` and `end`. A failed one raises."""
    done = 0

    async def caller(db: Any, _number: int) -> None:
        nonlocal done
        while time.monotonic() < end:
            if work == "scan10":
                pairs = [pair async for pair in db.scan(key(random.randrange(KEYS)), limit=10)]
                check(len(pairs) == 10, "a scan is too short")
            else:
                await operate(db, work)
            done += start <= time.monotonic() < end

    run_callers(folder, range(tasks), caller, batched=True)
    return done


def busiest_us(pool: Pool, cluster: Cluster, work: str, options: argparse.Namespace) -> float:
    start = time.monotonic() + WARM_UP_S
    end = start + options.seconds
    order = (str(cluster.folder), work, options.tasks // CLIENTS, start, end)
    running = pool.starmap_async(count_operations, [order] * CLIENTS, 1)
    sleep_until(start)
    before = cluster.loop_seconds()
    sleep_until(end)
    busiest_s = max(after - earlier for after, earlier in zip(cluster.loop_seconds(), before, strict=True))
    return busiest_s * 1e6 / sum(running.get(120))


def measure(pool: Pool, cluster: Cluster, options: argparse.Namespace) -> list[str]:
    """Return the cells of a row: the placement of the settled cluster, and its cost for each kind of work."""
    placement, turns = cluster.placement(), defaultdict(list)
    for work in WORKS * options.rounds:
        turns[work].append(busiest_us(pool, cluster, work, options))
    return [*placement, *(f"{median(turns[work]):,.0f}" for work in WORKS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stores", type=int, nargs="+", default=[3, 5, 6])
    parser.add_argument("--megabytes", type=int, default=240)
    parser.add_argument("--tasks", type=int, default=256, help="the number of callers in all client processes")
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--rounds", type=int, default=3)
    options, rows = parser.parse_args(), []
    with multiprocessing.get_context("spawn").Pool(CLIENTS) as pool, promoted(options) as cluster:
        for stores in options.stores:
            cluster.command("cluster", "up", "--stores", stores, "--detach")
            asyncio.run(settle(cluster))
            rows.append([str(stores), *measure(pool, cluster, options)])
            print(" | ".join(rows[-1]), file=sys.stderr)
    header = ["stores", "regions", "leading stores", "fullest disk over mean", *(f"{work}, us" for work in WORKS)]
    print(markdown(header, rows), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
