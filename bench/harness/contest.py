"""Runs one program on NoKV and on its rivals, step by step, and makes a table of their times.

The stores take turns at each step, so that a change in the machine's speed affects all of them. Their results must be
equal. The clock is the wall's, because some steps use several processes.

On a busy machine, `--processor-time` gives steadier figures. A rival is then charged only with the calling thread and
the workers of its step. All other threads, and the helper of a shared directory, count as NoKV's whenever they run.
"""

import argparse
import contextlib
import gc
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from bench.harness.manual import machine, markdown, publish
from bench.harness.processor import process_seconds

LARGE_SIZE = 10


class Step(NamedTuple):
    """A timed part of a program. `run` returns a result that all stores must agree on."""

    name: str
    operations: int
    run: Callable[[], object]


class Contest:
    """The times of the steps. `stores` names the columns, and NoKV comes first."""

    def __init__(self, stores: Sequence[str], *, processor_time: bool = False) -> None:
        self._stores = stores
        self._processor_time = processor_time
        self.workers: Sequence[int] = ()
        """The ids of the processes that work for any store during its step."""
        self._trials: dict[str, list[list[float]]] = defaultdict(list)  # microseconds for each operation, by store

    def run(
        self, program: Callable[[Any], Iterator[Step]], openers: Sequence[Callable[[str], Any]], *, repeats: int = 1
    ) -> None:
        """Open a new store with each opener, and time each step of the program `repeats` times on all of them.

        A store with a helper process names that in `helper_pid`."""
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
            stores = [
                stack.enter_context(contextlib.closing(opener(f"{folder}/{name}")))
                for name, opener in zip(self._stores, openers, strict=True)
            ]
            helpers = [pid for store in stores if (pid := getattr(store, "helper_pid", None))]
            for steps in zip(*map(program, stores), strict=True):
                for _ in range(repeats):
                    self._trial(steps, helpers)

    def _clock(self) -> float:
        return time.thread_time() + process_seconds(self.workers) if self._processor_time else time.perf_counter()

    def _background(self, helpers: Iterable[int]) -> float:
        """Return the seconds that count as NoKV's, whichever store's step they fall into."""
        return time.process_time() - time.thread_time() + process_seconds(helpers) if self._processor_time else 0

    def _trial(self, steps: Sequence[Step], helpers: Sequence[int]) -> None:
        gc.collect()
        gc.freeze()
        gc.disable()  # A collection would be charged to whichever store happens to run.
        seconds, results, background = [], [], self._background(helpers)
        for step in steps:
            began = self._clock()
            results.append(step.run())
            seconds.append(self._clock() - began)
        seconds[0] += self._background(helpers) - background
        gc.enable()
        if any(result != results[0] for result in results):
            raise SystemExit(f"{steps[0].name}: the stores have returned different results")
        self._trials[steps[0].name].append([each / steps[0].operations * 1e6 for each in seconds])

    def ratios(self) -> dict[str, float]:
        """Return for each step the median of NoKV's rate over that of the best rival."""
        return {
            name: statistics.median(min(rivals) / ours for ours, *rivals in trials)
            for name, trials in self._trials.items()
        }

    def table(self) -> str:
        """Return the median times, and the ratios."""
        rows, ratios = [], self.ratios()
        for name, trials in self._trials.items():
            medians = (statistics.median(times) for times in zip(*trials, strict=True))
            rows.append([name, *(f"{median:,.2f}" for median in medians), f"{ratios[name]:.2f}"])
        rows.append(["geometric mean", *[""] * len(self._stores), f"{statistics.geometric_mean(ratios.values()):.2f}"])
        return markdown(["microseconds for each operation", *self._stores, "ratio"], rows)


def command_line(description: str | None, *, rounds: int) -> argparse.ArgumentParser:
    """Return a parser with the options that all contests have."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=rounds, help="the number of times that each step is measured")
    parser.add_argument("--processor-time", action="store_true", help="measure that instead of the time that passes")
    parser.add_argument("--publish", action="store_true", help="update the manual, which has only some of the sizes")
    return parser


def report(table: str, part: str, arguments: argparse.Namespace) -> None:
    """Print a table with its caption, and publish it as this part of the manual if the command line says so."""
    text = f"{table}\n\n{machine()}" + " The figures are processor time." * arguments.processor_time
    print(text)
    if arguments.publish:
        publish(part, text)


def main(
    description: str | None,
    part: str,
    measure: Callable[[Contest, float, int], None],
    *,
    rounds: int,
    stores: Sequence[str] = ("NoKV", "SQLite"),
) -> None:
    """Parse the command line, call `measure(contest, size, rounds)`, and print or publish the table."""
    parser = command_line(description, rounds=rounds)
    parser.add_argument("--size", type=float, default=1, help="multiply the amount of stored data by this factor")
    arguments = parser.parse_args()
    if arguments.publish and arguments.size not in (1, LARGE_SIZE):
        parser.error(f"the manual has tables only for the sizes 1 and {LARGE_SIZE}")
    contest = Contest(stores, processor_time=arguments.processor_time)
    measure(contest, arguments.size, arguments.rounds)
    report(contest.table(), part if arguments.size == 1 else f"{part}-large", arguments)
