"""Declarations and their rows survive backups, checkpoints, and the steps of a promotion that need no cluster."""

import pytest

import nokv
from nokv.admin.promotion.families import rename_family
from nokv.admin.promotion.init import init
from nokv.admin.promotion.plan import plan
from nokv.admin.promotion.rollback import rollback
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.create import create_from_database
from nokv.backup.restore import restore
from tests.e2e.helpers.commands import ok
from tests.support.declared import PEOPLE, assert_carried, assert_sound, declare_people, fill, person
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
        assert create_from_database(db, memory_path / "backups").backup.format == 5
        fill(db)
        db.checkpoint(memory_path / "checkpoint")
        backup = create_from_database(db, memory_path / "backups").backup
    assert (backup.format, backup.keys) == (6, PEOPLE - 1)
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
