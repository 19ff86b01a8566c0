"""Processor time of contended calls of `run`, in this tree and in another release.

    python -m bench.contention OTHER_PYTHON [--stores plain shared cluster] [--rows tasks:2000:20 ...]

Each caller makes transfers between two random keys, or adds to the only key. All callers start together. In half of
the rows the function sleeps between its reads and its writes. The time is that of the callers, of a shared directory's
helper, and of the coordinator and the store of a cluster. It leaves out their start. A row is stopped after
LIMIT_S, and its remaining calls count as failed. It gets no further rounds once it has used that much in all.

Each release runs this file as a script, so it imports nothing else from `bench`.
"""

import argparse
import asyncio
import contextlib
import json
import mmap
import multiprocessing
import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

STORES = ("plain", "shared", "cluster")
ROWS = (
    "tasks:5:1",
    "tasks:100:1",
    "tasks:100:20",
    "tasks:2000:20",
    "tasks:2000:1000",
    "threads:5:1",
    "threads:50:20",
    "threads:500:1000",
    "threads:2000:20",
    "threads:2000:1000",
    "processes:5:1",
    "processes:10:20",
    "processes:100:1",
    "processes:100:20",
)
"""The kind and number of the callers, and the number of keys."""
WAIT_S = 0.002
CALLS = {"directory": 4000, "waiting": 400, "cluster": 400}
"""The calls of a row, unless it has more callers. Those that are cheap are many, so that the row can be measured."""
LIMIT_S = 6.0

is_stopped = mmap.mmap(-1, 1)  # a flag that forked callers share


class Stopped(Exception):
    """The row has used its processor time up."""


