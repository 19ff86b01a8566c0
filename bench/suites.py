"""The workloads of bench/compare.py, which runs this module once for each build.

A suite is a generator that prepares one workload after the other. A workload is a function that takes one turn and
returns its figures. The other build runs between two turns, so a turn should leave no background work behind. Suites
must use only what the last release offers too.
"""

import contextlib
import gc
import itertools
import json
import math
import os
import random
import signal
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch

import nokv
from bench.cluster import throughput
from bench.engine import cache, interpreters, real_data, shared, small_store, steady
from bench.gateways import redis_gateway
from bench.harness.instructions import InstructionClock, counting
from bench.harness.redis_servers import Gateway

Figures = dict[str, float]
Workloads = Generator[Callable[[], Figures]]

STEADY_RECORDS = 300_000
TURN_S = 0.15


def generated_store(folder: Path) -> Workloads:
    def turn(method: str) -> Figures:
        result = getattr(store, method)()
        return {f"{interpreters.ROWS[method]} (ops/s)": (result.operations or 1) / result.seconds}

    with contextlib.closing(small_store.SmallStore("nokv", folder)) as store:
        store.PUT_SECONDS_MAX = math.inf  # Both builds must do the same work, even under valgrind.
        for method in interpreters.ROWS:
            yield partial(turn, method)


def real_sets(folder: Path) -> Workloads:
    for name in ("source files", "file paths", "Unicode records", "JSON records"):
        if rows := list(real_data.DATA[name]().items()):  # The JSON needs Debian's package list.
            random.Random(1).shuffle(rows)
            yield from real_set(folder, name, rows)


def real_set(folder: Path, name: str, rows: real_data.Rows) -> Workloads:
    def load() -> Figures:
        with tempfile.TemporaryDirectory(dir=folder) as path, real_data.open_nokv(path, rows) as fresh:
            return {
                f"{name}, load (pairs/s)": len(rows) / fresh.load_seconds,
                f"{name}, size (MB)": real_data.megabytes(Path(path)),
            }

    # Each turn opens the directory anew, so that all turns find the same caches. It opens it for writing, because a
    # read-only handle looks for a writer's changes by the clock, and valgrind would make that fifty times as frequent.
    def get() -> Figures:
        keys = [key for key, _ in rows[: real_data.GETS]]
        with nokv.open(folder / name) as db:
            return {
                f"{name}, first get (ops/s)": real_data.rate(map(db.get, keys), len(keys)),
                f"{name}, second and third get (ops/s)": real_data.rate(map(db.get, keys * 2), 2 * len(keys)),
            }

    def scan() -> Figures:
        with nokv.open(folder / name) as db:
            return {f"{name}, scan (pairs/s)": real_data.rate(db.scan(), len(rows))}

    yield load
    with nokv.open(folder / name) as db:
        real_data.load(rows, db.put_many)
        db.compact()
    yield get
    yield scan


