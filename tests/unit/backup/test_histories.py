"""Which history a restore takes, and which ones a prune keeps."""

import contextlib
import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.admin.promotion.rollback import rollback
from nokv.backup.catalog import freshness, read_catalog
from nokv.backup.chain import end_of_ms
from nokv.backup.create import create_from_open_directory
from nokv.backup.prune import prune
from nokv.backup.repository import open_storage
from nokv.backup.restore import restore
from nokv.backup.times import parse_timestamp
from nokv.engine.directory.history import read_identity
from nokv.env.files import OsFiles
from tests.e2e.helpers.commands import call, ok
from tests.support.archives import extract
from tests.support.fakes.clock import FakeClock
from tests.support.following import following, hurry, restored
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, *values, shared=False):
    with nokv.open(path, shared=shared) as db:
        for value in values:
            db.put(b"key", value)


def back_up(path):
    """Return the backup, and the warnings."""
    lines = []
    return create_from_open_directory(path, "place", source="shop", say=lines.append).backup, " ".join(lines)


def newest(at=None, **options):
    return {key: value for key, value, _ in restored("place", at, **options)["plain"]}.get(b"key")


def assert_rivals(**values):
    """Check that a restore refuses, that it names both, and that a prune keeps both."""
    prune("place", keep_last=1)
    with pytest.raises(nokv.PreconditionFailed, match="last write") as refusal:
        newest()
    backups = read_catalog(open_storage("place")).backups
    ids = {Path(one.history.location).name: one.history_id for one in backups}
    assert {name: newest(history=ids[name]) for name in values} == values
    assert all(ids[name] in str(refusal.value) for name in values) and "shop" in freshness("place").rivals
    return ids


@pytest.fixture
def failed_over():
    write("a", b"old")
    back_up("a")
    restore("place", "b")
    write("b", b"live")
    assert back_up("b")[1] == ""


@pytest.mark.parametrize("is_pruned", [False, True])
def test_a_stale_machine_is_not_the_newest(failed_over, is_pruned):
    if is_pruned:
        assert len(prune("place", keep_last=1).kept) == 1
    assert "this database is stale" in back_up("a")[1]
    assert newest() == newest(parse_timestamp("2100-01-01")) == b"live"
    assert len(prune("place", keep_last=1).kept) == 1 and newest() == b"live"


def test_two_histories_that_have_gone_on(failed_over):
    first = read_catalog(open_storage("place")).backups[0]
    write("a", b"stale")
    assert "has gone on too" in back_up("a")[1]
    assert newest(parse_timestamp(str(first.created_ms))) == b"old"  # They agree about earlier times.
    ids = assert_rivals(a=b"stale", b=b"live")
    listed = json.loads(ok("backup", "list", "place", "--json"))["histories"]
    assert {row["id"]: row["state"] for row in listed} == dict.fromkeys(ids.values(), "rival")
    assert f"restore of {ids['a']}" in ok("backup", "list", "place")
    assert call("backup", "restore", "place", "--workdir", "c", "--if-missing").returncode == 4
    with pytest.raises(nokv.UsageError, match="excludes"):
        restore("place", "c", first.id, history=ids["b"])
    status = "status", "--db", "b", "--backups", "place", "--check"
    assert (unhealthy := call(*status)).returncode == 1 and ids["a"] in unhealthy.stdout
    ok("backup", "prune", "place", "--history", ids["a"])
    ok(*status)
    assert newest() == b"live"


def test_a_database_that_was_restored_from_one_rival_settles_the_choice(failed_over):
    write("a", b"stale")
    back_up("a")
    ok("backup", "restore", "place", "--workdir", "c", "--history", assert_rivals(a=b"stale", b=b"live")["b"])
    write("c", b"chosen")
    assert back_up("c")[1] == "" and newest() == b"chosen"


