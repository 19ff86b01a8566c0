"""A backup stores the changes since the previous one, and every backup restores to the rows of its moment."""

import random

import pytest

import nokv
from nokv._ext.base.rows import changed_rows, pack_rows
from nokv.backup import changes, runs
from nokv.backup.catalog import read_catalog
from nokv.backup.create import create_from_database
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.backup.storage import FolderStorage
from tests.counts import count, sampled
from tests.unit.backup.rows import restored, rows_of


def change(db, rng):
    name = rng.choice(["plain", "plain", "a", "b"])
    family = db.family(name, create=True)

    def key():
        return rng.choice([b"", b"\xff" * 3, b"%d" % rng.randrange(30), *[b"%03d" % rng.randrange(300)] * 9])

    match rng.choice(["put", "put", "put", "expire", "delete", "delete", "range", "range", "drop", "compact"]):
        case "put":
            family.put_many([(key(), rng.randbytes(rng.choice([0, 1, 30, 300]))) for _ in range(rng.choice([1, 40]))])
        case "expire":
            for found, value in list(family.scan(key(), limit=5)):  # only the expiry changes
                family.put(found, value, ttl_ms=rng.choice([None, 10**6, 10**7]))
        case "delete":
            for _ in range(rng.choice([1, 30])):
                family.delete(key())
        case "range":
            for found, _ in list(family.scan(key(), limit=rng.choice([2, 3, 25]))):
                family.delete(found)
        case "drop" if name != "plain":
            db.drop_family(name)
        case "compact":
            db.compact()


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", sampled(range(count(15, 60, 60)), 60))
def test_every_backup_restores_to_its_rows(tmp_path, monkeypatch, seed):
    rng, place, moments = random.Random(seed), tmp_path / "place", {}
    for module, name, values in (
        (changes, "RANGE_ROWS_MAX", [1, 4, 16]),
        (changes, "RANGE_BYTES_MAX", [200, 10**6]),
        (changes, "RUNS_MAX", [4, 32]),
        (runs, "BLOCK_ENTRIES", [1, 3, 50]),
        (runs, "STEP_BLOCKS_MAX", [1, 2, 16]),
        (changes, "SAMPLE_BLOCKS", [1, 16]),
        (runs, "KEYS_FILE_BYTES", [2000, 10**6]),
        (runs, "TABLE_BYTES_MIN", [3000, 10**6]),
        (runs, "TABLE_BYTES_MORE", [1000]),
    ):
        monkeypatch.setattr(module, name, rng.choice(values))
    with nokv.open(tmp_path / "db") as db:
        db.put_many({b"%03d" % n: rng.randbytes(60) for n in range(300)})
        too_large = False
        for _ in range(20):
            for _ in range(rng.randrange(4)):
                change(db, rng)
            backup = create_from_database(db, place).backup
            moments[backup.id] = rows_of(db)
            assert restored(place, backup) == moments[backup.id]
            assert backup.runs <= (1 if too_large else changes.RUNS_MAX)
            too_large = backup.row_bytes > 2 * backup.live_bytes
    prune(place, remove=rng.sample(sorted(moments), 16))
    left = read_catalog(FolderStorage(str(place))).backups
    assert len(verify(place).whole) == 4 and all(restored(place, backup) == moments[backup.id] for backup in left)


def test_the_formats_of_fingerprints_and_digests():
    """The fingerprint is the example in the paper that defines SipHash."""
    row = b"k", bytes(range(8, 15)), int.from_bytes(bytes(range(8)), "little")
    assert changed_rows([row], {}, bytes(range(16))) == ([row], [(0xA129CA6149BE45E5).to_bytes(8, "little")])
    assert pack_rows([row, (b"", b"", None)]) == b"\1\0\0\0\7\0\0\0" + bytes(range(8)) + b"k" + row[1] + bytes(16)
    values = [bytes(size) for size in range(40)] + [bytes(at) + b"\1" + bytes(20 - at) for at in range(21)]
    assert len(set(changed_rows([(b"k", value, None) for value in values], {}, bytes(16))[1])) == len(values)


@pytest.fixture
def db(tmp_path):
    rng = random.Random(1)
    with nokv.open(tmp_path / "db") as db:
        db.put_many([(b"%06d" % n, rng.randbytes(100)) for n in range(10_000)])
        yield db


def test_a_compaction_costs_nothing_and_a_range_delete_little(db, tmp_path):
    place = tmp_path / "place"
    first = create_from_database(db, place)
    db.put(b"000005", db.get(b"000005"))
    db.compact()
    assert create_from_database(db, place).copied_bytes == 0
    db.delete_range(b"001000", b"005000")
    db.compact()
    third = create_from_database(db, place)
    assert third.copied_bytes < first.copied_bytes / 1000 and restored(place, third.backup) == rows_of(db)


def test_a_new_base_is_written_when_most_rows_are_gone(db, tmp_path):
    place = tmp_path / "place"
    first = create_from_database(db, place).backup
    db.delete_range(b"001000", None)
    second = create_from_database(db, place).backup
    assert second.runs == 1 and second.bytes < first.bytes / 9 and restored(place, second) == rows_of(db)


def test_two_bases_of_nearly_equal_rows_share_most_tables(db, tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "TABLE_BYTES_MIN", 20_000)
    monkeypatch.setattr(runs, "TABLE_BYTES_MORE", 40_000)
    first = create_from_database(db, tmp_path / "place", source="one").backup
    db.put(b"0", b"new")
    db.delete_range(b"006000", b"006020")
    second = create_from_database(db, tmp_path / "place", source="two").backup
    tables = [{file.path for file in backup.files if file.name.endswith(".sst")} for backup in (first, second)]
    assert len(tables[0]) > 10 and len(tables[1] - tables[0]) <= 4
    assert restored(tmp_path / "place", second) == rows_of(db)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("kind", ["sst", "keys", "blocks", "digests"])
@pytest.mark.parametrize("run", [0, 1])
@pytest.mark.parametrize("trusted", [False, True])
def test_no_backup_is_wrong_because_of_a_damaged_earlier_one(db, tmp_path, monkeypatch, kind, run, trusted):
    """A bucket's checksum may be stale. A damaged table is then found by `verify`, and the other files by their use."""
    if trusted:
        monkeypatch.setattr(FolderStorage, "etag", lambda *_: "unchanged")
    place = tmp_path / "place"
    for number in range(3):
        if number == 2:
            (path,) = place.glob(f"*/run0{run}*.{kind}")
            path.write_bytes(bytes(path.stat().st_size))
        db.put(b"000005", b"%d" % number)
        backup = create_from_database(db, place).backup
    if trusted and kind == "sst":
        assert backup.id in verify(place).damaged
    else:
        assert restored(place, backup) == rows_of(db)


@pytest.mark.long(ci=True)
def test_the_largest_keys_and_values_in_value_files(tmp_path):
    place, top = tmp_path / "place", b"\xff" * 65535
    with nokv.open(tmp_path / "db") as db:
        db.put_many({top + bytes([n]): bytes([n]) * 100_000 for n in range(200, 256)})
        create_from_database(db, place)
        db.delete_range(top + b"\xf0", None)
        backup = create_from_database(db, place).backup
        assert backup.runs == 2 and restored(place, backup) == rows_of(db)
    restore(place, tmp_path / "again")
    assert list((tmp_path / "again").glob("*.val"))
