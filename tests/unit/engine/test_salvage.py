"""Repair of a table that is damaged anywhere: it keeps what can be read, and names the keys that may have changed."""

import random
import struct
from itertools import pairwise

import pytest

import nokv
from tests.counts import sampled
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles, CrashPoint

WORDS = [random.Random(n).randbytes(4).hex().encode() for n in range(12)]
KEYS = [b"key%04d" % n for n in range(300)]
PLACES = [("plain", key) for key in KEYS] + [("other", key) for key in KEYS[:20]]
GROUP_KEYS_MAX = 20
SECTOR_KEYS_MAX = 50
"""The most keys in the groups that one sector overlaps."""
RANGE_DELETES_BYTES_MAX = 64
"""The range deletes come last before the filter. If they are lost, any key may have been affected."""
ENCODINGS = {
    "format 2": {"table_format": 2, "block_bytes": 500},
    "records": {},
    "deltas": {},
    "zstd": {"upper_compression": "zstd", "compressed_block_bytes": 700},
}


def open_db(files, **options):
    return nokv.open("db", files=files, executor=StepExecutor(inline=True), durability="process", **options)


def contents(files):
    with open_db(files, read_only=True) as db:
        assert not db.verify().damaged
        return {(name, key): value for name in ("plain", "other") for key, value in db.family(name).scan()}


def make(encoding):
    """Return a disk and the path of a table that hides old values with puts, deletes and a range delete."""
    files, rng = CrashFiles(seed=1), random.Random(1)
    options = {"compressed_block_bytes": 2000, "families": ("other",), **ENCODINGS[encoding]}
    words = 2 if encoding == "deltas" else 25
    with open_db(files, **options) as db:
        db.put_many((key, b"old") for key in KEYS[:200])
        db.compact()
        db.put_many((key, b" ".join(rng.choices(WORDS, k=words))) for key in KEYS)
        with db.snapshot():  # so that the table has two versions of these keys
            db.put_many((key, b"newest") for key in KEYS[210:260])
            for key in KEYS[::7]:
                db.delete(key)
            db.delete_range(KEYS[100], KEYS[110])
            db.family("other").put_many((key, b"other") for key in KEYS[:20])
            db.flush()
    return files, "db/" + max(name for name in files.listdir("db") if name.endswith(".sst"))


def repaired(files, path, content):
    """Repair a copy with this content of a file. Check the report, and return it and the number of changed keys."""
    want, disk = contents(files), files.crash_clone("keep")
    disk.rot(path, content)
    report = nokv.repair("db", files=disk)
    found = contents(disk)
    changed = [place for place in want.keys() | found.keys() if want.get(place) != found.get(place)]
    for family, key in changed:
        lost = [r for r in report.lost_ranges if r.family == family and r.start <= key < (r.end or b"\xff")]
        assert lost and ((family, key) not in found or any(r.stale for r in lost)), (family, key, report)
    assert all(str(lost) in report.notes for lost in report.lost_ranges[:20])
    return report, len(changed)


def reported(report):
    """Return the number of keys that the report names as possibly lost."""
    return sum(
        any(r.family == family and r.start <= key < (r.end or b"\xff") for r in report.lost_ranges)
        for family, key in PLACES
    )


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_one_flipped_bit_loses_at_most_one_group(encoding):
    flip_bits(encoding, 37)


@pytest.mark.long
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_flipped_bit_in_every_third_byte(encoding):
    flip_bits(encoding, 3)