def test_a_drill_does_not_replace_production():
    write("a", b"1")
    back_up("a")
    restore("place", "drill")
    write("a", b"2")
    back_up("a")
    assert "stale" in back_up("drill")[1] and newest() == b"2"
    write("drill", b"trial")
    back_up("drill")
    assert_rivals(a=b"2", drill=b"trial")


def test_a_restore_of_an_earlier_state_goes_on_and_keeps_what_it_has_left_behind():
    write("a", b"good")
    good, _ = back_up("a")
    write("a", b"mistake")
    back_up("a")
    restore("place", "b", good.id)
    write("b", b"repaired")
    back_up("b")
    prune("place", keep_last=1)
    lines = []
    restore("place", "c", say=lines.append)
    assert newest() == b"repaired" and newest(history=good.history_id) == b"mistake"
    assert not lines  # Whoever has undone the mistake knows of it.


def test_a_new_database_under_the_same_name_hides_nothing():
    write("a", b"1", b"2")
    back_up("a")
    write("b")
    assert "stale" in back_up("b")[1] and newest() == b"2"
    write("b", b"3", b"4", b"5")
    back_up("b")
    assert_rivals(a=b"2", b=b"5")


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
def test_a_directory_that_is_moved_by_hand_goes_on(shared):
    write("a", b"1", shared=shared)
    first, _ = back_up("a")
    write("a", b"not stored yet", shared=shared)
    shutil.copytree("a", "b")
    write("b", b"2", shared=shared)
    second, said = back_up("b")
    assert (second.history_id, said, newest()) == (first.history_id, "", b"2")
    assert prune("place", keep_last=1).kept == [second.id]
    assert "stale" in back_up("a")[1] and newest() == b"2"
    write("a", b"3", shared=shared)
    back_up("a")
    assert_rivals(a=b"3", b=b"2")


def test_a_checkpoint_continues_its_directory():
    write("a", b"1")
    first, _ = back_up("a")
    with nokv.open("a") as db:
        db.put(b"key", b"2")
        db.checkpoint("b")
    assert back_up("b")[0].history_id == first.history_id and newest() == b"2"


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("writes", [[b"original"], [b"first", b"second", b"original"]])
def test_copies_that_have_parted_are_rivals(writes, order, shared):
    write("a", b"1", shared=shared)
    back_up("a")
    shutil.copytree("a", "b")
    write("a", *writes, shared=shared)
    write("b", b"copy", shared=shared)
    assert "has gone on too" in [back_up(name)[1] for name in order][-1]
    assert_rivals(a=b"original", b=b"copy")


def test_older_files_in_the_same_place_are_stale_until_they_are_written():
    write("a", b"1")
    shutil.copytree("a", "older")
    write("a", b"2", b"stored")
    first, _ = back_up("a")
    shutil.rmtree("a")
    shutil.copytree("older", "a")
    assert "stale" in back_up("a")[1] and newest() == b"stored"
    write("a", b"goes on")
    assert "has gone on too" in back_up("a")[1]
    prune("place", history=first.history_id)
    assert newest() == b"goes on" and not back_up("a")[1]


def test_the_times_after_two_copies_have_parted_are_ambiguous():
    write("a", b"1")
    first, _ = back_up("a")
    shutil.copytree("a", "b")
    write("b", b"staging")
    staging, _ = back_up("b")
    write("a", b"production")
    production, _ = back_up("a")
    assert newest(end_of_ms(first.data_ms)) == b"1"
    with pytest.raises(nokv.PreconditionFailed, match="several databases"):
        newest(end_of_ms(staging.data_ms))
    assert prune("place", history=staging.history_id).kept == [first.id, production.id]
    assert newest(end_of_ms(staging.data_ms)) == b"1" and newest() == b"production"


