"""Measures how reads of one database scale from one thread to two. Without the GIL they run side by side.

    python -m bench.engine.threads

The store has 100,000 records of 100 bytes, in a table, and each thread has keys of its own. A figure is the best of
many short rounds, so that it needs two idle cores only for a moment. The last row runs no NoKV code, and shows what
the machine and the interpreter allow.
"""

import random
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine, markdown

RECORDS, ROUNDS = 100_000, 300

Work = Callable[[nokv.DB, list[bytes]], int]
"""Reads with the given keys, and returns the number of operations."""


def gets(db: nokv.DB, keys: list[bytes]) -> int:
    for key in keys:
        db.get(key)
    return len(keys)


def scans(db: nokv.DB, keys: list[bytes]) -> int:
    deque(db.scan(limit=8 * len(keys)), 0)
    return 8 * len(keys)


def seeks(db: nokv.DB, keys: list[bytes]) -> int:
    for key in keys[:500]:
        list(db.scan(key, limit=10))
    return 500


def hashes(db: nokv.DB, keys: list[bytes]) -> int:
    for key in keys * 3:
        hash(key * 8)
    return 3 * len(keys)


CASES: dict[str, Work] = {"get": gets, "scan": scans, "seek + 10": seeks, "Python code alone": hashes}


def rate(pool: ThreadPoolExecutor, db: nokv.DB, work: Work, threads: int) -> float:
    ready = threading.Barrier(threads)

    def run(_: int) -> tuple[float, float, int]:
        keys = [b"%016d" % n for n in random.choices(range(RECORDS), k=3000)]
        ready.wait()
        began = time.perf_counter()
        operations = work(db, keys)
        return began, time.perf_counter(), operations

    starts, ends, operations = zip(*pool.map(run, range(threads)), strict=True)
    return float(sum(operations) / (max(ends) - min(starts)))


def main() -> None:
    rng = random.Random(1)
    with tempfile.TemporaryDirectory() as folder, nokv.open(folder) as db, ThreadPoolExecutor(2) as pool:
        db.put_many((b"%016d" % n, rng.randbytes(50) * 2) for n in range(RECORDS))
        db.compact()
        rounds = [
            {(name, n): rate(pool, db, work, n) for name, work in CASES.items() for n in (1, 2)} for _ in range(ROUNDS)
        ]
    rows = []
    for name in CASES:
        one, two = (max(rates[name, n] for rates in rounds) for n in (1, 2))
        rows.append([name, human(one), human(two), f"{two / one:.2f}"])
    gil = "with" if getattr(sys, "_is_gil_enabled", lambda: True)() else "without"
    title = f"Python {sys.version_info[0]}.{sys.version_info[1]} {gil} the GIL (ops/s)"
    print(markdown([title, "1 thread", "2 threads", "ratio"], rows), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
