"""A cursor checks a long value that is stored plain in a table while it copies it into the object that it returns."""

import tracemalloc
from datetime import timedelta
from random import Random

import pytest

import nokv

VALUE_BYTES = 30_000


def stored(path, pairs):
    """Write the pairs to one table, and return its path."""
    with nokv.open(path) as db:
        db.put_many(pairs)
        db.compact()
    (table,) = path.glob("*.sst")
    return table


def test_every_kind_of_scan_returns_them_among_other_values(tmp_path):
    rng, model = Random(1), {}
    keys = [b"%02d" % number + b"k" * rng.choice([0, 50, 300]) for number in range(40)]
    with nokv.open(tmp_path) as db:
        for _ in range(3):
            for key in rng.sample(keys, 25):
                size = rng.choice([0, 10, 4095, 4096, 4097, VALUE_BYTES])
                model[key] = rng.choice([rng.randbytes, rng.randbytes, bytes])(size)
                db.put(key, model[key], ttl=rng.choice([None, None, timedelta(days=1)]))
            db.flush()
        pairs = sorted(model.items())
        assert list(db.scan()) == pairs == list(db.scan(reverse=True))[::-1]
        assert list(db.scan(keys=False)) == [value for _, value in pairs]
        assert list(db.scan(values=False)) == sorted(model)
        assert [next(db.scan(key)) for key, _ in pairs] == pairs


def test_a_flipped_bit_in_the_headers_the_key_or_the_value_is_found(tmp_path):
    """The damage is in the second value's group, because a scan copies its first value in the ordinary way."""
    first, value = Random(1).randbytes(5000), Random(2).randbytes(5000)
    table = stored(tmp_path, {b"a": first, b"k" * 100: value})
    good = table.read_bytes()
    group, start = good.index(first) + len(first), good.index(value)
    for place in (*range(group, group + 16), group + 63, group + 64, start - 1, start, start + len(value) - 1):
        damaged = bytearray(good)
        damaged[place] ^= 1 << place % 8
        table.write_bytes(damaged)
        with nokv.open(tmp_path, read_only=True) as db, pytest.raises(nokv.Corruption):
            list(db.scan())


def test_a_scan_keeps_none_of_them_once_it_has_ended(tmp_path):
    stored(tmp_path, {b"%d" % number: Random(number).randbytes(VALUE_BYTES) for number in range(10)})
    with nokv.open(tmp_path, read_only=True) as db:
        tracemalloc.start()
        try:
            assert sum(len(value) for _, value in db.scan()) == 10 * VALUE_BYTES
            assert len(list(db.scan(limit=3))) == 3
            kept_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert kept_bytes < VALUE_BYTES
