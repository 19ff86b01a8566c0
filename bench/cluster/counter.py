"""Measure the rate of one hot counter, with `increment` and with `run`: `python -m bench.cluster.counter`.

The tasks of one asyncio client add 1 to the same key, on three stores. The ways alternate, and a cell is the
median of the rounds. Plain puts of one key show what the cheapest write costs.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import nokv
from bench.cluster.delay import two_regions

KEY = b"counter"
TASKS = (1, 32)


async def add_one(txn: Any) -> None:
    txn.put(KEY, b"%d" % (int(await txn.get(KEY, b"0")) + 1))


async def rate(
    db: Any, call: Callable[[], Awaitable[object]], tasks: int, seconds: float, *, counts: bool = True
) -> float:
    """Return the calls per second of this many tasks. If the call `counts`, fail unless it has done so exactly."""

    async def work() -> int:
        calls = 0
        while not calls or time.perf_counter() < began + seconds:
            await call()
            calls += 1
        return calls

    await db.put(KEY, b"0")
    began = time.perf_counter()
    calls = sum(await asyncio.gather(*(work() for _ in range(tasks))))
    took_s = time.perf_counter() - began
    if counts and (counted := int(await db.get(KEY))) != calls:
        raise SystemExit(f"the counter is {counted} after {calls} calls")
    return calls / took_s


async def print_rates(address: str, rounds: int, seconds: float) -> None:
    print("| tasks | `run` per second | `increment` per second | ratio | `put` per second |\n|--:|--:|--:|--:|--:|")
    async with nokv.connect_async(address, timeout_s=30) as db:
        ways = (lambda: db.run(add_one), lambda: db.increment(KEY))
        put = partial(db.put, KEY, b"1")
        for tasks in TASKS:
            found = [[await rate(db, way, tasks, seconds) for way in ways] for _ in range(rounds)]
            puts = statistics.median([await rate(db, put, tasks, seconds, counts=False) for _ in range(rounds)])
            separate, combined = map(statistics.median, zip(*found, strict=True))
            print(f"| {tasks} | {separate:,.0f} | {combined:,.0f} | {combined / separate:.1f} | {puts:,.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="the number of measurements of each cell")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
        with two_regions(Path(directory) / "nokv", delayed=False) as address:
            asyncio.run(print_rates(address, options.rounds, options.seconds))


if __name__ == "__main__":
    main()
