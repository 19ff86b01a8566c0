"""Compare `shared=True` with LMDB, diskcache and SQLite when several processes use one store.

    python -m bench.engine.shared [--seconds 0.5] [--processes 1 4 16] [--rows get put] [--stores nokv lmdb]

Every call is a transaction of its own, so that it sees what other processes have written. Writes survive the death of
a process in every store. Only the row "put, synced" waits for the disk. Keys have 16 bytes and values 100.
"""

import argparse
import importlib.util
import multiprocessing
import random
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine

KEY_COUNT = 100_000
VALUES = [random.Random(n).randbytes(50) * 2 for n in range(1000)]
BATCH = 100
WARM_UP_S = 0.06  # processor time for which each process reads before it is measured, to fill its caches
Pairs = list[tuple[bytes, bytes]]


class NoKV:
    def __init__(self, path: str, sync: bool) -> None:
        self.db = nokv.open(path, shared=True, durability="sync" if sync else "interval")
        self.db.stats()  # starts the helper, which would otherwise take most of a short measurement
        self.get, self.put, self.put_many, self.close = self.db.get, self.db.put, self.db.put_many, self.db.close

    def change(self, key: bytes) -> None:
        self.db.run(lambda txn: txn.put(key, txn.get(key, b"")[::-1]))


class Lmdb:
    """LMDB with `writemap`, its fastest setting for writes that are not synced."""

    def __init__(self, path: str, sync: bool) -> None:
        import lmdb

        env = lmdb.open(path, map_size=8 << 30, sync=sync, metasync=sync, writemap=not sync, max_spare_txns=1)
        self.begin, self.close = env.begin, env.close

    def get(self, key: bytes) -> Any:
        with self.begin() as txn:
            return txn.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        with self.begin(write=True) as txn:
            txn.put(key, value)

    def put_many(self, pairs: Pairs) -> None:
        with self.begin(write=True) as txn:
            txn.cursor().putmulti(pairs)

    def change(self, key: bytes) -> None:
        with self.begin(write=True) as txn:
            txn.put(key, txn.get(key)[::-1])


class Diskcache:
    def __init__(self, path: str, sync: bool) -> None:
        import diskcache

        self.cache = diskcache.Cache(path, eviction_policy="none", sqlite_synchronous=2 if sync else 1)
        self.get, self.put, self.close = self.cache.get, self.cache.set, self.cache.close

    def put_many(self, pairs: Pairs) -> None:
        with self.cache.transact():
            for key, value in pairs:
                self.put(key, value)

    def change(self, key: bytes) -> None:
        with self.cache.transact():
            self.put(key, self.get(key)[::-1])


class Sqlite:
    def __init__(self, path: str, sync: bool) -> None:
        self.db = sqlite3.connect(f"{path}/kv.sqlite", timeout=60, isolation_level=None)
        self.db.executescript(
            f"pragma journal_mode=wal; pragma synchronous={2 if sync else 1}; pragma mmap_size={1 << 30};"
            "create table if not exists kv (k blob primary key, v blob) without rowid"
        )
        self.close = self.db.close

    def get(self, key: bytes) -> Any:
        return self.db.execute("select v from kv where k = ?", (key,)).fetchone()[0]

    def put(self, key: bytes, value: bytes) -> None:
        self.db.execute("replace into kv values (?, ?)", (key, value))

    def put_many(self, pairs: Pairs) -> None:
        self.db.execute("begin immediate")
        self.db.executemany("replace into kv values (?, ?)", pairs)
        self.db.execute("commit")

    def change(self, key: bytes) -> None:
        self.db.execute("begin immediate")
        self.put(key, self.get(key)[::-1])
        self.db.execute("commit")


def gets(store: Any, pairs: Pairs) -> int:
    for key, _ in pairs:
        assert store.get(key)
    return len(pairs)


def puts(store: Any, pairs: Pairs) -> int:
    for key, value in pairs:
        store.put(key, value)
    return len(pairs)


def mixed(store: Any, pairs: Pairs) -> int:
    for at in range(0, len(pairs), 10):
        store.put(*pairs[at])
        gets(store, pairs[at + 1 : at + 10])
    return len(pairs)


def batch(store: Any, pairs: Pairs) -> int:
    store.put_many(pairs)
    return len(pairs)


def changes(store: Any, pairs: Pairs) -> int:
    for key, _ in pairs:
        store.change(key)
    return len(pairs)


STORES = {"nokv": NoKV, "lmdb": Lmdb, "diskcache": Diskcache, "sqlite3": Sqlite}
ROWS: dict[str, Callable[[Any, Pairs], int]] = {
    "get": gets,
    "9 gets, 1 put": mixed,
    "put": puts,
    "put, batches of 100": batch,
    "put, synced": lambda store, pairs: puts(store, pairs[:2]),
    "read and write in a transaction": changes,
}


def work(name: str, path: str, row: str, batches: list[Pairs], seconds: float, barrier: Any, results: Any) -> None:
    store, step, done = STORES[name](path, "synced" in row), ROWS[row], 0
    step(store, batches[0][:10])
    warm = time.thread_time() + (0 if row.startswith("put") else WARM_UP_S)
    while time.thread_time() < warm:
        gets(store, random.choice(batches))
    barrier.wait()
    began = time.monotonic()
    while time.monotonic() < began + seconds:
        done += step(store, random.choice(batches))
    results.put((done, began, time.monotonic()))
    barrier.wait()
    store.close()


def rate(name: str, path: str, row: str, batches: list[Pairs], processes: int, seconds: float) -> float:
    """Return the operations per second of all processes together."""
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(processes, timeout=60), context.Queue()
    arguments = (name, path, row, batches, seconds, barrier, results)
    workers = [context.Process(target=work, args=arguments, daemon=True) for _ in range(processes)]
    for worker in workers:
        worker.start()
    done, began, ended = zip(*(results.get(timeout=60 + seconds) for _ in workers), strict=True)
    for worker in workers:
        worker.join()
    return sum(done) / (max(ended) - min(began))


def draw_batches() -> list[Pairs]:
    """Return all keys with values, in random order."""
    pairs = [(b"%016d" % n, random.choice(VALUES)) for n in random.sample(range(KEY_COUNT), KEY_COUNT)]
    return [pairs[at : at + BATCH] for at in range(0, KEY_COUNT, BATCH)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=0.5)
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 4, 16])
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(filter(importlib.util.find_spec, STORES)))
    given = parser.parse_args()
    batches = draw_batches()
    print(f"| operations/s | processes | {' | '.join(given.stores)} | ours / best peer |")
    print("|---|" + "--:|" * (len(given.stores) + 2))
    ratios: dict[str, list[float]] = {"reads": [], "writes": []}
    with tempfile.TemporaryDirectory() as scratch:
        paths = {name: tempfile.mkdtemp(dir=scratch) for name in given.stores}
        for name, path in paths.items():
            store = STORES[name](path, False)
            store.put_many(sorted(pair for pairs in batches for pair in pairs))
            store.close()
        for row in given.rows:
            for processes in given.processes:
                rates = [rate(name, path, row, batches, processes, given.seconds) for name, path in paths.items()]
                ratio = rates[0] / max(rates[1:] or rates)
                ratios["reads" if "get" in row else "writes"].append(ratio)
                print(f"| {row} | {processes} | {' | '.join(map(human, rates))} | {ratio:.2f}x |", flush=True)
    medians = ", ".join(f"{kind} {statistics.median(found):.2f}x" for kind, found in ratios.items() if found)
    print(f"\nMedian of the rows: {medians}.\n\n{machine()}")


if __name__ == "__main__":
    main()
