"""Exports that link tables as they are, against a dict, and the refusal of such tables where they could be hidden."""

import random
from pathlib import Path

import pytest

import nokv
from nokv.engine import server_api
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.engine.sst.external import check_table, open_linked
from nokv.env.files import OsFiles
from nokv.errors import PreconditionFailed
from tests.support.fakes.executor import StepExecutor

SMALL = {"table_bytes": 4096, "value_file_threshold": 1000}
RANGE = [("plain", b"0200", b"1800")]


def key(number: int) -> bytes:
    return b"%04d" % number


def change(db, rng: random.Random, count: int) -> None:
    for _ in range(count):
        number, choice = rng.randrange(2000), rng.random()
        if choice < 0.01:
            db.delete_range(key(number), key(number + 30))
        elif choice < 0.4:
            db.delete(key(number))
        else:
            db.put(key(number), rng.randbytes(2000 if choice > 0.99 else 40))
        if rng.random() < 0.01:
            db.flush()


def export(folder: Path, rng: random.Random, *, renumber: bool = False):
    """Return the groups of a linking export from a directory with history, and the pairs that they should hold."""
    with nokv.open(folder / "source", **SMALL) as db:
        db.put_many((key(number), rng.randbytes(40)) for number in range(2000))
        with db.snapshot() as pinned:  # it makes the bottom tables keep several versions of a key
            if rng.random() < 0.5 or renumber:
                pinned.close()
            change(db, rng, 100)
            db.compact()
        change(db, rng, 200)
        with db.snapshot() as view:
            change(db, rng, 100)
            files = server_api.export_linked(db, str(folder / "out"), RANGE, view)
            expected = dict(view.scan(*RANGE[0][1:]))
    linked, rest = opened(folder / "out", files, renumber=renumber)
    assert linked and rest
    return [linked, rest], expected


def opened(folder: Path, files, *, renumber: bool = False):
    linked = [open_linked(OsFiles(), f"{folder}/{f.name}", f.crc32c, renumber=renumber) for f in files if f.linked]
    return linked, [check_table(OsFiles(), f"{folder}/{f.name}") for f in files if not f.linked]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(8))
