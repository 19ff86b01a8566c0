"""Compares stores that are being overwritten with real text: put latency, short scans, reverse scans and large values.

    python -m bench.engine.steady
    python -m bench.engine.steady --scale 0.1      # a tenth of the data
    python -m bench.engine.steady --publish        # also rewrites the table in the manual

The stores take turns, and nothing waits for their compactions. Times are real times, and medians of the rounds.
"""

import argparse
import contextlib
import itertools
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import lmdb
import rocksdict

import nokv
from bench.engine.real_data import source_files
from bench.harness.figures import shown
from bench.harness.manual import machine, markdown, publish

RECORDS, VALUE_BYTES = 1_000_000, 1000
LARGE_RECORDS, LARGE_VALUE_BYTES = 4000, 100_000
PHASE_S = 3.0
OVERWRITES = "overwrite (ops/s)"


@dataclass(slots=True)
class Store:
    """In every store a finished put survives the death of the process, and none syncs."""

    get: Callable[[bytes], Any]
    put: Callable[[bytes, bytes], Any]
    scan: Callable[[bytes, int, bool], list[Any]]  # from a key, so many pairs, and whether backward


@contextlib.contextmanager
def open_nokv(path: str) -> Iterator[Store]:
    def scan(key: bytes, count: int, backward: bool) -> list[Any]:
        return list(db.scan(end=key, limit=count, reverse=True) if backward else db.scan(key, limit=count))

    with nokv.open(path, durability="process") as db:
        yield Store(db.get, db.put, scan)


@contextlib.contextmanager
def open_lmdb(path: str) -> Iterator[Store]:
    def get(key: bytes) -> Any:
        with env.begin() as txn:
            return txn.get(key)

    def put(key: bytes, value: bytes) -> None:
        with env.begin(write=True) as txn:
            txn.put(key, value)

    def scan(key: bytes, count: int, backward: bool) -> list[Any]:
        with env.begin() as txn:
            cursor = txn.cursor()
            cursor.set_range(key)
            return list(itertools.islice(cursor.iterprev() if backward else cursor, count))

    with lmdb.open(path, map_size=1 << 34, sync=False, metasync=False, writemap=True, meminit=False) as env:
        yield Store(get, put, scan)


@contextlib.contextmanager
def open_rocksdb(path: str) -> Iterator[Store]:
    def scan(key: bytes, count: int, backward: bool) -> list[Any]:
        return list(itertools.islice(db.items(backward, from_key=key), count))

    options, table = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_enable_blob_files(True)
    options.set_min_blob_size(64 << 10)
    options.set_blob_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_enable_blob_gc(True)
    table.set_bloom_filter(10, False)
    table.set_block_cache(rocksdict.Cache(256 << 20))
    options.set_block_based_table_factory(table)
    with contextlib.closing(rocksdict.Rdict(path, options)) as db:
        yield Store(db.get, db.put, scan)


STORES = {"NoKV": open_nokv, "RocksDB": open_rocksdb, "LMDB": open_lmdb}


def key_of(number: int) -> bytes:
    return b"user%020d" % (number * 0x9E3779B97F4A7C15 % 2**64)


