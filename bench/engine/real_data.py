"""Compares disk size and speed on real data with LMDB and with a RocksDB that compresses.

    python -m bench.engine.real_data
    python -m bench.engine.real_data --publish     # also rewrites the tables in the manual

Two comparisons are like for like: NoKV's defaults beside RocksDB, since both compress, and NoKV without compression
beside LMDB, which has none.

The data comes from this machine. The two sets of JSON need Debian's package list, and are left out without it. The
stores take turns, and each figure is the median of the rounds. Times are processor times of all threads, so
other work on the machine changes them little. Reads find a warm page cache.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import json
import os
import random
import re
import statistics
import struct
import subprocess
import sysconfig
import tempfile
import time
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lmdb
import rocksdict
import zstandard

import nokv
from bench.harness.figures import human
from bench.harness.manual import machine, markdown, publish

Rows = list[tuple[bytes, bytes]]
Figures = dict[str, dict[str, float]]
"""Maps a measure and a store to a figure."""

BATCH = 1000
GETS = 20_000
READ_BYTES = 100e6  # with large values, a round makes fewer gets
KEY_BYTES_MAX = 511  # LMDB's limit
APT_HELPER = "/usr/lib/apt/apt-helper"
LARGE_CACHE_BYTES = 128 << 20  # each of the sets fits into it without compression
LONG_VALUE_BYTES = 512  # sets with such values on average are also compared with zstd's decoder alone
DICTIONARY_BYTES = 64 << 10

clock = time.process_time


# -- data -------------------------------------------------------------------------------------------------------------
@functools.cache
def json_records() -> dict[bytes, bytes]:
    lists = sorted(Path("/var/lib/apt/lists").glob("*Packages*"), key=lambda path: path.stat().st_size)
    if not lists or not os.path.exists(APT_HELPER):
        return {}
    text = subprocess.run([APT_HELPER, "cat-file", lists[-1]], capture_output=True, check=True).stdout.decode()
    records = (dict(re.findall(r"^([^ :\n]+): (.*)", entry, re.MULTILINE)) for entry in text.split("\n\n"))
    return {record["Package"].encode(): json.dumps(record).encode() for record in records if record}


def json_pages() -> dict[bytes, bytes]:
    records = list(json_records().values())
    return {b"page%05d" % at: b"[%s]" % b",".join(records[at : at + 110]) for at in range(0, len(records), 110)}


def source_files(size_max: float = 60e6) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    for path in sorted(Path(sysconfig.get_path("stdlib")).rglob("*.py")):
        if size_max > 0 and path.is_file():
            found[bytes(path)] = content = path.read_bytes()
            size_max -= len(content)
    return found


def file_paths() -> dict[bytes, bytes]:
    paths = (os.path.join(folder, name) for folder, _, names in os.walk(b"/usr") for name in names)
    return {p: struct.pack("<QQI", s.st_size, int(s.st_mtime), s.st_mode) for p in paths for s in [os.lstat(p)]}


def unicode_records() -> dict[bytes, bytes]:
    fields = {"name": unicodedata.name, "category": unicodedata.category, "width": unicodedata.east_asian_width}
    named = (number for number in range(0x110000) if unicodedata.name(chr(number), ""))
    return {n.to_bytes(4): json.dumps({name: find(chr(n)) for name, find in fields.items()}).encode() for n in named}


def counters() -> dict[bytes, bytes]:
    pairs: collections.Counter[bytes] = collections.Counter()
    for text in source_files(15e6).values():
        words = re.findall(rb"[A-Za-z_]{1,100}", text)
        pairs.update(map(b" ".join, itertools.pairwise(words)))
    return {key: struct.pack("<q", count) for key, count in pairs.items()}


DATA: dict[str, Callable[[], dict[bytes, bytes]]] = {
    "JSON records": json_records,
    "JSON pages": json_pages,
    "source files": source_files,
    "file paths": file_paths,
    "Unicode records": unicode_records,
    "counters": counters,
}


# -- stores -----------------------------------------------------------------------------------------------------------
@dataclass(slots=True)
class Store:
    """A store that has been loaded and compacted."""

    load_seconds: float  # including the compaction
    get: Callable[[bytes], Any]
    scan: Callable[[], Iterable[Any]]


def load(rows: Rows, write: Callable[[Rows], object]) -> None:
    for at in range(0, len(rows), BATCH):
        write(rows[at : at + BATCH])


@contextlib.contextmanager
def open_nokv(path: str, rows: Rows, **options: Any) -> Iterator[Store]:
    with nokv.open(path, **options) as db:
        began = clock()
        load(rows, db.put_many)
        db.compact()
        seconds = clock() - began
    with nokv.open(path, read_only=True, **options) as db:
        yield Store(seconds, db.get, db.scan)


@contextlib.contextmanager
def open_rocksdb(path: str, rows: Rows, *, zstd: bool = False, cache_bytes: int | None = None) -> Iterator[Store]:
    """Without `cache_bytes`, RocksDB has its default block cache."""
    options, table = rocksdict.Options(raw_mode=True), rocksdict.BlockBasedOptions()
    options.set_compression_type(rocksdict.DBCompressionType.zstd() if zstd else rocksdict.DBCompressionType.snappy())
    table.set_bloom_filter(10, False)
    table.set_block_size(16384 if zstd else 4096)
    if cache_bytes is not None:
        table.set_block_cache(rocksdict.Cache(cache_bytes))
    options.set_block_based_table_factory(table)

    def write(part: Rows) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in part:
            batch.put(key, value)
        db.write(batch)

    with contextlib.closing(rocksdict.Rdict(path, options)) as db:
        ends, began = [min(rows), max(rows)], clock()
        load(rows, write)
        db.flush()
        write(ends)  # this table overlaps all others, so the compaction rewrites them
        db.flush()
        db.compact_range(None, None)
        yield Store(clock() - began, db.get, db.items)


@contextlib.contextmanager
def open_lmdb(path: str, rows: Rows) -> Iterator[Store]:
    """The load is timed in a store of its own. The one that is read is written in key order, which fills its pages."""

    def write(part: Rows, *, append: bool = False) -> None:
        with env.begin(write=True) as txn:
            txn.cursor().putmulti(part, append=append)

    with tempfile.TemporaryDirectory() as other, lmdb.open(other, map_size=1 << 34, sync=False, writemap=True) as env:
        began = clock()
        load(rows, write)
        seconds = clock() - began
    with lmdb.open(path, map_size=1 << 34, sync=False) as env:
        write(sorted(rows), append=True)
        with env.begin() as txn:
            yield Store(seconds, txn.get, txn.cursor)


STORES: dict[str, Callable[[str, Rows], contextlib.AbstractContextManager[Store]]] = {
    "NoKV": open_nokv,
    "RocksDB": open_rocksdb,
    "RocksDB, 128 MiB": functools.partial(open_rocksdb, cache_bytes=LARGE_CACHE_BYTES),
    "NoKV, uncompressed": functools.partial(open_nokv, compression="none", upper_compression="none"),
    "LMDB": open_lmdb,
    "NoKV, zstd": functools.partial(open_nokv, compression="zstd"),
    "RocksDB, zstd": functools.partial(open_rocksdb, zstd=True),
}


# -- measuring --------------------------------------------------------------------------------------------------------
def megabytes(folder: Path) -> float:
    """Return the size of a store's files, without RocksDB's text logs."""
    kept = (path for path in folder.rglob("*") if path.is_file() and not path.name.startswith(("LOG", "OPTIONS")))
    return sum(path.stat().st_size for path in kept) / 1e6


def rate(items: Iterable[Any], count: int) -> float:
    began = clock()
    collections.deque(items, 0)
    return count / (clock() - began)


def bare_decoder(rows: Rows) -> Callable[[], Iterable[Any]]:
    """Return a scan without a store, which only decodes one frame of zstd for each value and makes the pairs."""
    keys, values = zip(*sorted(rows), strict=True)
    samples = [value[:2048] for _, value in rows[:2000]]
    dictionary = zstandard.train_dictionary(DICTIONARY_BYTES, samples, k=200, d=8, level=1)
    frames = list(map(zstandard.ZstdCompressor(level=1, dict_data=dictionary).compress, values))
    decode = zstandard.ZstdDecompressor(dictionary).decompress
    return lambda: zip(keys, map(decode, frames), strict=True)


def measure(rows: Rows, rounds: int) -> Figures:
    value_bytes = statistics.fmean(len(value) for _, value in rows)
    decoder = bare_decoder(rows) if value_bytes >= LONG_VALUE_BYTES else None
    count = min(GETS, int(READ_BYTES / value_bytes))
    wanted = random.Random(2).choices(rows, k=count)
    keys = [key for key, _ in wanted]
    samples: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        stores = {name: stack.enter_context(opening(f"{folder}/{name}", rows)) for name, opening in STORES.items()}
        for name, store in stores.items():
            if any(store.get(key) != value for key, value in wanted) or sum(1 for _ in store.scan()) != len(rows):
                raise SystemExit(f"{name} has returned wrong data")
            samples["MB"][name].append(megabytes(Path(folder, name)))
            samples["load"][name].append(len(rows) / store.load_seconds)
        for _ in range(rounds):
            for name, store in stores.items():
                samples["get"][name].append(rate(map(store.get, keys), len(keys)))
                samples["scan"][name].append(rate(store.scan(), len(rows)))
            if decoder is not None:
                samples["decode"]["zstd"].append(rate(decoder(), len(rows)))
    return {what: {name: statistics.median(s) for name, s in found.items()} for what, found in samples.items()}


# -- reporting --------------------------------------------------------------------------------------------------------
RATIOS = {
    "size / RocksDB": ("MB", "NoKV", "RocksDB"),
    "gets / RocksDB": ("get", "NoKV", "RocksDB"),
    "gets / RocksDB, 128 MiB": ("get", "NoKV", "RocksDB, 128 MiB"),
    "size / LMDB": ("MB", "NoKV", "LMDB"),
    "gets / LMDB": ("get", "NoKV", "LMDB"),
    "scans / LMDB": ("scan", "NoKV", "LMDB"),
    "load / RocksDB": ("load", "NoKV", "RocksDB"),
    "load / LMDB": ("load", "NoKV", "LMDB"),
    "both with zstd: size / RocksDB": ("MB", "NoKV, zstd", "RocksDB, zstd"),
    "both with zstd: gets / RocksDB": ("get", "NoKV, zstd", "RocksDB, zstd"),
}
UNCOMPRESSED_RATIOS = {
    "size / LMDB": ("MB", "NoKV, uncompressed", "LMDB"),
    "gets / LMDB": ("get", "NoKV, uncompressed", "LMDB"),
    "scans / LMDB": ("scan", "NoKV, uncompressed", "LMDB"),
    "load / LMDB": ("load", "NoKV, uncompressed", "LMDB"),
}
TITLES = {
    "MB": "size (MB)",
    "get": "gets per second",
    "scan": "pairs scanned per second",
    "load": "pairs loaded and compacted per second",
}


def ratio_table(found: dict[str, Figures], title: str, columns: dict[str, tuple[str, str, str]]) -> str:
    """Return a table of ratios. Each column is given as a measure, NoKV's store and the peer's store."""
    ratios = {
        name: [f[what][ours] / f[what][peer] for what, ours, peer in columns.values()] for name, f in found.items()
    }
    ratios["geometric mean"] = [statistics.geometric_mean(column) for column in zip(*ratios.values(), strict=True)]
    return markdown([title, *columns], ([name, *(f"{x:.2f}" for x in row)] for name, row in ratios.items()))


def figure_table(found: dict[str, Figures], what: str) -> str:
    show = "{:.1f}".format if what == "MB" else human
    return markdown([TITLES[what], *STORES], ([name, *map(show, f[what].values())] for name, f in found.items()))


def decoder_table(found: dict[str, Figures]) -> str:
    rows = []
    for name, figures in found.items():
        if "decode" in figures:
            ours, peer, limit = figures["scan"]["NoKV, zstd"], figures["scan"]["LMDB"], figures["decode"]["zstd"]
            rows.append([name, *(f"{ratio:.2f}" for ratio in (ours / peer, limit / peer, ours / limit))])
    return markdown(["scans with zstd", "NoKV / LMDB", "the decoder alone / LMDB", "NoKV / the decoder alone"], rows)


def label_of(name: str, rows: Rows) -> str:
    """Return the name of a set with the number of its pairs, their mean size and their total size."""
    size = sum(len(key) + len(value) for key, value in rows)
    return f"{name}, {len(rows):,} of {size // len(rows):,} B, {size / 1e6:.0f} MB"


def report(found: dict[str, Figures]) -> str:
    tables = [
        ratio_table(found, "data", RATIOS),
        ratio_table(found, "without compression", UNCOMPRESSED_RATIOS),
        *(figure_table(found, what) for what in TITLES),
        decoder_table(found),
    ]
    return "\n\n".join([*tables, machine()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=DATA, action="append", help="measure only this set; may be repeated")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of reads for each store")
    parser.add_argument("--publish", action="store_true", help="update the README and the manual")
    arguments = parser.parse_args()
    found = {}
    for name in arguments.only or DATA:
        if rows := [row for row in DATA[name]().items() if len(row[0]) <= KEY_BYTES_MAX]:
            random.Random(1).shuffle(rows)
            found[label_of(name, rows)] = measure(rows, arguments.rounds)
    if not found or (arguments.publish and len(found) < len(DATA)):
        raise SystemExit("data sets are missing; the JSON needs Debian's package list (apt-get update)")
    text = report(found)
    print(text)
    if arguments.publish:
        publish("real", text)


if __name__ == "__main__":
    main()
