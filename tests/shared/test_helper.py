"""The helper process: no member depends on another one, and reading costs what is read."""

# ruff: noqa: S301
from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.engine.shared import tail
from tests.shared.processes import ENVIRONMENT, SMALL, until

pytestmark = pytest.mark.e2e


def helper_of(db):
    return db.stats()["shared"]["holder_pid"]


def switches(pid):
    lines = (line for task in Path(f"/proc/{pid}/task").iterdir() for line in (task / "status").read_text().split("\n"))
    return sum(int(line.split()[1]) for line in lines if "ctxt_switches" in line)


def test_a_stopped_first_member_and_a_stopped_helper_hold_up_nobody(start, join, path):
    first, db = start(helper=True, **SMALL), join(helper=True)
    assert helper_of(db) not in (first.pid, os.getpid())
    first.stop()
    for n in range(1000):
        db.put(b"%d" % n, bytes(1000))
    db.compact()
    helper = helper_of(db)
    with db._board:
        os.kill(helper, signal.SIGSTOP)
    db.flush()
    first.kill()
    db.close()
    assert not (path / "shared").exists()
    with nokv.open(path) as alone:
        assert len(alone) == 1000


def test_idle_processes_sleep_and_the_helper_ends_with_the_last_member(start, path):
    member = start(helper=True)
    helper = member.run("db[b'a'] = b'1'; answer = db.stats()['shared']['holder_pid']; db[b'a']")
    counts = []

    def asleep():
        counts.append(switches(helper) + switches(member.pid))
        return counts[-40:] == counts[-1:] * 40

    until(asleep)
    assert len(os.listdir(f"/proc/{member.pid}/task")) == 2
    member.kill()
    with nokv.open(path) as alone:
        assert dict(alone) == {b"a": b"1"}


def test_an_error_of_the_helpers_open_is_raised(join, path):
    join().close()
    (path / "CURRENT").write_bytes(b"12345678")
    with pytest.raises(nokv.Corruption):
        join(helper=True)
    assert not (path / "shared").exists()


def test_without_an_interpreter_a_member_is_the_holder(join, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.warns(RuntimeWarning, match="no helper process"):
        assert helper_of(join(helper=True)) == os.getpid()


def test_a_checkpoint_survives_a_compaction_of_its_tables(join, tmp_path):
    db = join()
    db.put_many({b"a": b"1", b"large": bytes(100_000)})
    with db._flushed() as versions:
        db.clear()
        db.compact()
        nokv.engine.transfer.link_tables(versions, str(tmp_path / "linked"))
    assert len(os.listdir(tmp_path / "linked")) == 2


def test_shared_and_read_only_handles_are_pickled(join, path):
    db = join()
    with pickle.loads(pickle.dumps(db)) as copy:
        copy[b"a"] = b"1"
    with nokv.open(path, read_only=True) as reader, pickle.loads(pickle.dumps(reader)) as copy:
        assert dict(copy) == dict(db) == {b"a": b"1"}
        with pytest.raises(nokv.ReadOnly):
            copy[b"b"] = b""


def test_readers_copy_neither_large_records_nor_the_log_after_a_compaction(join, monkeypatch):
    monkeypatch.setattr(tail, "LARGE_RECORD_BYTES", 0)
    writer, db = join(**SMALL), join(**SMALL)
    writer[b"large"] = bytes(1 << 20)
    assert b"small" not in db and not len(db._tail.view.mem)
    before = db._fresh()
    writer.compact()
    assert db._fresh() is before and len(db[b"large"]) == 1 << 20


def test_old_snapshots_keep_their_data_in_files(join, monkeypatch):
    monkeypatch.setattr(tail, "RETIRED_BUFFERS_MAX", 0)
    db, snapshots = join(), []
    for n in range(4):
        for step in (b"x", b"y"):
            db.delete_range(prefix=b"r" + step)
            db.put_many({b"r" + step + b"%d" % n: b"", b"a": step * n, b"%d" % n: step})
            db.delete(b"%d" % (n - 1))
            snapshots.append((db.snapshot(), dict(db)))
        db.compact()
    assert len(db) == 4 and not any(len(each.view.mem) for each in db._tails.live)
    for snapshot, seen in snapshots:
        assert dict(snapshot.scan()) == seen and all(snapshot.get(key) == seen.get(key) for key in (b"a", b"0", b"rx0"))


AS_USER = """
import os, sys, nokv, nokv.engine.shared.opening
os.setgroups([4000]); os.setgid(int(sys.argv[1])); os.setuid(int(sys.argv[1]))
with nokv.open("data", shared=True) as db:
    db.put(sys.argv[1].encode(), bytes(1 << 20))
    db.flush()
    print(len(db), flush=True)
    sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_users_of_one_group_share_a_directory(shared_path):
    (shared_path / "data").mkdir()
    os.chown(shared_path / "data", 0, 4000)
    (shared_path / "data").chmod(0o770)
    with contextlib.ExitStack() as stack:
        users = []
        for number in (1, 2):
            line = [sys.executable, "-c", AS_USER, str(4000 + number)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            users.append(stack.enter_context(subprocess.Popen(line, cwd=shared_path, env=ENVIRONMENT, **pipes)))
            assert users[-1].stdout.readline() == b"%d\n" % number
    assert [user.returncode for user in users] == [0, 0] and not (shared_path / "data" / "shared").exists()