def test_ingested_tables_travel_on(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    expected = {key(number): rng.randbytes(40) for number in range(200, 1800)}
    with nokv.open(tmp_path / "source", **SMALL) as db:
        db.put_many(expected)
        groups = opened(tmp_path / "out", db.export_sst(tmp_path / "out", RANGE))
    for move in range(4):
        executor, out = StepExecutor(), tmp_path / f"out-{move}"
        with nokv.open(tmp_path / f"store-{move}", executor=executor, **SMALL) as db:
            db.put_many([(b"0", b"below"), (b"2", b"above")])
            db.compact()  # This table encloses the range, and has none of its keys.
            server_api.replace_ranges(db, RANGE, groups)
            if move and seed % 2:
                executor.drain()
            assert dict(db.scan(*RANGE[0][1:])) == expected
            assert all(db.get(key(number)) == expected.get(key(number)) for number in range(200, 1800))
            change(db, rng, 30)
            with db.snapshot() as view:
                files, expected = server_api.export_linked(db, str(out), RANGE, view), dict(view.scan(*RANGE[0][1:]))
        assert sum(f.size for f in files if f.ingested) > sum(f.size for f in files) / 2
        groups = opened(out, files)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_the_receiver_sees_what_the_snapshot_saw(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    groups, expected = export(tmp_path, rng)
    expected |= {b"0": b"below", b"2": b"above"}
    with nokv.open(tmp_path / "target", **SMALL) as db:
        db.put_many([(b"0", b"below"), (b"2", b"above")])
        db.ingest_sst(groups)
        assert dict(db.scan()) == expected
        for one in rng.sample(sorted(expected), 50):  # the receiver's own sequences were far below the linked ones
            db.put(one, b"later")
            expected[one] = b"later"
        db.flush()
        assert {one: db.get(one) for one in expected} == expected
    with nokv.open(tmp_path / "target", **SMALL) as db:
        assert dict(db.scan()) == expected
        assert not db.verify().damaged
        db.compact()
        assert dict(db.scan()) == expected


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_the_tables_sink_without_being_rewritten(tmp_path: Path, seed: int) -> None:
    (linked, rest), expected = export(tmp_path, random.Random(seed))
    executor = StepExecutor()
    with nokv.open(tmp_path / "target", executor=executor, table_garbage_percent=100, **SMALL) as db:
        db.ingest_sst([linked, rest])
        executor.drain()
        levels = db._view.version.files()
        assert {meta.crc32c for meta in levels[-1]} >= {one.crc32c for one in linked}
        assert {meta.crc32c for meta in (*levels[-2], *levels[-1])} >= {one.crc32c for one in rest if one.size >= 256}
        assert db._versions.compactions <= 3 and not db._versions.compacted_bytes_written
        assert dict(db.scan()) == expected == dict(db.scan(reverse=True))
        assert [db.get(key(number)) for number in range(2000)] == [expected.get(key(number)) for number in range(2000)]
    with nokv.open(tmp_path / "target", **SMALL) as db:
        assert dict(db.scan()) == expected and not db.verify().damaged
        db.compact()
        assert dict(db.scan()) == expected


@pytest.mark.parametrize("older_in", ["level 0", "a deeper level"])
def test_a_rewritten_table_stays_above_older_entries(tmp_path: Path, older_in: str) -> None:
    groups, expected = export(tmp_path, random.Random(1))
    first, executor = min(expected), StepExecutor()
    with nokv.open(tmp_path / "target", executor=executor, table_garbage_percent=100, **SMALL) as db:
        db.put(first, b"older")
        db.flush() if older_in == "level 0" else db.compact()
        db.ingest_sst(groups)
        executor.drain()
        assert db.get(first) == expected[first] and dict(db.scan()) == expected


@pytest.mark.sample(1)
@pytest.mark.parametrize("history", ["put", "delete", "delete_range"])
def test_linked_tables_are_refused_beside_any_entry(tmp_path: Path, history: str) -> None:
    groups, _ = export(tmp_path, random.Random(1))
    first = groups[0][0].table.properties["smallest"][1:]
    executor = StepExecutor()  # A compaction would drop a delete that hides nothing.
    with nokv.open(tmp_path / "target", executor=executor) as db:
        assert not server_api.has_entries(db, RANGE)
        getattr(db, history)(*{"put": (first, b""), "delete": (first,), "delete_range": (b"0", b"2")}[history])
        before = dict(db.scan())
        with pytest.raises(PreconditionFailed, match="has entries in its range"):
            db.ingest_sst(groups)
        assert server_api.has_entries(db, RANGE)
        assert dict(db.scan()) == before


def assert_holds(reader, expected: dict[bytes, bytes]) -> None:
    assert dict(reader.scan()) == expected == dict(reader.scan(reverse=True))
    assert [reader.get(key(number)) for number in range(2000)] == [expected.get(key(number)) for number in range(2000)]
    for number in range(0, 2000, 37):
        below = max((one for one in expected if one < key(number)), default=None)
        assert [one for one, _ in reader.scan(None, key(number), reverse=True, limit=1)] == [below][: below is not None]


def store_in(folder: Path, executor: StepExecutor):
    return nokv.open(folder, executor=executor, wal_retainers=("raft",), table_garbage_percent=100, **SMALL)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(12))
def test_renumbered_tables_replace_what_the_receiver_had(tmp_path: Path, seed: int) -> None:
    rng, executor = random.Random(seed), StepExecutor()
    groups, arrived = export(tmp_path, rng, renumber=True)
    with store_in(tmp_path / "target", executor) as db:
        db.put_many((key(number), rng.randbytes(40)) for number in range(0, 2000, rng.choice([1, 50])))
        db.compact()
        change(db, rng, 300)
        for _ in range(2):  # The second time, renumbered tables are replaced.
            before, earlier = dict(db.scan()), db.snapshot()
            server_api.replace_ranges(db, RANGE, groups)
            expected = {one: value for one, value in before.items() if not b"0200" <= one < b"1800"} | arrived
            if rng.random() < 0.4:
                executor.drain()
            assert_holds(earlier, before)
            earlier.close()
            assert_holds(db, expected)
            change(db, rng, 30)
            expected = dict(db.scan())
            db.flush()
            executor.drain()
            assert_holds(db, expected)
    with nokv.open(tmp_path / "target", wal_retainers=("raft",), **SMALL) as db:
        assert_holds(db, expected)
        assert not db.verify().damaged
        db.compact()
        assert_holds(db, expected)


def test_repair_leaves_a_store_with_renumbered_tables_alone(tmp_path: Path) -> None:
    """Only the manifest knows the sequence of a renumbered table, so a repair without it would misjudge its age."""
    target = tmp_path / "target"
    groups, _ = export(tmp_path, random.Random(1), renumber=True)
    with store_in(target, StepExecutor()) as db:
        db.put_many((key(number), b"old") for number in range(2000))
        server_api.replace_ranges(db, RANGE, groups)
    write_mode(str(target), ModeRecord(CLUSTER, 1), OsFiles())
    assert nokv.check(target).healthy

    for manifest in target.glob("MANIFEST-*"):
        manifest.unlink()
    names = sorted(target.iterdir())
    assert not nokv.check(target).healthy
    with pytest.raises(nokv.ModeError):
        nokv.repair(target)
    assert sorted(target.iterdir()) == names


def test_replacing_tables_sink_without_being_rewritten_and_travel_on(tmp_path: Path) -> None:
    rng, executor = random.Random(1), StepExecutor()
    (linked, rest), expected = export(tmp_path, rng, renumber=True)
    with store_in(tmp_path / "target", executor) as db:
        db.put_many((key(number), rng.randbytes(40)) for number in range(2000))
        db.compact()
        db.put_many((key(number), b"in an upper level") for number in range(0, 2000, 100))
        size, written = db.table_bytes(), db._versions.compacted_bytes_written
        server_api.replace_ranges(db, RANGE, [linked, rest])
        executor.drain()
        assert {meta.crc32c for meta in db._view.version.files()[-1]} >= {one.crc32c for one in linked}
        assert db._versions.compacted_bytes_written - written < size / 10 and db.table_bytes() < 1.1 * size
        with db.snapshot() as view:
            files = server_api.export_linked(db, str(tmp_path / "again"), RANGE, view)
    assert {file.crc32c for file in files if file.linked} >= {one.crc32c for one in linked}
    with nokv.open(tmp_path / "third", **SMALL) as db:
        db.ingest_sst(opened(tmp_path / "again", files))
        assert_holds(db, expected)


def test_a_table_with_two_versions_of_a_key_is_not_renumbered(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "source") as db:
        db.put(key(500), b"old")
        with db.snapshot():
            db.put(key(500), b"new")
            db.compact()
        with db.snapshot() as view:
            files = server_api.export_linked(db, str(tmp_path / "out"), RANGE, view)
    with pytest.raises(PreconditionFailed, match="single sequence"):
        opened(tmp_path / "out", files, renumber=True)
