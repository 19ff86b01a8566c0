"""Measure how a queue scales with its workers and with its age: `python -m bench.cluster.queues [workers] [head]`.

workers  Processes empty the queue of docs/guide/recipes.md, and that of examples/shop, on three stores. Relays delay
         each direction between all hosts by 2 ms. The shop's workers watch its queue, and all orders are for one item.
head     One store has a queue that a watcher and a snapshot keep from being swept. The cell is the store's processor
         time for one look at the head, from either end.
"""

import argparse
import ast
import multiprocessing
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Any
from uuid import UUID, uuid4

import nokv
from bench.cluster.delay import two_regions
from bench.harness.processor import process_seconds
from examples.shop.shop import Order, Shop
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start

DELAY_S = 0.002
WORKERS = (1, 6)
JOBS_PER_S_MAX = 300
"""The queue is filled for this rate, so that it never runs out."""
RECIPES = Path(__file__).parents[2] / "docs/guide/recipes.md"
BATCH = 1_000
LOOKS = 200


class Counting:
    """A client that counts how often `run` calls its function."""

    def __init__(self, db: Any) -> None:
        self.attempts = 0
        self._db = db

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def run(self, function: Callable[[Any], Any]) -> Any:
        def counted(txn: Any) -> Any:
            self.attempts += 1
            return function(txn)

        return self._db.run(counted)


class Recipe:
    """The functions of the manual's recipe, on this client."""

    def __init__(self, db: Any) -> None:
        self.queue = db.family("recipe", create=True).typed(key=(datetime, UUID), value=str)
        (source,) = re.findall(r"## A job queue.*?```python\n(.*?)```", RECIPES.read_text(), re.DOTALL)
        module = ast.parse(source)
        module.body = [node for node in module.body if isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef)]
        self._names = {"db": db, "jobs": self.queue}
        exec(compile(module, str(RECIPES), "exec"), self._names)  # noqa: S102

    def fill(self, count: int) -> None:
        self.queue.put_many({(datetime.now(UTC), uuid4()): "resize a photo" for _ in range(count)})

    def do_one(self) -> None:
        lease, _ = self._names["take"]()
        self.queue.delete(lease)


class Service:
    """The billing of the example shop, on this client."""

    def __init__(self, db: Any) -> None:
        self._shop = Shop(db)
        self.queue = self._shop.unbilled

    def fill(self, count: int) -> None:
        self.queue.put_many({uuid4(): Order(customer="ada", item="tea", cents=450) for _ in range(count)})

    def do_one(self) -> None:
        if not self._shop.bill_one():
            raise SystemExit("the queue has run out")


QUEUES: dict[str, type[Recipe | Service]] = {"recipe": Recipe, "shop": Service}


def work(address: str, name: str, ready: Barrier, seconds: float, _worker: int) -> tuple[int, int]:
    """Do jobs for this long, once all workers are ready. Return their number, and that of the attempts."""
    with nokv.connect(address, timeout_s=30) as db:
        counting, jobs = Counting(db), 0
        queue = QUEUES[name](counting)
        with queue.queue.watch() if isinstance(queue, Service) else nullcontext():
            queue.do_one()
            ready.wait(timeout=60)
            counting.attempts, ends_s = 0, time.monotonic() + seconds
            while time.monotonic() < ends_s:
                queue.do_one()
                jobs += 1
        return jobs, counting.attempts


def print_workers(directory: Path, seconds: float) -> None:
    print("| queue | workers | jobs per second | times one worker | attempts for each job |\n|---|--:|--:|--:|--:|")
    processes = multiprocessing.get_context("spawn")
    with (
        two_regions(directory, delayed=True, delay_s=DELAY_S) as address,
        nokv.connect(address, timeout_s=30) as db,
        ProcessPoolExecutor(max(WORKERS), processes) as pool,
        processes.Manager() as manager,
    ):
        for name, kind in QUEUES.items():
            kind(db).fill(int(JOBS_PER_S_MAX * seconds * len(WORKERS)))
            done = []
            for workers in WORKERS:
                results = pool.map(partial(work, address, name, manager.Barrier(workers), seconds), range(workers))
                jobs, attempts = map(sum, zip(*results, strict=True))
                done.append(jobs)
                print(f"| {name} | {workers} | {jobs / seconds:.0f} | {jobs / done[0]:.1f} | {attempts / jobs:.2f} |")


def print_head(directory: Path, jobs: int) -> None:
    cluster = LocalCluster.create(directory, meta_roots=1, stores=1)
    try:
        first_start(cluster, [(1, 101)])
        (store,) = cluster.role("store")
        with nokv.connect(cluster.coordinator_addresses, timeout_s=120) as db:
            print(f"| end | ms after {BATCH:,} jobs | ms after {jobs:,} jobs | ratio |\n|---|--:|--:|--:|")
            for end in ("first", "last"):
                with db.snapshot():
                    few, many = _looks_ms(db.family(end, create=True), store.pid, jobs, reverse=end == "last")
                print(f"| {end} | {few:.3f} | {many:.3f} | {many / few:.2f} |")
    finally:
        cluster.stop_all()


def _looks_ms(queue: Any, pid: int, jobs: int, *, reverse: bool) -> tuple[float, float]:
    """Return the cost of a look after the first batch of jobs, and after all. One job at the far end stays."""
    head = b"" if reverse else b"z"

    def look_ms() -> float:
        began_s = process_seconds([pid])
        if list(queue.scan(limit=1, reverse=reverse, values=False)) != [head]:
            raise SystemExit("the head of the queue is wrong")
        return (process_seconds([pid]) - began_s) * 1000

    costs = []
    queue.put(head, b"")
    with queue.watch(prefix=b"job:") as changes:
        for first in range(0, jobs, BATCH):
            numbers = range(first, first + BATCH)
            keys = [b"job:%09d" % (jobs - number if reverse else number) for number in numbers]
            queue.put_many(dict.fromkeys(keys, b"v" * 100))
            queue.delete_many(keys)
            for _ in range(2 * BATCH):
                next(changes)
            look_ms()
            if first == 0 or first + BATCH >= jobs:
                costs.append(statistics.median(look_ms() for _ in range(LOOKS)))
    return costs[0], costs[-1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help="workers, head or both, which is the default")
    parser.add_argument("--seconds", type=float, default=8.0, help="the length of each measurement of workers")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the number of finished jobs before the head")
    options = parser.parse_args()
    parts = {"workers": partial(print_workers, seconds=options.seconds), "head": partial(print_head, jobs=options.jobs)}
    if unknown := set(options.parts) - set(parts):
        parser.error(f"there is no part {unknown.pop()}")
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        for name in options.parts or parts:
            parts[name](Path(directory) / name)


if __name__ == "__main__":
    main()
