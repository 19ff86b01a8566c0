"""The printed next command finishes the job, wherever the previous command was interrupted."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.admin.promotion.checkpoint import MILESTONES
from nokv.cli.main import run
from nokv.engine.directory.mode import ModeRecord, write_mode
from nokv.env.files import OsFiles

STEPS_MAX = 5


def follow(capsys: pytest.CaptureFixture[str], *status: str) -> list[str]:
    """Run the commands that `migrate status` suggests until it suggests no more, and return them with the last hint."""
    done: list[str] = []
    while True:
        capsys.readouterr()
        assert run(["migrate", "status", *status, "--json"]) == 0
        hint = json.loads(capsys.readouterr().out)["resume_hint"]
        command = re.search("`(nokv [^`]*)`", hint)
        if command is None:
            return [*done, hint]
        assert len(done) < STEPS_MAX, f"it goes round in circles: {done}"
        done.append(command[1])
        assert run(shlex.split(command[1])[1:]) == 0, capsys.readouterr().err


@pytest.mark.sample(2)
@pytest.mark.parametrize("stop", [name for m in MILESTONES for name in (f"before-{m}", m)])
def test_init(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], stop: str) -> None:
    workdir = str(tmp_path / "my data")
    with nokv.open(workdir) as db:
        db.put(b"k", b"v")
    monkeypatch.setenv("NOKV_FAILPOINT", f"{stop}:error")
    assert run(["migrate", "init", "--workdir", workdir, "--store", "7"]) != 0
    monkeypatch.delenv("NOKV_FAILPOINT")
    if stop == f"before-{MILESTONES[0]}":  # nothing had started, so the directory is unchanged
        assert run(["migrate", "init", "--workdir", workdir, "--store", "7"]) == 0
    said = follow(capsys, "--workdir", workdir)
    assert "nokv serve" in said[-1] and "--store-id 7" in said[-1]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("verb", "stages"),
    [
        (
            "expand",
            ["expand-rollout-started", "expand-target-pending", "before-expand-target-hosted", "expand-target-hosted"],
        ),
        ("transfer-leader", ["transfer-leader-started", "before-transfer-leader-finished"]),
        ("remove-peer", ["remove-peer-started", "before-remove-peer-finished"]),
    ],
)
def test_a_membership_command(
    picture: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    verb: str,
    stages: list[str],
) -> None:
    (tmp_path / "CURRENT").write_text("")
    write_mode(str(tmp_path), ModeRecord("cluster", 1, 1, 101), OsFiles())
    first = picture.stores[1].address
    common = ["--addr", first, "--workdir", str(tmp_path), "--poll-interval", "0.01"]
    targets = [word for n in (2, 3) for word in ("--target", f"{n}:{n}01@{picture.stores[n].address}")]
    if verb != "expand":
        assert run(["migrate", "expand", *common, *targets]) == 0
    if verb == "remove-peer":  # the command is sent to the store that leaves
        assert run(["migrate", "transfer-leader", *common, "--peer", "201"]) == 0
    command = {
        "expand": targets,
        "transfer-leader": ["--peer", "201"],
        "remove-peer": ["--peer", "101", "--target-addr", first],
    }[verb]
    for stage in stages:
        monkeypatch.setenv("NOKV_FAILPOINT", f"{stage}:error")
        stopped = run(["migrate", verb, *common, *command])
        monkeypatch.delenv("NOKV_FAILPOINT")
        if stopped == 0:
            break  # the work was already done, so this stage is not reached
        said = follow(capsys, "--workdir", str(tmp_path), "--addr", first)
        assert "finished" in said[-1] or "is done" in said[-1], said
        if verb == "remove-peer":
            break  # its store no longer hosts the region
    assert len(picture.region.peers) == (2 if verb == "remove-peer" else 3)


def test_the_status_of_a_directory_needs_no_server_packages(tmp_path: Path) -> None:
    nokv.open(tmp_path).close()
    program = "import sys; sys.modules.update(grpc=None, google=None); from nokv.cli.main import run; "
    program += "sys.exit(run(['migrate', 'report', '--db', sys.argv[1]]))"
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)
