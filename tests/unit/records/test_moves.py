"""Declarations and their rows survive backups, checkpoints, and the steps of a promotion that need no cluster."""

from dataclasses import replace
from pathlib import Path

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.admin.promotion.families import rename_family
from nokv.admin.promotion.init import init
from nokv.admin.promotion.plan import plan
from nokv.admin.promotion.rollback import rollback
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup import chain
from nokv.backup.chain import Entry, encode_changes
from nokv.backup.create import create_from_database
from nokv.backup.restore import restore
from nokv.cluster.keyspace import family_prefix
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.files import OsFiles
from tests.e2e.helpers.commands import ok
from tests.support.archives import extract
from tests.support.declared import PEOPLE, Person, assert_carried, assert_sound, declare_people, fill, person
from tests.support.following import following, hurry, restored_directory


@pytest.fixture
def data(memory_path):
    with nokv.open(memory_path / "data") as db:
        fill(db)
    return str(memory_path / "data")


def assert_carried_to(path, family="people"):
    with nokv.open(path, create=False) as db:
        assert RECORDS_FAMILY not in db.families()
        assert_carried(db, family)


def test_a_checkpoint_and_a_backup(memory_path):
    with nokv.open(memory_path / "data") as db:
        create_from_database(db, memory_path / "backups")
        fill(db)
        db.checkpoint(memory_path / "checkpoint")
        backup = create_from_database(db, memory_path / "backups").backup
    assert backup.keys == PEOPLE - 1
    restore(memory_path / "backups", memory_path / "restored")
    assert_carried_to(memory_path / "restored")
    assert_carried_to(memory_path / "checkpoint")


@pytest.mark.parametrize("is_in_base", [False, True])
def test_a_follower_restores_each_state(memory_path, monkeypatch, is_in_base):
    hurry(monkeypatch)
    place = memory_path / "backups"
    with nokv.open(memory_path / "data") as db:
        if is_in_base:
            declare_people(db)
        with following(db.path, place) as follower:
            fill(db)
            filled = follower.moment()
            db.drop_family("people")
            declare_people(db).put(7, person(7))
            follower.catch_up()
    with restored_directory(place, filled) as path:
        assert_carried_to(path)
    with restored_directory(place) as path, nokv.open(path) as db:
        assert_sound(db)
        assert list(declare_people(db).index("name").scan(values=False)) == [7]


def test_changes_with_declarations_have_a_version_that_the_previous_release_refuses():
    """A follower of a cluster may continue a chain whose base that release has made, and can restore."""
    objects = [encode_changes("path", 1, 2, [Entry(1, {name: 16})]) for name in ("people", RECORDS_FAMILY)]
    assert [data[chain._PREFIX.size] for data in objects] == [1, 2]


def test_a_seed_is_collapsed_and_rolled_back(data, memory_path):
    assert plan(data).families == ["people"]
    init(data)
    ok("migrate", "collapse", "--db", data, "--workdir", memory_path / "collapsed")
    assert_carried_to(memory_path / "collapsed")
    rollback(data)
    assert_carried_to(data)


def test_neither_a_declared_family_nor_the_hidden_one_is_left_behind(data):
    with pytest.raises(nokv.PreconditionFailed, match="cannot be left behind"):
        init(data, leave_behind=["people"])
    assert "has no effect" in plan(data, leave_behind=[RECORDS_FAMILY]).warnings[0]


def test_a_declaration_is_renamed_with_its_family(data):
    assert rename_family(data, "people", "folks") == PEOPLE - 1
    assert_carried_to(data, "folks")
    with nokv.open(data) as db:
        assert not any(b"people" in key for key in db.family(RECORDS_FAMILY).scan(values=False))


def test_a_store_with_a_part_of_the_keys_is_collapsed_with_new_indexes(data, memory_path):
    with nokv.open(data) as db:
        tenth = family_prefix(db.family("people").id) + encode_int(10)
    init(data)
    write_mode(data, ModeRecord(CLUSTER, 1, 1, 101), OsFiles())
    with nokv.open(data, mode=CLUSTER, wal_retainers=("raft",)) as db, (meta := LocalMeta(db)).durably() as batch:
        meta.put_region(batch, replace(meta.all_regions()[0], end_key=tenth))
    ok("migrate", "collapse", "--db", data, "--workdir", memory_path / "part", "--partial")
    with nokv.open(memory_path / "part") as db:
        assert_sound(db)
        assert declare_people(db).index("name").count() == 9


def test_stored_samples_of_the_first_format(memory_path):
    """The directory has rows in its log, and the repository a follower's changes. Both must stay readable."""
    extract(Path(__file__).parents[2] / "data/backup/declarations1.tar.xz", memory_path)
    restore(memory_path / "backups", memory_path / "restored")
    for name in ("data", "restored"):
        for family in ("people", "later"):
            assert_carried_to(memory_path / name, family)
        with nokv.open(memory_path / name) as db:  # An upgrade was interrupted after its first record.
            upgrade = {2: lambda fields: {**fields, "name": fields["name"] + "!"}}
            people = db.declare("upgraded", key="id", value=Person, version=2, upgrade=upgrade)
            assert [each.name for each in people.values()] == [f"person {number}!" for number in range(1, PEOPLE)]
            assert_sound(db, "upgraded")
