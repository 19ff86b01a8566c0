"""Which history a restore takes, and which ones a prune keeps."""

import json
import shutil
import time
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.admin.promotion.rollback import rollback
from nokv.backup.catalog import freshness, read_catalog
from nokv.backup.create import create_from_open_directory
from nokv.backup.prune import prune
from nokv.backup.repository import open_storage
from nokv.backup.restore import restore
from nokv.backup.times import parse_timestamp
from nokv.engine.directory.history import read_identity
from nokv.env.files import OsFiles
from tests.e2e.helpers.commands import call, ok
from tests.support.archives import extract
from tests.support.following import following, hurry, restored


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, *values):
    with nokv.open(path) as db:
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
    assert newest() == b"repaired" and newest(history=good.history_id) == b"mistake" and "left behind" in lines[0]


def test_a_new_database_under_the_same_name_hides_nothing():
    write("a", b"1", b"2")
    back_up("a")
    write("b")
    assert "stale" in back_up("b")[1] and newest() == b"2"
    write("b", b"3", b"4", b"5")
    back_up("b")
    assert_rivals(a=b"2", b=b"5")


def test_a_directory_that_is_moved_by_hand_goes_on():
    write("a", b"1")
    first, _ = back_up("a")
    shutil.copytree("a", "b")
    write("b", b"2")
    assert back_up("b")[1] == "" and newest() == b"2"
    assert "stale" in back_up("a")[1] and newest() == b"2"
    prune("place", keep_last=1)
    assert newest(history=first.history_id) == b"1"  # Nothing proves that the copy has had all its writes.
    write("a", b"3")
    back_up("a")
    assert_rivals(a=b"3", b=b"2")


@pytest.mark.parametrize("writes", [[b"original"], [b"first", b"second", b"original"]])
def test_copies_that_have_parted_are_both_kept(writes):
    write("a", b"1")
    shutil.copytree("a", "b")
    write("a", *writes)
    write("b", b"copy")
    ids = [back_up(name)[0].history_id for name in "ab"]
    prune("place", keep_last=1)
    assert [newest(history=one) for one in ids] == [b"original", b"copy"]
    if len(writes) == 1:
        assert_rivals(a=b"original", b=b"copy")
    else:
        assert newest() == b"original"


def test_a_directory_that_has_lost_writes_goes_on_without_an_option():
    write("a", b"1")
    shutil.copytree("a", "older")
    write("a", b"2", b"lost")
    first, _ = back_up("a")
    shutil.rmtree("a")
    shutil.copytree("older", "a")
    second, said = back_up("a")
    assert (second.history.forks[-1].parent, second.history.forks[-1].position) == (first.history_id, 1)
    assert f"lacks writes of history {first.history_id}" in said
    assert not back_up("a")[1]

    # A stale machine with the same name and path looks the same, so the lost writes stay within reach.
    prune("place", keep_last=1)
    lines = []
    restore("place", "c", say=lines.append)
    assert newest() == b"1" and newest(history=first.history_id) == b"lost" and "left behind" in lines[0]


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


@pytest.mark.parametrize(
    ("host", "path", "minutes", "expected"),
    [("clone", "a", 60, b"3"), ("production", "snapshot", 0, b"3"), ("next-container", "a", 0, b"1")],
)
def test_an_image_of_the_disk_is_told_from_a_power_cut(monkeypatch, host, path, minutes, expected):
    """The older state has the same inode as the newer one in each case."""
    monkeypatch.setattr("nokv.env.files.OsFiles.identity", with_one_inode(OsFiles.identity))
    monkeypatch.setattr("socket.gethostname", lambda: "production")
    write("a", b"1")
    shutil.copytree("a", "image")
    write("a", b"2")
    back_up("a")
    real_time_ns = time.time_ns
    monkeypatch.setattr("time.time_ns", lambda: real_time_ns() + minutes * 60 * 10**9)
    write("a", b"3")
    good, _ = back_up("a")

    Path("a").rename("live")
    Path("image").rename(path)
    monkeypatch.setattr("socket.gethostname", lambda: host)
    back_up(path)
    assert newest() == expected
    if expected == b"3":
        shutil.rmtree(path)
        Path("live").rename("a")
        monkeypatch.setattr("socket.gethostname", lambda: "production")
        write("a", b"4")
        backup, said = back_up("a")
        assert (backup.history_id, said, newest()) == (good.history_id, "", b"4")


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
