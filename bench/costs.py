"""Compares what ordinary programs cost on this checkout and on the previous release.

    python -m bench.costs [PROGRAM...] [--earlier PYTHON] [--later PYTHON] [--no-instructions]

The programs are in cost_programs.py. The costs are instructions, bytes written, syncs and peak memory, which hardly
depend on the load of the machine. The exit status is 1 if one has grown by half. This needs Linux, valgrind, and a
temporary folder on a disk. The helper process of a shared directory is not counted.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.cost_programs import LIBRARY, PROGRAMS, RESULT
from bench.harness.instructions import VALGRIND
from tests.support.releases import PREVIOUS, ROOT, environment_of

GROWTH_MAX = 1.5
NOISE = {"instructions": 2_000_000, "bytes written": 64 << 10, "syncs": 3, "peak memory": 4 << 20}
"""A difference up to this size does not count, because a timer that fires once more can cause it."""

# Each interpreter imports its own NoKV before it sees the checkout.
START = "import sys, nokv; sys.path.insert(0, sys.argv[1]); from bench.cost_programs import main; main(sys.argv[2])"


def run(command: list[str], program: str, variables: dict[str, str]) -> dict[str, int]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("NOKV_", "PYTHON"))}
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            [*command, "-c", START, str(ROOT), program],
            cwd=folder,
            env=inherited | variables | {"PYTHONHASHSEED": "0"},
            capture_output=True,
            text=True,
            timeout=1800,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{program} has failed on {command[-1]}:\n{done.stderr}")
        return json.loads(Path(folder, RESULT).read_text())


def measure(python: str, program: str, library: str, *, instructions: bool) -> dict[str, int]:
    """Return the costs of a program. Valgrind would distort the others, so instructions get a run of their own."""
    # The first run may have to compile modules, and the kernel may write a page twice.
    runs = [run([python], program, {"LD_PRELOAD": library, LIBRARY: library}) for _ in range(2)]
    costs = {name: min(each[name] for each in runs) for name in runs[0]}
    return costs | (run([*VALGRIND, python], program, {}) if instructions else {})


def has_grown(name: str, earlier: int, later: int) -> bool:
    return later >= GROWTH_MAX * earlier and later - earlier > NOISE[name]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", default=list(PROGRAMS), help=", ".join(PROGRAMS))
    parser.add_argument("--earlier", help=f"an interpreter with NoKV; by default, {PREVIOUS} is built")
    parser.add_argument("--later", default=sys.executable)
    parser.add_argument("--instructions", action=argparse.BooleanOptionalAction, default=True)
    options = parser.parse_args()
    pythons = [options.earlier or environment_of(PREVIOUS, optimized=True) / "bin/python", options.later]
    names = [name for name in NOISE if options.instructions or name != "instructions"]

    print(f"| program | {' | '.join(names)} |\n" + "|---" * (len(names) + 1) + "|")
    grown = []
    with tempfile.TemporaryDirectory() as folder:
        library = f"{folder}/report_syncs.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, ROOT / "tests/crash/syncs/report_syncs.c"], check=True)
        for program in options.programs:
            earlier, later = (
                measure(os.path.abspath(python), program, library, instructions=options.instructions)
                for python in pythons
            )
            cells = [f"{earlier[name]:,} → {later[name]:,}" for name in names]
            print(f"| {program} | {' | '.join(cells)} |", flush=True)
            grown += [f"{program} ({name})" for name in names if has_grown(name, earlier[name], later[name])]
    print(f"\nGrown by half: {', '.join(grown) or 'nothing'}.")
    return 1 if grown else 0


if __name__ == "__main__":
    sys.exit(main())
