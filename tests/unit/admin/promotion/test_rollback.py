"""Rollback restores a promoted directory that has taken no writes, wherever the command is interrupted."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.failpoints import FailpointHit, parse_failpoints
from nokv.admin.promotion.init import init
from nokv.admin.promotion.plan import plan
from nokv.admin.promotion.rollback import STEPS, check_rollback, rollback
from nokv.admin.promotion.status import report, status
from nokv.cli.main import run
from nokv.engine.directory.mode import CLUSTER, SEEDED, ModeRecord, read_mode, write_mode
from nokv.env.files import OsFiles
from nokv.env.ports import Executor, Files
from nokv.errors import Locked, ModeError, NoKVError, PreconditionFailed
from tests.counts import sampled
from tests.e2e.helpers.commands import ok
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.faults import FaultFiles
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashPoint

DATA = [(b"key %03d" % n, b"value %d" % n * 3) for n in range(120)]


def fill(workdir: str, files: Files, executor: Executor | None = None) -> None:
    with nokv.open(workdir, files=files, executor=executor) as db:
        db.put_many(DATA[:80])
        db.flush()
        db.put_many(DATA[80:], sync=True)


@pytest.fixture
def seed(tmp_path: Path) -> str:
    path = str(tmp_path / "db")
    fill(path, OsFiles())
    init(path)
    return path


def check_standalone(workdir: str) -> None:
    assert status(workdir).mode == "standalone"
    assert not {"MODE.json", "MIGRATION.json", "seed-snapshot"} & set(os.listdir(workdir))
    with nokv.open(workdir, create=False) as db:
        assert list(db.scan()) == DATA
    assert plan(workdir).eligible


def test_there_and_back_and_there_again(seed: str) -> None:
    assert rollback(seed).outcome == "rolled-back"
    check_standalone(seed)
    assert rollback(seed).outcome == "already"
    init(seed, store_id=7, region_id=8, peer_id=9)  # the first ids are not remembered
    rollback(seed)
    check_standalone(seed)


@pytest.mark.parametrize("milestone", ["mode-preparing-written", "local-catalog-persisted", "raft-seed-initialized"])
def test_an_interrupted_promotion_is_undone(tmp_path: Path, milestone: str) -> None:
    workdir = str(tmp_path / "db")
    fill(workdir, OsFiles())
    with pytest.raises(FailpointHit):
        init(workdir, failpoints=parse_failpoints(f"{milestone}:error"))
    rollback(workdir)
    check_standalone(workdir)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("step", sampled(STEPS, 5))
def test_killed_after_every_step(seed: str, step: str) -> None:
    command = [sys.executable, "-m", "nokv.cli", "migrate", "rollback", "--workdir", seed, "--confirm", "db"]
    killed = subprocess.run(command, env={**os.environ, "NOKV_FAILPOINT": f"{step}:kill"}, check=False)
    assert killed.returncode == -9
    now = status(seed)
    if now.mode == "preparing":
        assert "nokv migrate rollback" in now.resume_hint
        assert report(status(seed)).summary == "rollback interrupted"
        with pytest.raises(ModeError):
            nokv.open(seed)
        with pytest.raises(PreconditionFailed, match="rollback"):
            init(seed)
    ok("migrate", "rollback", "--workdir", seed, "--confirm", "db")
    check_standalone(seed)


@pytest.mark.long(ci=True)
def test_a_crash_at_every_disk_operation() -> None:
    base = CrashFiles(seed=1)
    fill("db", base, StepExecutor(inline=True))
    init("db", files=base, executor=StepExecutor(inline=True))
    clean = base.crash_clone("keep", seed=0)
    begin = clean.operation_count
    rollback("db", files=clean, executor=StepExecutor(inline=True))
    operations = clean.operation_count - begin
    modes = {"standalone": 0, "preparing": 0, "seeded": 0}
    for crash_at in range(operations):
        disk = base.crash_clone("keep", seed=crash_at)
        disk.crash_at = disk.operation_count + crash_at
        with pytest.raises(CrashPoint):
            rollback("db", files=disk, executor=StepExecutor(inline=True))
        for mode in CRASH_MODES:
            where = f"crash at operation {crash_at} of {operations}, {mode}: {disk.operations[-1]}"
            found = disk.crash_clone(mode, seed=crash_at)
            now = read_mode("db", found).mode
            modes[now] += 1
            if now != "standalone":
                with pytest.raises(ModeError):
                    nokv.open("db", files=found)
            rollback("db", files=found, executor=StepExecutor(inline=True))
            with nokv.open("db", files=found, create=False, executor=StepExecutor(inline=True)) as db:
                assert list(db.scan()) == DATA, where
            init("db", files=found, executor=StepExecutor(inline=True))
            assert status("db", files=found).milestone == "seeded-finalized", where
    assert all(modes.values()), modes


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("kind", ["create", "write", "sync", "rename", "remove", "rmdir", "sync_dir", "read_file"])
def test_an_error_at_every_disk_operation(kind: str) -> None:
    """Running the same command again finishes the rollback, in the same process or after a power loss."""
    base = CrashFiles(seed=1)
    fill("db", base, StepExecutor(inline=True))
    init("db", files=base, executor=StepExecutor(inline=True))
    struck = 0
    for at in range(1, 1000):
        disk = base.crash_clone("keep", seed=at)
        faults = FaultFiles(disk)
        faults.fail(kind, at=at, error=errno.ENOSPC)
        try:
            rollback("db", files=faults, executor=StepExecutor(inline=True))
        except NoKVError, OSError:
            pass
        if not faults.struck:
            break
        struck += 1
        for mode in ("process", "drop"):
            found = disk.crash_clone(mode, seed=at)
            rollback("db", files=found, executor=StepExecutor(inline=True))
            with nokv.open("db", files=found, create=False, executor=StepExecutor(inline=True)) as db:
                assert list(db.scan()) == DATA, f"{kind} number {at} failed"
    assert struck


def test_what_a_rollback_refuses(seed: str, tmp_path: Path) -> None:
    with nokv.open(seed, mode=SEEDED):
        with pytest.raises(Locked):
            rollback(seed)
    joined = tmp_path / "joined"
    joined.mkdir()
    write_mode(str(joined), ModeRecord(CLUSTER, 2), OsFiles())
    with nokv.open(joined, mode=CLUSTER):
        pass
    for act in (check_rollback, rollback):
        with pytest.raises(PreconditionFailed, match="never standalone") as caught:
            act(str(joined))
        assert "nokv migrate collapse" in caught.value.hint
    with nokv.open(seed, mode=SEEDED, wal_retainers=("raft",)) as db:
        db.family("write").put(b"a commit", b"")
    for act in (check_rollback, rollback):
        with pytest.raises(PreconditionFailed, match="has written to it"):
            act(seed)
    assert status(seed).mode == "seeded"


def test_the_command_asks_for_the_name(seed: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["migrate", "rollback", "--workdir", seed, "--dry-run"]) == 0
    assert "would do: store 1 and region 1 are forgotten" in capsys.readouterr().out
    assert run(["migrate", "rollback", "--workdir", seed, "--confirm", "other"]) == 4
    assert "--confirm db" in capsys.readouterr().err
    assert status(seed).mode == "seeded"
    assert run(["migrate", "rollback", "--workdir", seed, "--confirm", "db", "--json"]) == 0
    assert '"outcome": "rolled-back"' in capsys.readouterr().out
    check_standalone(seed)
