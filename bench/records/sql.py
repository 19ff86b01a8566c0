"""Compare `columns` and `nokv sql` with SQLite on the same rows: python -m bench.records.sql

A figure is the processor time of all threads, as the median of some rounds in which both alternate. A command includes
the start of its process. SQLite has its rows in a table without further indexes, a large cache and a mapped file.
"""

import argparse
import random
import shlex
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import batched
from pathlib import Path

import nokv
from bench.engine.data_commands import measure, sqlite
from bench.harness.manual import machine, markdown

PRAGMAS = "pragma cache_size = -131072; pragma mmap_size = 4294967296"
FRAME_ROWS_MAX = 200_000
QUERIES = {
    "50 groups": "select shop, count(*), sum(cents), avg(weight) from orders group by shop order by shop",
    "a group for each ten rows": "select customer, sum(cents) s from orders group by customer order by s desc limit 10",
    "a filter without groups": "select count(*) from orders where note like '%gift%' and cents > 5000",
}


@dataclass(slots=True)
class Order:
    id: int
    shop: str
    customer: int
    cents: int
    weight: float
    note: str


def orders(count: int) -> Iterator[Order]:
    rng = random.Random(1)
    notes = ["leave it at the door", "a gift, so without the invoice", "", "ring twice", "für Jürgen"]
    for number in range(1, count + 1):
        bits = rng.getrandbits(64)
        customer = (bits >> 32) % (count // 10 + 1)
        yield Order(number, f"shop-{bits % 50}", customer, bits % 9973, bits % 997 / 100, notes[bits // 50 % 5])


def prepare(folder: Path, count: int) -> None:
    with nokv.open(folder / "data") as db, closing(sqlite3.connect(folder / "data.sqlite")) as rival:
        view = db.declare("orders", key="id", value=Order)
        rival.execute("create table orders (id integer primary key, shop, customer, cents, weight, note)")
        for page in batched(orders(count), 10_000, strict=False):
            view.put_many({order.id: order for order in page})
            rows = [(each.id, each.shop, each.customer, each.cents, each.weight, each.note) for each in page]
            rival.executemany("insert into orders values (?, ?, ?, ?, ?, ?)", rows)
        rival.commit()
        db.flush()


def seconds_of(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began


def into_pandas(folder: Path, count: int, rounds: int) -> list[str]:
    import pandas

    with nokv.open(folder / "data") as db, closing(sqlite3.connect(folder / "data.sqlite")) as rival:
        rival.executescript(PRAGMAS)
        view = db.declare("orders", key="id", value=Order)
        sides = (
            lambda: view.columns(end=count + 1).read_pandas(),
            partial(pandas.read_sql, f"select * from orders where id <= {count}", rival),
        )
        if not sides[0]().equals(sides[1]()):
            raise SystemExit("the two frames differ")
        costs = [list(map(seconds_of, sides)) for _ in range(rounds)]
    ours, theirs = map(statistics.median, zip(*costs, strict=True))
    return [f"{count:,} rows into pandas", f"{ours:.3f}", f"{theirs:.3f}", f"{theirs / ours:.1f}", ""]


def command(folder: Path, name: str, rounds: int) -> list[str]:
    lines = shlex.join(["nokv", "sql", QUERIES[name], "--db", "data"]), sqlite("data.sqlite", PRAGMAS, QUERIES[name])
    costs = [[measure(folder, line) for line in lines] for _ in range(rounds)]
    ours, theirs = (statistics.median(cost.seconds for cost in side) for side in zip(*costs, strict=True))
    peak = max(own.peak_mib for own, _ in costs)
    return [f"`sql`: {name}", f"{ours:.2f}", f"{theirs:.2f}", f"{theirs / ours:.1f}", f"{peak:.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as temporary:
        folder = Path(temporary)
        with ProcessPoolExecutor(1) as pool:  # The peak memory of this process would count for its children.
            pool.submit(prepare, folder, options.records).result()
        rows = [command(folder, name, options.rounds) for name in QUERIES]
        rows.append(into_pandas(folder, min(options.records, FRAME_ROWS_MAX), options.rounds))
    header = [f"{options.records:,} records", "NoKV, s", "SQLite, s", "times as fast", "NoKV's peak, MiB"]
    print(markdown(header, rows))
    print(machine())


if __name__ == "__main__":
    main()
