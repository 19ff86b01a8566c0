"""Point reads of far more data than the block cache holds."""

from __future__ import annotations

from random import Random
from threading import Thread

import pytest

import nokv
from nokv._ext.engine.fetcher import Fetcher
from nokv._ext.engine.readahead import read_ahead

DATA = {b"%05d" % number: Random(number).randbytes(500) for number in range(8000)}
KEYS = list(DATA)


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path, compression="lz4", block_cache_bytes=256 << 10, table_bytes=1 << 20) as db:
        db.put_many(DATA)
        db.compact()
        yield db


def misses(db, keys):
    before = db.stats()["cache"]["misses"]
    assert [db.get(key) for key in keys] == [DATA[key] for key in keys]
    return db.stats()["cache"]["misses"] - before


def test_blocks_that_are_read_once_do_not_displace_those_in_use(db):
    misses(db, KEYS[5000::20])
    hot = KEYS[:200:20]
    misses(db, hot * 3)
    assert misses(db, KEYS[1000:5000:20]) == 200
    assert misses(db, hot) == 0


def test_reads_in_order_load_each_block_about_once(db):
    misses(db, KEYS[::20])
    assert misses(db, KEYS) < len(KEYS) // 7


@pytest.mark.parametrize("helped", [False, True])
def test_hints_for_tables_that_go_away_harm_nothing(db, helped):
    fetcher, random = Fetcher(), Random(1)
    thread = Thread(target=fetcher.run if helped else None)
    thread.start()
    try:
        for _ in range(5):
            keys, before = random.sample(KEYS, 3000), fetcher.posted
            read_ahead(db, [b"", b"\xff" * 70_000, *keys], fetcher)
            assert 2700 < fetcher.posted - before <= 3002
            db.put_many({key: DATA[key] for key in keys})
            db.compact()
            fetcher.hurry(fetcher.posted)
            assert db.get_many(keys) == [DATA[key] for key in keys]
    finally:
        fetcher.stop()
        thread.join()
