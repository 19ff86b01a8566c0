"""Runs our conformance cases, and the peer implementation's if they are available.

The peer's cases must agree apart from the wording of log lines and errors. Ours must agree exactly.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.cluster.raft.datadriven import parse, run_file, run_text
from tests.unit.cluster.raft.datadriven.__main__ import main
from tests.unit.cluster.raft.datadriven.wording import without_wording

ROOT = Path(__file__).parents[4]
OWN = ROOT / "tests" / "data" / "raft"
PEER = next((p / "shared" / "raft-testdata" for p in ROOT.parents if (p / "shared" / "raft-testdata").is_dir()), None)
KINDS = ("interaction", "confchange", "quorum")


def files(folder: Path | None) -> list[object]:
    if folder is None:
        return [pytest.param("", None, marks=pytest.mark.skip("the peer's cases are not here"))]
    found = [(kind, path) for kind in KINDS for path in sorted((folder / kind).glob("*.txt"))]
    return [pytest.param(kind, path, id=f"{kind}-{path.stem}") for kind, path in found]


@pytest.mark.parametrize(("kind", "path"), files(PEER) + files(OWN))
def test_cases(kind: str, path: Path) -> None:
    result = run_file(kind, path)
    shown = [
        f"{path}:{case.line}: {case.command}\n--- expected\n{case.expected}--- actual\n{actual}"
        for case, actual in result.mismatches
    ]
    assert not shown, "\n".join(shown)


@pytest.mark.parametrize(
    ("expected", "actual", "agree"),
    [
        ("INFO one sentence", "ok", True),
        ("  one error", "  another error", True),
        ("an error", "ok", False),
        ("an error", "no messages", False),
        ("INFO has voters=(1 2)", "INFO now has voters=(1 2), it says", True),
        ("INFO has voters=(1 2)", "INFO has voters=(1 2) learners=(3)", False),
        ("1->2 MsgApp Term:1", "1->2 MsgApp Term:2", False),
        ("Lead:1 State:StateLeader", "Lead:1 State:StateFollower", False),
    ],
)
def test_only_the_wording_is_left_out(expected: str, actual: str, agree: bool) -> None:
    assert (without_wording(expected) == without_wording(actual)) is agree


@pytest.mark.skipif(PEER is None, reason="the peer's cases are not here")
def test_all_cases_at_hand_are_run() -> None:
    assert PEER is not None
    paths = [(kind, path) for kind in KINDS for path in (PEER / kind).glob("*.txt")]
    assert sum(run_file(kind, path).cases for kind, path in paths) >= 332


@pytest.mark.parametrize(("kind", "path"), files(OWN))
def test_outputs_do_not_depend_on_what_was_expected(kind: str, path: Path) -> None:
    """Running a script without its expected outputs reproduces the original file."""
    bare = []
    for item in parse(path.read_text(encoding="utf-8")):
        bare += [item] if isinstance(item, str) else item.before
    assert run_text(kind, "\n".join(bare) + "\n").text == path.read_text(encoding="utf-8")


def test_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    script = tmp_path / "one.txt"
    script.write_text("vote cfg=(1, 2) \\\n  votes=(y,y)\n----\n\n# the end\n")
    assert main(["--kind", "quorum", str(script)]) == 0
    assert capsys.readouterr().out == "vote cfg=(1, 2) \\\n  votes=(y,y)\n----\nVoteWon\n\n# the end\n"
    assert main(["--kind", "quorum", "--check", str(script)]) == 1
    script.write_text("fly\n----\n")
    assert main(["--kind", "interaction", str(script)]) == 2
    assert "line 1: fly: unknown command" in capsys.readouterr().err


def test_outputs_with_blank_lines_use_doubled_markers() -> None:
    text = "vote cfg=(1) votes=(y)\n----\n----\nold\n\nold\n----\n----\n\n# end\n"
    result = run_text("quorum", text)
    assert result.mismatches[0][0].expected == "old\n\nold\n"
    assert result.text == "vote cfg=(1) votes=(y)\n----\nVoteWon\n\n# end\n"


def test_the_released_name_of_the_command(tmp_path: Path) -> None:
    script = next((OWN / "quorum").glob("*.txt"))
    command = [sys.executable, "-m", "tests.unit.cluster.raft.datadriven", "--kind", "quorum", script]
    assert subprocess.check_output(command, cwd=tmp_path, encoding="utf-8") == script.read_text(encoding="utf-8")
