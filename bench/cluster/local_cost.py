"""Measure the processor time of starting a local cluster, and of an idle one, process by process. It needs Linux.

    python -m bench.cluster.local_cost [PYTHON_OF_ANOTHER_RELEASE ...] [--rounds 3] [--seconds 10]

The start is `nokv cluster up --detach` in a new directory, with all that its servers have used when it returns. The
interpreters take turns, and then their clusters idle side by side. Each figure is the median of the rounds.
"""

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.harness.processor import process_seconds

SETTLE_S = 5.0
PARTS = ("command", "meta-root", "coordinator", "store")


def children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def family(pid: int) -> list[int]:
    """Return a process and its descendants."""
    children = (child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split())
    return [pid, *(descendant for child in children for descendant in family(int(child)))]


def servers_s(folder: Path) -> Counter[str]:
    """Return the processor time of the cluster's servers so far, by role."""
    used: Counter[str] = Counter()
    for record in json.loads((folder / "cluster.json").read_text())["processes"]:
        used[record["role"]] += process_seconds(family(record["pid"]))
    return used


def measure(pythons: list[str], seconds: float) -> dict[tuple[str, str], dict[str, float]]:
    """Return the milliseconds of each part, by the phase and the interpreter."""
    found = {}
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        folders = {python: Path(scratch, str(number)) for number, python in enumerate(pythons)}

        def cluster(python: str, *words: str) -> None:
            command = [python, "-P", "-m", "nokv.cli", "cluster", *words, "--db", str(folders[python])]
            subprocess.run(command, check=True, capture_output=True, cwd=scratch)

        for python, folder in folders.items():
            before_s = children_s()
            cluster(python, "up", "--detach")
            stack.callback(cluster, python, "down")
            start = servers_s(folder) + Counter(command=children_s() - before_s)
            found["start", python] = {part: 1000 * start[part] for part in PARTS}

        time.sleep(SETTLE_S)
        settled = {python: servers_s(folder) for python, folder in folders.items()}
        time.sleep(seconds)
        for python, folder in folders.items():
            idle = servers_s(folder) - settled[python]
            found["idle second", python] = {part: 1000 * idle[part] / seconds for part in PARTS}
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("others", nargs="*", metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="the length of the idle time")
    options = parser.parse_args()
    pythons = [sys.executable, *options.others]
    rounds = [measure(pythons, options.seconds) for _ in range(options.rounds)]

    print(f"| ms of processor time | Python | all | {' | '.join(PARTS)} |\n|---|---|--:|{'--:|' * len(PARTS)}")
    for phase in ("start", "idle second"):
        for python in pythons:
            results = [one[phase, python] for one in rounds]
            figures = [median(sum(one.values()) for one in results)]
            figures += [median(one[part] for one in results) for part in PARTS]
            print(f"| {phase} | {python} | {' | '.join(f'{figure:,.1f}' for figure in figures)} |")


if __name__ == "__main__":
    main()
