"""Switch each fast path of a cluster off in turn, and measure what it buys: `python -m bench.cluster.fast_paths`.

Each path runs the work that it exists for, with one blocking caller, on three stores and two regions. A cell is the
median time of a call without the path, divided by that with it, in rounds that alternate. The second column has the
relays of `bench.cluster.delay`.

A mechanism of the stores runs rows of `bench.cluster.throughput` on two clusters, of which one lacks it. A cell is the
median processor time of an operation without the mechanism, in all processes, divided by that with it.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import nokv
from bench.cluster.delay import KEYS, increment, median_s, two_regions
from bench.cluster.mechanisms import MECHANISMS, without
from bench.cluster.throughput import WARM_UP_S, System, Workers, divide, start_nokv
from nokv.api import records
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.loop_thread import LoopThread
from nokv.client.routing.coordinators import FOR_WATCH
from nokv.client.txn.commit import Committer
from nokv.local.cluster import LocalCluster

SUSPENDED_MS = 60_000

Row = tuple[Callable[[], object], Callable[[], AbstractContextManager[Any]]]
"""The work, and a block in which its fast path is off."""


def rows_on(db: Any) -> dict[str, Row]:
    backend: ClusterBackend = db._inner.backend
    both = partial(increment, keys=(b"counter", b"z counter"))

    async def in_two_phases(committer: Committer, _parts: object, _deadline: float) -> None:
        await backend.deadlines.on_loop()
        await committer._two_phases()

    return {
        "[parallel commit](#parallel-commit) | `run` over two regions": (
            lambda: db.run(both),
            lambda: patch.object(Committer, "_with_locks", in_two_phases),
        ),
        "[clean-up by the store](#clean-up-by-the-store) | the same": (
            lambda: db.run(both),
            lambda: patch.object(backend.steps, "on_one_store", lambda _parts: False),
        ),
        "[commit by value](#commits-by-value) | `run` on one key": (
            lambda: db.run(increment),
            lambda: patch.object(backend, "commits_by_value", False),
        ),
        "[spanning read](#reads) | `get_many` over two regions": (
            lambda: db.get_many(KEYS),
            # The cluster is real. Without a spanning call, the client reads each region in the ordinary way.
            lambda: patch("nokv.client.cluster_backend.read_call", lambda *_: None),
        ),
        "`nokv/client/direct.py` | get": (
            lambda: db.get(KEYS[0]),
            lambda: patch.object(backend.batcher, "direct", None),
        ),
    }


def gains(address: str, rounds: int, calls: int) -> dict[str, float]:
    found = {}
    with nokv.connect(address, timeout_s=30) as db:
        db.put_many(dict.fromkeys(KEYS, b"value"))
        for name, (work, switched_off) in rows_on(db).items():
            ratios = []
            for _ in range(rounds):
                with switched_off():
                    slow_s = median_s(work, calls)
                ratios.append(slow_s / median_s(work, calls))
            found[name] = statistics.median(ratios)
        # The coordinator grants no lease for a while after a watcher's request, so this cannot alternate.
        put = partial(db.put, KEYS[0], b"value")
        fast_s = median_s(put, rounds * calls)
        control = db._inner.backend.sender.control  # type: ignore[attr-defined]
        LoopThread.shared().run(control.timestamps(1, 30, SUSPENDED_MS, FOR_WATCH))
        return {"[write lease](#writes) | put": median_s(put, rounds * calls) / fast_s, **found}


def print_paths() -> None:
    columns = []
    for delayed, rounds, calls in ((False, 5, 150), (True, 1, 11)):
        with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
            with two_regions(Path(directory) / "nokv", delayed=delayed) as address:
                columns.append(gains(address, rounds, calls))
    print("| fast path | work | loopback | 30 ms each way |\n|---|---|--:|--:|")
    for name in columns[0]:
        print(f"| {name} |", *(f"{column[name]:.2f} |" for column in columns))


def start_without(name: str, stack: ExitStack, directory: Path, workers: Workers) -> tuple[LocalCluster, System]:
    """Start a cluster whose servers lack the mechanism `name`, unless that is empty."""

    def command(_module: str, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "bench.cluster.mechanisms", name, *arguments]

    with patch("nokv.local.launcher._command", command), patch.object(LocalCluster, "launching", nullcontext):
        return start_nokv(stack, directory / f"without-{name}", workers)


def print_mechanism(name: str, directory: Path, rounds: int, seconds: float) -> None:
    with ExitStack() as stack:
        workers = {}
        for lacking in (name, ""):  # The client processes inherit the switch, and are forked before any client exists.
            with without(lacking):
                workers[lacking] = stack.enter_context(closing(Workers(16)))
        sides = {lacking: start_without(lacking, stack, directory, workers[lacking]) for lacking in workers}

        def cpu_us(lacking: str, work: str, callers: str, seconds: float, regions: int) -> float:
            _, system = sides[lacking]
            with without(lacking):
                return system.measure(work, callers, seconds, regions).cpu_us

        have = 1
        for regions, work, callers in MECHANISMS[name].shapes:
            for lacking, (cluster, system) in sides.items():
                divide(cluster, have, regions)
                system.learn_routes()
                cpu_us(lacking, work, callers, 4 * WARM_UP_S, regions)
            have = regions
            shape = (work, callers, seconds, regions)
            ratios = [cpu_us(name, *shape) / cpu_us("", *shape) for _ in range(rounds)]
            figures = f"{statistics.median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f}"
            print(f"| {MECHANISMS[name].label} | {work}, {callers} | {regions} | {figures} |", flush=True)


def float_parser_gain(directory: Path) -> float:
    """Return the processor time of a mean without the compiled parser of JSON floats, divided by that with it."""
    first = datetime(2026, 1, 1, tzinfo=UTC)
    codec = records.JsonCodec
    with nokv.open(directory) as db:
        parsed = db.typed(key=(str, datetime), value=float)
        parsed.put_many((("sensor", first + timedelta(minutes=n)), n * 37 % 1000 / 10) for n in range(5000))
        db.flush()
        records.record_codec.cache_clear()
        # A codec without a shape leaves every value to msgspec.
        with patch.object(records, "JsonCodec", lambda _shape, **functions: codec(None, **functions)):
            unparsed = db.typed(key=(str, datetime), value=float)
        records.record_codec.cache_clear()

        def mean_s(view: Any) -> float:
            began = time.thread_time()
            statistics.fmean(view.scan(prefix=("sensor",), keys=False))
            return time.thread_time() - began

        return statistics.median(mean_s(unparsed) / mean_s(parsed) for _ in range(200))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=MECHANISMS, help="measure only these mechanisms of the stores")
    parser.add_argument("--rounds", type=int, default=7, help="the number of pairs of runs for a mechanism")
    parser.add_argument("--seconds", type=float, default=1.0, help="the length of one such run")
    options = parser.parse_args()
    if not options.only:
        print_paths()
        with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
            print(
                f"\nThe parser of JSON floats, in the mean of a time series: {float_parser_gain(Path(directory)):.2f}\n"
            )
    print("| mechanism | what it replaces | work | regions | processor time | in single rounds |")
    print("|---|---|---|--:|--:|--:|")
    for name in options.only or MECHANISMS:
        with tempfile.TemporaryDirectory(prefix="nokv-bench-") as directory:
            print_mechanism(name, Path(directory), options.rounds, options.seconds)


if __name__ == "__main__":
    main()
