"""Runs the script files of the data-driven Raft tests, in the format of etcd-io/raft's testdata.

    python -m tests.unit.cluster.raft.datadriven --kind KIND FILE            print actual outputs
    python -m tests.unit.cluster.raft.datadriven --kind KIND --check FILE    compare them instead

KIND is interaction, confchange or quorum.

A case consists of a command line, input lines, `----` and the expected output, which ends at a blank line. Output that
contains blank lines is enclosed in doubled markers. `interaction` scripts drive RawNodes and control the delivery of
each message. `confchange` scripts test membership changes, and `quorum` scripts test majorities. See tests/data/raft
for examples, and read `interaction.py` first. The comparison leaves out the wording of log lines and errors
(`wording.py`).
"""

from tests.unit.cluster.raft.datadriven.runner import Result, run_file, run_text
from tests.unit.cluster.raft.datadriven.script import Case, ScriptError, parse

__all__ = ["Case", "Result", "ScriptError", "parse", "run_file", "run_text"]
