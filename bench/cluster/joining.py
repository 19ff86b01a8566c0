"""Measure how the regions of a cluster follow its machines, beside a steady stream of small puts.

    python -m bench.cluster.joining [--megabytes 120] [--steady 1800]

The data begins in 32 parts, as after the promotion of 7 GB, and the size of a part is scaled down to match. All other
options are the defaults. The parts join, a store is away briefly and then for long, and the cluster grows to five and
to six stores. At the end, the replicas must be equal.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import mean

import nokv
from bench.harness.manual import machine, markdown
from bench.harness.nokv_cluster import local_cluster
from nokv.admin.core.admin import require
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.check import check_regions
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.leader import route_of, with_leader
from nokv.admin.maintenance.move import disk_of
from nokv.admin.maintenance.truth import root_events
from nokv.client import connect_async
from nokv.cluster.clients.store import StoreCalls
from nokv.local.cluster import LocalCluster
from tests.support.admin import AdminClient, wait_until

PARTS, VALUE_BYTES, CALLERS = 32, 1000, 100
OUTAGE_S, OUTRUN_BYTES = 30, 200 << 20
DATA_OVER_PART = 14
"""By default, 7 GB are this many times the largest part that a store copies."""
QUIET_S = 50
"""A cluster has settled when no region has changed for this long, which exceeds the wait before a join."""
HEADER = [
    "step",
    "seconds",
    "puts a second",
    "failed",
    "longest put, s",
    "changes",
    "regions",
    "copied over data",
    "most data over mean",
    "fullest disk over mean",
]


def key(number: int) -> bytes:
    return b"k%09d" % number


class Writers:
    """Puts small values at `rate` a second, beside a thousand of the `keys`, until `rate` is set to 0."""

    def __init__(self, coordinators: list[str], keys: int, rate: int) -> None:
        self.rate = rate
        self.latencies: list[float] = []
        self.failed = 0
        self._coordinators = coordinators
        self._keys = [key(number * keys // 1000) + b"+" for number in range(1000)]

    async def run(self) -> None:
        async with connect_async(self._coordinators) as db:

            async def put() -> None:
                began = time.monotonic()
                try:
                    await db.put(random.choice(self._keys), os.urandom(100))
                except nokv.NoKVError as error:
                    self.failed += 1
                    print(repr(error), file=sys.stderr)
                self.latencies.append(time.monotonic() - began)

            while rate := self.rate:
                await asyncio.gather(asyncio.sleep(CALLERS / rate), *(put() for _ in range(CALLERS)))


class Run:
    def __init__(self, cluster: LocalCluster, keys: int) -> None:
        self.rows: list[list[str]] = []
        self._cluster = cluster
        self._coordinators = cluster.coordinator_addresses
        self._keys = keys
        self._writers = Writers(self._coordinators, keys, 300)
        self._revision = self._changes = self._data = 0
        self._changed_at = time.monotonic()

    def all_steps(self, steady_s: float) -> None:
        self._load(self._keys)
        for part in reversed(range(1, PARTS)):
            self._split(key(part * self._keys // PARTS))
        with ThreadPoolExecutor(1) as thread:
            writing = thread.submit(asyncio.run, self._writers.run())
            try:
                self._steps_under_load(steady_s)
            finally:
                self._writers.rate = 0
            writing.result()
        if not (checked := connect_admin(self._coordinators).run(check_regions))["ok"]:
            raise SystemExit(f"the replicas differ: {checked}")

    def _steps_under_load(self, steady_s: float) -> None:
        with self._step("the parts join"):
            self._wait(self._is_whole)
        with self._step(f"a store is away for {OUTAGE_S} s"), self._store_away():
            usual, self._writers.rate = self._writers.rate, 3000
            time.sleep(OUTAGE_S)
            self._writers.rate = usual
        with self._step("a store misses more than the log"), self._store_away():
            self._load(OUTRUN_BYTES // VALUE_BYTES)
        for stores in (5, 6):
            with self._step(f"the cluster grows to {stores} stores"):
                while len(self._cluster.role("store")) < stores:
                    self._cluster.start(self._cluster.add_store().name)
                self._changed_at = time.monotonic()
                self._wait(self._is_settled)
        with self._step("steady load"):
            time.sleep(steady_s)

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        writers, began, changes, before = self._writers, time.monotonic(), self._count_changes(), self._received()
        writers.latencies, writers.failed, self._data = [], 0, self._region_bytes()
        yield
        seconds, facts = time.monotonic() - began, connect_admin(self._coordinators).run(gather)
        copied = sum(size - before.get(pid, 0) for pid, size in self._received().items())
        disks, leaders = self._disks(), facts.leaders.values()
        held = [sum(one.used_bytes for one in leaders if one.region and one.region.peer_on(n)) for n in facts.stores]
        row = [name, f"{seconds:.0f}", f"{len(writers.latencies) / seconds:,.0f}", str(writers.failed)]
        row += [f"{max(writers.latencies):.2f}", str(self._count_changes() - changes), str(len(facts.regions))]
        self.rows.append(
            [*row, f"{copied / self._data:.2f}", *(f"{max(sizes) / mean(sizes):.2f}" for sizes in (held, disks))]
        )
        print(dict(zip(HEADER, self.rows[-1], strict=True)), file=sys.stderr)

    @contextmanager
    def _store_away(self) -> Iterator[None]:
        self._cluster.stop("store-3")
        yield
        self._data = self._region_bytes()  # Old versions are copied too.
        self._cluster.start("store-3")
        self._wait(self._is_whole)

    def _load(self, count: int) -> None:
        with nokv.connect(self._coordinators, timeout_s=60) as db:
            db.put_many(((key(number % self._keys), os.urandom(VALUE_BYTES)) for number in range(count)), atomic=False)

    def _split(self, at: bytes) -> None:
        async def split(leader: StoreCalls, _status: object) -> None:
            await leader.split_region(1, at, 30, for_copy=True)

        connect_admin().run(with_leader, connect_admin(self._coordinators).run(route_of, b"")[1], 1, split)

    def _wait(self, condition: Callable[[], bool]) -> None:
        wait_until(lambda: require(condition(), "the regions do not settle"), 300, 2, self._count_changes)

    def _is_whole(self) -> bool:
        facts = connect_admin(self._coordinators).run(gather)
        members = [member for leader in facts.leaders.values() for member in leader.progress]
        return len(facts.regions) == 1 and [member.state for member in members] == ["replicate"] * 3

    def _is_settled(self) -> bool:
        return time.monotonic() - self._changed_at > QUIET_S

    def _count_changes(self) -> int:
        """Return the number of splits, merges and moves so far."""
        roots = [root.address for root in self._cluster.role("meta-root")]
        for event in connect_admin().run(root_events, roots, from_revision=self._revision + 1):
            self._revision = event["token"]["revision"]
            if event["kind"] in ("split-committed", "merge-committed", "swap-ended"):
                self._changes, self._changed_at = self._changes + 1, time.monotonic()
        return self._changes

    def _received(self) -> dict[int, int]:
        """Return the bytes of the snapshots that each process has received."""
        found = {}
        for record in self._cluster.role("store"):
            with AdminClient(record.address) as store:
                found[record.pid] = json.loads(store.stats().json)["transport"].get("snapshot_bytes_received", 0)
        return found

    def _region_bytes(self) -> int:
        return sum(leader.used_bytes for leader in connect_admin(self._coordinators).run(gather).leaders.values())

    def _disks(self) -> list[int]:
        found = []
        for record in self._cluster.role("store"):
            found.append(connect_admin().run(lambda admin, at: disk_of(admin.store(at)), record.address).used_bytes)
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=120)
    parser.add_argument("--steady", type=float, default=1800, metavar="SECONDS")
    options = parser.parse_args()
    size = options.megabytes * 10**6
    os.environ["NOKV_STORE_OPTIONS"] = f"part_bytes={size // DATA_OVER_PART}"
    with (
        tempfile.TemporaryDirectory() as folder,
        local_cluster(Path(folder, "cluster"), coordinator_flags=["--replicas", "3"]) as cluster,
    ):
        run = Run(cluster, size // VALUE_BYTES)
        run.all_steps(options.steady)
    print(markdown(HEADER, run.rows), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
