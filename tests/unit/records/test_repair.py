"""After a repair, an index agrees with the records that are left, or does not answer."""

import random
import shutil

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.admin.promotion.families import rename_family
from nokv.api.hidden import RECORDS_FAMILY, declaration_key
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from nokv.api.schema.procedures import read_declaration
from nokv.engine.manifest.edit import RECORDS_VERSION, encode_edit
from nokv.engine.manifest.log import read_manifest
from nokv.engine.tools.dry_run import dry_run_repair
from nokv.engine.tools.repair import repair_files
from nokv.env.files import OsFiles
from tests.counts import count
from tests.support.declared import PEOPLE, Person, assert_carried, assert_sound, declare_people, fill, person


@pytest.fixture
def path(memory_path):
    return memory_path / "data"


def flushed(db, path):
    """Flush, and return the table that this has made."""
    before = set(path.glob("*.sst"))
    db.flush()
    (table,) = set(path.glob("*.sst")) - before
    return table


def lose_a_move(path):
    """Lose the table in which person 3 has moved. The log has a later change of that record, and of another family."""
    with nokv.open(path) as db:
        people = fill(db)
        fill(db, "others")
        db.flush()
        people.patch(3, city="Bern")
        people.patch(6, city="Bern")
        table = flushed(db, path)
        people.patch(3, city="Riga")
        db.put(b"logged", b"last")
        db.sync()
        files = {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}
    for file in path.rglob("*"):  # Go back to the state before the close, which may have flushed.
        if file.is_file():
            file.unlink()
    for file, data in files.items():
        if file != table:
            file.write_bytes(data)


def test_the_indexes_are_built_from_the_records_that_are_left(path):
    lose_a_move(path)
    assert "the indexes of 'people' would be built again" in dry_run_repair(str(path)).notes
    report = nokv.repair(path)
    assert "these indexes of 'people' were built again: city, tag, name" in report.notes
    assert RECORDS_FAMILY not in str(report)
    assert nokv.check(path).healthy
    with nokv.open(path) as db:
        assert_sound(db)
        assert_carried(db, "others")
        cities = declare_people(db).index("city")
        assert list(cities.scan(prefix="Oslo", values=False)) == list(range(6, PEOPLE, 3))
        assert list(cities.scan(prefix="Riga", values=False)) == [3]
        assert db.get(b"logged") == b"last"


def test_after_an_interrupt_no_index_answers_until_the_next_declare(path):
    lose_a_move(path)
    repair_files(str(path), OsFiles(), None, single_machine=False)
    with nokv.open(path, read_only=True) as db:
        assert not finish(read_declaration(db, "people")).indexes_in("ready")
    with nokv.open(path) as db:
        declare_people(db)
        assert_sound(db)


def test_a_unique_index_goes_if_its_value_has_two_owners_again(path):
    with nokv.open(path) as db:
        people = fill(db)
        db.flush()
        people.delete(2)
        table = flushed(db, path)
        people.put(100, Person(100, "person 2"))
        db.flush()
    table.unlink()
    notes = nokv.repair(path).notes
    assert any("the index 'name' of 'people'" in note and "'person 2'" in note for note in notes), notes
    assert "these indexes of 'people' were built again: city, tag" in notes
    with nokv.open(path) as db:
        with pytest.raises(nokv.Duplicate):
            declare_people(db)
        db.family("people").delete(encode_int(2))
        declare_people(db)
        assert_sound(db)


@pytest.mark.parametrize("fate", ["lost", "older", "damaged"])
def test_a_doubtful_declaration_goes_and_is_made_again(path, fate):
    with nokv.open(path) as db:
        if fate == "older":
            db.declare("people", key="id", value=Person)
            db.flush()
        declare_people(db)
        table = flushed(db, path)
        fill(db)
        if fate == "damaged":
            db.family(RECORDS_FAMILY).put(declaration_key("people"), b"damaged")
        db.flush()
    table.unlink()
    assert any("declar" in note for note in nokv.repair(path).notes)
    with nokv.open(path) as db:
        assert finish(read_declaration(db, "people")) is None
        assert declare_people(db).index("name").find("person 4") == (4, person(4))
        assert_sound(db)


def test_the_hidden_family_is_recognised_without_the_manifest(path):
    with nokv.open(path) as db:
        fill(db)
        number = db.family("people").id
        db.flush()
    for manifest in path.glob("MANIFEST-*"):
        manifest.write_bytes(b"damaged" * 10)
    assert "the family 'people' is lost or has lost its name, but its declaration is kept" in nokv.repair(path).notes
    (manifest,) = path.glob("MANIFEST-*")
    edits, _ = read_manifest(manifest.read_bytes(), "", int(manifest.name.rpartition("-")[2]))
    assert encode_edit(edits[0])[0] == RECORDS_VERSION

    rename_family(path, f"family-{number}", "people")
    with nokv.open(path) as db:
        assert db.families().keys() == {"plain", "people"}
        declare_people(db)
        assert_carried(db)


@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(3, 60, 3000)))
def test_after_any_damage_each_complete_index_agrees_with_its_records(memory_path, path, seed):
    rng = random.Random(seed)
    options = {"block_bytes": 256, "value_file_threshold": rng.choice([60, 1 << 16]), "l0_files_trigger": 100}
    with nokv.open(memory_path / "live", l0_files_slow=200, **options) as db:
        people = fill(db)
        for _ in range(4):
            rng.choice([db.flush, db.flush, db.compact])()
            for number in rng.sample(range(1, 2 * PEOPLE), 10):
                people.put(number, Person(number, f"person {number}", rng.choice("xyz"), rng.sample("abc", 2)))
                people.delete(rng.randrange(2 * PEOPLE))
        db.sync()
        shutil.copytree(db.path, path)

    files = sorted(file for pattern in ("*.sst", "*.val", "MANIFEST-*", "wal/*.wal") for file in path.glob(pattern))
    for file in rng.sample(files, 2):
        data = bytearray(file.read_bytes())
        data[rng.randrange(len(data.rstrip(b"\0")) or 1)] ^= 0x55
        file.write_bytes(data)
    nokv.repair(path)
    assert nokv.check(path).healthy
    with nokv.open(path) as db:
        if "people" in db.families():
            assert finish(check_indexes(db, "people")) == []
        declare_people(db)
        assert_sound(db)
