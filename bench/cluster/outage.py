"""Measure what upkeep costs the writers of a large cluster: the return of a store, and a long run of overwrites.

    python -m bench.cluster.outage [--records 30000000] [--settle 120] [--steady 1800] [--only catch-up]

It promotes records of 250 bytes, and eight tasks overwrite random ones throughout. In the part `catch-up`, one store is
killed, misses more writes than the log keeps, and returns. The part `steady` then only goes on writing. A missed goal
is only marked.

It needs about 0.9 GB of disk for each million records. With few records, lower `--part-size` in proportion, so that the
region is still copied in many parts.
"""

import argparse
import asyncio
import multiprocessing
import os
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import nokv
from bench.cluster.large_cluster import disk_bytes, metric, say
from bench.harness.manual import machine, markdown
from bench.harness.nokv_cluster import promoted_cluster
from nokv.admin.core.admin import require
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.check import check_regions
from nokv.admin.maintenance.facts import gather
from nokv.client import connect_async
from nokv.local.cluster import LocalCluster
from nokv.local.processes import sigterm_is_interrupt
from nokv.rpc.region import PART_BYTES
from tests.support.admin import wait_until

TASKS = 8
VALUE_BYTES = 230
MISSED_VALUE_BYTES = 2000
LOAD_RECORDS = 10_000
WINDOW_S = 10.0
"""A rate is measured over this time."""
POLL_S = 1.0
STUCK_S = 300.0
RETURNING = "store-3"


class Figure(NamedTuple):
    name: str
    measured: float
    least: float | None = None
    most: float | None = None

    def row(self) -> list[str]:
        return [self.name, f"{round(self.measured, 2):,}"]

    def verdict(self) -> str:
        line = f"  {self.name:<58}{self.measured:10.2f}"
        if self.least is not None:
            return f"{line}  at least {self.least:g}: {'met' if self.measured >= self.least else 'MISSED'}"
        if self.most is not None:
            return f"{line}  at most {self.most:g}: {'met' if self.measured <= self.most else 'MISSED'}"
        return line


def key(number: int) -> bytes:
    return b"record:%012d" % number


class Writers:
    """Overwrites random records in a process of its own, so that the polling of this one does not slow it down."""

    def __init__(self, coordinators: list[str], records: int) -> None:
        self._coordinators = coordinators
        self._records = records
        context = multiprocessing.get_context("spawn")
        self._stops = context.RawValue("b", False)
        self.puts = context.RawValue("q", 0)
        self.failed = context.RawValue("q", 0)
        self.longest_s = context.RawValue("d", 0.0)

    @contextmanager
    def running(self) -> Iterator[None]:
        self._stops.value = False
        process = multiprocessing.get_context("spawn").Process(target=self._main)
        process.start()
        try:
            before = self.puts.value
            wait_until(lambda: require(self.puts.value > before, "the writers do not start"), 60, 0.05)
            yield
        finally:
            self._stops.value = True
            process.join()
        if process.exitcode:
            raise RuntimeError(f"the writers have ended with status {process.exitcode}")

    def rate(self, seconds: float) -> float:
        """Wait this long, and return the puts a second meanwhile."""
        began, before = time.monotonic(), self.puts.value
        time.sleep(seconds)
        return float((self.puts.value - before) / (time.monotonic() - began))

    def _main(self) -> None:
        asyncio.run(self._write())

    async def _write(self) -> None:
        async def task() -> None:
            while not self._stops.value:
                began = time.monotonic()
                try:
                    await db.put(key(random.randrange(self._records)), random.randbytes(VALUE_BYTES))
                    self.puts.value += 1
                except nokv.NoKVError as error:
                    self.failed.value += 1
                    say(f"  a put has failed: {type(error).__name__}: {error}")
                self.longest_s.value = max(self.longest_s.value, time.monotonic() - began)

        async with connect_async(self._coordinators) as db:
            await asyncio.gather(*(task() for _ in range(TASKS)))


