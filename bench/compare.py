"""Runs this build and another one in turns, and prints the rows that differ.

    python -m bench.compare df4a954                 # a revision, which is built once in build/compare
    python -m bench.compare ../other --only cache   # a checkout whose extensions are built in place

Both builds run on this interpreter, with the workloads of this checkout (bench/suites.py). A ratio is above 1 where
this build is better. The exit status is 1 if a row differs and is worse.

The suites that only compute run once under valgrind, and a row differs if its instructions differ by a twentieth.
The others are timed, and a row differs only by a quarter, because times vary that much. Their ratio is the median of
the pairs of adjacent turns, so a machine whose speed drifts changes it little. A timed workload is repeated until it is
clear that none of its rows is worse, or until its time is up.
"""

import argparse
import contextlib
import itertools
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.harness.figures import shown
from bench.harness.instructions import VALGRIND
from bench.harness.manual import ROOT, markdown

SUITES = {"small": 6, "real": 6, "steady": 100, "threads": 25, "shared": 14, "cache": 16, "cluster": 7, "redis": 6}
"""The seconds after which a timed workload of each suite is no longer repeated."""
COUNTED = ("small", "real")
"""The suites that are bound by the processor, and whose work does not depend on the timing of several callers."""
PAIRS_MIN = 5
COUNTED_FACTOR, TIMED_FACTOR = 1.05, 1.25
"""A row differs if one build's figure is more than this many times the other's."""

Worker = subprocess.Popen[str]


@dataclass(slots=True)
class Row:
    """The figures of one measurement. The entries of `ours` and `theirs` at one index come from adjacent turns."""

    name: str  # It ends with its unit in parentheses. More is better for a rate per second, and less for all others.
    ours: list[float] = field(default_factory=list)
    theirs: list[float] = field(default_factory=list)
    counted: bool = False  # If True, it has one pair of figures, which do not depend on time.

    def ratios(self) -> list[float]:
        quotients = [ours / theirs for ours, theirs in zip(self.ours, self.theirs, strict=True)]
        return quotients if self.name.endswith("/s)") else [1 / quotient for quotient in quotients]

    def ratio(self) -> float:
        return statistics.median(self.ratios())

    def interval(self) -> tuple[float, float]:
        """Return the 90 % confidence interval of the median ratio, by the sign test. It needs five pairs."""
        ratios = sorted(self.ratios())
        count = len(ratios)
        outside = 0  # the number of ratios at each end that the interval leaves out
        while sum(math.comb(count, below) for below in range(outside + 2)) / 2**count <= 0.05:
            outside += 1
        return ratios[outside], ratios[-1 - outside]

    def is_clear(self) -> bool:
        """Return True if the row is clearly no loss. Among a hundred rows, five low pairs in a row occur by chance."""
        low, _ = self.interval()
        return low >= 1 / TIMED_FACTOR

    def differs(self) -> bool:
        factor = COUNTED_FACTOR if self.counted else TIMED_FACTOR
        return not 1 / factor <= self.ratio() <= factor

    def cells(self) -> list[str]:
        medians = [shown(self.name, statistics.median(figures)) for figures in (self.ours, self.theirs)]
        interval = "-" if self.counted else "{:.2f} to {:.2f}".format(*self.interval())
        return [self.name, *medians, f"{self.ratio():.2f}", interval, str(len(self.ours))]


