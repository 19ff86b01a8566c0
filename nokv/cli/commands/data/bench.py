"""`nokv bench`: measure the engine on this machine, or a cluster (`bench_cluster.py`).

The benchmarks in the repository's `bench/` compare NoKV with other engines.
"""

import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

import nokv
from nokv.cli.output import emit, note, output_option, table
from nokv.cli.target import coordinators_of, db_option, tls_option
from nokv.errors import PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv.engine.db import DB

BATCH_KEYS = 1000
SYNCED_PUTS = 200
SEED = 1

# The defaults of the options.
KEYS = 200_000
CLUSTER_KEYS = 1000
CALLERS = (1, 32)
SECONDS = 2.0


@click.command()
@db_option(
    "workdir", "directory", "coordinator", env=False, note="A database directory must be new, and is kept afterwards."
)
@tls_option
@click.option(
    "--keys",
    type=click.IntRange(BATCH_KEYS, 100_000_000),
    help="Number of keys.  [default: 200000; 1000 for a cluster]",
)
@click.option(
    "--value-bytes", type=click.IntRange(0, 1 << 20), default=100, show_default=True, help="Size of each value."
)
@click.option(
    "--durability",
    type=click.Choice(["process", "interval", "sync"]),
    help="Durability mode of the directory. A cluster always syncs.  [default: interval]",
)
@click.option(
    "--callers",
    type=click.IntRange(1, 4096),
    multiple=True,
    help="Number of concurrent operations on a cluster (repeatable).  [default: 1 and 32]",
)
@click.option(
    "--seconds", type=click.FloatRange(0.1, 50), help="Duration of each measurement on a cluster.  [default: 2]"
)
@output_option
def bench(
    workdir: str | None,
    coordinator: tuple[str, ...],
    directory: str | None,
    keys: int | None,
    value_bytes: int,
    durability: str | None,
    callers: tuple[int, ...],
    seconds: float | None,
    output: str,
) -> None:
    """Measure the speed of a new database on this machine, or of a running cluster.

    Without --db, the database is created in the temporary directory and removed afterwards. NOKV_DB and
    NOKV_COORDINATOR are ignored, so that a cluster is never loaded by accident.

    On a cluster the benchmark uses its own keys and deletes them afterwards. It prints throughput, latency and the time
    spent in each stage of a request.
    """
    # A cluster has its own benchmark.
    if coordinator or directory is not None:
        if durability is not None:
            raise UsageError("--durability is for a directory: a cluster syncs every write")
        from nokv.cli.commands.data.bench_cluster import bench_cluster

        bench_cluster(
            coordinators_of(coordinator, directory),
            keys=keys or CLUSTER_KEYS,
            value_bytes=value_bytes,
            callers=callers or CALLERS,
            seconds=seconds or SECONDS,
            output=output,
        )
        return

    # Otherwise, measure the engine in a new directory.
    if callers or seconds is not None:
        raise UsageError("--callers and --seconds are for a cluster", hint="name one with --db")
    keys, durability = keys or KEYS, durability or "interval"
    with _database_path(workdir) as path:
        rows = [
            {"work": work, "operations": n, "seconds": round(took_s, 4), "per_second": round(n / max(took_s, 1e-9))}
            for work, n, took_s in _measure(path, keys, value_bytes, durability)
        ]
    payload = {"keys": keys, "value_bytes": value_bytes, "durability": durability, "rows": rows}
    columns = ["work", "operations", "seconds", "per_second"]
    emit("bench", payload, output, lambda _: table(columns, ([row[c] for c in columns] for row in rows)))


@contextmanager
def _database_path(workdir: str | None) -> Iterator[str]:
    """Yield the path for a new database: `workdir`, which is kept, or else a temporary one, which is removed."""
    if workdir is not None:
        if os.path.lexists(workdir):
            raise PreconditionFailed(f"{workdir} already exists", hint="name a directory that does not exist yet")
        yield workdir
        return
    folder = tempfile.mkdtemp(prefix="nokv-bench-")
    try:
        yield os.path.join(folder, "db")
    finally:
        shutil.rmtree(folder)


def _measure(path: str, keys: int, value_bytes: int, durability: Any) -> Iterator[tuple[str, int, float]]:
    """Run each workload, and yield its name, its number of operations and its duration in seconds."""
    rng = random.Random(SEED)
    half = rng.randbytes(value_bytes // 2)
    names = [b"%016d" % n for n in range(keys)]
    shuffled = rng.sample(names, keys)

    def value(n: int) -> bytes:
        """Return a value that is half random bytes and half padding, so that it compresses to about half."""
        return (half + b"%016d" % n).ljust(value_bytes, b".")[:value_bytes]

    def timed(work: str, count: int, act: Callable[[DB], Any]) -> tuple[str, int, float]:
        """Run `act` on the database that is opened below, and return one result of `_measure`."""
        note(work)
        began = time.perf_counter()
        act(db)
        return work, count, time.perf_counter() - began

    def put(db: DB) -> None:
        for n, name in enumerate(shuffled):
            db.put(name, value(n))

    def put_many(db: DB) -> None:
        for first in range(0, keys, BATCH_KEYS):
            db.put_many([(name, value(first)) for name in shuffled[first : first + BATCH_KEYS]])

    def put_synced(db: DB) -> None:
        for name in shuffled[:SYNCED_PUTS]:
            db.put(name, half, sync=True)

    def get(db: DB) -> None:
        for name in shuffled:
            db.get(name)

    def get_many(db: DB) -> None:
        for first in range(0, keys, BATCH_KEYS):
            db.get_many(shuffled[first : first + BATCH_KEYS])

    def scan(db: DB) -> None:
        for _ in db.scan():
            pass

    with nokv.open(path, durability=durability) as db:
        yield timed("put, random keys", keys, put)
        yield timed(f"put_many, {BATCH_KEYS} random keys each", keys, put_many)
        yield timed("put, sync=True", SYNCED_PUTS, put_synced)
        yield timed("compact", keys, lambda db: db.compact())
        yield timed("get, random keys", keys, get)
        yield timed(f"get_many, {BATCH_KEYS} random keys each", keys, get_many)
        yield timed("scan, all keys", keys, scan)
    began = time.perf_counter()
    with nokv.open(path, durability=durability) as db:
        yield "open again", 1, time.perf_counter() - began
