"""Measure how much a cluster does when it is offered more than it can take: `python -m bench.cluster.overload`.

Three stores and the coordinator each get a small share of a core, as in scale_out.py, which needs Linux and root.
First, callers that each wait for their answer measure the capacity. Their number grows until a call takes a whole
second. Then calls arrive at multiples of that rate, whether or not the earlier ones were answered. They come from
--handles clients with the default timeout. Each load runs for --onset seconds before it is measured, in which the
queues fill and the clients begin to hold calls back. The calls of that time count only in their own column. Each figure
is the median of --runs new clusters.

large, small  a put of 8 KiB, or of 256 bytes
txn, txn2     a transaction that reads and writes two keys of one region, or two keys among four regions
bulk          the gets of one client beside another's `put_many`

`late` is p99 of the clients' delay in starting a call. Above a few hundred ms, this machine could not offer the load.
"""

import argparse
import asyncio
import gc
import multiprocessing
import random
import time
from collections import Counter
from contextlib import AsyncExitStack
from multiprocessing.pool import Pool
from statistics import median
from typing import Any, NamedTuple

import nokv
from bench.cluster.scale_out import KEYS, key, loaded_cluster, operate
from bench.cluster.shapes import VALUE
from bench.harness.manual import machine, markdown

TIMEOUT_S = 5
CONNECT_S = 2
SATURATED_S = 1.0
BULK_KEYS = 100_000
VALUES = {"large": random.randbytes(8192), "small": VALUE}
WORKS = (*VALUES, "txn", "txn2", "bulk")
COLUMNS = {
    "acknowledged/s": "{:,.0f}",
    "share of capacity": "{:.2f}",
    "refused": "{:.1%}",
    "Indeterminate": "{:.1%}",
    "Indeterminate at the onset": "{:.1%}",
    "p99, ms": "{:,.0f}",
    "late, ms": "{:,.0f}",
}


class Call(NamedTuple):
    due: float
    started: float
    ended: float
    outcome: str


# -- the client processes ---------------------------------------------------------------------------------------------
def make_calls(
    address: str, work: str, handles: int, callers: int, per_s: float, begin: float, end: float
) -> list[Call]:
    """Make calls until `end`: from waiting `callers`, or else at random times with the rate `per_s`."""
    calls: list[Call] = []

    async def call(db: Any, due: float) -> None:
        started, outcome = time.monotonic(), "acknowledged"
        try:
            await (db.put(key(random.randrange(KEYS)), VALUES[work]) if work in VALUES else operate(db, "txn2"))
        except nokv.Indeterminate:
            outcome = "Indeterminate"
        except nokv.Unavailable, nokv.RetryError:
            outcome = "refused"
        calls.append(Call(due, started, time.monotonic(), outcome))

    async def caller(db: Any) -> None:
        while (now := time.monotonic()) < end:
            await call(db, now)

    async def run() -> None:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            dbs = [
                await stack.enter_async_context(nokv.connect_async(address, timeout_s=TIMEOUT_S))
                for _ in range(handles)
            ]
            await asyncio.gather(*(db.get(key(0), timeout_s=60) for db in dbs))
            for number in range(callers):
                tasks.create_task(caller(dbs[number % handles]))
            due = begin
            while per_s and (due := due + random.expovariate(per_s)) < end:
                if (early_s := due - time.monotonic()) > 0:
                    await asyncio.sleep(early_s)
                tasks.create_task(call(random.choice(dbs), due))

    gc.disable()  # With many calls under way, its pauses would delay the arrivals.
    asyncio.run(run())
    gc.collect()
    return calls


def load_in_bulk(address: str, seconds: float) -> None:
    end = time.monotonic() + seconds
    with nokv.connect(address, timeout_s=60) as db:
        while time.monotonic() < end:
            db.put_many(((b"bulk" + key(number), VALUE) for number in range(BULK_KEYS)), atomic=False)


# -- the measurements -------------------------------------------------------------------------------------------------
def p99_ms(seconds: list[float]) -> float:
    return sorted(seconds)[int(len(seconds) * 0.99)] * 1000 if seconds else float("inf")


