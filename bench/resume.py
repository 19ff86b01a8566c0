"""Measure the time and memory with which a watcher catches up: `python -m bench.resume`. It needs Linux.

A directory is loaded with `--keys` keys and promoted to a cluster of one store. While its watcher is away, random keys
are overwritten, 1,000 in each commit. A new process then resumes from the position before the last 100,000 changes,
and another from before the last 1,000,000. This is repeated after a restart of the store, which loses its index of the
changes. Memory is the peak of the anonymous resident memory, with its growth during the measurement in parentheses.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import nokv
from nokv.backup.bulk import write_database
from nokv.env.files import OsFiles
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.migrate.init import init
from nokv.operator.leader import Waiter
from nokv.operator.split import split_region

PREFIX = b"row:"
VALUE = b"v" * 50
COMMIT_CHANGES = 1000
STORE = "store-1"


@dataclass(slots=True)
class Usage:
    """The memory and processor time of one process during a measurement."""

    first_mib: int
    peak_mib: int
    processor_s: float = 0.0

    def __str__(self) -> str:
        return f"{self.processor_s:.2f} | {self.peak_mib} (+{self.peak_mib - self.first_mib})"


def key_of(number: int) -> bytes:
    return PREFIX + b"%09d" % number


def memory_mib(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) >> 10


def processor_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


@contextmanager
def measured(pid: int) -> Iterator[Usage]:
    usage, before_s, stop = Usage(memory_mib(pid), memory_mib(pid)), processor_s(pid), threading.Event()

    def sample() -> None:
        while not stop.wait(0.02):
            usage.peak_mib = max(usage.peak_mib, memory_mib(pid))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield usage
    finally:
        stop.set()
        sampler.join()
    usage.processor_s = processor_s(pid) - before_s


def resume(addresses: list[str], position: int, count: int) -> tuple[float, float, Usage]:
    """Read `count` changes with a default client. Return the seconds until the first and the last, and the usage."""
    with nokv.connect(addresses) as db, measured(os.getpid()) as usage:
        began_s = time.perf_counter()
        with db.watch(prefix=PREFIX, after=position) as changes:
            next(changes)
            first_s = time.perf_counter() - began_s
            for _ in islice(changes, count - 1):
                pass
            last_s = time.perf_counter() - began_s
            if changes.poll() is not None:
                raise AssertionError("the watcher has more changes than were made")
    return first_s, last_s, usage


def split_at(cluster: LocalCluster, keys: Iterable[bytes]) -> None:
    for key in keys:
        split_region(cluster.coordinator_addresses, key, 0, Waiter(60, 0.01))


def make_changes(addresses: list[str], keys: int, counts: list[int]) -> dict[int, int]:
    """Overwrite random keys, and return the position before the last changes of each count."""
    rng, positions, left = random.Random(1), {}, max(counts)
    with nokv.connect(addresses, timeout_s=60) as db:
        with db.watch(prefix=PREFIX) as changes:
            changes.poll()
        while left:
            if left in counts:
                positions[left] = db.timestamp()
            numbers = rng.sample(range(keys), COMMIT_CHANGES)
            db.put_many(dict.fromkeys(map(key_of, numbers), VALUE), atomic=False)
            left -= COMMIT_CHANGES
    return positions


def report(cluster: LocalCluster, name: str, position: int, count: int) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        process.submit(key_of, 0).result()  # its start is not measured
        with measured(cluster.get(STORE).pid) as store:
            first_s, last_s, client = process.submit(resume, cluster.coordinator_addresses, position, count).result()
    print(f"| {count:,}{name} | {first_s:.2f} | {last_s:.2f} | {store} | {client} |", flush=True)


def run(directory: Path, keys: int, counts: list[int], regions: int) -> None:
    seed = directory / "seed"
    seed.mkdir()
    write_database(OsFiles(), str(seed), {"plain": 0}, ((0, key_of(number), VALUE, None) for number in range(keys)))
    init(str(seed), store_id=1, region_id=1, peer_id=101)
    options = {"store": ["--auto-split", "0", "--auto-merge", "0"]}
    cluster = LocalCluster.create(directory / "cluster", meta_roots=1, stores=1, seed=seed, options=options)
    try:
        first_start(cluster, [(1, 101)], seeded=True)
        split_at(cluster, [key_of(keys * number // regions) for number in range(1, regions)])
        positions = make_changes(cluster.coordinator_addresses, keys, counts)
        print("| changes | s to the first | s to the last | store, processor s | MiB | client, processor s | MiB |")
        print("|---|--:|--:|--:|--:|--:|--:|")
        for count in counts:
            report(cluster, "", positions[count], count)
        for count in counts:
            cluster.stop(STORE)
            cluster.start(STORE)
            report(cluster, " after a restart", positions[count], count)
    finally:
        cluster.stop_all()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys in the watched range")
    parser.add_argument("--changes", type=int, nargs="+", default=[100_000, 1_000_000], help="multiples of 1,000")
    parser.add_argument("--regions", type=int, default=1)
    arguments = parser.parse_args()
    if any(count <= 0 or count % COMMIT_CHANGES for count in arguments.changes) or arguments.keys < COMMIT_CHANGES:
        parser.error("--changes takes multiples of 1,000, and --keys is at least 1,000")
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        run(Path(directory), arguments.keys, arguments.changes, arguments.regions)


if __name__ == "__main__":
    main()