def test_giving_up_a_history_keeps_the_past_of_its_successor(monkeypatch):
    hurry(monkeypatch)
    with nokv.open("a") as db, following("a", "place", source="shop") as follower:
        db.put(b"key", b"past")
        past = follower.moment()
    restore("place", "b")
    write("b", b"live")
    live, _ = back_up("b")
    write("a", b"stale")
    stale, _ = back_up("a")
    assert "kept 1 backup of that history" in ok("backup", "prune", "place", "--history", stale.history_id)
    assert (newest(past), newest(), freshness("place").rivals) == (b"past", b"live", {})
    assert "stale" in back_up("a")[1] and newest() == b"live"
    write("a", b"again")  # A database that goes on counts again.
    back_up("a")
    assert assert_rivals(a=b"again", b=b"live")["b"] == live.history_id


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("ending", ["closed", "killed"])
def test_the_unstored_writes_of_a_lost_machine_are_stale(ending, shared):
    write("a", b"stored")
    back_up("a")
    program = f"import nokv, os; db = nokv.open('a', shared={shared}); db.put(b'key', b'last second', sync=True)\n"
    subprocess.run(
        [sys.executable, "-c", program + ("db.close()" if ending == "closed" else "os._exit(0)")], check=True
    )
    lost_ms = next_ms()
    restore("place", "b")
    write("b", b"live")
    back_up("b")
    write("a", shared=shared)  # Its program starts, and writes nothing.
    stale, said = back_up("a")
    lines = []
    restore("place", "c", say=lines.append)
    assert "this database is stale" in said and newest() == b"live" and stale.history_id in lines[0]
    listed = json.loads(ok("backup", "list", "place", "--json"))["histories"]
    assert {row["state"]: row["last_write_ms"] > lost_ms for row in listed} == {"outdated": False, "current": True}
    prune("place", keep_last=1)
    assert newest(history=stale.history_id) == b"last second"


