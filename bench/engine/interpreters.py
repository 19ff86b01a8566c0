"""Runs the workloads of small_store.py on several interpreters, each of which has NoKV and lmdb installed.

    python -m bench.engine.interpreters .venv/bin/python /path/to/python3.15 /path/to/python3.14t

All processes take turns in each round. The clock is the processor time of the calling thread, or of the process for
work that other threads do, so a busy machine matters little. LMDB is the only fast peer that runs on all interpreters.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path

from bench.engine import small_store
from bench.engine.adapters import ENGINES
from bench.harness.figures import human
from bench.harness.manual import ROOT, machine, markdown

ROWS = {
    "put_ascending": "put, ascending keys",
    "put_random": "put, random keys",
    "put_again": "put again",
    "delete": "delete",
    "put_many": "put_many",
    "compact": "flush and compact",
    "get": "get",
    "get_missing": "get, missing keys",
    "get_many": "get_many",
    "scan": "scan",
    "seek_10": "seek + 10",
    "seek_100": "seek + 100",
    "reopen": "reopen",
    "half_get_half_put": "half get, half put",
}
WORKER = "import sys; sys.path.append(sys.argv[1]); from bench.engine.interpreters import serve; serve(sys.argv[2])"


def serve(engine: str) -> None:
    """Print the interpreter's name, and then the rate of each method that a line of the standard input names."""
    free = "t" if sysconfig.get_config_var("Py_GIL_DISABLED") else ""
    print(f"{sys.version_info[0]}.{sys.version_info[1]}{free}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        store = small_store.SmallStore(engine, Path(folder))
        for method in map(str.strip, sys.stdin):
            small_store.clock = time.process_time if method in ("compact", "reopen") else time.thread_time
            result = getattr(store, method)()
            print((result.operations or 1) / result.seconds, flush=True)
        store.close()


def ask(worker: subprocess.Popen[str], method: str | None = None) -> str:
    assert worker.stdin is not None and worker.stdout is not None
    if method is not None:
        print(method, file=worker.stdin, flush=True)
    return worker.stdout.readline().strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pythons", nargs="+", help="the paths of the interpreters")
    parser.add_argument("--rounds", type=int, default=7)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        workers = []
        for python in arguments.pythons:
            for engine in ENGINES:
                command = [python, "-P", "-c", WORKER, str(ROOT), engine]
                worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
                workers.append(stack.enter_context(worker))
        names = [ask(worker) for worker in workers][::2]
        rounds = [{row: [float(ask(w, row)) for w in workers] for row in ROWS} for _ in range(arguments.rounds)]
    rates = {
        title: [statistics.median(each[row][n] for each in rounds) for n in range(len(workers))]
        for row, title in ROWS.items()
    }
    rates["geometric mean"] = [statistics.geometric_mean(column) for column in zip(*rates.values(), strict=True)]
    rows = (
        [title, *(f"{human(ours)} ({ours / peer:.2f})" for ours, peer in zip(row[::2], row[1::2], strict=True))]
        for title, row in rates.items()
    )
    print(markdown(["ops/s (times LMDB's)", *names], rows), machine(), sep="\n\n")


if __name__ == "__main__":
    main()