def flip_bits(encoding, step):
    files, path = make(encoding)
    data = files.read_file(path)
    filter_at, _, properties_at, _, index_at, _ = struct.unpack_from("<6Q", data, len(data) - 64)
    for at in [*range(0, filter_at, step), filter_at - 12]:
        report, changed = repaired(files, path, flipped(data, at))
        assert changed <= GROUP_KEYS_MAX
        assert reported(report) <= GROUP_KEYS_MAX or at >= filter_at - RANGE_DELETES_BYTES_MAX
    for at in (filter_at + 70, properties_at + 3, index_at + 3, len(data) - 30, len(data) - 1):
        report, changed = repaired(files, path, flipped(data, at))
        assert (changed, report.lost_ranges) == (0, ())


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("encoding", sampled(ENCODINGS, 5))
def test_lost_sectors_and_a_lost_end_are_reported(encoding):
    files, path = make(encoding)
    data, rng = files.read_file(path), random.Random(2)
    changed_by_cuts = []
    for at in range(0, len(data), len(data) // 9):
        changed_by_cuts.append(repaired(files, path, data[:at])[1])
        for sector in (bytes(512), rng.randbytes(512), data[:512]):
            if (damaged := (data[:at] + sector + data[at + 512 :])[: len(data)]) != data:
                report, _ = repaired(files, path, damaged)
                if at < 0.8 * len(data):  # All keys depend on the dictionary and the range deletes, which come later.
                    assert reported(report) <= SECTOR_KEYS_MAX
    assert all(shorter > longer for shorter, longer in pairwise(changed_by_cuts)), changed_by_cuts
    assert repaired(files, path, data[:-70])[1] == 0


def test_one_flipped_bit_in_the_dictionary_loses_nothing():
    files, path = make("records")
    data = files.read_file(path)
    with open_db(files, read_only=True) as db:
        dictionary = db._view.version.levels[0][0].dictionary().encode()
    at = data.index(dictionary) + len(dictionary) // 2
    assert repaired(files, path, flipped(data, at))[0].lost_ranges == ()
    report, changed = repaired(files, path, data[:at] + bytes(9) + data[at + 9 :])
    assert changed > 100 and not any(lost.stale for lost in report.lost_ranges)  # the keys are known, and are deleted


def test_another_table_under_the_same_name_is_not_used():
    files, path = make("records")
    older = "db/" + min(name for name in files.listdir("db") if name.endswith(".sst"))
    report, _ = repaired(files, path, files.read_file(older))
    assert [(lost.family, lost.stale) for lost in report.lost_ranges] == [("plain", True), ("other", True)]


def test_a_lost_large_value_does_not_bring_back_an_older_one():
    files, rng = CrashFiles(seed=1), random.Random(3)
    with open_db(files, families=("other",), value_file_threshold=1000) as db:
        db.put_many((key, b"old") for key in KEYS[:3])
        db.flush()
        db.put_many((key, rng.randbytes(500) * 4) for key in KEYS[:3])
        db.flush()
    (path,) = (f"db/{name}" for name in files.listdir("db") if name.endswith(".val"))
    data = files.read_file(path)
    report, changed = repaired(files, path, flipped(data, len(data) // 2))
    assert (changed, [(r.start, r.end, r.stale) for r in report.lost_ranges]) == (
        1,
        [(KEYS[1], KEYS[1] + b"\0", False)],
    )
    assert repaired(files, path, flipped(data, 14))[1] == 0


def test_without_a_manifest_a_damaged_table_is_salvaged_too():
    files, path = make("records")
    want = {key: value for (family, key), value in contents(files).items() if family == "plain"}
    files.rot(path, flipped(files.read_file(path), 2000))
    for name in files.listdir("db"):
        if name.startswith("MANIFEST"):
            files.remove(f"db/{name}")
    report = nokv.repair("db", files=files)
    (lost,) = report.lost_ranges
    assert 0 < reported(report) <= GROUP_KEYS_MAX
    with open_db(files) as db:
        assert all(db.get(key) == want.get(key) for key in KEYS if not lost.start <= key < lost.end)


@pytest.mark.long(ci=True)
def test_a_crash_during_a_salvage_loses_no_more():
    files, path = make("records")
    files.rot(path, flipped(files.read_file(path), 2000))
    whole = files.crash_clone("keep")
    assert 0 < reported(nokv.repair("db", files=whole)) <= GROUP_KEYS_MAX
    want = contents(whole)
    for operation in range(1000):
        disk = files.crash_clone("keep")
        disk.crash_at = disk.operation_count + 1 + operation
        try:
            nokv.repair("db", files=disk)
        except CrashPoint:
            disk = disk.crash_clone()
            nokv.repair("db", files=disk)
            assert contents(disk) == want
        else:
            break
    assert 5 < operation < 999


@pytest.mark.sample(1)
@pytest.mark.parametrize("level", [0, 1])
def test_a_store_stays_writable_when_a_compaction_meets_damage(level):
    files, options, rng = CrashFiles(seed=1), {"l0_files_trigger": 4, "l0_files_slow": 8}, random.Random(4)
    with open_db(files, **options) as db:
        model = {key: rng.randbytes(60) for key in KEYS}
        db.put_many(model)
        db.compact() if level else db.flush()
    (path,) = (f"db/{name}" for name in files.listdir("db") if name.endswith(".sst"))
    data = files.read_file(path)
    files.rot(path, flipped(data, data.index(model[KEYS[150]])))
    with open_db(files, **options) as db:
        for _ in range(60):
            for key in rng.sample(KEYS[:140] + KEYS[160:], 10):
                model[key] = db[key] = rng.randbytes(60)
            db.delete(key)
            model[key] = None
            db.flush()
            assert db.stats()["lsm"]["l0_files"] <= 4
        assert path in db.stats()["lsm"]["damage"]
        assert all(db.get(key) == model[key] for key in KEYS[:140] + KEYS[160:])
        for fails in (lambda: db.get(KEYS[150]), db.compact):
            with pytest.raises(nokv.Corruption):
                fails()
    report = nokv.repair("db", files=files)
    (lost,) = report.lost_ranges
    assert 0 < reported(report) <= GROUP_KEYS_MAX
    with open_db(files, **options) as db:
        db.compact()
        assert all(db.get(key) == model[key] for key in KEYS if not lost.start <= key < lost.end)
