"""The event loop does not wait while the helper of a shared directory flushes a very large write."""

import asyncio
import threading
from datetime import datetime

import pytest

import nokv
import nokv.aio
from nokv.engine.shared import tail
from nokv.engine.shared.db import SharedDB
from nokv.engine.shared.writer import SharedWriter

DAY = datetime(2026, 1, 1)


@pytest.fixture
async def behind(tmp_path, monkeypatch):
    """Yield a handle whose next read needs a flush, and the event that lets that flush begin."""
    released, ask = threading.Event(), SharedDB._ask

    def held(db, *request):
        assert threading.current_thread() is not threading.main_thread(), "the event loop waits for the helper"
        assert released.wait(60)
        return ask(db, *request)

    nokv.open(tmp_path, families=["days"]).close()
    async with nokv.aio.open(tmp_path, shared=True, durability="process") as db:
        days = (await db.family("days")).typed(key=datetime, value=bytes)
        await days.raw.put(days.key_bytes(DAY), b"old")  # The view would read, to note its encodings.
        await db.put(b"k", b"old")
        # The helper flushes a real large write at a time of its own, so the handle is made to believe in one instead.
        monkeypatch.setattr(SharedDB, "_ask", held)
        newest = tail.Tails.newest

        def needs_flush(tails, *arguments, has_flushed):
            return newest(tails, *arguments, has_flushed=True) if has_flushed else None

        monkeypatch.setattr(tail.Tails, "newest", needs_flush)
        try:
            yield db, days, released
        finally:
            released.set()


async def first(scan):
    async with scan:
        return await anext(scan)


async def in_block(reader):
    async with reader:
        return await reader.get(b"k")


READS = {
    "scan": lambda db, _: first(db.scan(keys=False)),
    "scan of datetimes": lambda _, days: first(days.scan(DAY, keys=False)),
    "snapshot": lambda db, _: db.snapshot().get(b"k"),
    "scan of a snapshot": lambda db, _: first(db.snapshot().scan(keys=False)),
    "snapshot block": lambda db, _: in_block(db.snapshot()),
    "transaction": lambda db, _: db.transaction().get(b"k"),
    "transaction block": lambda db, _: in_block(db.transaction()),
}


@pytest.mark.parametrize("name", READS)
async def test_a_read_begins_on_a_thread_and_misses_later_writes(behind, name):
    db, days, released = behind
    read = asyncio.create_task(READS[name](db, days))
    writes = asyncio.gather(db.put(b"k", b"new"), days.put(DAY, b"new"))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not read.done() and not writes.done()
    released.set()
    await writes
    assert await read == b"old"


async def test_run_begins_on_a_thread(behind):
    db, _, released = behind
    running = asyncio.create_task(db.run(lambda txn: txn.get(b"k")))
    await asyncio.sleep(0)
    released.set()
    assert await running == b"old"


async def test_a_snapshot_misses_the_later_writes_of_others_if_no_flush_is_needed(tmp_path):
    async with nokv.aio.open(tmp_path, shared=True, durability="process") as db:
        with nokv.open(tmp_path, shared=True, durability="process") as other:
            await db.get(b"k")
            other.put_many({b"k": b"old", b"too large for an inline call": bytes(100_000)})
            snapshot = db.snapshot()
            other.put(b"k", b"new")
            assert await in_block(snapshot) == b"old"


async def test_one_thread_finishes_the_inline_writes_that_come_before_it_begins(tmp_path, monkeypatch):
    """A check of the helper is due every few milliseconds. Each task that writes meanwhile must not ask for its own."""
    async with nokv.aio.open(tmp_path, shared=True) as db:
        await db.put(b"k", b"first")
        host, inner, checks = db._host, db._target, []
        monkeypatch.setattr(SharedWriter, "after_write", lambda *_: checks.append(None))

        def put():
            assert host.try_put(inner, b"k", b"v", None, None, None, None) is None
            return host.take_unfinished()

        inner._check_at_ns = 0
        finish = put()
        assert inner._queued_until_ns
        inner._queued_until_ns = 2**63  # however long this test is interrupted
        assert put() is None
        finish()
        assert len(checks) == 1 and put() is not None