def next_ms():
    """Wait until the clock is past the times of the files that have been written, and return it."""
    later_ms = time.time_ns() // 10**6 + 2
    return until(lambda: (now_ms := time.time_ns() // 10**6) > later_ms and now_ms)


@pytest.mark.parametrize("shared", [False, True])
def test_production_that_stays_open_is_not_stale_after_a_drill(shared):
    with nokv.open("a", shared=shared, durability="process") as db:
        db.put(b"key", b"1")
        back_up("a")
        restore("place", "drill")
        write("drill", b"trial")
        back_up("drill")
        db.put(b"key", b"2")
        back_up("a")
    assert_rivals(a=b"2", drill=b"trial")


def test_production_whose_clock_is_behind_is_not_stale_after_a_drill(monkeypatch):
    real_time_ns = time.time_ns

    def on_production(value):
        with monkeypatch.context() as patch:
            patch.setattr("time.time_ns", lambda: real_time_ns() - 7200 * 10**9)
            with nokv.open("a", clock=FakeClock(time_ms=time.time_ns() // 10**6 + 5), durability="process") as db:
                db.put(b"key", value)
            back_up("a")

    on_production(b"1")
    restore("place", "drill")
    write("drill", b"trial")
    back_up("drill")
    on_production(b"2")
    assert_rivals(a=b"2", drill=b"trial")


@pytest.mark.parametrize("loss", ["forgotten", "unrecorded"])
def test_without_records_only_the_same_directory_goes_on(monkeypatch, loss):
    monkeypatch.setattr("nokv.engine.directory.ancestry.STRETCHES_MAX", 4)
    write("a", b"1")
    first, _ = back_up("a")
    shutil.copytree("a", "b")
    for name in "ba":
        for _ in range(6 if loss == "forgotten" else 1):
            write(name, name.encode())
        if loss == "unrecorded":
            Path(name, "NOKV-ANCESTRY").unlink()
    assert back_up("a")[0].history_id == first.history_id
    write("b", b"b")
    assert "has gone on too" in back_up("b")[1]
    assert_rivals(a=b"a", b=b"b")


def test_a_container_keeps_its_default_source_under_new_host_names(monkeypatch):
    for number in range(4):
        monkeypatch.setattr("socket.gethostname", lambda number=number: f"container-{number}")
        if number == 2:  # Its volume is lost.
            shutil.rmtree("data")
            restore("place", "data")
        write("data", b"%d" % number)
        create_from_open_directory("data", "place")
        assert newest() == b"%d" % number
    assert len(prune("place", keep_last=1).kept) == 1
    shutil.copytree("data", "staging")
    assert create_from_open_directory("staging", "place").backup.name.endswith("/staging")


@pytest.mark.sample(1)
@pytest.mark.parametrize("origin", ["copy", "image", "restore"])
def test_another_machine_with_the_same_path_has_its_own_default_source(monkeypatch, origin):
    def work_on(host, name=None):
        monkeypatch.setattr("socket.gethostname", lambda: name or host)
        Path(host).rename("data")
        write("data", host.encode())
        backup = create_from_open_directory("data", "place").backup
        Path("data").rename(host)
        return backup.name.partition(":")[0]

    if origin == "image":
        monkeypatch.setattr("nokv.env.files.OsFiles.identity", with_one_inode(OsFiles.identity))
    write("production")
    work_on("production")
    restore("place", "staging") if origin == "restore" else shutil.copytree("production", "staging")
    if origin != "copy":  # These look like a container that has restarted, until the original goes on.
        work_on("production")
    assert work_on("staging") == "staging"
    assert work_on("production") == "production"
    assert work_on("staging", name="renamed") == "staging"
    prune("place", keep_last=1)
    assert {one.name: newest(source=one.name) for one in read_catalog(open_storage("place")).backups} == {
        f"{host}:{Path('data').resolve()}": host.encode() for host in ("production", "staging")
    }


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("has_same_path", [False, True])
def test_a_stale_machine_that_was_repaired_is_not_the_newest(has_same_path, is_restored, is_pruned):
    write("a", b"old")
    back_up("a")
    Path("a").rename("away")
    live = "a" if has_same_path else "b"
    if is_restored:
        restore("place", live)
    else:
        shutil.copytree("away", live)
    write(live, b"live")
    good, _ = back_up(live)
    if is_pruned:
        prune("place", keep_last=1)
    Path(live).rename("live")
    Path("away").rename("a")
    Path("a/CURRENT").unlink()
    nokv.repair("a")
    assert "warning" in back_up("a")[1]
    assert good.id in prune("place", keep_last=1).kept
    if not is_pruned:
        assert newest() == b"live"


def test_the_repair_of_a_copy_does_not_replace_production():
    write("a", b"1")
    shutil.copytree("a", "drill")
    write("a", b"2")
    good, _ = back_up("a")
    Path("drill/CURRENT").unlink()
    nokv.repair("drill")
    assert "stale" in back_up("drill")[1]
    assert good.id in prune("place", keep_last=1).kept and newest() == b"2"


@pytest.mark.parametrize("is_followed", [False, True])
def test_an_image_of_a_running_machine_has_its_own_history(monkeypatch, is_followed):
    """The image has the same inode and the same location, and both are stored before either has a new write."""
    hurry(monkeypatch)
    monkeypatch.setattr("nokv.env.files.OsFiles.identity", with_one_inode(OsFiles.identity))
    monkeypatch.setattr("nokv.engine.directory.history.location_of", lambda _: "host:/data")
    with contextlib.ExitStack() as stack:
        original = stack.enter_context(nokv.open("a"))
        original.put(b"key", b"1", sync=True)
        shutil.copytree("a", "b")
        image = stack.enter_context(nokv.open("b"))
        for name in "ab":
            stack.enter_context(following(name, "place", source="shop")) if is_followed else back_up(name)
        original.put(b"key", b"original")
        image.put_many([(b"key", b"test"), (b"key", b"image")])
        if not is_followed:
            back_up("a"), back_up("b")
    prune("place", keep_last=1)
    with pytest.raises(nokv.PreconditionFailed, match="several databases"):
        newest()
    rivals = [row["id"] for row in json.loads(ok("backup", "list", "place", "--json"))["histories"]]
    assert [newest(history=one) for one in rivals] == [b"original", b"image"]
    prune("place", history=rivals[1])
    assert newest() == b"original"


def with_one_inode(identity):
    return lambda files, path: (0, 7, 0, 0, 0) if path.endswith("/wal") else identity(files, path)


@pytest.mark.parametrize("reason", ["rollback", "repair"])
def test_a_rollback_and_a_repair_begin_a_history(reason):
    write("a", b"1")
    first, _ = back_up("a")
    if reason == "rollback":
        init("a")
        rollback("a")
    else:
        Path("a/CURRENT").unlink()
        nokv.repair("a")
    write("a", b"2")
    second, said = back_up("a")
    assert [(fork.reason, fork.parent) for fork in second.history.forks] == [(reason, first.history_id)]
    assert not said and newest() == b"2"


def test_the_id_of_a_database_outlasts_its_manifests_and_goes_with_it():
    def database(path):
        return read_identity(OsFiles(), path, 0).database

    write("a", b"1")
    first = database("a")
    with nokv.open("a") as db:
        db.compact()
        db.checkpoint("checkpoint")
    back_up("a")
    restore("place", "b")
    assert 0 != first == database("a") == database("checkpoint") != database("b")
    assert nokv.destroy("b") == ()


def test_the_times_of_a_stale_follower_do_not_count(failed_over, monkeypatch):
    hurry(monkeypatch)
    with following("b", "place", source="shop") as live, following("a", "place", source="shop") as stale:
        stale.said("this database is stale")
        moment = live.moment()
        stale.moment()
    assert newest(moment) == newest() == b"live"


def test_a_backup_with_a_clock_behind_is_not_taken_for_a_later_time(monkeypatch):
    now_ns = time.time_ns()
    for value, hours in ((b"ten", 10), (b"twelve", 12), (b"after twelve", 9)):
        monkeypatch.setattr("time.time_ns", lambda hours=hours: now_ns + hours * 3600 * 10**9)
        write("a", value)
        back_up("a")
    assert newest(parse_timestamp(str(now_ns + 11 * 3600 * 10**9))) == b"ten" and newest() == b"after twelve"


def test_if_missing_with_other_sources_only():
    write("a", b"1")
    back_up("a")
    assert "no backup of other" in ok(
        "backup", "restore", "place", "--workdir", "b", "--if-missing", "--source", "other"
    )
    next(Path("place").glob("*/BACKUP.json")).unlink()
    assert call("backup", "restore", "place", "--workdir", "b", "--if-missing", "--source", "shop").returncode == 6


@pytest.mark.parametrize(
    "text",
    [
        "Mon 02 Mar 2026 02:30:00 PM UTC",
        "Mon, 2 Mar 2026 20:00:00 IST",
        "2026-03-02 02:30 PM",
        "Mar 2 2026 2:30",
        "2026-03-02 02:30:00.000000 PM UTC",
        "2026-03-02+01:00",
    ],
)
def test_no_word_of_a_time_is_dropped(text):
    with pytest.raises(nokv.UsageError, match="is not a time"):
        parse_timestamp(text)


@pytest.mark.long(ci=True)
def test_the_stored_sample_of_format_4():
    """Directory `a` was backed up, and restored as `b`. Both have gone on, and only `b` was followed."""
    extract(Path(__file__).parents[2] / "data/backup/histories1.tar.xz", Path.cwd())
    (branch,) = read_identity(OsFiles(), "b", 0).branches
    assert (branch.reason, branch.position, branch.database) == (
        "restore",
        1,
        read_identity(OsFiles(), "a", 0).database,
    )
    assert assert_rivals(a=b"stale", b=b"live")["a"] == branch.parent