def measure(
    pool: Pool, address: str, work: str, callers: int, per_s: float, options: argparse.Namespace
) -> dict[str, float]:
    """Measure one offered rate, or these waiting callers if `per_s` is 0."""
    begin, clients = time.monotonic() + CONNECT_S, options.clients
    start = begin + (options.onset if per_s else CONNECT_S)
    end = start + options.seconds
    job = (address, work, options.handles // clients, callers // clients, per_s / clients, begin, end)
    calls = [call for some in pool.starmap(make_calls, [job] * clients, 1) for call in some]
    due = [call for call in calls if start <= call.due < end]
    outcomes = Counter(call.outcome for call in due)
    early = [call.outcome for call in calls if call.due < start]
    acknowledged = sum(call.outcome == "acknowledged" and start <= call.ended < end for call in calls)
    return {
        "acknowledged/s": acknowledged / options.seconds,
        **{name: outcomes[name] / max(len(due), 1) for name in ("refused", "Indeterminate")},
        "Indeterminate at the onset": early.count("Indeterminate") / max(len(early), 1),
        "p99, ms": p99_ms([call.ended - call.due for call in due if call.outcome == "acknowledged"]),
        "late, ms": p99_ms([call.started - call.due for call in due]),
    }


def measure_capacity(pool: Pool, address: str, work: str, options: argparse.Namespace) -> dict[str, float]:
    """Add callers until they queue, and return the figures with the highest rate."""
    callers, rows = options.callers, []
    while True:
        rows.append(measure(pool, address, work, callers, 0, options))
        if callers >= rows[-1]["acknowledged/s"] * SATURATED_S:
            return max(rows, key=lambda row: row["acknowledged/s"])
        callers *= 4


def measure_loads(pool: Pool, work: str, options: argparse.Namespace) -> list[dict[str, float]]:
    """Return the figures of a new cluster: its capacity, and then each load."""
    with loaded_cluster(3, 4 if work == "txn2" else 1, options.core, placed=False) as machines:
        rows = [measure_capacity(pool, machines.address, work, options)]
        capacity = rows[0]["acknowledged/s"]
        rows += [measure(pool, machines.address, work, 0, load * capacity, options) for load in options.loads]
    return [row | {"share of capacity": row["acknowledged/s"] / capacity} for row in rows]


def measure_gets(pool: Pool, options: argparse.Namespace) -> tuple[float, float]:
    """Return the median and the longest time of a get beside a bulk job, in milliseconds."""
    took_ms: list[float] = []
    with (
        loaded_cluster(3, 1, options.core, placed=False) as machines,
        nokv.connect(machines.address, timeout_s=60) as db,
    ):
        db.get(key(0))
        job = pool.apply_async(load_in_bulk, [machines.address, options.seconds])
        while not job.ready():
            began = time.monotonic()
            db.get(key(random.randrange(KEYS)))
            took_ms.append((time.monotonic() - began) * 1000)
            job.wait(0.02)
        job.get()
    return median(took_ms), max(took_ms)


def report(pool: Pool, work: str, options: argparse.Namespace) -> str:
    if work == "bulk":
        usual, longest = map(median, zip(*(measure_gets(pool, options) for _ in range(options.runs)), strict=True))
        return f"gets beside a bulk job: median {usual:.0f} ms, longest {longest:.0f} ms"
    runs = [measure_loads(pool, work, options) for _ in range(options.runs)]
    names = ["capacity", *(f"{load:g} x" for load in options.loads)]
    rows = [
        [name, *(form.format(median(run[at][column] for run in runs)) for column, form in COLUMNS.items())]
        for at, name in enumerate(names)
    ]
    return markdown([work, *COLUMNS], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--works", nargs="+", choices=WORKS, default=WORKS)
    parser.add_argument("--loads", nargs="+", type=float, default=[1, 2, 5], help="multiples of the capacity")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--core", type=float, default=0.1, help="the share of a core that each server gets")
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--onset", type=float, default=4 * TIMEOUT_S)
    parser.add_argument(
        "--callers", type=int, default=256, help="the first number of callers that measure the capacity"
    )
    parser.add_argument("--handles", type=int, default=64)
    parser.add_argument("--clients", type=int, default=2, help="the processes among which the handles are divided")
    options = parser.parse_args()
    with multiprocessing.get_context("spawn").Pool(options.clients) as pool:
        for work in options.works:
            print(report(pool, work, options), end="\n\n", flush=True)
    print(f"{machine()} Runs: {options.runs}.")


if __name__ == "__main__":
    main()
