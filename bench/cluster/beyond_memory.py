"""Measures a cluster whose data is not in memory, beside the library on the same data.

    python -m bench.cluster.beyond_memory --memory 2500

A directory is promoted to three stores, and 32 tasks use random keys. They first put for --settle seconds, in which the
parts of the promotion join. The rows `cached` have as much data in the page cache as fits. For `restarted`, the stores
start again with none of it there. For `limited`, another process first takes all of the machine's memory except
--memory MB. `library` reads a copy of the data from 8 threads, under the same limit. `small` is another cluster, with a
hundredth of the records. Gets are measured twice in a row. These cases take turns, and each figure is the median of the
rounds.

It needs Linux, an otherwise idle machine, and 1 GB of disk for each million records.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import nokv
from bench.cluster.promotion import NOKV
from bench.harness.figures import shown
from bench.harness.manual import machine, markdown
from bench.harness.processor import process_seconds
from nokv.client import connect_async
from nokv.local.cluster import LocalCluster

VALUE_BYTES = 230
CALLERS, THREADS = 32, 8
GETS = ("get", "get again")
PUT, TRANSACTION = "put", "transaction of two keys"
COLUMNS = ("per second", "p99, ms", "KiB read for each", "processor time of each, us")

_occupied: list[bytes] = []


def key_of(number: int) -> bytes:
    return b"record:%012d" % number


def counter(path: str, name: str) -> int:
    return int(Path(path).read_text().split(f"{name}:")[1].split()[0])


def evict(folder: Path) -> None:
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def warm(*folders: Path) -> None:
    for folder in folders:
        for path in folder.rglob("*.sst"):
            path.read_bytes()


def occupy(free_mb: int) -> None:
    Path("/proc/self/oom_score_adj").write_text("1000")  # If memory runs out all the same, this process is ended first.
    available_mb = counter("/proc/meminfo", "MemAvailable") >> 10
    _occupied.extend(b"x" * (1 << 20) for _ in range(available_mb - free_mb))


@contextlib.contextmanager
def limited_memory(free_mb: int) -> Iterator[None]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        process.submit(occupy, free_mb).result()
        yield
        process.submit(os.getpid).result()  # This raises if the process has not held the memory until the end.


class Measurements:
    def __init__(self, records: int, seconds: float) -> None:
        self._records, self._seconds = records, seconds
        self._samples: dict[tuple[str, str], list[list[float]]] = defaultdict(list)

    def of_cluster(self, case: str, cluster: LocalCluster, works: Sequence[str] = (*GETS, PUT, TRANSACTION)) -> None:
        try:
            cluster.start_all()
            for work in works:
                asyncio.run(self.call_stores(case, work, cluster))
        finally:
            cluster.stop_all()

    async def call_stores(self, case: str, work: str, cluster: LocalCluster) -> None:
        async def reverse_two(txn: Any) -> None:
            keys = [self._key(), self._key()]
            for key, value in zip(keys, await txn.get_many(keys), strict=True):
                txn.put(key, value[::-1])

        async def caller() -> None:
            while (began := time.monotonic()) < end:
                if work == PUT:
                    await db.put(self._key(), random.randbytes(VALUE_BYTES))
                elif work == TRANSACTION:
                    await db.run(reverse_two)
                else:
                    assert len(await db.get(self._key())) == VALUE_BYTES
                times.append(time.monotonic() - began)

        pids = [process.pid for process in cluster.role("store")]
        async with connect_async(cluster.directory, timeout_s=30) as db:
            await db.get_many([self._key() for _ in range(200)])  # This waits for the leaders, and finds the routes.
            with self._sample(case, work, pids) as (end, times):
                await asyncio.gather(*(caller() for _ in range(CALLERS)))

    def of_library(self, path: Path) -> None:
        def reader(_: int) -> None:
            while (began := time.monotonic()) < end:
                assert len(db.get(self._key())) == VALUE_BYTES
                times.append(time.monotonic() - began)

        with nokv.open(path) as db, ThreadPoolExecutor(THREADS) as threads:
            for work in GETS:
                with self._sample("library", work, [os.getpid()]) as (end, times):
                    list(threads.map(reader, range(THREADS)))

    def rows(self) -> list[list[str]]:
        return [
            [*names, *(shown("", statistics.median(column)) for column in zip(*samples, strict=True))]
            for names, samples in self._samples.items()
        ]

    def _key(self) -> bytes:
        return key_of(random.randrange(self._records))

    @contextlib.contextmanager
    def _sample(self, case: str, work: str, pids: list[int]) -> Iterator[tuple[float, list[float]]]:
        """Yield the time at which the work must end, and a list for the seconds of each of its calls."""

        def used() -> tuple[float, float]:
            return sum(counter(f"/proc/{pid}/io", "read_bytes") for pid in pids) / 1024, process_seconds(pids) * 1e6

        times: list[float] = []
        before, began = used(), time.monotonic()
        yield began + self._seconds, times
        rate, p99_s = len(times) / (time.monotonic() - began), sorted(times)[len(times) * 99 // 100]
        costs = [(last - first) / len(times) for first, last in zip(before, used(), strict=True)]
        self._samples[case, work].append([rate, p99_s * 1e3, *costs])


def fill(path: Path, records: int) -> Path:
    with nokv.open(path) as db:
        for first in range(0, records, 10_000):
            numbers = range(first, min(first + 10_000, records))
            db.put_many((key_of(number), random.randbytes(VALUE_BYTES)) for number in numbers)
    return path


def promote(path: Path) -> LocalCluster:
    """Promote a directory, and return its cluster, which is stopped."""
    command = [*NOKV, "migrate", "run", "--db", path, "--meta-roots", "1", "--no-tls"]
    subprocess.run(command, cwd=path.parent, stdout=subprocess.DEVNULL, check=True)
    return LocalCluster.load(path.with_suffix(".cluster"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=16_000_000)
    parser.add_argument("--memory", type=int, help="the MB that stay available; without it, memory is not limited")
    parser.add_argument("--seconds", type=float, default=10, help="the length of each measurement")
    parser.add_argument("--settle", type=float, default=120, help="seconds of puts after the promotion")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", help="a folder on the disk to measure")
    arguments = parser.parse_args()
    measurements = Measurements(arguments.records, arguments.seconds)
    of_small = Measurements(arguments.records // 100, arguments.seconds)
    with tempfile.TemporaryDirectory(dir=arguments.directory) as name:
        folder = Path(name).resolve()
        shutil.copytree(fill(folder / "data", arguments.records), folder / "copy")
        cluster, small = promote(folder / "data"), promote(fill(folder / "small", arguments.records // 100))
        Measurements(arguments.records, arguments.settle).of_cluster("settling", cluster, [PUT])
        for _ in range(arguments.rounds):
            warm(folder / "small", small.directory)
            of_small.of_cluster("small", small, ["get", PUT, TRANSACTION])
            warm(folder / "data", cluster.directory)
            measurements.of_cluster("cached", cluster)
            evict(folder)
            measurements.of_cluster("restarted", cluster)
            evict(folder)
            with contextlib.ExitStack() as stack:
                if arguments.memory:
                    stack.enter_context(limited_memory(arguments.memory))
                    measurements.of_cluster("limited", cluster)
                    evict(folder)
                measurements.of_library(folder / "copy")
    table = markdown([f"{arguments.records:,} records", "work", *COLUMNS], of_small.rows() + measurements.rows())
    print(f"{table}\n\n{machine()}")


if __name__ == "__main__":
    main()
