"""Members and helpers that join and leave at the same time. Each test forces one order of events."""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import nokv
from nokv._ext.shared.controlpage import Descriptor
from nokv.engine.directory import lock_owner as refusals
from nokv.engine.shared import folder, helper, launch
from nokv.engine.shared.folder import CLOSING_BYTE, Folder, Word
from nokv.env.files import OsFiles
from tests.support.waiting import until
from tests.unit.engine.shared.processes import needs_proc, state_of


@pytest.fixture
def enter(path):
    """Return a function that makes a bare membership, which has locks and a slot but no thread."""
    path.mkdir()
    files = OsFiles().hold(str(path))
    yield lambda **options: Folder(files, str(path), **options)
    files.let_go()


def waiting_locks(path: Path) -> set[str]:
    """Return the kinds of the locks on this file that a thread is blocked on."""
    rows = [line.split() for line in Path("/proc/locks").read_text().splitlines() if "->" in line]
    return {row[4] for row in rows if row[6].endswith(f":{path.stat().st_ino}")}


@needs_proc
def test_a_helper_that_waits_for_a_slot_is_not_mistaken_for_a_member(enter, path):
    """The kernel gives the helper its lock on the slot's byte when the member leaves, and the member may look then."""
    member, waiter = enter(), enter(helper=True)
    with ThreadPoolExecutor() as pool, contextlib.closing(member.open_page()) as looking:
        waiting = pool.submit(waiter.page.descriptor.outlive_members)
        try:
            assert until(lambda: waiting_locks(path / "shared" / "board")) == {"READ"}
        finally:
            member.page.descriptor.close()
        waiting.result()
        waiter.page.descriptor.mark(1 << 61)
        assert looking.sees_helper() and not looking.sees_members()


def test_locks_end_although_a_child_has_not_reached_its_exec(enter, path):
    member = enter()
    with contextlib.ExitStack() as stack:
        for descriptor in (member.page.descriptor, *member._locks):
            stack.callback(os.close, os.dup(descriptor.fileno()))
        looking = stack.enter_context(contextlib.closing(member.open_page()))
        staying = enter()
        member.leave(bool)
        staying.leave(bool)
        assert not looking.sees_members() and not (path / "shared").exists()


def test_a_member_that_stops_after_it_gave_up_its_slot_keeps_nobody_out(enter, path, monkeypatch):
    monkeypatch.setattr(folder, "STOPPED_S", folder.CLOSE_PAUSE_S)
    member, last = enter(), enter(helper=True)

    def meanwhile():
        last.leave(bool)
        assert not (path / "shared").exists()
        enter().leave(bool)
        nokv.open(path).close()

    member.leave(meanwhile)
    assert (path / "CURRENT").exists()


def test_the_last_member_removes_the_folder_if_the_helper_dies(enter, path, monkeypatch):
    monkeypatch.setattr(folder, "STOPPED_S", folder.CLOSE_PAUSE_S)
    member, dying = enter(), enter(helper=True)
    member.leave(lambda: (dying._unlock(), dying.page.descriptor.close()))
    assert not (path / "shared").exists()


def test_a_helper_stays_for_a_member_that_joins_while_the_last_one_leaves(enter, monkeypatch):
    """The leaving member sees the new one and does not wait, so it looks as if it had been killed."""
    first, waiter, joined = enter(), enter(helper=True), []
    monkeypatch.setattr(os, "_exit", lambda _: pytest.fail("the helper has exited without a close"))
    descriptor, closing = waiter.page.descriptor, first.open_page()

    class Seen:
        is_marked, sees_members = descriptor.is_marked, descriptor.sees_members

        def outlive_members(self):
            if joined:
                closing.mark(CLOSING_BYTE)
                joined[0].page.descriptor.close()
            else:
                first.page.descriptor.close()
                joined.append(enter())

    helper.outlive_members(waiter, Seen())
    assert not descriptor.sees_members()


