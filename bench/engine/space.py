"""Measures how disk space comes back when 80 % of a store is deleted or expires, while 100 writes a second go on.

    python -m bench.engine.space
    python -m bench.engine.space --mb 500 5000 --publish     # also rewrites the table in the manual

The store has random keys and values of 1,000 random bytes. A run ends when the disk use has not changed for ten seconds
and is within the goal, or after a minute. The store is then compacted, which shows the size of its live data. The
bytes written are the kernel's count, so this needs Linux. It needs twice the size of the store on the disk.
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
from typing import Any

import rocksdict

import nokv
from bench.harness.manual import machine, markdown, publish
from bench.harness.processor import process_counter

VALUE_BYTES, BATCH = 1000, 1000
WRITES_PER_S = 100
LIMIT_S, STEADY_S = 60, 10
QUIET_S = 5  # after this long with hardly any bytes written, the compactions of the load have ended
GOAL = 1.3  # times the compacted live data
LOAD_BYTES_PER_S = 50e6  # the values expire when a load at this rate would have ended
LOG_SUFFIXES = (".wal", ".free", ".log")
DATA_SUFFIXES = (".sst", ".val", ".blob")

Pairs = list[tuple[bytes, bytes]]


@dataclass(slots=True)
class Store:
    """In every store a finished write survives the death of the process, and none syncs."""

    put_many: Callable[[Pairs, float | None], object]  # with the time at which they expire, in seconds since 1970
    delete_many: Callable[[list[bytes]], object]
    flush: Callable[[], object]
    compact: Callable[[], object]


@contextlib.contextmanager
def open_nokv(path: str, _ttl_s: int | None) -> Iterator[Store]:
    def put_many(pairs: Pairs, expires_s: float | None) -> None:
        db.put_many(pairs, ttl_ms=None if expires_s is None else max(int((expires_s - time.time()) * 1000), 1))

    def delete_many(keys: list[bytes]) -> None:
        with db.write_batch() as batch:
            for key in keys:
                batch.delete(key)

    with nokv.open(path, durability="process") as db:
        yield Store(put_many, delete_many, db.flush, db.compact)


@contextlib.contextmanager
def open_rocksdb(path: str, ttl_s: int | None) -> Iterator[Store]:
    """RocksDB has one time to live for a whole database, so the values that stay go into a second one."""

    def put_many(pairs: Pairs, expires_s: float | None) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in pairs:
            batch.put(key, value)
        databases[0 if expires_s is None else -1].write(batch)

    def delete_many(keys: list[bytes]) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key in keys:
            batch.delete(key)
        databases[0].write(batch)

    def on_each(call: Callable[[Any], object]) -> None:
        for db in databases:
            call(db)

    options = rocksdict.Options(raw_mode=True)
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_background_jobs(2)
    options.add_compact_on_deletion_collector_factory(10_000, 5_000, 0.5)
    forced = rocksdict.CompactOptions()
    forced.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
    with contextlib.ExitStack() as stack:
        databases = [stack.enter_context(contextlib.closing(rocksdict.Rdict(f"{path}/lasting", options)))]
        if ttl_s is not None:
            expiring = rocksdict.Rdict(f"{path}/expiring", options, access_type=rocksdict.AccessType.with_ttl(ttl_s))
            databases.append(stack.enter_context(contextlib.closing(expiring)))
        yield Store(
            put_many,
            delete_many,
            lambda: on_each(lambda db: db.flush()),
            lambda: on_each(lambda db: db.compact_range(None, None, forced)),
        )


STORES = {"NoKV": open_nokv, "RocksDB": open_rocksdb}


def key_of(number: int) -> bytes:
    return b"user%020d" % (number * 0x9E3779B97F4A7C15 % 2**64)


def disk_bytes(folder: str, suffixes: tuple[str, ...]) -> int:
    total = 0
    for path in Path(folder).rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512 if path.suffix in suffixes else 0
    return total


def written_bytes() -> int:
    """A mapped log counts only in the first of these counters, and a file system in memory only in the second."""
    return max(process_counter("io", "write_bytes"), process_counter("io", "wchar"))


def write_for_a_second(store: Store) -> None:
    began = time.monotonic()
    for count in range(1, WRITES_PER_S + 1):
        store.put_many([(b"heartbeat%02d" % count, b"%f" % time.time())], None)
        time.sleep(max(began + count / WRITES_PER_S - time.monotonic(), 0))


def measure(name: str, size_bytes: int, directory: str | None, *, expires: bool) -> list[str]:
    noise, rng = random.Random(1).randbytes(64 << 20), random.Random(2)
    batches = [range(first, first + BATCH) for first in range(0, size_bytes // VALUE_BYTES, BATCH)]
    ttl_s = int(size_bytes / LOAD_BYTES_PER_S) + STEADY_S if expires else None
    with tempfile.TemporaryDirectory(dir=directory) as folder, STORES[name](folder, ttl_s) as store:
        expires_s = None if ttl_s is None else time.time() + ttl_s
        for numbers in batches:
            places = (rng.randrange(len(noise) - VALUE_BYTES) for _ in numbers)
            pairs = [(key_of(number), noise[at : at + VALUE_BYTES]) for number, at in zip(numbers, places, strict=True)]
            store.put_many(pairs[: BATCH // 5], None)
            store.put_many(pairs[BATCH // 5 :], expires_s)
        store.flush()
        loaded_s, counts = time.time(), list[int]()
        while time.time() < (expires_s - 1 if expires_s else loaded_s + LIMIT_S):
            write_for_a_second(store)
            counts.append(written_bytes())
            if not expires and len(counts) > QUIET_S and counts[-1] - counts[-1 - QUIET_S] < 1 << 20:
                break
        size, before, began = disk_bytes(folder, DATA_SUFFIXES), written_bytes(), time.monotonic()
        if expires_s is None:
            for numbers in batches:
                store.delete_many([key_of(number) for number in numbers[BATCH // 5 :]])
        elif name == "RocksDB":  # its last values expire as much later as the load has taken
            began += loaded_s - (expires_s - (ttl_s or 0))
        uses: list[tuple[float, int]] = []
        while time.monotonic() - began < LIMIT_S:
            write_for_a_second(store)
            uses.append((time.monotonic() - began, disk_bytes(folder, DATA_SUFFIXES)))
            last = {use for _, use in uses[-STEADY_S:]}
            if len(uses) >= STEADY_S and len(last) == 1 and max(last) <= GOAL * size / 5:
                break
        cost, log = written_bytes() - before, disk_bytes(folder, LOG_SUFFIXES)
        store.compact()
        live = disk_bytes(folder, DATA_SUFFIXES)
    within = list(itertools.takewhile(lambda use: use[1] <= GOAL * live, reversed(uses)))
    return [
        f"{uses[-1][1] / live:.2f}x",
        f"{max(within[-1][0], 0):.0f}" if within else f"more than {LIMIT_S}",
        f"{log / 1e6:,.0f}",
        f"{cost / size:.2f}x",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, nargs="+", default=[500], help="the sizes of the stores")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--directory", help="a folder on the disk to measure")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    rows = []
    for mb, expires, name in itertools.product(arguments.mb, (False, True), arguments.stores):
        title = f"{mb:,} MB, {'expiry' if expires else 'deletion'}, {name}"
        rows.append([title, *measure(name, mb * 10**6, arguments.directory, expires=expires)])
    header = ["80 % go", "disk / live data", f"seconds to {GOAL}x", "log (MB)", "written / size of the store"]
    text = f"{markdown(header, rows)}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish("space", text)


if __name__ == "__main__":
    main()
