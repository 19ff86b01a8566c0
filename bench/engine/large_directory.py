"""Compares a directory that fits into memory, and one that does not, with RocksDB.

    python -m bench.engine.large_directory
    python -m bench.engine.large_directory --publish     # also rewrites the tables in the manual

Records have random keys of 16 bytes, and values of 1,000 bytes that do not compress. Each store is loaded in batches,
overwritten with single puts, reopened and read, in a process of its own. The stores take turns, and each figure is the
median of the rounds. By default the larger size is 30 GB, or what the free disk allows, and the smaller one is a tenth.

A round takes minutes. With `--results FILE`, each trial is kept in that file, and a later run continues from there.
"""

import argparse
import hashlib
import json
import multiprocessing
import random
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import rocksdict

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine, markdown, publish

Rows = list[tuple[bytes, bytes]]
Opened = tuple[Any, Callable[[Rows], None]]
"""A store, and the function that writes a batch to it."""
Figures = dict[str, float]

VALUE_BYTES = 1000
BATCH = 1000
GB_MAX = 30
DISK_PER_GB = 1.5  # a store needs this much room while it compacts
NOISE = random.Random(1).randbytes(1 << 26)
MEASURES = ("load (MB/s)", "overwrites per second", "gets per second after a reopen", "longest put (ms)")


def key_of(number: int) -> bytes:
    return hashlib.md5(b"%d" % number).digest()


def value_of(number: int) -> bytes:
    start = number * 1009 % (len(NOISE) - VALUE_BYTES)
    return NOISE[start : start + VALUE_BYTES]


def open_nokv(path: str) -> Opened:
    db = nokv.open(path)
    return db, db.put_many


def open_rocksdb(path: str) -> Opened:
    options, table = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
    table.set_bloom_filter(10, False)
    options.set_block_based_table_factory(table)
    db = rocksdict.Rdict(path, options)

    def write(rows: Rows) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in rows:
            batch.put(key, value)
        db.write(batch)

    return db, write


STORES = {"NoKV": open_nokv, "RocksDB": open_rocksdb}


def repeat(operation: Callable[[int], None], records: int, seconds: float) -> tuple[float, float]:
    """Call `operation` with random record numbers. Return the calls per second, and the longest one in milliseconds."""
    rng, calls, longest = random.Random(seconds), 0, 0.0
    began = now = time.monotonic()
    while now < began + seconds:
        operation(rng.randrange(records))
        before, now = now, time.monotonic()
        calls, longest = calls + 1, max(longest, now - before)
    return calls / (now - began), longest * 1000


def trial(store: str, records: int, seconds: float, directory: str) -> Figures:
    def put(number: int) -> None:
        db.put(key_of(number), value_of(number))

    def get(number: int) -> None:
        if db.get(key_of(number)) != value_of(number):
            raise RuntimeError(f"{store} has returned wrong data")

    db, write = STORES[store](directory)
    began = time.monotonic()
    for first in range(0, records, BATCH):
        write([(key_of(number), value_of(number)) for number in range(first, min(first + BATCH, records))])
    load = records * VALUE_BYTES / 1e6 / (time.monotonic() - began)
    puts, longest_put = repeat(put, records, seconds)
    db.close()
    db, _ = STORES[store](directory)
    gets, _ = repeat(get, records, seconds / 3)
    db.close()
    return dict(zip(MEASURES, (load, puts, gets, longest_put), strict=True))


def run_trial(store: str, gb: float, seconds: float, directory: str) -> Figures:
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(dir=directory) as path, ProcessPoolExecutor(1, context) as process:
        return process.submit(trial, store, int(gb * 1e9 / VALUE_BYTES), seconds, path).result()


def tables(found: dict[str, list[Figures]], sizes: list[float]) -> str:
    def median(gb: float, store: str, measure: str) -> float:
        return statistics.median(figures[measure] for figures in found[f"{gb:g} GB, {store}"])

    ratios = [[m, *(f"{median(gb, 'NoKV', m) / median(gb, 'RocksDB', m):.2f}" for gb in sizes)] for m in MEASURES]
    columns = [(gb, store) for gb in sizes for store in STORES]
    names = [f"{gb:g} GB, {store}" for gb, store in columns]
    figures = [[measure, *(human(median(*column, measure)) for column in columns)] for measure in MEASURES]
    figures.append(["rounds", *(str(len(found[name])) for name in names)])
    return "\n\n".join(
        [markdown(["NoKV / RocksDB", *(f"{gb:g} GB" for gb in sizes)], ratios), markdown(["measure", *names], figures)]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gb", type=float, nargs="+", help="sizes of the data")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=30, help="time of the overwrites; the gets take a third of it")
    parser.add_argument("--directory", default=tempfile.gettempdir(), help="where the stores are made")
    parser.add_argument("--results", type=Path, help="a file that keeps the finished trials")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    room_gb = shutil.disk_usage(arguments.directory).free / 1e9 / DISK_PER_GB
    largest = max(min(GB_MAX, int(room_gb)), 1)
    sizes, results = arguments.gb or [largest / 10, largest], arguments.results
    if max(sizes) > room_gb:
        raise SystemExit(f"{arguments.directory} needs {DISK_PER_GB} times the size of the data free")
    found: dict[str, list[Figures]] = json.loads(results.read_text()) if results and results.exists() else {}
    for gb in sizes:
        for done in range(arguments.rounds):
            for store in STORES:
                if len(trials := found.setdefault(f"{gb:g} GB, {store}", [])) <= done:
                    trials.append(run_trial(store, gb, arguments.seconds, arguments.directory))
                    if results:
                        results.write_text(json.dumps(found))
    text = f"{tables(found, sizes)}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish("large-directory", text)


if __name__ == "__main__":
    main()