def find_build(name: str) -> Path:
    """Return the checkout in the folder `name`, or else build the revision `name` and return its folder."""
    if Path(name, "nokv").is_dir():
        return Path(name).resolve()
    if not shutil.which("git"):
        raise SystemExit(f"{name} is neither a checkout of NoKV nor a revision that can be found without git")
    command = ["git", "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not commit:
        raise SystemExit(f"{name} is neither a checkout of NoKV nor a revision of this repository")
    folder = ROOT / "build" / "compare" / commit
    folder.mkdir(parents=True, exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=folder, check=True)
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
    return folder


@contextlib.contextmanager
def start_suite(build: Path, suite: str, *, counted: bool) -> Iterator[Worker]:
    """Start a process that imports `nokv` from `build`, as its children do, and `bench` from this checkout."""
    with tempfile.TemporaryDirectory(prefix="nokv-compare-") as folder:
        Path(folder, "bench").symlink_to(ROOT / "bench")
        command = [sys.executable, "-m", "bench.suites", suite, str(build)]
        environment = os.environ | {"PYTHONPATH": str(build), "PYTHONDONTWRITEBYTECODE": ""}
        if counted:
            command = [*VALGRIND, *command]
            environment["PYTHONHASHSEED"] = "0"
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as worker:
            yield worker


def ask(worker: Worker, request: str) -> Any:
    """Send one of the requests that `bench.suites.main` describes, and return its answer."""
    assert worker.stdin is not None and worker.stdout is not None
    print(request, file=worker.stdin, flush=True)
    line = worker.stdout.readline()
    if not line:
        raise SystemExit(f"this suite has failed: {worker.args}")
    return json.loads(line)


def count_workload(ours: Worker, theirs: Worker, suite: str) -> list[Row]:
    our_counts, their_counts = ask(ours, "count"), ask(theirs, "count")
    return [Row(f"{suite}: {name}", [our_counts[name]], [their_counts[name]], counted=True) for name in our_counts]


def time_workload(ours: Worker, theirs: Worker, suite: str, seconds: float) -> list[Row]:
    rows: dict[str, Row] = {}
    order = [ours, theirs]
    deadline = time.monotonic() + seconds
    for pairs in itertools.count(1):
        figures = {worker: ask(worker, "turn") for worker in order}
        order.reverse()  # Neither build should always run while the other's files are written back.
        for name, figure in figures[ours].items():
            row = rows.setdefault(name, Row(f"{suite}: {name}"))
            row.ours.append(figure)
            row.theirs.append(figures[theirs][name])
        if pairs >= PAIRS_MIN and (time.monotonic() > deadline or all(row.is_clear() for row in rows.values())):
            break
    return list(rows.values())


def compare(other: Path, suite: str, seconds: float, *, counted: bool) -> list[Row]:
    rows = []
    with start_suite(ROOT, suite, counted=counted) as ours, start_suite(other, suite, counted=counted) as theirs:
        while ask(ours, "next") and ask(theirs, "next"):
            rows += count_workload(ours, theirs, suite) if counted else time_workload(ours, theirs, suite, seconds)
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", help="a revision, or the folder of a built checkout")
    parser.add_argument("--only", nargs="+", choices=SUITES, default=list(SUITES), help="run only these suites")
    parser.add_argument("--time-factor", type=float, default=1.0, help="multiplies the time for unclear rows")
    parser.add_argument("--all", action="store_true", help="also print the rows that do not differ")
    parser.add_argument("--timed", action="store_true", help="time all suites, and count no instructions")
    options = parser.parse_args()
    counted = [suite for suite in options.only if suite in COUNTED and not options.timed]
    if counted and not shutil.which("valgrind"):
        raise SystemExit("counting instructions needs valgrind; install it, or pass --timed")
    other = find_build(options.other)
    rows: list[Row] = []
    for suite in options.only:
        began = time.monotonic()
        found = compare(other, suite, SUITES[suite] * options.time_factor, counted=suite in counted)
        mean = statistics.geometric_mean(row.ratio() for row in found)
        print(f"{suite}: {len(found)} rows in {time.monotonic() - began:.0f} s, mean {mean:.2f}", file=sys.stderr)
        rows += found
    lines = [row.cells() for row in rows if options.all or row.differs()]
    if lines:
        print(markdown(["row", "this build", options.other, "ratio", "90 % interval", "pairs"], lines), end="\n\n")
    worse = sum(row.differs() and row.ratio() < 1 for row in rows)
    better = sum(row.differs() for row in rows) - worse
    print(f"Of {len(rows)} rows, {worse} are worse and {better} are better.")
    return 1 if worse else 0


if __name__ == "__main__":
    sys.exit(main())
