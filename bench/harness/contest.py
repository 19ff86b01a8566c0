"""Runs one program on NoKV and on its rivals, step by step, and makes a table of their times.

The stores take turns at each step, so that a change in the machine's speed affects all of them. Their results must be
equal. The clock is the wall's, because some steps use several processes.
"""

import argparse
import contextlib
import gc
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from bench.harness.manual import machine, markdown, publish

LARGE_SIZE = 10


class Step(NamedTuple):
    """A timed part of a program. `run` returns a result that all stores must agree on."""

    name: str
    operations: int
    run: Callable[[], object]


class Contest:
    """The times of the steps. `stores` names the columns, and NoKV comes first."""

    def __init__(self, stores: Sequence[str]) -> None:
        self._stores = stores
        self._trials: dict[str, list[list[float]]] = defaultdict(list)  # microseconds for each operation, by store

    def run(
        self, program: Callable[[Any], Iterator[Step]], openers: Sequence[Callable[[str], Any]], *, repeats: int = 1
    ) -> None:
        """Open a new store with each opener, and time each step of the program `repeats` times on all of them."""
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
            programs = [
                program(stack.enter_context(contextlib.closing(opener(f"{folder}/{name}"))))
                for name, opener in zip(self._stores, openers, strict=True)
            ]
            for steps in zip(*programs, strict=True):
                for _ in range(repeats):
                    self._trial(steps)

    def _trial(self, steps: Sequence[Step]) -> None:
        gc.collect()
        gc.freeze()
        gc.disable()  # A collection would be charged to whichever store happens to run.
        times, results = [], []
        for step in steps:
            began = time.perf_counter()
            results.append(step.run())
            times.append((time.perf_counter() - began) / step.operations * 1e6)
        gc.enable()
        if any(result != results[0] for result in results):
            raise SystemExit(f"{steps[0].name}: the stores have returned different results")
        self._trials[steps[0].name].append(times)

    def table(self) -> str:
        """Return the median times, and the median of NoKV's rate over that of the best rival."""
        rows, ratios = [], []
        for name, trials in self._trials.items():
            ratios.append(statistics.median(min(rivals) / ours for ours, *rivals in trials))
            medians = (statistics.median(times) for times in zip(*trials, strict=True))
            rows.append([name, *(f"{median:,.2f}" for median in medians), f"{ratios[-1]:.2f}"])
        rows.append(["geometric mean", *[""] * len(self._stores), f"{statistics.geometric_mean(ratios):.2f}"])
        return markdown(["microseconds for each operation", *self._stores, "ratio"], rows)


def main(description: str | None, part: str, measure: Callable[[float, int], Contest], *, rounds: int) -> None:
    """Parse the command line, call `measure(size, rounds)`, and print or publish its table."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=float, default=1, help="multiply the amount of stored data by this factor")
    parser.add_argument("--rounds", type=int, default=rounds, help="the number of times that each step is measured")
    parser.add_argument("--publish", action="store_true", help=f"update the manual; the size must be 1 or {LARGE_SIZE}")
    arguments = parser.parse_args()
    if arguments.publish and arguments.size not in (1, LARGE_SIZE):
        parser.error(f"the manual has tables only for the sizes 1 and {LARGE_SIZE}")
    text = f"{measure(arguments.size, arguments.rounds).table()}\n\n{machine()}"
    print(text)
    if arguments.publish:
        publish(part if arguments.size == 1 else f"{part}-large", text)
