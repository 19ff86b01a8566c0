"""Compares gets of zstd with RocksDB's, when both have a cache of a tenth of the data.

    python -m bench.engine.zstd_cache
    python -m bench.engine.zstd_cache --publish     # also rewrites the table in the manual

The data and the stores are those of `bench.engine.real_data`. Each round draws new keys, either uniformly or by Zipf's
law, in which case the popular keys are scattered over the key space. NoKV also runs without a cache, to show what that
buys.
"""

import argparse
import itertools
import random
import statistics
import tempfile
from collections.abc import Callable
from typing import Any

import nokv
from bench.engine.real_data import DATA, GETS, Rows, open_nokv, open_rocksdb, rate
from bench.harness.figures import human
from bench.harness.manual import machine, markdown, publish

DATA_PER_CACHE_BYTE = 10
EXPONENTS = {"uniform": 0.0, "Zipfian": 0.99}  # the latter is YCSB's
WARMING_ROUNDS = 2


def rates(gets: list[Callable[[bytes], Any]], rows: Rows, exponent: float, rounds: int) -> list[float]:
    """Return the median gets per second of each store. The stores take turns."""
    rng = random.Random(2)
    weights = list(itertools.accumulate(rank**-exponent for rank in range(1, len(rows) + 1)))
    samples = []
    for number in range(WARMING_ROUNDS + rounds):
        wanted = rng.choices(rows, cum_weights=weights, k=min(GETS, 2 * len(rows)))
        keys = [key for key, _ in wanted]
        if number >= WARMING_ROUNDS:
            samples.append([rate(map(get, keys), len(keys)) for get in gets])
        elif any(get(key) != value for get in gets for key, value in wanted):
            raise SystemExit("a store has returned wrong data")
    return [statistics.median(column) for column in zip(*samples, strict=True)]


def measure(rows: Rows, rounds: int) -> dict[str, list[float]]:
    """Return the rates of NoKV, NoKV without a cache and RocksDB, for each distribution of keys."""
    cache_bytes = sum(len(key) + len(value) for key, value in rows) // DATA_PER_CACHE_BYTE
    with (
        tempfile.TemporaryDirectory() as folder,
        open_nokv(f"{folder}/nokv", rows, compression="zstd", block_cache_bytes=cache_bytes) as ours,
        nokv.open(f"{folder}/nokv", read_only=True, block_cache_bytes=0) as uncached,
        open_rocksdb(f"{folder}/rocksdb", rows, zstd=True, cache_bytes=cache_bytes) as peer,
    ):
        gets = [ours.get, uncached.get, peer.get]
        return {name: rates(gets, rows, exponent, rounds) for name, exponent in EXPONENTS.items()}


def table(found: dict[str, dict[str, list[float]]]) -> str:
    lines = []
    for keys in EXPONENTS:
        sets = {name: figures[keys] for name, figures in found.items()}
        sets["geometric mean"] = [statistics.geometric_mean(column) for column in zip(*sets.values(), strict=True)]
        for name, (ours, uncached, peer) in sets.items():
            lines.append([f"{keys}: {name}", human(ours), f"{ours / uncached:.2f}", f"{ours / peer:.2f}"])
    return markdown(["keys and data", "gets per second", "gets / NoKV without a cache", "gets / RocksDB"], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=DATA, action="append", help="measure only this set; may be repeated")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of reads for each store")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    found = {}
    for name in arguments.only or DATA:
        if rows := list(DATA[name]().items()):
            random.Random(1).shuffle(rows)
            found[name] = measure(rows, arguments.rounds)
    if not found or (arguments.publish and len(found) < len(DATA)):
        raise SystemExit("data sets are missing; the JSON needs Debian's package list (apt-get update)")
    text = f"{table(found)}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish("zstd-cache", text)


if __name__ == "__main__":
    main()
