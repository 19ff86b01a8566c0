"""Data that is in the page cache but never reached the disk.

The next open sees such data, so a later power loss must not lose it.
"""

import pytest

import nokv
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.raft.types import Entry, EntryKind, HardState
from nokv.engine.wal import Wal
from tests.counts import count
from tests.crash.forgetful import ForgetfulFiles
from tests.crash.workload import OPERATIONS, OPTIONS, carry_out
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles


def opened(files: CrashFiles, durability: str = "process") -> nokv.DB:
    return nokv.open("db", files=files, executor=StepExecutor(inline=True), durability=durability, **OPTIONS)


def every(db: nokv.DB) -> dict[str, dict[bytes, bytes]]:
    return {name: dict(db.family(name).scan()) for name in db.families()}


def check_power_loss(files: ForgetfulFiles, shown: dict[str, dict[bytes, bytes]], where: str) -> None:
    for mode in ("drop", "names", "random"):
        with opened(files.crash_clone(mode)) as after:
            assert every(after) == shown, f"{where}, {mode}"
            assert not after.verify().damaged


@pytest.mark.parametrize("how", ["closed", "killed", "nobody was watching"])
@pytest.mark.parametrize("durability", ["process", "interval", "sync"])
def test_after_a_failed_sync_the_next_open_rewrites_the_data(how: str, durability: str) -> None:
    files = ForgetfulFiles()
    db = opened(files)
    db.put(b"a", b"1", sync=True)
    for number in range(30):
        db.put(b"k%02d" % number, b"x" * 100)
    if how == "nobody was watching":
        files.forget()
    else:
        files.refuse()
        with pytest.raises(nokv.ReadOnly, match="sync failed"):
            db.sync()
    if how == "closed":
        db.close()
    files.restart()
    again = opened(files, durability)
    shown = every(again)
    assert len(shown["plain"]) == 31
    if durability != "sync":
        again.put(b"last", b"1", sync=True)
        shown["plain"][b"last"] = b"1"
    check_power_loss(files, shown, how)


@pytest.mark.parametrize("durability", ["process", "sync"])
def test_on_a_full_disk_the_same_files_are_written_again(durability: str) -> None:
    files = ForgetfulFiles()
    db = opened(files)
    db.family("other", create=True)
    for number in range(5):
        db.put(b"k%02d" % number, b"x" * 100)
    files.refuse(times=9)
    with pytest.raises(nokv.ReadOnly):
        db.family("late", create=True)
    db.close()
    files.restart()
    files.refuse(times=0)
    files.full = True
    again = opened(files, durability)
    again.family("late").put(b"last", b"1", sync=True)
    shown = every(again)
    assert (len(shown["plain"]), shown["late"]) == (5, {b"last": b"1"})
    again.put(b"more", b"1", sync=True)
    shown["plain"][b"more"] = b"1"
    check_power_loss(files, shown, "full")


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.timeout(3000)
def test_every_sync_fails_in_its_turn_and_the_next_open_is_believed() -> None:
    """The workload writes tables, value files, manifests and log segments. Each kind gets a failed sync."""
    whole = ForgetfulFiles()
    db = opened(whole)
    for number in range(OPERATIONS):
        carry_out(db, number)
    db.close()
    step = max(1, whole.syncs // count(150, 1000, 100_000))
    kinds = set()
    for at in range(1, whole.syncs + 1, step):
        files = ForgetfulFiles(seed=at)
        files.refuse(at)
        try:
            db = opened(files)
            for number in range(OPERATIONS):
                carry_out(db, number)
            db.close()
        except nokv.NoKVError, OSError:
            if at % 2:
                try:
                    db.close()
                except nokv.NoKVError:
                    pass
        assert files.refused
        kinds.add(files.refused[0].rpartition("/")[2][:3] if "MANIFEST" in files.refused[0] else files.refused[0][-4:])
        files.restart()
        with_sync = at % 3 == 0
        again = opened(files, "sync" if with_sync else "process")
        shown = every(again)
        if not with_sync:
            again.put(b"last", b"1", sync=True)
            shown["plain"][b"last"] = b"1"
        check_power_loss(files, shown, f"sync {at} of {files.refused}")
    assert kinds >= {"MAN", ".wal", ".sst", ".val"}


def test_a_family_whose_name_did_not_reach_the_disk() -> None:
    files = ForgetfulFiles()
    db = opened(files)
    db.put(b"a", b"1", sync=True)
    files.refuse()
    with pytest.raises(nokv.ReadOnly):
        db.family("late", create=True)
    db.close()
    files.restart()
    again = opened(files)
    again.family("late", create=True).put(b"b", b"2", sync=True)
    check_power_loss(files, every(again), "a new family")


def test_the_raft_log_is_rewritten() -> None:
    """A vote or an entry that is read after a failed sync may be acknowledged to others, so it must be durable."""
    files = ForgetfulFiles()
    wal = Wal(files, "wal", 4096, ("raft",))
    log = RaftLog.open(wal)
    log.save([(1, HardState(1, 1, 0), [Entry(1, 1, EntryKind.NORMAL, b"a")], None)], sync=True)
    files.refuse()
    with pytest.raises(nokv.ReadOnly):
        log.save(
            [(1, HardState(2, 3, 1), [Entry(2, n, EntryKind.NORMAL, b"b" * 99) for n in range(2, 9)], None)], sync=True
        )
    wal.close()
    for _ in range(2):  # the second time it is a clean log
        found = RaftLog.open(Wal(files, "wal", 4096, ("raft",))).group(1)
        assert (found.hard_state, found.last_index()) == (HardState(2, 3, 1), 8)
        for mode in ("drop", "random"):
            after = RaftLog.open(Wal(files.crash_clone(mode), "wal", 4096, ("raft",))).group(1)
            assert (after.hard_state, after.last_index()) == (HardState(2, 3, 1), 8)
