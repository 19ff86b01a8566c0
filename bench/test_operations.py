"""Times the main operations of the library and of a cluster: `pytest bench --benchmark-only`.

Both are called through the same methods, with default options. The cluster has three stores on this machine, and two
regions. A figure is the real time of one call, or of one call by each of 32 tasks.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import nokv
from bench.harness.nokv_cluster import local_cluster, split_at
from nokv.client import AsyncClusterClient

pytest.importorskip("pytest_benchmark")

RECORDS, BATCH, TASKS, ROUNDS = 20_000, 100, 32, 20
VALUE_BYTES = 256
STORED = [b"stored/%08d" % number for number in range(RECORDS)]
"""The keys that exist beforehand. Nothing overwrites them, so reads do not depend on which writes have run."""
WRITTEN = [b"written/%08d" % number for number in range(RECORDS)]
BOUNDARY = b"x"
"""The cluster's second region begins at this key, which follows all keys of STORED and WRITTEN."""


def shuffled(keys: list[bytes]) -> Iterator[bytes]:
    return itertools.cycle(random.Random(1).sample(keys, len(keys)))


def new_values() -> Iterator[bytes]:
    """Return an endless supply of values, of which one half compresses."""
    rng = random.Random(2)
    return itertools.cycle([rng.randbytes(VALUE_BYTES // 2).ljust(VALUE_BYTES) for _ in range(RECORDS)])


def fill(db: Any) -> None:
    db.put_many(zip(STORED, new_values(), strict=False))


class Calls:
    """Each public method makes one call on random keys of a directory or a cluster, and checks what it has read."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self._stored, self._written, self._values = shuffled(STORED), shuffled(WRITTEN), new_values()
        self._starts = shuffled(STORED[BATCH:-BATCH])

    def get(self) -> None:
        assert self._db.get(next(self._stored)) is not None

    def get_missing(self) -> None:
        assert self._db.get(next(self._stored) + b"?") is None

    def get_many_100(self) -> None:
        assert None not in self._db.get_many(list(itertools.islice(self._stored, BATCH)))

    def scan_10(self) -> None:
        assert len(list(self._db.scan(next(self._starts), limit=10))) == 10

    def scan_all(self) -> None:
        assert sum(1 for _ in self._db.scan(prefix=b"stored/")) == RECORDS

    def put(self) -> None:
        self._db.put(next(self._written), next(self._values))

    def put_synced(self) -> None:
        self._db.put(next(self._written), next(self._values), sync=True)

    def put_expiring(self) -> None:
        self._db.put(next(self._written), next(self._values), ttl_ms=3_600_000)

    def put_many_100(self) -> None:
        self._db.put_many([(next(self._written), next(self._values)) for _ in range(BATCH)])

    def delete(self) -> None:
        self._db.delete(next(self._written))

    def transaction(self) -> None:
        self._db.run(partial(self._replace, [next(self._written)]))

    def transaction_over_two_regions(self) -> None:
        key = next(self._written)
        self._db.run(partial(self._replace, [key, BOUNDARY + key]))

    def _replace(self, keys: list[bytes], txn: Any) -> None:
        txn.get_many(keys)
        for key in keys:
            txn.put(key, next(self._values))


class AsyncCalls:
    """The calls that many tasks make at once on one client of a cluster."""

    def __init__(self, db: Any) -> None:
        self._db = db
        self._stored, self._written, self._values = shuffled(STORED), shuffled(WRITTEN), new_values()

    async def get(self) -> None:
        assert await self._db.get(next(self._stored)) is not None

    async def put(self) -> None:
        await self._db.put(next(self._written), next(self._values))

    async def transaction(self) -> None:
        await self._db.run(partial(self._replace, next(self._written)))

    async def _replace(self, key: bytes, txn: Any) -> None:
        await txn.get(key)
        txn.put(key, next(self._values))


# Each table gives the calls in one round. Their number is fixed, so that two runs that are compared do the same work.
LIBRARY = {
    "get": 20_000,
    "get_missing": 20_000,
    "get_many_100": 200,
    "scan_10": 5_000,
    "scan_all": 2,
    "put": 20_000,
    "put_synced": 50,
    "put_expiring": 20_000,
    "put_many_100": 200,
    "delete": 20_000,
    "transaction": 5_000,
}
CLUSTER = {
    "get": 200,
    "get_many_100": 50,
    "scan_10": 100,
    "scan_all": 1,
    "put": 100,
    "put_expiring": 100,
    "put_many_100": 20,
    "delete": 100,
    "transaction": 50,
    "transaction_over_two_regions": 50,
}
CLUSTER_TASKS = {"get": 50, "put": 30, "transaction": 10}


def time_calls(benchmark: Any, call: Callable[[], object], count: int) -> None:
    benchmark.pedantic(call, iterations=count, rounds=ROUNDS, warmup_rounds=1)


@pytest.mark.benchmark(group="library")
@pytest.mark.parametrize("operation", LIBRARY)
def test_library(benchmark: Any, tmp_path: Path, operation: str) -> None:
    with nokv.open(tmp_path) as db:
        fill(db)
        db.compact()
        time_calls(benchmark, getattr(Calls(db), operation), LIBRARY[operation])


@pytest.mark.benchmark(group="library: a whole directory")
def test_library_load_and_compact(benchmark: Any, tmp_path: Path) -> None:
    pairs = list(zip(random.Random(1).sample(STORED, RECORDS), new_values(), strict=False))
    numbers = itertools.count()

    def load() -> None:
        with nokv.open(tmp_path / str(next(numbers))) as db:
            db.put_many(pairs)
            db.compact()

    time_calls(benchmark, load, 1)


@pytest.mark.benchmark(group="library: a whole directory")
def test_library_open_and_get(benchmark: Any, tmp_path: Path) -> None:
    def reopen() -> None:
        with nokv.open(tmp_path) as db:
            assert db.get(STORED[0]) is not None

    with nokv.open(tmp_path) as db:
        fill(db)
        db.compact()
    time_calls(benchmark, reopen, 5)


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with local_cluster(tmp_path_factory.mktemp("bench") / "cluster") as cluster:
        split_at(cluster, [BOUNDARY])
        address = ",".join(cluster.coordinator_addresses)
        with nokv.connect(address) as db:
            fill(db)
        yield address


@pytest.mark.benchmark(group="cluster: one caller")
@pytest.mark.parametrize("operation", CLUSTER)
def test_cluster(benchmark: Any, address: str, operation: str) -> None:
    with nokv.connect(address) as db:
        time_calls(benchmark, getattr(Calls(db), operation), CLUSTER[operation])


@pytest.mark.benchmark(group=f"cluster: one call by each of {TASKS} tasks")
@pytest.mark.parametrize("operation", CLUSTER_TASKS)
def test_cluster_tasks(benchmark: Any, address: str, operation: str) -> None:
    async def call_together() -> None:
        await asyncio.gather(*(call() for _ in range(TASKS)))

    with asyncio.Runner() as runner:
        db = AsyncClusterClient(address.split(","))
        call = getattr(AsyncCalls(db), operation)
        try:
            time_calls(benchmark, lambda: runner.run(call_together()), CLUSTER_TASKS[operation])
        finally:
            runner.run(db.close())