def steady_state(folder: Path) -> Workloads:
    """A turn is the whole life of a store, because its compactions must compete with its own calls."""
    text = b"".join(real_data.source_files().values())

    def records() -> Figures:
        with tempfile.TemporaryDirectory(dir=folder) as path, steady.open_nokv(path) as store:
            return overwrite_and_read(store, steady.Load(text, STEADY_RECORDS, steady.VALUE_BYTES))

    def large_values() -> Figures:
        with tempfile.TemporaryDirectory(dir=folder) as path, steady.open_nokv(path) as store:
            seconds = steady.Load(text, steady.LARGE_RECORDS // 2, steady.LARGE_VALUE_BYTES).overwrite(store)
        return {"overwrite values of 100 KB (ops/s)": len(seconds) / sum(seconds)}

    yield records
    yield large_values


def overwrite_and_read(store: steady.Store, load: steady.Load) -> Figures:
    weights = [rank**-0.99 for rank in range(1, load.records + 1)]
    numbers = load.rng.choices(range(load.records), weights, k=load.records)
    zipf_keys = itertools.cycle([steady.key_of(number) for number in numbers])

    def get_or_put(put_share: float) -> None:
        if load.rng.random() < put_share:
            store.put(next(zipf_keys), load.value())
        else:
            store.get(next(zipf_keys))

    seconds = load.overwrite(store)
    return {
        "overwrite (ops/s)": len(seconds) / sum(seconds),
        "put p99 (us)": steady.quantile(seconds, 0.99) * 1e6,
        "half get, half put (ops/s)": steady.rate(partial(get_or_put, 0.5), 2),
        "95 % get, 5 % put (ops/s)": steady.rate(partial(get_or_put, 0.05), 1),
        "95 % scan, 5 % insert (ops/s)": steady.rate(partial(load.scan_or_insert, store), 2),
        "reverse scans of 10 (ops/s)": steady.rate(lambda: store.scan(load.key(), 10, True), 0.5),
        "reverse scans of 1,000 (ops/s)": steady.rate(lambda: store.scan(load.key(), 1000, True), 0.5),
    }


def rates_together(*operations: Callable[[], object]) -> list[float]:
    """Repeat each operation on a thread of its own for one turn, and return their rates."""
    ready = threading.Barrier(len(operations))

    def run(operation: Callable[[], object]) -> float:
        ready.wait()
        return steady.rate(operation, TURN_S)

    with ThreadPoolExecutor(len(operations)) as pool:
        return list(pool.map(run, operations))


def threads(folder: Path) -> Workloads:
    load = steady.Load(b"".join(real_data.source_files().values()), 100_000, steady.VALUE_BYTES)

    def get(db: nokv.DB) -> None:
        db.get(load.key())

    def put(db: nokv.DB, *, sync: bool = False) -> None:
        db.put(load.key(), load.value(), sync=sync)

    def reads() -> Figures:
        with nokv.open(folder) as db:
            beside_busy, _ = rates_together(partial(get, db), partial(sum, range(100)))
            deque(db.scan(), 0)
            return {
                "get after an open, beside a busy thread (ops/s)": beside_busy,
                "get, 4 threads (ops/s)": sum(rates_together(*[partial(get, db)] * 4)),
            }

    def writes() -> Figures:
        with nokv.open(folder) as db:
            deque(db.scan(), 0)
            synced = sum(rates_together(*[partial(put, db, sync=True)] * 4))
            gets, puts = rates_together(partial(get, db), partial(put, db))
            db.compact()
        return {
            "synced put, 4 threads (ops/s)": synced,
            "get beside a writer (ops/s)": gets,
            "put beside a reader (ops/s)": puts,
        }

    with nokv.open(folder) as db:
        db.put_many((steady.key_of(number), load.value()) for number in range(load.records))
        db.compact()
    yield reads
    yield writes


def shared_directory(folder: Path) -> Workloads:
    def turn(row: str) -> Figures:
        return {f"{row}, 4 processes (ops/s)": shared.rate("nokv", str(folder), row, batches, 4, 2 * TURN_S)}

    batches = shared.draw_batches()
    with nokv.open(folder, shared=True) as db:
        db.put_many(sorted(itertools.chain.from_iterable(batches)))
    for row in ("get", "9 gets, 1 put", "put", "read and write in a transaction"):
        yield partial(turn, row)


def caches(folder: Path) -> Workloads:
    def short_program(opener: str) -> Figures:
        return {f"short program with {opener} (ms)": cache.program_ms(opener, str(folder / opener))}

    def turn(row: str) -> Figures:
        rate, _ = cache.measure("nokv", str(folder / row), row, 4, 1.0 if row.startswith("set") else TURN_S)
        return {f"{row}, 4 processes (ops/s)": rate}

    for opener in ("nokv.open", "nokv.Cache"):
        yield partial(short_program, opener)
    for row in cache.ROWS:
        cache.fill("nokv", str(folder / row), row)
        yield partial(turn, row)


def three_stores(folder: Path) -> Workloads:
    def turn(work: str, callers: str, regions: int) -> Figures:
        return {f"{work}, {callers}, regions: {regions} (ops/s)": system.measure(work, callers, TURN_S, regions).per_s}

    with contextlib.ExitStack() as stack:
        workers = stack.enter_context(contextlib.closing(throughput.Workers(16)))
        servers, system = throughput.start_nokv(stack, folder / "cluster", workers)
        for before, regions in itertools.pairwise([1, *throughput.ROWS]):
            throughput.divide(servers, before, regions)
            system.learn_routes()
            for work, callers in throughput.ROWS[regions]:
                if work not in throughput.BULK:
                    system.measure(work, callers, throughput.WARM_UP_S, regions)
                    yield partial(turn, work, callers, regions)
        for work in throughput.BULK:
            yield partial(turn, work, throughput.ONE, max(throughput.ROWS))


def redis_server(folder: Path) -> Workloads:
    """The server is stopped between its turns, so that its compactions count against its own time."""

    def run(title: str, pipeline: int, requests: int) -> float:
        rate, _ = redis_gateway.measure(server, redis_gateway.COMMANDS[title], pipeline, requests)
        return rate

    def turn(title: str, pipeline: int, requests: int) -> Figures:
        server.process.send_signal(signal.SIGCONT)
        if title == "RPOP":
            run("LPUSH", 16, requests)  # The list must not run empty.
        rate = run(title, pipeline, requests)
        server.process.send_signal(signal.SIGSTOP)
        return {f"{title}, pipeline {pipeline} (ops/s)": rate}

    with Gateway("--workdir", folder) as server:
        for title in redis_gateway.COMMANDS:
            yield partial(turn, title, 1, 4_000)
            yield partial(turn, title, 16, 16_000)


SUITES: dict[str, Callable[[Path], Workloads]] = {
    "small": generated_store,
    "real": real_sets,
    "steady": steady_state,
    "threads": threads,
    "shared": shared_directory,
    "cache": caches,
    "cluster": three_stores,
    "redis": redis_server,
}


def move_to_first_processor() -> None:
    """Begin each turn on the same processor, because those of a virtual machine differ in speed."""
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    os.sched_setaffinity(0, allowed)


def count_instructions(workload: Callable[[], Figures], clock: InstructionClock) -> Figures:
    """Run a turn with `clock`, and return its figures with the instructions of one operation in place of each rate."""
    workload()  # The first calls import modules, and the interpreter specializes its code during them.
    gc.collect()  # A full collection should not fall into the turn of only one build.
    with patch.object(small_store, "clock", clock), patch.object(real_data, "clock", clock), counting():
        figures = workload()
    counts = {}
    for name, figure in figures.items():
        if name.endswith("/s)"):
            counts[f"{name.rpartition(' (')[0]} (instructions)"] = 1 / figure
        else:
            counts[name] = figure
    return counts


def main() -> None:
    """Answer each line of the standard input with one line of JSON.

    "next" prepares the next workload, and answers whether there is one. "turn" runs it, and answers with its figures.
    "count" does the same in instructions, if the process runs under `bench.harness.instructions.VALGRIND`.
    """
    suite, build = sys.argv[1:]
    if Path(nokv.__path__[0]).parent != Path(build):
        raise SystemExit(f"the extensions in {build} are not built for this interpreter")
    with (
        tempfile.TemporaryDirectory(dir=Path.cwd()) as folder,
        contextlib.closing(SUITES[suite](Path(folder))) as workloads,
    ):
        workload = None
        clock = InstructionClock()
        for request in sys.stdin:
            if request.strip() == "next":
                workload = next(workloads, None)
                print(json.dumps(workload is not None), flush=True)
            elif request.strip() == "count":
                print(json.dumps(count_instructions(workload, clock)), flush=True)
            else:
                move_to_first_processor()
                print(json.dumps(workload()), flush=True)


if __name__ == "__main__":
    main()
