"""Freeing a memtable or a segment lets other threads run, so a write must not do it after choosing its position."""

import itertools

import pytest

import nokv
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.wal.segment import SegmentWriter
from tests.support.fakes.executor import StepExecutor


def batch(db, key, value):
    with db.write_batch() as writes:
        writes.put(key, value)


WRITES = {"put": nokv.DB.put, "batch": batch, "put_many": lambda db, key, value: db.put_many([(key, value)])}
FREED = {"nokv.engine.write.writer.MemTable": MemTable, "nokv.engine.wal.log.SegmentWriter": SegmentWriter}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("name", FREED)
def test_no_write_is_lost_if_another_thread_flushes_meanwhile(tmp_path, monkeypatch, name, write):
    model, numbers, writing = {}, itertools.count(), []

    def put(how):
        key = b"%06d" % next(numbers)
        how(db, key, key * 150)
        model[key] = key * 150

    class Freed(FREED[name]):
        def __del__(self):
            """Do what another thread could do at this point."""
            if writing and not db._access._is_inside():
                writing.clear()
                for _ in range(5):
                    put(nokv.DB.put)
                db.flush()

    monkeypatch.setattr(name, Freed)  # Real threads hit this window only rarely.
    sizes = {"write_buffer_bytes": 1 << 14, "wal_segment_bytes": 4096}
    with nokv.open(tmp_path, executor=StepExecutor(inline=True), durability="process", **sizes) as db:
        for _ in range(300):
            writing[:] = [True]
            put(WRITES[write])
        writing.clear()
        assert db.stats()["flush"]["count"] > 5
        assert dict(db) == model
    with nokv.open(tmp_path) as db:
        assert dict(db) == model
