"""Repeats the comparison of `bench.engine.real_data` on other data, and on sets that are far larger than the caches.

    python -m bench.engine.more_data
    python -m bench.engine.more_data --publish     # also rewrites the table in the manual

The engine has not been tuned to the sets of OTHER_DATA. Keep it so: profile with those of `real_data` instead.

A large set is a small one under many prefixes, until it is ten times as large as the block cache. NoKV has its default
options, and RocksDB a block cache of the same size. Each round draws new keys. Times are processor times.
"""

import argparse
import collections
import contextlib
import gzip
import math
import random
import statistics
import sysconfig
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from bench.engine.real_data import (
    DATA,
    GETS,
    KEY_BYTES_MAX,
    LARGE_CACHE_BYTES,
    RATIOS,
    READ_BYTES,
    STORES,
    Figures,
    Rows,
    label_of,
    megabytes,
    rate,
    ratio_table,
)
from bench.harness.manual import machine, publish

type Pairs = Iterator[tuple[bytes, bytes]]

SET_BYTES = 30e6
PIECE_BYTES = 32 << 10
LARGE_SETS = ("JSON records", "source files", "JSON pages")
PEER = "RocksDB, 128 MiB"
COLUMNS = {
    title.removesuffix(", 128 MiB"): (what, ours, PEER if peer == "RocksDB" else peer)
    for title, (what, ours, peer) in RATIOS.items()
    if ours == "NoKV"
}


def files(folder: str, pattern: str) -> Iterator[Path]:
    return (path for path in sorted(Path(folder).rglob(pattern)) if path.is_file() and not path.is_symlink())


def c_headers() -> Pairs:
    return ((bytes(path), path.read_bytes()) for path in files("/usr/include", "*.h"))


def manual_sections() -> Pairs:
    """Yield the sections of the system's manual pages, in all their languages."""
    for path in files("/usr/share/man", "*.gz"):
        for number, section in enumerate(gzip.decompress(path.read_bytes()).split(b"\n.SH")):
            yield b"%s/%d" % (bytes(path), number), section


def checksums() -> Pairs:
    """Yield the files of the installed Debian packages, each with its MD5 sum as text."""
    for path in files("/var/lib/dpkg/info", "*.md5sums"):
        for line in path.read_bytes().splitlines():
            checksum, name = line.split(maxsplit=1)
            yield name, checksum


def machine_code() -> Pairs:
    """Yield the system's shared libraries in pieces."""
    for path in files(f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}", "*.so*"):
        content = path.read_bytes()
        for at in range(0, len(content), PIECE_BYTES):
            yield b"%s/%010d" % (path.name.encode(), at), content[at : at + PIECE_BYTES]


OTHER_DATA: dict[str, Callable[[], Pairs]] = {
    "C headers": c_headers,
    "manual sections": manual_sections,
    "checksums": checksums,
    "machine code": machine_code,
}


def first_rows(pairs: Iterable[tuple[bytes, bytes]], size_max: float) -> Rows:
    rows = {}
    for key, value in pairs:
        if size_max <= 0:
            break
        if len(key) <= KEY_BYTES_MAX:
            rows[key] = value
            size_max -= len(key) + len(value)
    return list(rows.items())


def repeated(rows: Rows, size_min: float) -> Rows:
    """Return copies of a set, which lie too far apart in key order for any of the stores to notice the repetition."""
    copies = math.ceil(size_min / sum(len(key) + len(value) for key, value in rows)) if rows else 0
    return [(b"%03d/%s" % (copy, key), value) for copy in range(copies) for key, value in rows]


def measure(rows: Rows, rounds: int) -> Figures:
    """Return the medians of the rounds. A first round checks the answers, and fills the caches."""
    rng = random.Random(2)
    rng.shuffle(rows)
    count = min(GETS, int(READ_BYTES / statistics.fmean(len(value) for _, value in rows)))
    samples: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        stores = {name: stack.enter_context(STORES[name](f"{folder}/{name}", rows)) for name in ("NoKV", PEER, "LMDB")}
        checked = rng.choices(rows, k=5 * count)
        for name, store in stores.items():
            if any(store.get(key) != value for key, value in checked) or sum(1 for _ in store.scan()) != len(rows):
                raise SystemExit(f"{name} has returned wrong data")
            samples["MB"][name].append(megabytes(Path(folder, name)))
            samples["load"][name].append(len(rows) / store.load_seconds)
        for _ in range(rounds):
            keys = [key for key, _ in rng.choices(rows, k=count)]
            for name, store in stores.items():
                samples["get"][name].append(rate(map(store.get, keys), count))
                if name != PEER:
                    samples["scan"][name].append(rate(store.scan(), len(rows)))
    return {what: {name: statistics.median(s) for name, s in found.items()} for what, found in samples.items()}


def table(title: str, sets: Iterable[tuple[str, Rows]], rounds: int) -> str:
    found = {label_of(name, rows): measure(rows, rounds) for name, rows in sets if rows}
    if not found:
        raise SystemExit(f"this machine has none of the {title}")
    return ratio_table(found, title, COLUMNS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the size of each set")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of reads for each store")
    parser.add_argument("--publish", action="store_true", help="update the manual")
    arguments = parser.parse_args()
    large_bytes = 10 * LARGE_CACHE_BYTES * arguments.scale
    other = ((name, first_rows(pairs(), SET_BYTES * arguments.scale)) for name, pairs in OTHER_DATA.items())
    large = ((name, repeated(first_rows(DATA[name]().items(), large_bytes), large_bytes)) for name in LARGE_SETS)
    tables = table("other data", other, arguments.rounds), table("large sets", large, arguments.rounds)
    text = "\n\n".join([*tables, machine()])
    print(text)
    if arguments.publish:
        publish("more-data", text)


if __name__ == "__main__":
    main()
