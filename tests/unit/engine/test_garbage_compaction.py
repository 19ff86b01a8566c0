"""Tables that are mostly garbage are compacted even if no level exceeds its limit, and never repeatedly."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv.engine.compaction import survey
from nokv.engine.compaction.cleanup import FLUSH, MEMTABLES, Waste, is_due, pick_for_dead_entries, pick_for_garbage
from nokv.engine.manifest.edit import FileMeta
from nokv.errors import Corruption
from tests.counts import count
from tests.support.knobs import knobs
from tests.support.waiting import until
from tests.unit.engine.stepped_db import SteppedDB

COUNT = 2000
HOUR_MS = 3_600_000
MB = 1 << 20


@pytest.fixture(autouse=True, scope="module")
def little_waste_counts():
    with knobs({"engine.compaction.cleanup.WASTE_BYTES_MIN": 1}):
        yield


@pytest.mark.parametrize(
    ("waste", "expected"),
    [
        (Waste(), False),
        (Waste(15, lasting=15, old=15), False),  # this much may stay forever
        (Waste(16, lasting=16), True),  # it has stopped growing
        (Waste(40, lasting=38, growth=2), True),
        (Waste(40, lasting=37, growth=3), False),  # a later pass removes more for the same cost
        (Waste(40, lasting=30, old=15, growth=10), False),
        (Waste(40, lasting=30, old=16, growth=10), True),  # heavy writing does not postpone it forever
        (Waste(90, lasting=50, growth=40), False),
        (Waste(90, lasting=51, growth=39), True),
    ],
)
def test_when_waste_is_due(waste: Waste, expected: bool) -> None:
    assert is_due(waste, 100, 50) is expected
    assert not is_due(waste, 100, 100)


# -- the picker: tables are written number:smallest-largest*entries -------------------------------------------------


def table(text: str, level: int) -> FileMeta:
    number, rest = text.split(":")
    keys, _, entries = rest.partition("*")
    smallest, largest = keys.split("-")
    return FileMeta(
        number=int(number),
        level=level,
        size=1,
        crc32c=0,
        entries=int(entries or 100),
        smallest=smallest.encode(),
        largest=largest.encode(),
        min_sequence=int(number),
        max_sequence=int(number),
    )


def levels_of(rows: tuple[str, ...]) -> list[list[FileMeta]]:
    levels = [[table(t, level) for t in row.split()] for level, row in enumerate(rows)]
    return levels + [[] for _ in range(4 - len(levels))]


def shown(step: Any) -> Any:
    if step is None or step is FLUSH:
        return step
    return sorted(f.number for f in step.inputs), step.output_level, step.bottom, step.move


@pytest.mark.parametrize(
    ("rows", "dead", "expected"),
    [
        (("2:a-m 1:a-z",), {}, None),
        # Level 0 is judged as a whole, together with what its merge rewrites.
        (("2:a-m*20 1:a-z*80",), {2: 10, 1: 5}, None),
        (("2:a-m*20 1:a-z*80",), {2: 10, 1: 6}, ([1, 2], 1, True, False)),
        (("2:a-m*40 1:a-z*20", "3:a-z*90", "4:b-c"), {2: 40}, ([1, 2, 3], 1, False, False)),
        (("2:a-m*40 1:a-z*20", "3:a-z*900"), {2: 40}, None),
        # A deeper table is merged with what it overlaps, moved down one level, or rewritten in place at the bottom.
        (("", "1:a-c*60 2:d-f", "3:b-e"), {1: 55}, ([1, 3], 2, True, False)),
        (("", "1:a-c*60 2:d-f", "3:b-e*900"), {1: 55}, None),
        (("", "1:a-c*60 2:d-f", "", "3:b-e*900"), {1: 55}, ([1], 2, False, True)),
        (("", "1:a-c*60 2:d-f", "3:d-e"), {1: 10}, ([1], 1, True, False)),
        (("", "", "", "1:a-c*60"), {1: 31}, ([1], 3, True, False)),
        (("", "1:a-c*600"), {MEMTABLES: 100}, None),
        (("", "1:a-c*600"), {MEMTABLES: 110}, FLUSH),
    ],
)
def test_what_is_picked_for_dead_entries(rows: tuple[str, ...], dead: dict[int, int], expected: object) -> None:
    found = {number: Waste(64 * entries) for number, entries in dead.items()}
    assert shown(pick_for_dead_entries(levels_of(rows), found, 50)) == expected
    assert pick_for_dead_entries(levels_of(rows), found, 100) is None


@pytest.mark.parametrize(
    ("hidden", "expected"),
    [
        ({}, None),
        ({(MEMTABLES, False): 9}, None),
        ({(5, True): 1}, ([1, 5], 1, False, False)),
        ({(1, True): 1}, ([1], 1, False, False)),
        ({(1, False): 1}, ([1, 3], 2, True, False)),
        ({(1, False): 3, (3, True): 2}, ([3], 2, True, False)),  # more for each byte that it reads
        ({(9, True): 1}, None),  # this clean-up has written it
        ({(9, False): 1}, ([3, 9], 2, True, False)),
    ],
)
def test_what_is_picked_for_garbage(hidden: dict[tuple[int, bool], int], expected: object) -> None:
    levels = levels_of(("5:a-b", "1:a-c 9:d-f", "3:b-e"))
    assert shown(pick_for_garbage(levels, hidden, first_new=6)) == expected


# -- the property ---------------------------------------------------------------------------------------------------
class MemoryFile:
    def __init__(self) -> None:
        self.data = bytearray()

    def write(self, data: Any, /) -> int:
        self.data += data
        return len(data)

    def sync(self) -> None: ...
    def close(self) -> None: ...


@given(st.lists(st.integers(0, (1 << 64) - 1), min_size=1, max_size=40), st.integers(0, (1 << 64) - 1))
def test_a_table_says_when_its_values_expire(moments: list[int], now: int) -> None:
    file = MemoryFile()
    builder = TableBuilder(file)
    for i, moment in enumerate(moments):
        builder.add(b"\0%06d" % i, moment.to_bytes(8, "little") + b"v", 5, kind=2)
    builder.add(b"\0z", b"stays", 5)
    written = builder.finish()
    found = Table(bytes(file.data), "t.sst", BlockCache(0)).properties
    assert found["expiries"] == written["expiries"] and found["expiring"] == len(moments)
    assert list(found["expiries"]) == sorted(found["expiries"]) and len(found["expiries"]) == 8
    assert found["expiries"][-1] == max(moments)
    for parts, moment in enumerate(found["expiries"], 1):
        assert sum(m <= moment for m in moments) * 8 >= len(moments) * parts


@pytest.mark.parametrize("bad", [b"\x80", b"\x05\x04", b"\xff" * 9 + b"\x7f"])
def test_bad_expiry_times_are_damage(bad: bytes) -> None:
    import struct

    from nokv._ext.base.crc32c import crc32c
    from nokv._ext.sst.table import MAGIC, PROPERTIES

    file = MemoryFile()
    builder = TableBuilder(file, bloom_bits=0)
    builder.add(b"\0k", (77).to_bytes(8, "little") + b"v", 5, kind=2)
    builder.finish()
    whole = bytes(file.data)
    footer = list(struct.unpack_from("<6Q", whole, len(whole) - 64))
    payload = whole[footer[2] : footer[2] + footer[3]]
    tag = {name: number for number, name in PROPERTIES.items()}["expiries"]
    sound = bytes([tag, 8, *[77] * 8])
    assert payload.count(sound) == 1

    def with_moments(moments: bytes | None) -> bytes:
        new = payload.replace(sound, b"" if moments is None else bytes([tag, len(moments)]) + moments)
        new += struct.pack("<BI", 0, len(new))
        new += struct.pack("<I", crc32c(new))
        index = whole[footer[4] : len(whole) - 64]
        places = [*footer[:3], len(new) - 9, footer[2] + len(new), footer[5]]
        end = struct.pack("<6QI", *places, 2)
        return whole[: footer[2]] + new + index + end + struct.pack("<I", crc32c(end)) + MAGIC

    assert Table(with_moments(b"\x05\x05\x06"), "t.sst", BlockCache(0)).properties["expiries"] == (5, 5, 6)
    older = Table(with_moments(None), "t.sst", BlockCache(0)).properties  # written before there was this property
    assert (older["expiring"], older["expiries"]) == (1, ())
    with pytest.raises(Corruption, match="moments of expiry") as caught:
        Table(with_moments(bad), "t.sst", BlockCache(0))
    assert (caught.value.path, caught.value.offset) == ("t.sst", footer[2])


# -- the engine -----------------------------------------------------------------------------------------------------


def key(i: int) -> bytes:
    return b"key%06d" % i


def fill(db: nokv.DB, ttl: int | None = None) -> None:
    for i in range(COUNT):
        db.put(key(i), i.to_bytes(4, "big") * 25, ttl_ms=ttl)


def test_space_of_deleted_keys_comes_back_by_itself() -> None:
    store = SteppedDB(upper_compression="none")
    fill(store.db)
    assert store.settle() == 0
    full = store.size()
    for i in range(COUNT):
        if i % 10:
            store.db.delete(key(i))
    assert store.settle() >= 1
    assert store.size() < full / 5
    assert list(store.db.scan(values=False)) == [key(i) for i in range(0, COUNT, 10)]
    assert not survey.dead_entries(store.db._versions.current, [], None, 0)
    store.db.put(b"other", b"1")
    assert store.settle() == 0  # nothing is picked twice


@pytest.mark.long(ci=True)
def test_garbage_is_surveyed_less_often_under_heavy_writing_and_at_once_after_it() -> None:
    store = SteppedDB(table_garbage_percent=100)  # no clean-up, which would make surveys of its own
    fill(store.db)
    store.settle()
    with mock.patch.object(survey.Survey, "measure", autospec=True, side_effect=survey.Survey.measure) as surveys:
        for _ in range(10):
            fill(store.db)
            store.wait(1)
        assert surveys.call_count == 2
        store.wait(1)
        assert surveys.call_count == 3


def test_a_round_gives_way_to_heavy_writing_until_its_garbage_is_old() -> None:
    store = SteppedDB(upper_compression="none")
    fill(store.db)
    store.settle()
    store.db.delete_range(key(0), key(COUNT // 3))
    store.db.flush()
    cleaner = store.db._writable().cleaner

    def has_step_after_a_second(writes: int) -> bool:
        for _ in range(writes):
            store.db.put(b"hot", bytes(1000))
        cleaner.advance(store.db, 1)
        return cleaner.pick(store.db) is not None

    assert [has_step_after_a_second(1) for _ in range(5)][-1]
    assert not has_step_after_a_second(100)
    steps = [has_step_after_a_second(100) for _ in range(35)]
    assert not any(steps[:10])
    assert all(steps[-5:])


def test_a_few_deletes_cause_no_compaction() -> None:
    store = SteppedDB()
    fill(store.db)
    store.settle()
    for i in range(COUNT // 20):
        store.db.delete(key(i))
    assert store.settle() == 0


def test_a_snapshot_pins_deletes_but_causes_no_endless_picking() -> None:
    store = SteppedDB(upper_compression="none")
    fill(store.db)
    store.settle()
    full = store.size()
    with store.db.snapshot() as snapshot:
        for i in range(COUNT):
            store.db.delete(key(i))
        assert store.settle() == 0
        for i in range(5):
            store.db.put(b"other%d" % i, b"1")
            assert store.settle() == 0
        assert store.size() >= full
        assert len(list(snapshot.scan())) == COUNT
        assert list(store.db.scan(prefix=b"key")) == []
    store.db.put(b"after", b"1")
    assert store.settle() >= 1
    assert store.size() < full / 5
    assert store.settle() == 0


@pytest.mark.parametrize("large", [False, True])
def test_space_of_expired_values_comes_back_by_itself(large: bool) -> None:
    store = SteppedDB(upper_compression="none", value_file_threshold=64 if large else 0)
    fill(store.db, ttl=HOUR_MS)
    for i in range(10):
        store.db.put(b"stays%d" % i, b"v" * 100)
    store.settle()
    full = store.size()
    store.clock.advance_ms(HOUR_MS - 1)
    store.db.put(b"a", b"1")
    assert store.settle() == 0
    store.clock.advance_ms(2)
    store.db.put(b"b", b"1")
    assert store.settle() >= 1
    assert store.size() < full / 5
    assert len(list(store.db.scan())) == 12
    store.db.put(b"c", b"1")
    assert store.settle() == 0


def test_half_of_the_values_expire_early() -> None:
    """Values that expire in a hundred years do not prevent the removal of the others."""
    store = SteppedDB(upper_compression="none")
    for i in range(COUNT):
        store.db.put(key(i), b"v" * 100, ttl_ms=100 * 365 * 24 * HOUR_MS if i % 4 == 0 else HOUR_MS)
    store.settle()
    full = store.size()
    store.clock.advance_ms(HOUR_MS)
    store.db.put(b"a", b"1")
    assert store.settle() >= 1
    assert store.size() < full / 3
    assert len(list(store.db.scan())) == COUNT // 4 + 1


def test_an_open_view_keeps_what_expires_behind_it() -> None:
    store = SteppedDB()
    fill(store.db, ttl=HOUR_MS)
    store.settle()
    with store.db.snapshot() as snapshot:
        store.clock.advance_ms(2 * HOUR_MS)
        store.db.put(b"a", b"1")
        assert store.settle() == 0
        assert len(list(snapshot.scan())) == COUNT
    store.db.put(b"b", b"1")
    assert store.settle() >= 1


def test_space_of_a_deleted_range_comes_back_by_itself() -> None:
    store = SteppedDB(upper_compression="none")
    fill(store.db)
    store.db.put(b"z", b"stays")
    store.settle()
    full = store.size()
    store.db.delete_range(b"a", b"y")
    store.settle()
    assert store.size() < full / 100
    store.db.clear()
    assert store.settle() >= 1
    assert (store.size(), store.tables()) == (0, 0)
    assert store.settle() == 0


def test_in_a_real_directory_that_is_being_written(tmp_path: Path) -> None:
    def has_shrunk() -> bool:
        db.put(b"heartbeat", b"")
        return db.table_bytes() < full / 20

    with knobs({"engine.background.reclaim.TICK_S": 0.05}), nokv.open(tmp_path, upper_compression="none") as db:
        fill(db)
        db.flush()
        full = db.table_bytes()
        for i in range(COUNT - 10):
            db.delete(key(i))
        until(has_shrunk)
        assert len(db) == 11


CHANGES = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.integers(0, 30), st.none() | st.integers(1, 30)),
        st.tuples(st.just("delete"), st.integers(0, 30), st.integers(1, 20)),
        st.tuples(st.just("range"), st.integers(0, 30), st.integers(0, 30)),
        st.tuples(st.just("flush"), st.integers(0, 30), st.none()),
        st.tuples(st.just("snapshot"), st.integers(0, 2), st.none()),
    ),
    max_size=60,
)


@settings(deadline=None, max_examples=count(40, 300, 2000))
@given(changes=CHANGES, percent=st.sampled_from([1, 30, 50, 99]), hurried=st.booleans())
@pytest.mark.counted
def test_picking_ends_and_changes_nothing_that_anyone_reads(
    changes: list[tuple[Any, ...]], percent: int, hurried: bool
) -> None:
    options = {
        "table_bytes": 200,
        "block_bytes": 64,
        "levels_max": 3,
        "l0_files_trigger": 4,
        "value_file_threshold": 20,
    }
    store = SteppedDB(table_garbage_percent=percent, **options)
    compactor = store.db._writable().compactor
    expected: dict[bytes, bytes] = {}
    expiry: dict[bytes, int] = {}
    held: list[Any] = []
    for verb, a, b in changes:
        if verb == "put":
            store.db.put(key(a), b"v" * a, ttl_ms=b)
            expected[key(a)] = b"v" * a
            expiry.pop(key(a), None)
            if b is not None:
                expiry[key(a)] = store.clock.time_ms() + b
        elif verb == "delete":
            for i in range(a, a + b):
                store.db.delete(key(i))
                expected.pop(key(i), None)
        elif verb == "range":
            low, high = sorted((a, b))
            store.db.delete_range(key(low), key(high))
            for i in range(low, high):
                expected.pop(key(i), None)
        elif verb == "flush":
            store.clock.advance_ms(a)
            store.db.flush()
            store.db._reclaim() if hurried else compactor.advance(store.db, 1)
            before = store.db.stats()["compaction"]["count"]
            while store.executor.run_one():
                steps = store.db.stats()["compaction"]["count"] - before
                assert steps <= 10 * (store.tables() + 10), "the picker does not end"
            assert store.db._versions.pick() is None and not compactor.cleaner.hurried
            store.db._versions.check()
        elif held and a == 0:
            snapshot, seen = held.pop(0)
            assert dict(snapshot.scan()) == seen
            snapshot.close()
        else:
            held.append((store.db.snapshot(), dict(store.db.scan())))
        now = store.clock.time_ms()
        assert dict(store.db.scan()) == {k: v for k, v in expected.items() if k not in expiry or expiry[k] > now}
    for snapshot, seen in held:
        assert dict(snapshot.scan()) == seen


def test_a_survey_samples_an_unchanged_table_once() -> None:
    store = SteppedDB()
    store.db.put_many((key(number), b"v" * 100) for number in range(1000))
    store.db.flush()
    version, one = store.db._versions.current, survey.Survey()
    with mock.patch.object(survey, "hidden_by", wraps=survey.hidden_by) as compared:
        with mock.patch.object(survey, "_stored_entries", wraps=survey._stored_entries) as sampled:
            assert one.measure(version, [], [], 0) == one.measure(version, [], [], 0)
    assert sampled.call_count == compared.call_count == 1
