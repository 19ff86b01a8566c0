"""The released name of `python -m tests.unit.raft.datadriven`. It works in a clone, and is not installed."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[3]))
    runpy.run_module("tests.unit.raft.datadriven", run_name="__main__")