class Row(NamedTuple):
    store: str
    kind: str
    callers: int
    keys: int
    wait_s: float

    @property
    def calls_each(self) -> int:
        calls = CALLS["waiting" if self.wait_s else "cluster" if self.store == "cluster" else "directory"]
        return max(calls // self.callers, 1)

    def draw(self, caller: int) -> list[list[bytes]]:
        """Return the keys of each call of one caller."""
        rng = random.Random(caller)
        numbers = (rng.sample(range(self.keys), min(self.keys, 2)) for _ in range(self.calls_each))
        return [[b"%04d" % number for number in pair] for pair in numbers]


# -- the callers, in the release under test ---------------------------------------------------------------------------
def open_store(row: Row, place: str, *, is_async: bool = False) -> Any:
    import nokv
    import nokv.aio

    if row.store == "cluster":
        return (nokv.connect_async if is_async else nokv.connect)(place, timeout_s=60)
    return (nokv.aio.open if is_async else nokv.open)(place, shared=row.store == "shared")


def make_calls(db: Any, row: Row, calls: list[list[bytes]]) -> int:
    """Make one caller's calls, and return how many have failed."""
    import nokv

    def add(txn: Any) -> None:
        if is_stopped[0]:
            raise Stopped
        values = txn.get_many(keys)
        if row.wait_s:
            time.sleep(row.wait_s)
        for key, value in zip(keys, values, strict=True):
            txn.put(key, b"%d" % (int(value or 0) + 1))

    failed = 0
    for keys in calls:  # noqa: B007  (`add` reads it)
        try:
            db.run(add)
        except nokv.NoKVError, Stopped:
            failed += 1
    return failed


async def make_calls_async(db: Any, row: Row, calls: list[list[bytes]]) -> int:
    import nokv

    async def add(txn: Any) -> None:
        if is_stopped[0]:
            raise Stopped
        values = await txn.get_many(keys)
        if row.wait_s:
            await asyncio.sleep(row.wait_s)
        for key, value in zip(keys, values, strict=True):
            txn.put(key, b"%d" % (int(value or 0) + 1))

    failed = 0
    for keys in calls:  # noqa: B007  (`add` reads it)
        try:
            await db.run(add)
        except nokv.NoKVError, Stopped:
            failed += 1
    return failed


@contextlib.contextmanager
def stopwatch(marker: str) -> Iterator[Callable[[], float]]:
    """Yield the processor time so far of this process, and of those whose command line or directory names `marker`."""
    pids = {os.getpid()}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if marker.encode() in (process / "cmdline").read_bytes() or marker in str((process / "cwd").readlink()):
                pids.add(int(process.name))
    latest = dict.fromkeys(pids, 0.0)

    def clock() -> float:
        for pid in pids:
            with contextlib.suppress(OSError):  # The process has ended.
                latest[pid] = time.clock_gettime((~pid << 3) | 2)  # Linux's id of a process's CPU clock
        return sum(latest.values())

    def stop_at_limit() -> None:
        while not ended.wait(0.5):
            is_stopped[0] = clock() - began_s > LIMIT_S

    ended, began_s = threading.Event(), clock()
    watchdog = threading.Thread(target=stop_at_limit)
    watchdog.start()
    try:
        yield lambda: clock() - began_s
    finally:
        ended.set()
        watchdog.join()
        is_stopped[0] = False


def with_tasks(row: Row, place: str, marker: str) -> tuple[float, int]:
    async def main() -> tuple[float, int]:
        async with open_store(row, place, is_async=True) as db:
            await make_calls_async(db, row, [[b"warm"]])
            calls = [row.draw(caller) for caller in range(row.callers)]
            with stopwatch(marker) as spent_s:
                failed = await asyncio.gather(*(make_calls_async(db, row, each) for each in calls))
                return spent_s(), sum(failed)

    return asyncio.run(main())


def with_threads(row: Row, place: str, marker: str) -> tuple[float, int]:
    def call(calls: list[list[bytes]]) -> None:
        start.wait()
        failed.append(make_calls(db, row, calls))

    failed: list[int] = []
    start = threading.Barrier(row.callers + 1)
    with open_store(row, place) as db:
        make_calls(db, row, [[b"warm"]])
        threads = [threading.Thread(target=call, args=(row.draw(caller),)) for caller in range(row.callers)]
        for thread in threads:
            thread.start()
        with stopwatch(marker) as spent_s:
            start.wait()
            for thread in threads:
                thread.join()
            return spent_s(), sum(failed)


def with_processes(row: Row, place: str, marker: str) -> tuple[float, int]:
    def call(caller: int) -> None:
        with open_store(row, place) as db:
            calls = row.draw(caller)
            barrier.wait()
            # A first conflict imports modules, so groups of five processes have one beforehand.
            make_calls(db, row._replace(wait_s=WAIT_S), [[b"warm %d" % (caller // 5)]] * 3)
            barrier.wait()
            barrier.wait()
            failed.put(make_calls(db, row, calls))
            barrier.wait()

    context = multiprocessing.get_context("fork")
    barrier, failed = context.Barrier(row.callers + 1, timeout=600), context.Queue()
    processes = [context.Process(target=call, args=(caller,)) for caller in range(row.callers)]
    for process in processes:
        process.start()
    barrier.wait()
    barrier.wait()
    with stopwatch(marker) as spent_s:  # The children have this process's command line.
        barrier.wait()
        failures = sum(failed.get(timeout=600) for _ in processes)
        result = spent_s(), failures
    barrier.wait()
    for process in processes:
        process.join()
    return result


@contextlib.contextmanager
def running_cluster(folder: str) -> Iterator[str]:
    """Run a coordinator and one store, and yield the address."""
    import nokv

    def free_address() -> str:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            return f"127.0.0.1:{probe.getsockname()[1]}"

    command, store, address = [sys.executable, "-m", "nokv.cli"], f"{folder}/store", free_address()
    nokv.open(store).close()
    seed = ["migrate", "init", "--db", store, "--store", "1", "--region", "1", "--peer", "101"]
    subprocess.run([*command, *seed], check=True, capture_output=True)
    with contextlib.ExitStack() as servers:
        for words in (
            ["coordinator", "--workdir", f"{folder}/root", "--addr", address],
            ["serve", "--workdir", store, "--store-id", "1", "--addr", free_address(), "--coordinator-addr", address],
        ):
            server = subprocess.Popen([*command, *words], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            servers.enter_context(server)
            servers.callback(server.kill)
            assert server.stdout is not None
            if not any(line.startswith(b"ready") for line in server.stdout):
                raise RuntimeError(f"nokv {words[0]} has not started")
        yield address


def measure(store: str, folder: str) -> None:
    """Read rows of one kind of store from standard input, and print the processor time and the failed calls of each."""
    callers = {"tasks": with_tasks, "threads": with_threads, "processes": with_processes}
    with running_cluster(folder) if store == "cluster" else contextlib.nullcontext() as address:
        for number, line in enumerate(sys.stdin):
            row = Row(*json.loads(line))
            place = address or f"{folder}/{number}"
            with open_store(row, place) as db:
                before = sum(map(int, db.scan(b"0", b":", keys=False)))
            spent_s, failed = callers[row.kind](row, place, folder)
            with open_store(row, place) as db:
                added = sum(map(int, db.scan(b"0", b":", keys=False))) - before
            if not failed and added != row.callers * row.calls_each * min(row.keys, 2):
                raise RuntimeError(f"{row} has lost or repeated a call")
            print(json.dumps([spent_s, failed]), flush=True)


# -- the comparison ---------------------------------------------------------------------------------------------------
type Result = tuple[float, int]
"""The processor time of a row, and the number of its calls that have failed."""


@contextlib.contextmanager
def release(python: str, store: str) -> Iterator[Callable[[Row], Result]]:
    """Start a process of one release, and yield a function that lets it measure a row."""

    def result_of(row: Row) -> Result:
        assert process.stdin is not None and process.stdout is not None
        print(json.dumps(row), file=process.stdin, flush=True)
        if not (line := process.stdout.readline()):
            raise RuntimeError(f"{python} has failed at {row}")
        spent_s, failed = json.loads(line)
        return spent_s, failed

    with tempfile.TemporaryDirectory() as folder:
        command = [python, "-P", __file__, "--measure", store, folder]
        with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            yield result_of


def compare(row: Row, releases: list[Callable[[Row], Result]], rounds: int) -> list[Result]:
    """Return the least time of each release, and its failed calls in all rounds.

    The releases take turns, because the speed of a shared machine changes within seconds."""
    results: list[list[Result]] = [[] for _ in releases]
    for _ in range(rounds):
        for result_of, so_far in zip(releases, results, strict=True):
            so_far.append(result_of(row))
        if sum(spent_s for so_far in results for spent_s, _ in so_far) > LIMIT_S:
            break
    return [(min(spent_s for spent_s, _ in each), sum(failed for _, failed in each)) for each in results]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other_python", help="The interpreter that has the other release.")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--rows", nargs="+", default=ROWS, metavar="KIND:CALLERS:KEYS")
    parser.add_argument("--rounds", type=int, default=5, help="Take the least time of this many measurements.")
    arguments = parser.parse_args()

    print("| store | callers | keys | wait | other, s | this, s | ratio | failed calls, other / this |")
    print("|---|---|--:|---|--:|--:|--:|--:|")
    for store in arguments.stores:
        rows = [
            Row(store, kind, int(callers), int(keys), wait_s)
            for kind, callers, keys in (words.split(":") for words in arguments.rows)
            for wait_s in (0.0, WAIT_S)
            if (store, kind) != ("plain", "processes")
        ]
        if not rows:
            continue
        with release(arguments.other_python, store) as other, release(sys.executable, store) as own:
            for row in rows:
                (other_s, other_failed), (own_s, own_failed) = compare(row, [other, own], arguments.rounds)
                shape = f"{store} | {row.callers:,} {row.kind} | {row.keys:,} | {'yes' if row.wait_s else 'no'}"
                times = f"{other_s:.3f} | {own_s:.3f} | {own_s / other_s:.2f}"
                print(f"| {shape} | {times} | {other_failed} / {own_failed} |", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--measure"]:
        measure(*sys.argv[2:])
    else:
        main()