def catch_up(cluster: LocalCluster, writers: Writers, options: argparse.Namespace) -> list[Figure]:
    window_s = min(WINDOW_S, options.settle)
    with writers.running():
        usual = median(writers.rate(window_s) for _ in range(3))
    regions = len(connect_admin(cluster.coordinator_addresses).run(gather).regions)
    say(f"usually {usual:,.0f} puts a second, in {regions} regions")

    cluster.kill(RETURNING)
    wait_until(lambda: _check_leaders(cluster), 60, POLL_S)
    missed_bytes = options.missed * 10**6
    with nokv.connect(cluster.coordinator_addresses, timeout_s=60) as db:
        numbers = (random.randrange(options.records) for _ in range(missed_bytes // MISSED_VALUE_BYTES))
        db.put_many(((key(number), os.urandom(MISSED_VALUE_BYTES)) for number in numbers), atomic=False)

    with writers.running():
        began, before, writers.longest_s.value = time.monotonic(), writers.puts.value, 0.0
        cluster.start(RETURNING, wait=False)
        peak_bytes, parts = _until_level(cluster, writers)
        level_s = time.monotonic() - began
        meanwhile = (writers.puts.value - before) / level_s
        workdir = cluster.get(RETURNING).workdir
        while time.monotonic() < began + level_s + options.later:  # Compactions after the copy take room too.
            peak_bytes = max(peak_bytes, disk_bytes(workdir))
            time.sleep(POLL_S)
        regions = len(connect_admin(cluster.coordinator_addresses).run(gather).regions)
        later = writers.rate(window_s)

    if not (snapshots := metric(cluster.get(RETURNING), "nokv_store_snapshots_installed_total")):
        raise SystemExit("the store has caught up from the log: raise --missed")
    if not (checked := connect_admin(cluster.coordinator_addresses).run(check_regions))["ok"]:
        raise SystemExit(f"the replicas differ: {checked}")
    data_bytes = options.records * (len(key(0)) + VALUE_BYTES) + missed_bytes
    return [
        Figure("usual puts a second", round(usual)),
        Figure("seconds until the store is level", round(level_s), most=90),
        Figure("most regions meanwhile", parts),
        Figure("snapshots installed", round(snapshots)),
        Figure("puts meanwhile, over the usual rate", meanwhile / usual, least=0.3),
        Figure(f"puts {options.later:g} s later, over the usual rate", later / usual, least=0.9),
        Figure("regions by then", regions),
        Figure("longest put, s", writers.longest_s.value),
        Figure("failed puts", writers.failed.value, most=0),
        Figure("the returning store's peak disk over its data", peak_bytes / data_bytes, most=1.3),
    ]


def _check_leaders(cluster: LocalCluster) -> None:
    facts = connect_admin(cluster.coordinator_addresses).run(gather)
    require(len(facts.leaders) == len(facts.regions), "a region has no leader")


def _until_level(cluster: LocalCluster, writers: Writers) -> tuple[int, int]:
    """Wait until every member has what its leader had committed one poll earlier.

    Return the largest size of the returning store's directory, and the largest number of regions."""
    workdir, began = cluster.get(RETURNING).workdir, time.monotonic()
    peak_bytes = parts = 0
    committed: dict[int, int] = {}
    last, changed = (0, 0), began
    while True:
        peak_bytes, facts = (
            max(peak_bytes, disk_bytes(workdir)),
            connect_admin(cluster.coordinator_addresses).run(gather),
        )
        level = sum(
            min(member.match_index for member in leader.progress) >= committed[region_id]
            for region_id, leader in facts.leaders.items()
            if region_id in committed
        )
        committed = {region_id: leader.commit_index for region_id, leader in facts.leaders.items()}
        now, parts = time.monotonic(), max(parts, len(facts.regions))
        if (level, len(facts.regions)) != last:
            last, changed = (level, len(facts.regions)), now
            say(f"  {now - began:4.0f} s: {level} of {len(facts.regions)} regions level, {writers.puts.value:,} puts")
        if facts.regions and level == len(facts.regions):
            return peak_bytes, parts
        if now - changed > STUCK_S:
            raise TimeoutError(f"the store has made no progress for {STUCK_S:.0f} s")
        time.sleep(POLL_S)


def steady(cluster: LocalCluster, writers: Writers, options: argparse.Namespace) -> list[Figure]:
    window_s, rates = min(WINDOW_S, options.steady), list[float]()
    with writers.running():
        for _ in range(round(options.steady / window_s)):
            rates.append(writers.rate(window_s))
            say(f"  {len(rates) * window_s:4.0f} s: {rates[-1]:,.0f} puts a second")
    data_bytes = options.records * (len(key(0)) + VALUE_BYTES)
    fullest_bytes = max(disk_bytes(store.workdir) for store in cluster.role("store"))
    return [
        Figure(f"median puts a second during {options.steady:g} s", round(median(rates))),
        Figure(f"the worst {window_s:g} s over the median", min(rates) / median(rates), least=0.5),
        Figure("failed puts of that run", writers.failed.value, most=0),
        Figure("the fullest store's disk over its data afterwards", fullest_bytes / data_bytes),
    ]


PARTS = {"catch-up": catch_up, "steady": steady}


def fill(path: Path, records: int) -> None:
    with nokv.open(path) as db:
        for first in range(0, records, LOAD_RECORDS):
            numbers = range(first, min(first + LOAD_RECORDS, records))
            db.put_many((key(number), os.urandom(VALUE_BYTES)) for number in numbers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=30_000_000)
    parser.add_argument("--only", choices=PARTS, help="Run only this part.")
    parser.add_argument("--part-size", type=int, default=PART_BYTES >> 20, metavar="MIB", help="The largest copy.")
    parser.add_argument("--missed", type=int, default=300, metavar="MB", help="The writes that the store misses.")
    parser.add_argument("--settle", type=float, default=120, help="Seconds of writing before the first part.")
    parser.add_argument("--later", type=float, default=60, help="Seconds from the end of the copy to the next rate.")
    parser.add_argument("--steady", type=float, default=1800, help="Seconds of the long run.")
    options = parser.parse_args()
    sigterm_is_interrupt()
    os.environ["NOKV_STORE_OPTIONS"] = f"part_bytes={options.part_size << 20}"
    figures: list[Figure] = []
    with tempfile.TemporaryDirectory(prefix="nokv-outage-") as folder:
        fill(Path(folder, "data"), options.records)
        with promoted_cluster(Path(folder, "cluster"), Path(folder, "data"), options.part_size) as cluster:
            with Writers(cluster.coordinator_addresses, options.records).running():
                time.sleep(options.settle)  # The parts of the promotion join in this time.
            for name in [options.only] if options.only else PARTS:
                found = PARTS[name](cluster, Writers(cluster.coordinator_addresses, options.records), options)
                say("\n".join(figure.verdict() for figure in found))
                figures += found
    header = [f"with {options.records:,} records", "measured"]
    print(markdown(header, [figure.row() for figure in figures]), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
