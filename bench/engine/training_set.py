"""Compares a training set, whose large values do not compress, with the same set in LMDB.

    python -m bench.engine.training_set
    python -m bench.engine.training_set --publish     # also rewrites the tables in the manual

A load writes the samples in the order of their keys, and ends when the store is synced and closed. A new read-only
handle then gets each sample twice in random order, and scans them all. The page cache is warm. The stores take turns,
and each figure is the median of the rounds. Two more columns show what the machine allows: a load that only writes the
values to a file and syncs it, and one that writes them to two files, as a log and a table need.
"""

import argparse
import contextlib
import functools
import itertools
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator

import lmdb

import nokv
from bench.harness.manual import machine, markdown, publish

Rows = list[tuple[bytes, bytes]]
Reads = tuple[Callable[[bytes], bytes | None], Callable[[], Iterable[tuple[bytes, bytes]]]]
"""A store's get and scan."""
Rates = dict[str, float]
"""Megabytes per second, by step."""

SIZES = {"3 KB": 3072, "30 KB": 30_000, "150 KB": 150_000, "2 MB": 2_000_000}
EMBEDDING_BYTES_MAX = 4096  # values up to this size all have the same length, and larger ones vary as images do
BATCH_BYTES = 8_000_000
WRITE_BYTES = 256 << 10
STEPS = ("load", "bulk load", "first pass", "second pass", "scan")
LIMITS = {"one write alone": 1, "two writes alone": 2}  # the number of files


def load_nokv(path: str, batches: list[Rows]) -> None:
    with nokv.open(path) as db:
        for batch in batches:
            db.put_many(batch)


def load_nokv_in_bulk(path: str, batches: list[Rows]) -> None:
    with nokv.open(path) as db:
        db.put_many(itertools.chain.from_iterable(batches), atomic=False, bulk=True)


def load_lmdb(path: str, batches: list[Rows]) -> None:
    with lmdb.open(path, map_size=1 << 40, sync=False) as env:
        for batch in batches:
            with env.begin(write=True) as txn:
                txn.cursor().putmulti(batch)
        env.sync(True)


def load_files(count: int, path: str, batches: list[Rows]) -> None:
    """Write the values to each of `count` files, and sync the last one."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(f"{path}/{number}", "wb", WRITE_BYTES)) for number in range(count)]
        for batch, file in itertools.product(batches, files):
            file.writelines(value for _, value in batch)
        files[-1].flush()
        os.fsync(files[-1])


@contextlib.contextmanager
def read_nokv(path: str) -> Iterator[Reads]:
    with nokv.open(path, read_only=True) as db:
        yield db.get, db.scan


@contextlib.contextmanager
def read_lmdb(path: str) -> Iterator[Reads]:
    with lmdb.open(path, readonly=True, lock=False, readahead=False) as env, env.begin() as txn:
        yield txn.get, txn.cursor


class Samples:
    def __init__(self, size: int, megabytes: int) -> None:
        rng, count = random.Random(size), max(megabytes * 10**6 // size, 1)
        sizes = (size if size <= EMBEDDING_BYTES_MAX else rng.randrange(size // 2, size * 3 // 2) for _ in range(count))
        rows = [(b"%09d" % number, rng.randbytes(each)) for number, each in enumerate(sizes)]
        step = max(BATCH_BYTES // size, 1)
        self._batches = [rows[at : at + step] for at in range(0, count, step)]
        self._keys = rng.sample([key for key, _ in rows], count)
        self._bytes = sum(len(value) for _, value in rows)

    def load(self, load: Callable[[str, list[Rows]], None], path: str) -> float:
        began = time.perf_counter()
        load(path, self._batches)
        return self._rate(began)

    def read(self, opening: contextlib.AbstractContextManager[Reads]) -> Rates:
        """Return the rates of the three reads. The first one includes the open."""
        rates, began = {}, time.perf_counter()
        with opening as (get, scan):
            for step in ("first pass", "second pass", "scan"):
                values = (value for _, value in scan()) if step == "scan" else map(get, self._keys)
                if sum(len(value or b"") for value in values) != self._bytes:
                    raise SystemExit("a store has returned wrong data")
                rates[step], began = self._rate(began), time.perf_counter()
        return rates

    def _rate(self, began: float) -> float:
        return self._bytes / 1e6 / (time.perf_counter() - began)


def one_round(samples: Samples, directory: str | None) -> tuple[Rates, Rates]:
    """Return the rates of NoKV and of LMDB. The latter has only one way to load."""
    with tempfile.TemporaryDirectory(dir=directory) as path:
        ours = {"load": samples.load(load_nokv, path)} | samples.read(read_nokv(path))
    with tempfile.TemporaryDirectory(dir=directory) as path:
        loads = dict.fromkeys(("load", "bulk load", *LIMITS), samples.load(load_lmdb, path))
        theirs = loads | samples.read(read_lmdb(path))
    with tempfile.TemporaryDirectory(dir=directory) as path:
        ours["bulk load"] = samples.load(load_nokv_in_bulk, path)
    for name, count in LIMITS.items():
        with tempfile.TemporaryDirectory(dir=directory) as path:
            ours[name] = samples.load(functools.partial(load_files, count), path)
    return ours, theirs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=1000, help="size of each set")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", help="where the stores are made")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    ratios, rates, columns = [], [], (*STEPS, *LIMITS)
    for name, size in SIZES.items():
        samples = Samples(size, arguments.mb)
        rounds = [one_round(samples, arguments.directory) for _ in range(arguments.rounds)]
        ratios.append([name, *(f"{statistics.median(a[step] / b[step] for a, b in rounds):.2f}" for step in columns)])
        rates.append([name, *(f"{statistics.median(a[step] for a, _ in rounds):,.0f}" for step in columns)])
    tables = markdown(["NoKV's rate / LMDB's", *columns], ratios), markdown(["NoKV, MB/s", *columns], rates)
    text = "\n\n".join([*tables, f"{machine()} Sets of {arguments.mb:,} MB, {arguments.rounds} rounds."])
    print(text)
    if arguments.publish:
        publish("training", text)


if __name__ == "__main__":
    main()
