"""Measures reads of long values with the default options, from a set that fits into the cache and one that does not.

    python -m bench.engine.value_cache
    python -m bench.engine.value_cache --publish     # also rewrites the table in the manual

The data and the stores are those of `bench.engine.real_data`. NoKV and RocksDB have caches of the same size: 128 MiB,
which holds each set, or a tenth of the set. The caches are filled first, and each round draws new keys. NoKV also runs
without a cache, which shows what that buys, and how fast a value is checked and decoded.
"""

import argparse
import random
import statistics
import tempfile
from collections.abc import Iterator

from bench.engine.real_data import DATA, LARGE_CACHE_BYTES, Rows, Store, open_lmdb, open_nokv, open_rocksdb, rate
from bench.engine.zstd_cache import DATA_PER_CACHE_BYTE, EXPONENTS, WARMING_ROUNDS, rates
from bench.harness.manual import machine, markdown, publish

SETS = ("JSON records", "source files", "JSON pages")
COLUMNS = ("/ NoKV without a cache", "/ LMDB", "/ RocksDB")


def scan_rates(stores: list[Store], count: int, rounds: int) -> list[float]:
    """Return the median pairs per second of each store. The stores take turns."""
    samples = [[rate(store.scan(), count) for store in stores] for _ in range(WARMING_ROUNDS + rounds)]
    return [statistics.median(column) for column in zip(*samples[WARMING_ROUNDS:], strict=True)]


def measure(rows: Rows, cache_bytes: int, rounds: int) -> Iterator[tuple[str, list[float]]]:
    """Yield each kind of read with the rates of NoKV and of the stores of COLUMNS."""
    with (
        tempfile.TemporaryDirectory() as folder,
        open_nokv(f"{folder}/nokv", rows, block_cache_bytes=cache_bytes) as ours,
        # With the same files, it would find in the CPU's cache what the store before it has just read.
        open_nokv(f"{folder}/uncached", rows, block_cache_bytes=0) as uncached,
        open_lmdb(f"{folder}/lmdb", rows) as lmdb,
        open_rocksdb(f"{folder}/rocksdb", rows, cache_bytes=cache_bytes) as rocksdb,
    ):
        stores = [ours, uncached, lmdb, rocksdb]
        yield "scans", scan_rates(stores, len(rows), rounds)  # first, so that they find nothing that gets have cached
        if any(store.get(key) != value for store in stores for key, value in rows * WARMING_ROUNDS):
            raise SystemExit("a store has returned wrong data")
        for name, exponent in EXPONENTS.items():
            yield f"{name} gets", rates([store.get for store in stores], rows, exponent, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=9, help="rounds of reads for each store")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    lines = []
    for name in SETS:
        rows = list(DATA[name]().items())
        if not rows and arguments.publish:
            raise SystemExit("data sets are missing; the JSON needs Debian's package list (apt-get update)")
        if not rows:
            continue
        random.Random(1).shuffle(rows)
        small_cache_bytes = sum(len(key) + len(value) for key, value in rows) // DATA_PER_CACHE_BYTE
        small, large = (dict(measure(rows, size, arguments.rounds)) for size in (small_cache_bytes, LARGE_CACHE_BYTES))
        for read in small:
            ratios = (found[read][0] / other for found in (large, small) for other in found[read][1:])
            lines.append([f"{name}: {read}", *(f"{ratio:.2f}" for ratio in ratios)])
    titles = [f"{cached} {column}" for cached in ("all cached", "a tenth") for column in COLUMNS]
    text = f"{markdown(["NoKV's rate", *titles], lines)}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish("value-cache", text)


if __name__ == "__main__":
    main()
