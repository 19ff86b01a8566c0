"""Compares reads that have to wait for the disk with LMDB's: one thread, eight threads, and batches of 100 keys.

    python -m bench.engine.cold_reads
    python -m bench.engine.cold_reads --directory /mnt/slow --publish     # also rewrites the table in the manual

The files are dropped from the page cache before each round. The stores take turns, and each figure is a median.
"""

import argparse
import contextlib
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import lmdb

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine, markdown, publish

KEYS = [b"%08d" % number for number in range(400_000)]
VALUE_BYTES = 1000
READS = 1600  # so few that hardly any page is read twice
BATCH = 100
ROWS = {"get": (1, False), "get, 8 threads": (8, False), "get_many, 100 a call": (1, True)}

Reads = tuple[Callable[[bytes], Any], Callable[[list[bytes]], Any]]
"""A store's functions for one key and for several."""


@contextlib.contextmanager
def read_nokv(path: Path) -> Iterator[Reads]:
    with nokv.open(path, read_only=True) as db:
        yield db.get, db.get_many


@contextlib.contextmanager
def read_lmdb(path: Path) -> Iterator[Reads]:
    def get(key: bytes) -> Any:
        with env.begin() as txn:
            return txn.get(key)

    def get_many(keys: list[bytes]) -> Any:
        with env.begin() as txn:
            return txn.cursor().getmulti(keys)

    with lmdb.open(str(path), readonly=True, readahead=False) as env:
        yield get, get_many


STORES = {"NoKV": read_nokv, "LMDB": read_lmdb}


def fill(folder: Path) -> None:
    with nokv.open(folder / "NoKV") as db:
        db.update((key, os.urandom(VALUE_BYTES)) for key in KEYS)
        db.compact()
    with lmdb.open(str(folder / "LMDB"), map_size=1 << 32) as env, env.begin(write=True) as txn:
        txn.cursor().putmulti(((key, os.urandom(VALUE_BYTES)) for key in KEYS), append=True)


def drop_pages(folder: Path) -> None:
    for path in filter(Path.is_file, folder.iterdir()):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def rate(folder: Path, store: str, keys: list[bytes], threads: int, *, batched: bool) -> float:
    batches = [keys[at : at + BATCH] for at in range(0, len(keys), BATCH)]
    drop_pages(folder / store)
    with STORES[store](folder / store) as (get, get_many), ThreadPoolExecutor(threads) as pool:
        began = time.perf_counter()
        found = list(pool.map(get_many if batched else lambda batch: list(map(get, batch)), batches))
        seconds = time.perf_counter() - began
    if not all(len(values) == BATCH and all(values) for values in found):
        raise SystemExit(f"{store} has lost a key")
    return len(keys) / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", default="/var/tmp", help="a folder on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    rates: dict[tuple[str, str], list[float]] = {(row, store): [] for row in ROWS for store in STORES}
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        fill(Path(folder))
        for seed in range(arguments.rounds):
            keys = random.Random(seed).sample(KEYS, READS)
            for row, store in rates:
                rates[row, store].append(rate(Path(folder), store, keys, ROWS[row][0], batched=ROWS[row][1]))
    medians = {place: statistics.median(found) for place, found in rates.items()}
    rows = (
        [row, *(f"{human(medians[row, s])} ({medians[row, s] / medians['get', s]:.1f}x)" for s in STORES)]
        for row in ROWS
    )
    title = f"keys per second, from {len(KEYS):,} cold records of {VALUE_BYTES:,} bytes"
    text = f"{markdown([title, *STORES], rows)}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish("cold", text)


if __name__ == "__main__":
    main()