class Load:
    """Draws the same keys and values for each store."""

    def __init__(self, text: bytes, records: int, value_bytes: int) -> None:
        self.rng, self._text, self.records, self._value_bytes = random.Random(1), text, records, value_bytes

    def key(self) -> bytes:
        return key_of(self.rng.randrange(self.records))

    def value(self) -> bytes:
        at = self.rng.randrange(len(self._text) - self._value_bytes)
        return self._text[at : at + self._value_bytes]

    def fill(self, store: Store) -> None:
        for number in range(self.records):
            store.put(key_of(number), self.value())

    def overwrite(self, store: Store) -> list[float]:
        """Fill the store, overwrite each key once on average, and return the sorted seconds of the overwrites."""
        self.fill(store)
        return sorted(self.timed_put(store) for _ in range(self.records))

    def timed_put(self, store: Store) -> float:
        key, value, began = self.key(), self.value(), time.perf_counter()
        store.put(key, value)
        return time.perf_counter() - began

    def paced_puts(self, store: Store, per_s: float) -> list[float]:
        """Overwrite half as many keys as there are, at a fixed rate, and return the sorted seconds of the puts."""
        seconds, began = [], time.perf_counter()
        for done in range(self.records // 2 + 1):
            early_s = began + done / per_s - time.perf_counter()
            if early_s > 0.001:
                time.sleep(early_s)
            seconds.append(self.timed_put(store))
        return sorted(seconds)

    def scan_or_insert(self, store: Store) -> None:
        if self.rng.random() < 0.05:
            store.put(key_of(self.records + self.rng.getrandbits(40)), self.value())
        else:
            store.scan(self.key(), self.rng.randint(1, 100), False)


def quantile(ordered: list[float], share: float) -> float:
    return ordered[int(len(ordered) * share)]


def rate(operation: Callable[[], object], seconds: float = PHASE_S) -> float:
    count, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        operation()
        count += 1
    return count / elapsed


def measure(name: str, text: bytes, scale: float, directory: str | None, peer_rate: float | None) -> dict[str, float]:
    """Return the rows of one store. `peer_rate` is RocksDB's rate of overwrites, or None if this is RocksDB."""
    with tempfile.TemporaryDirectory(dir=directory) as folder, STORES[name](folder) as store:
        load = Load(text, max(int(RECORDS * scale), 1), VALUE_BYTES)
        load.fill(store)
        began = time.perf_counter()
        seconds = [load.timed_put(store) for _ in range(load.records)]
        full_rate = load.records / (time.perf_counter() - began)
        seconds.sort()
        found = {
            OVERWRITES: full_rate,
            "put p99.9 (us)": quantile(seconds, 0.999) * 1e6,
            "longest put (ms)": seconds[-1] * 1e3,
            "scans of 1 to 100, with 5 % inserts (ops/s)": rate(lambda: load.scan_or_insert(store)),
        }
        for count, backward in itertools.product((10, 1000), (False, True)):
            row = f"{'reverse' if backward else 'forward'} scans of {count:,} (ops/s)"
            found[row] = rate(lambda: store.scan(load.key(), count, backward))  # noqa: B023 - it is called at once
        seconds = load.paced_puts(store, (peer_rate or full_rate) / 2)
        for percent in (99.9, 99.99):
            found[f"put p{percent} at half of RocksDB's rate (us)"] = quantile(seconds, percent / 100) * 1e6
    with tempfile.TemporaryDirectory(dir=directory) as folder:
        with STORES[name](folder) as store:
            seconds = Load(text, max(int(LARGE_RECORDS * scale), 1), LARGE_VALUE_BYTES).overwrite(store)
        found["values of 100 KB: overwrite (MB/s)"] = len(seconds) * LARGE_VALUE_BYTES / sum(seconds) / 1e6
        blocks = sum(path.stat().st_blocks for path in Path(folder).rglob("*"))  # LMDB's file is sparse
        found["values of 100 KB: disk (MB)"] = blocks * 512 / 1e6
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of records")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", help="a folder on the disk to measure")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    source = b"".join(source_files().values())
    rounds = []
    for _ in range(arguments.rounds):
        found = {"RocksDB": measure("RocksDB", source, arguments.scale, arguments.directory, None)}
        for name in ("NoKV", "LMDB"):
            found[name] = measure(name, source, arguments.scale, arguments.directory, found["RocksDB"][OVERWRITES])
        rounds.append(found)
    rows = (
        [row, *(shown(row, median(found[name][row] for found in rounds)) for name in STORES)]
        for row in rounds[0]["NoKV"]
    )
    title = f"{int(RECORDS * arguments.scale):,} records of {VALUE_BYTES:,} bytes"
    text = f"{markdown([title, *STORES], rows)}\n\n{machine()} Rounds: {arguments.rounds}."
    print(text)
    if arguments.publish:
        publish("steady", text)


if __name__ == "__main__":
    main()
