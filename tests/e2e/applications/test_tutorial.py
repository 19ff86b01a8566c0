"""The tutorial works as printed: its programs are saved, its commands run in one shell, and their output matches."""

import os
import re
import subprocess

import pytest

from nokv.local.cluster import LocalCluster
from tests.e2e.applications.examples import program
from tests.e2e.helpers.commands import ROOT

BLOCKS = re.findall(r"(?ms)^```(\w+)\n(.*?)^```$", (ROOT / "docs/guide/tutorial.md").read_text())
SEPARATOR = "--- next command ---\n"


def pattern(printed):
    """A line of `...` matches any number of lines, and `...` within a line matches the rest of a line."""
    lines = printed.splitlines(keepends=True)
    return "".join(r"(?:.*\n)*" if line == "...\n" else ".*".join(map(re.escape, line.split("..."))) for line in lines)


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.timeout(400)
def test_the_tutorial_runs_as_printed(tmp_path):
    assert [language for language, _ in BLOCKS].count("bash") == 1, "only the installation is not run"
    for language, text in BLOCKS:
        if language == "python":
            (tmp_path / text.split()[1]).write_text(text)
    transcript = "".join(text for language, text in BLOCKS if language == "console")
    steps = [step.partition("\n") for step in re.split(r"(?m)^\$ ", transcript)[1:]]
    programs = tmp_path / "bin"
    programs.mkdir()
    program(programs, "nokv", "nokv.cli")
    (programs / "python").write_text((programs / "nokv").read_text().replace(" -m nokv.cli", ""))
    (programs / "python").chmod(0o755)
    script = "".join(f"{command}\necho '{SEPARATOR.strip()}'\n" for command, _, _ in steps)
    environment = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}"}
    try:
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=360,
        )
    finally:
        if (tmp_path / "cluster" / "cluster.json").exists():
            LocalCluster.load(tmp_path / "cluster").stop_all()
    assert done.returncode == 0, done.stdout + done.stderr
    for (command, _, printed), output in zip(steps, done.stdout.split(SEPARATOR)[:-1], strict=True):
        assert re.fullmatch(pattern(printed), output), f"$ {command}\n{output}"
