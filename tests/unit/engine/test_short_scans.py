"""Compares seeks and short scans over many tables and memtables with a sorted dict, covering every search path."""

import bisect
import random
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv._ext.memtable.memtable import MemTable
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

# The common prefix of a block's keys is empty, shorter than the block's header can hold, or longer.
PREFIXES = [b"", b"user:", b"a prefix that is longer than sixteen bytes:"]

runs = st.builds(
    lambda prefix, first, count, stride, tail: [prefix + b"%05d" % (first + i * stride) + tail for i in range(count)],
    st.sampled_from(PREFIXES),
    st.integers(0, 300),
    st.integers(1, 120),
    st.integers(1, 50),
    st.sampled_from([b"", b"\0", b"\xff\xff"]),
)
loose = st.lists(st.builds(bytes.__add__, st.sampled_from(PREFIXES), st.binary(max_size=5)), max_size=20)
rounds = st.lists(st.tuples(st.one_of(runs, loose), st.sampled_from(["put", "put", "delete"])), min_size=1, max_size=6)


def open_db(**options: Any) -> nokv.DB:
    return nokv.open("db", files=CrashFiles(), executor=StepExecutor(), durability="process", **options)


def starts_around(keys: list[bytes]) -> list[bytes]:
    some = keys[:: max(1, len(keys) // 12)] + keys[-1:]
    found = [b"", b"\xff" * 4, *PREFIXES]
    for key in some:
        found += [key, key[:-1], key + b"\0", key[:-1] + b"\xff"]
    return found


@pytest.mark.long(ci=True)
@settings(max_examples=60, deadline=None)
@given(
    rounds,
    st.lists(st.booleans(), min_size=6, max_size=6),
    st.sampled_from([64, 300, 4096, 49152]),
    st.sampled_from([0, 9000, 8 << 20]),
    st.booleans(),
)
def test_a_short_scan_from_anywhere_is_a_slice_of_the_dict(
    written: list[tuple[list[bytes], str]], flushes: list[bool], block_bytes: int, cache_bytes: int, compact: bool
) -> None:
    expected: dict[bytes, bytes] = {}
    with open_db(block_bytes=block_bytes, compressed_block_bytes=block_bytes, block_cache_bytes=cache_bytes) as db:
        for n, ((keys, what), flush) in enumerate(zip(written, flushes, strict=False)):
            for key in keys:
                if what == "put":
                    expected[key] = b"%d " % n * (len(key) % 40)
                    db.put(key, expected[key])
                else:
                    expected.pop(key, None)
                    db.delete(key)
            if flush:
                db.flush()
        if compact:
            db.compact()
            for key in list(expected)[::3]:  # again, newer than the table
                expected[key] = b"newer"
                db.put(key, b"newer")
        order = sorted(expected)
        waiting = db.scan()  # It holds the cursors that later scans would reuse, and blocks that must stay.
        held = [next(waiting, None) for _ in range(3)]
        assert held == ([(key, expected[key]) for key in order[:3]] + [None] * 3)[:3]
        for start in starts_around(order or [b"k"]):
            at = bisect.bisect_left(order, start)
            for limit in (1, 7, 300):
                found = order[at : at + limit]
                assert list(db.scan(start, limit=limit)) == [(key, expected[key]) for key in found]
            before = order[max(0, at - 4) : at]
            assert list(db.scan(end=start, reverse=True, limit=4, values=False)) == before[::-1]
            with db.iterator() as it:
                it.seek(start)
                assert it.valid == (at < len(order)) and (not it.valid or it.key == order[at])
                it.seek_for_prev(start)
                last = bisect.bisect_right(order, start) - 1
                assert it.valid == (last >= 0) and (not it.valid or it.key == order[last])
        assert list(waiting) == [(key, expected[key]) for key in order[3:]]


@pytest.mark.parametrize("count", [1, 15, 16, 17, 31, 32, 33, 400])
@pytest.mark.parametrize("equal", [False, True])
def test_a_search_in_a_block_of_any_number_of_entries(count: int, equal: bool) -> None:
    """With `equal`, the four bytes after the common prefix are the same in all keys except the first and the last."""
    middle = b"same" if equal else b""
    keys = [b"block " + (b"aaaa" if i == 0 else middle) + b"%05d" % i for i in range(count - 1)]
    keys += [b"block " + b"zzzz%05d" % count] if equal else [b"block %05d" % count]
    keys.sort()
    with open_db(block_bytes=1 << 20, compressed_block_bytes=1 << 20) as db:
        db.put_many([(key, b"v") for key in keys])
        db.compact()
        for i, key in enumerate(keys):
            for start, at in ((key, i), (key + b"\0", i + 1), (key[:-1], bisect.bisect_left(keys, key[:-1]))):
                assert list(db.scan(start, limit=3, values=False)) == keys[at : at + 3]
            assert db.get(key) == b"v" and db.get(key + b"\0") is None


def batches(rng: random.Random) -> Iterator[list[bytes]]:
    """Yield the initial keys of a memtable, then later batches: scattered, at the end, or between two neighbours."""
    yield [b"key%06d" % rng.randrange(10**6) for _ in range(rng.choice([250, 260, 1000]))]
    for _ in range(6):
        kind = rng.choice(["everywhere", "end", "gap", "prefix", "few"])
        count = rng.choice([1, 100, 400])
        if kind == "everywhere":
            yield [b"key%06d" % rng.randrange(10**6) for _ in range(count)]
        elif kind == "end":
            yield [b"kez%06d" % (rng.randrange(1000) + i) for i in range(count)]
        elif kind == "gap":
            yield [b"key500000%04d" % rng.randrange(10**4) for _ in range(count)]
        elif kind == "prefix":  # nothing in common any more
            yield [rng.choice([b"", b"a", b"key", b"z" * 70]) + rng.randbytes(rng.randrange(4)) for _ in range(count)]
        else:
            yield [rng.randbytes(2) for _ in range(3)]


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(12))
def test_a_search_in_a_memtable_that_grows_where_it_likes(seed: int) -> None:
    rng = random.Random(seed)
    mem, sequence, keys = MemTable(seed + 1), 0, set[bytes]()
    with open_db() as db:
        for batch in batches(rng):
            for key in batch:
                sequence += 1
                mem.insert(sequence, 1, b"\0" + key, b"v")
                db.put(key, b"v")
            keys.update(batch)
            order = sorted(keys)
            probes = [rng.choice(order) for _ in range(40)] + [rng.randbytes(3), b"", b"key", b"\xff" * 9, *batch[:3]]
            for probe in [*probes, *(p + b"\0" for p in probes), *(p[:-1] for p in probes)]:
                at = bisect.bisect_left(order, probe)
                assert list(db.scan(probe, limit=2, values=False)) == order[at : at + 2], f"seed {seed}, {probe!r}"
            for probe in probes[-4:]:
                found = mem.walk(seek=b"\0" + probe + bytes(8))
                assert [entry[0][1:] for entry in found] == order[bisect.bisect_left(order, probe) :], f"seed {seed}"


def test_the_memory_of_a_memtable_s_order_is_counted() -> None:
    mem = MemTable(1)
    for i in range(4000):
        mem.insert(i + 1, 1, b"\0%08d" % (i * 7919 % 4000), b"v")
    before = mem.allocated_bytes
    assert len(mem.walk()) == 4000
    assert 4000 // 32 * 16 < mem.allocated_bytes - before < 4000 * 4


@pytest.mark.parametrize("seed", range(3))
def test_later_scans_change_nothing_that_a_caller_has_kept(seed: int) -> None:
    """Scans reuse the tuples and bytes that no caller refers to any more."""
    rng = random.Random(seed)
    sizes = [0, 1, 2, 7, 8, 90, 95, 100, 100, 100, 5000]
    model = {b"%d" % number: rng.randbytes(rng.choice(sizes)) for number in range(600)} | {b"": b"empty"}
    pairs = sorted(model.items())
    kept: list[tuple[Any, Any]] = []
    with open_db() as db:
        db.put_many(model)
        db.flush()
        for _ in range(100):
            first, limit = rng.randrange(len(pairs)), rng.choice([3, 40, 300])
            found = db.scan(pairs[first][0], limit=limit)
            for pair, expected in zip(found, pairs[first : first + limit], strict=True):
                assert pair == expected
                assert hash(pair) == hash(expected)  # bytes remember their hash
                if rng.random() < 0.1:
                    kept.append(rng.choice([(pair, expected), *zip(pair, expected, strict=True)]))
    assert [found for found, _ in kept] == [expected for _, expected in kept]


def test_a_reused_value_ends_with_a_zero_byte_as_c_code_expects() -> None:
    with open_db() as db:
        db.put_many({b"long": b"1" * 100, b"short": b"2" * 95})
        for key in (b"long", b"short"):
            assert [int(value) for _, value in db.scan(key, limit=1)] == [int(db[key])]
