"""Compare `nokv.Cache` with diskcache: python -m bench.engine.cache [--seconds 1] [--processes 1 4 16] [--rows get]

The rates are totals over all processes, on 20,000 text keys with values of 100 bytes, with default settings. "set,
full" writes values of 1,000 bytes to random keys, ten times as many as fit into the size limit of 32 MiB. All are
measured after a warm-up, in which each process maps the files and writers start the helper. "short program" is the
processor time of a process that imports the package, opens a cache, gets and sets one entry, and closes.
"""

import argparse
import contextlib
import multiprocessing
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

import diskcache

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine

KEYS = 20_000
LIMIT = 32 << 20
WARM_UP_S = 0.15  # measured in each process's own processor time
ROWS = ["get", "memoized call", "set", "set, full"]
SHORT = "short program"
SHORT_PROGRAM = (  # diskcache would import Django if that is installed
    "import sys; sys.modules['django'] = None; "
    "import {package}; c = {opener}(sys.argv[1]); c.get(b'a'); c[b'a'] = b'1'; c.close()"
)
OPENERS = ("nokv.Cache", "nokv.open", "diskcache.Cache")
STORES: dict[str, Any] = {"nokv": nokv.Cache, "diskcache": diskcache.Cache}


def compute(number: int) -> bytes:
    return bytes(100)


def opened(store: str, path: str, row: str) -> Any:
    return STORES[store](path, **({"size_limit": LIMIT} if row == "set, full" else {}))


def work(store: str, path: str, row: str, seconds: float, barrier: Any, results: Any) -> None:
    with opened(store, path, row) as cache:
        value = os.urandom(1000 if row == "set, full" else 100)
        numbers = random.choices(range(10 * LIMIT // 1000 if row == "set, full" else KEYS), k=50_000)
        items = numbers if row == "memoized call" else [f"key:{number}" for number in numbers]
        call = {"get": cache.get, "memoized call": cache.memoize()(compute)}.get(row, lambda key: cache.set(key, value))
        call(items[0])
        warm = time.thread_time() + WARM_UP_S
        while time.thread_time() < warm:
            for item in random.sample(items, 50):
                call(item)
        barrier.wait()
        began, done = time.monotonic(), 0
        while time.monotonic() < began + seconds:
            for item in items[done % len(items) : done % len(items) + 50]:
                assert call(item)
            done += 50
        results.put((done, began, time.monotonic()))
        barrier.wait()


def directory_bytes(path: str) -> int:
    total = 0
    for folder, _, names in os.walk(path):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(f"{folder}/{name}")
    return total


def measure(store: str, path: str, row: str, processes: int, seconds: float) -> tuple[float, int]:
    """Return the operations per second, and the peak size of the directory."""
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(processes, timeout=60), context.Queue()
    arguments = (store, path, row, seconds, barrier, results)
    workers, largest = [context.Process(target=work, args=arguments, daemon=True) for _ in range(processes)], 0
    for worker in workers:
        worker.start()
    while row == "set, full" and results.empty() and all(worker.is_alive() for worker in workers):
        largest = max(largest, directory_bytes(path))
        time.sleep(0.02)
    done, began, ended = zip(*(results.get(timeout=60 + seconds) for _ in workers), strict=True)
    for worker in workers:
        worker.join()
    return sum(done) / (max(ended) - min(began)), largest


def fill(store: str, path: str, row: str) -> None:
    with opened(store, path, row) as cache:
        memoized = cache.memoize()(compute)
        for number in range(LIMIT // 1000 if row == "set, full" else KEYS):
            cache.set(f"key:{number}", os.urandom(1000 if row == "set, full" else 100))
            if row != "set, full":
                memoized(number)


def program_ms(opener: str, path: str) -> float:
    """Run the short program once with one of OPENERS, and return its processor time."""
    # -S leaves out the start-up hooks of other installed packages, which would add the same time to both stores.
    folders = [os.path.dirname(package.__path__[0]) for package in (nokv, diskcache)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(folders), "PYTHONDONTWRITEBYTECODE": ""}
    program = SHORT_PROGRAM.format(package=opener.partition(".")[0], opener=opener)
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, "-S", "-c", program, path], env=environment, check=True)
    return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


def short_program_ms(runs: int = 21) -> list[float]:
    """Return the median processor time for each of OPENERS, from interleaved runs."""
    with tempfile.TemporaryDirectory() as scratch:
        rounds = [[program_ms(opener, f"{scratch}/{opener}") for opener in OPENERS] for _ in range(runs)]
    return [statistics.median(times) for times in zip(*rounds, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 4, 16])
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, SHORT], default=[*ROWS, SHORT])
    given = parser.parse_args()
    print("| operations/s | processes | nokv.Cache | diskcache | ratio | largest size / limit |\n|---|" + "--:|" * 5)
    for group in (ROWS[:-1], ROWS[-1:]):
        if not (rows := [row for row in group if row in given.rows]):
            continue
        with tempfile.TemporaryDirectory() as scratch:
            for store in STORES:
                fill(store, f"{scratch}/{store}", rows[0])
            for row in rows:
                for processes in given.processes:
                    seconds = given.seconds * (2 if row == "set, full" else 1)
                    (ours, size), (peer, _) = (measure(s, f"{scratch}/{s}", row, processes, seconds) for s in STORES)
                    cells = [row, processes, human(ours), human(peer), f"{ours / peer:.1f}x"]
                    print("|", " | ".join(map(str, cells)), "|", f"{size / LIMIT:.2f}" if size else "", "|", flush=True)
    if SHORT in given.rows:
        cache_ms, open_ms, peer_ms = short_program_ms()
        print(f"\nA short program takes {cache_ms:.0f} ms of processor time with `nokv.Cache`,", end=" ")
        print(f"{open_ms:.0f} ms with `nokv.open`, and {peer_ms:.0f} ms with diskcache.")
    print(f"\n{machine()}")


if __name__ == "__main__":
    main()
