"""Measure the run time of commands, and the time until the shell's prompt: python -m bench.engine.startup

Each run is a new process. The commands alternate, so that load on the machine affects all of them equally.
"""

import argparse
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import nokv
from bench.harness.manual import machine
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from nokv.local.processes import sigterm_is_interrupt

PROGRAMS = Path(sys.executable).parent
COMPLETING = {"_NOKV_COMPLETE": "bash_complete", "COMP_WORDS": "nokv clu", "COMP_CWORD": "1"}
COMMANDS = [
    "python -c pass",
    "nokv --version",
    "nokv clu<Tab>",
    "nokv get k --workdir data",
    "nokv get k --coordinator ADDRESS",
    "nokv-shell data -c 'get k'",
    "nokv-shell nokv://ADDRESS -c 'get k'",
    "nokv-shell data",
    "nokv-shell nokv://ADDRESS",
]


def milliseconds(line: str, folder: str) -> float:
    program, *words = shlex.split(line)
    # Compiled modules are kept, as they are after an installation.
    environment = {**os.environ, "XDG_STATE_HOME": folder, "TERM": "xterm", "PYTHONDONTWRITEBYTECODE": ""}
    environment |= COMPLETING if "<Tab>" in line else {}
    start = partial(subprocess.Popen, [PROGRAMS / program, *words], cwd=folder, env=environment)
    began = time.perf_counter()
    if program == "nokv-shell" and "-c" not in words:
        return (_prompt_at(start) - began) * 1000
    if start(stdout=subprocess.DEVNULL).wait():
        raise SystemExit(f"{line} failed")
    return (time.perf_counter() - began) * 1000


def _prompt_at(start: Callable[..., subprocess.Popen[bytes]]) -> float:
    ours, theirs = os.openpty()
    with start(stdin=theirs, stdout=theirs, stderr=theirs) as shell:
        os.close(theirs)
        try:
            shown = b""
            while b"nokv>" not in shown:
                shown += os.read(ours, 4096) or sys.exit(f"the shell ended: {shown!r}")
            return time.perf_counter()
        finally:
            shell.kill()
            os.close(ours)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=15)
    runs = parser.parse_args().runs
    sigterm_is_interrupt()
    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster.create(f"{folder}/c", meta_roots=1)
        try:
            first_start(cluster, [(1, 101), (2, 201), (3, 301)])
            address = cluster.coordinator_addresses[0]
            with nokv.open(f"{folder}/data") as db, nokv.connect(address) as client:
                db[b"k"] = client[b"k"] = b"v"
            lines = [line.replace("ADDRESS", address) for line in COMMANDS]
            rounds = [[milliseconds(line, folder) for line in lines] for _ in range(runs + 1)][1:]
        finally:
            cluster.stop_all()
    print("| command | median, ms | best, ms |\n|---|---|---|")
    for line, times in zip(COMMANDS, zip(*rounds, strict=True), strict=True):
        print(f"| `{line}` | {statistics.median(times):.0f} | {min(times):.0f} |")
    print(f"\n{machine()}")


if __name__ == "__main__":
    main()
