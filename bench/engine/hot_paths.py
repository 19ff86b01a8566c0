"""Measures the five compiled hot paths beside their rivals (hot_path_trials.py), in processor time and in instructions.

python -m bench.engine.hot_paths --publish              # also writes the table into the manual
python -m bench.engine.hot_paths -k Raft --entries=9000 # other options go to pytest, whose output goes to stderr
python -m bench.engine.hot_paths --benchmark-autosave   # before a change; afterwards: --benchmark-compare

The instructions are left out if valgrind is not installed.
"""

import argparse
import contextlib
import gc
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.engine.hot_path_trials import OURS, prepare
from bench.harness.instructions import VALGRIND, InstructionClock, counting
from bench.harness.manual import ROOT, machine, markdown, publish
from nokv.engine.background import reclaim

WARMING_ENTRIES = 200

Case = dict[str, Any]
"""The `path`, the `side` and the number of `entries` of a trial."""


def print_counts() -> None:
    """Read cases from stdin, and print their instructions for one entry. This runs under valgrind."""
    cases, clock, counts = json.load(sys.stdin), InstructionClock(), []
    gc.disable()
    reclaim.TICK_S = 3600.0  # The periodic surveys of idle stores would be charged to whichever trial is running.
    with contextlib.ExitStack() as stack:
        for case in cases:  # The first run imports modules.
            prepare(case["path"], case["side"], WARMING_ENTRIES, stack).work()
            stack.close()
        trials = [prepare(**case, stack=stack) for case in cases]
        with counting():
            for case, trial in zip(cases, trials, strict=True):
                began = clock()
                trial.work()
                counts.append((clock() - began) / case["entries"])
    print(json.dumps(counts))


def count_instructions(cases: list[Case], folder: str) -> list[float]:
    command = [*VALGRIND, sys.executable, "-c", "from bench.engine.hot_paths import print_counts; print_counts()"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}
    return json.loads(subprocess.check_output(command, input=json.dumps(cases), cwd=folder, env=environment, text=True))


def table(cases: list[Case], costs: dict[str, list[float]]) -> str:
    """Format a row for each rival. `costs` has the cost of each case, for each unit."""
    ours = {case["path"]: at for at, case in enumerate(cases) if case["side"] == OURS}
    header = ["path", "rival"]
    header += [f"{column}, {unit}" for unit in costs for column in (OURS, "rival", f"rival / {OURS}")]
    rows = []
    for at, case in enumerate(cases):
        if case["side"] != OURS and case["path"] in ours:
            row = [case["path"], case["side"]]
            for figures in costs.values():
                own, rival = figures[ours[case["path"]]], figures[at]
                row += [f"{own:,.0f}", f"{rival:,.0f}", f"{rival / own:.2f}"]
            rows.append(row)
    return f"{markdown(header, rows)}\n\n{machine()}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--publish", action="store_true", help="write the table into docs/internals/benchmarks.md")
    arguments, for_pytest = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        command = [
            sys.executable,
            "-m",
            "pytest",
            "bench/engine/test_hot_paths.py",
            "--benchmark-columns=median,iqr,rounds",
        ]
        command += [*for_pytest, f"--benchmark-json={report}"]
        if status := subprocess.call(command, cwd=ROOT, stdout=sys.stderr):
            return status
        results = json.loads(report.read_text())["benchmarks"]
        cases = [result["extra_info"] for result in results]
        costs = {"ns": [result["stats"]["median"] * 1e9 / result["extra_info"]["entries"] for result in results]}
        if shutil.which("valgrind"):
            costs["instructions"] = count_instructions(cases, folder)
    text = table(cases, costs)
    print(text)
    if arguments.publish:
        publish("hot-paths", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
