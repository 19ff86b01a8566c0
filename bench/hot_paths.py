"""Runs the benchmarks of the five compiled hot paths (test_hot_paths.py), and prints their table.

python -m bench.hot_paths --publish              # also writes the table into the manual
python -m bench.hot_paths --benchmark-autosave   # other options go to pytest, whose output goes to stderr
python -m bench.hot_paths --benchmark-compare
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.manual import ROOT, machine, markdown, publish


def table(run: dict[str, Any]) -> str:
    """Format the JSON report of pytest-benchmark. A row needs the results of both sides."""
    paths: dict[str, dict[int, dict[bool, float]]] = {}
    for result in run["benchmarks"]:
        info = result["extra_info"]
        sides = paths.setdefault(info["path"], {}).setdefault(info["entries"], {})
        sides[info["compiled"]] = result["stats"]["median"] * 1e9 / info["entries"]
    rows = [
        [path, f"{size:,}", f"{ns[True]:,.0f}", f"{ns[False]:,.0f}", f"{ns[False] / ns[True]:.1f}"]
        for path, sizes in paths.items()
        for size, ns in sizes.items()
        if len(ns) == 2
    ]
    return markdown(["path", "entries", "compiled, ns", "model, ns", "model / compiled"], rows) + f"\n\n{machine()}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--publish", action="store_true", help="write the table into docs/reference/benchmarks.md")
    arguments, for_pytest = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        command = [sys.executable, "-m", "pytest", "bench/test_hot_paths.py", "--benchmark-columns=median,iqr,rounds"]
        command += [*for_pytest, f"--benchmark-json={report}"]
        if status := subprocess.call(command, cwd=ROOT, stdout=sys.stderr):
            return status
        text = table(json.loads(report.read_text()))
    print(text)
    if arguments.publish:
        publish("hot-paths", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