@pytest.mark.parametrize("name", [".", "LOCK"])
def test_an_open_waits_for_all_locks_of_a_dying_process(enter, path, monkeypatch, name):
    """The kernel releases the locks of a process one after the other."""
    enter().leave(bool)
    nokv.open(path).close()
    dying = enter()
    lock = Descriptor(dying.directory.fd, name, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_SH)
    dying._unlock()
    dying.page.descriptor.close()
    monkeypatch.setattr(refusals, "sleep", lambda _: lock.close())
    nokv.open(path).close()


@pytest.mark.e2e
def test_the_last_close_continues_a_stopped_helper(join, path, monkeypatch):
    monkeypatch.setattr(folder, "STOPPED_S", 0.01)
    db = join(helper=True)
    pid = db.stats()["shared"]["holder_pid"]
    with db._page:  # so that the helper does not stop while it has this lock
        os.kill(pid, signal.SIGSTOP)
        until(lambda: state_of(pid) == "T")
    db.close()
    assert not (path / "shared").exists()


@pytest.mark.e2e
def test_a_slow_start_of_a_helper_is_announced_until_it_ends(join, tmp_path, monkeypatch):
    """Otherwise every waiting member starts a helper of its own, and they slow each other down."""
    first = join()
    os.mkfifo(tmp_path / "go")
    slow = launch.PROGRAM.replace("from nokv", f"open({str(tmp_path / 'go')!r}).read(); from nokv")
    monkeypatch.setattr(launch, "PROGRAM", slow)
    db = join(helper=True)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(db._member._start_helper)
        try:
            since = until(lambda: first._page[Word.STARTING])
            until(lambda: first._page[Word.STARTING] > since)
        finally:
            (tmp_path / "go").write_text("")
        starting.result()
    assert not first._page[Word.STARTING]


@pytest.mark.e2e
def test_a_fork_waits_while_a_helper_is_spawned(join, monkeypatch):
    """The child would inherit the pipes whose end tells the member that the helper has started, or has died."""
    popen, free = subprocess.Popen, []

    def spawn(*arguments, **options):
        probe = threading.Thread(target=lambda: free.append(launch._spawning.acquire(blocking=False)))
        probe.start()
        probe.join()
        return popen(*arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", spawn)
    join(helper=True).flush()
    assert free == [False]


def test_an_open_waits_for_a_slot_that_is_about_to_be_freed(start, path, monkeypatch):
    """The member stands for the child of a killed one, which keeps its parent's locks for a moment."""
    member = start(helper=False)
    member.run("db[b'a'] = b'1'")
    monkeypatch.setattr(
        "nokv.engine.directory.lock_owner.sleep", lambda _: member.process.poll() is None and member.kill()
    )
    with nokv.open(path) as db:
        assert dict(db) == {b"a": b"1"}


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_a_quiet_time_keeps_the_helper_and_the_log(join):
    db = join(helper=True)
    db.put(b"large", bytes(300_000))
    pid, position = db.stats()["shared"]["holder_pid"], db.sequence
    db.put(b"missed", b"1")
    time.sleep(9)  # the pause is the subject: the helper of release 0.5.0 ended after six seconds
    with db.watch(after=position) as changes:
        assert changes.poll().key == b"missed"
    assert db.stats()["shared"]["holder_pid"] == pid


PRUNED = """
import os, shutil, sys
sys.path.insert(0, os.path.abspath("release"))
import nokv
with nokv.open("data", shared=True, write_buffer_bytes=1 << 20) as db:
    if sys.argv[1] == "helper":
        db._member.provide_maintainer()
    shutil.rmtree("release")
    for number in range(100):
        db.put(b"%d" % number, os.urandom(50_000))
"""


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.parametrize("before", ["helper", "no helper"])
def test_writes_go_on_after_the_installation_is_removed(path, tmp_path, before):
    shutil.copytree(nokv.__path__[0], tmp_path / "release" / "nokv", copy_function=os.symlink)
    command = [sys.executable, "-I", "-S", "-c", PRUNED, before]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert ("the log grows" in done.stderr) == (before == "no helper")
    with nokv.open(path) as db:
        assert len(db) == 100
