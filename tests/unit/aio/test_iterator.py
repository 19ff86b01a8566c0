"""An iterator of `nokv.aio` reads ahead, and still behaves like the blocking one."""

import asyncio
import random
import threading
from pathlib import Path

import pytest

import nokv
import nokv.aio
from nokv.aio import scan

KEYS = [b"%04d" % number for number in range(2000)]


@pytest.mark.parametrize(("ahead_bytes", "shared"), [(20, False), (scan.AHEAD_BYTES, True)])
async def test_random_moves_match_the_blocking_iterator(tmp_path: Path, monkeypatch, ahead_bytes, shared) -> None:
    monkeypatch.setattr(scan, "AHEAD_BYTES", ahead_bytes)
    rng = random.Random(ahead_bytes)
    async with nokv.aio.open(tmp_path, shared=shared) as db:
        await db.put_many([(key, key) for key in KEYS[:60:2]])
        await db.put_many([(key, key) for key in KEYS[:60:3]], ttl_ms=10**9)
        cursor, expected = await db.iterator(KEYS[5], KEYS[55]), db._target.iterator(KEYS[5], KEYS[55])
        await db.delete_range(KEYS[10], KEYS[30])
        for _ in range(150):
            if not expected.valid or rng.random() < 0.2:
                key = rng.choice(KEYS[:50])
                assert await cursor.seek(key) and expected.seek(key)
            move = rng.choice(["next", "prev"])
            for _ in range(rng.choice([1, 2, 5, 20])):
                assert await getattr(cursor, move)() == getattr(expected, move)() == cursor.valid
                if not expected.valid:
                    with pytest.raises(nokv.UsageError):
                        await cursor.prev()
                    break
                assert (cursor.item, cursor.expires_at_ms) == (expected.item, expected.expires_at_ms)


@pytest.mark.parametrize("closed", ["iterator", "snapshot", "db"])
async def test_few_steps_need_a_thread_and_all_notice_a_close(tmp_path: Path, monkeypatch, closed: str) -> None:
    async with nokv.aio.open(tmp_path) as db:
        await db.put_many([(key, b"") for key in KEYS])
        snapshot = await db.snapshot()
        cursor, calls, submit = await snapshot.iterator(), [], db._host.submit
        monkeypatch.setattr(db._host, "submit", lambda *call: calls.append(call) or submit(*call))
        await cursor.seek_first()
        for key in KEYS[1:1500]:
            assert await cursor.next() and cursor.key == key
        assert len(calls) < 20
        await {"iterator": cursor, "snapshot": snapshot, "db": db}[closed].close()
        with pytest.raises(nokv.Closed):
            await cursor.next()


async def test_damage_is_reported_after_the_readable_entries(tmp_path: Path) -> None:
    rng = random.Random(1)
    with nokv.open(tmp_path) as db:
        db.put_many([(key, rng.randbytes(100)) for key in KEYS])
        db.flush()
    (table,) = tmp_path.glob("*.sst")
    content = bytearray(table.read_bytes())
    content[len(content) // 3] ^= 1
    table.write_bytes(content)
    async with nokv.aio.open(tmp_path, read_only=True) as db:
        expected, cursor, readable = db._target.iterator(), await db.iterator(), []
        assert expected.seek_first() and await cursor.seek_first()
        with pytest.raises(nokv.Corruption):
            while expected.next():
                readable.append(expected.key)
        for key in readable:
            assert await cursor.next() and cursor.key == key
        with pytest.raises(nokv.Corruption):
            await cursor.next()


@pytest.mark.parametrize("seek", ["seek", "seek_for_prev"])
async def test_a_refused_seek_skips_no_entries(tmp_path, seek):
    async with await nokv.aio.open(tmp_path) as db:
        await db.put_many({bytes([number]): b"" for number in range(20)})
        async with await db.iterator() as iterator:
            await iterator.seek_first()
            for _ in range(4):
                await iterator.next()
            with pytest.raises(nokv.UsageError):
                await getattr(iterator, seek)("text")
            assert await iterator.next() and iterator.key == bytes([5])


@pytest.mark.parametrize(("bound", "expected"), [("start", [b"b", b"c"]), ("end", [b"a"]), ("prefix", [b"b"])])
async def test_a_bound_may_be_reused_while_the_call_waits_for_a_thread(tmp_path, bound, expected):
    async with nokv.aio.open(tmp_path, threads=1) as db:
        await db.put_many({b"a": b"", b"b": b"", b"c": b""})
        released = threading.Event()
        db._host.submit(released.wait)
        buffer = bytearray(b"b")
        opening = asyncio.create_task(db.iterator(**{bound: buffer}))
        await asyncio.sleep(0)  # the task runs up to its wait for the thread
        buffer[:] = b"c"
        released.set()
        async with await opening as iterator:
            keys = []
            await iterator.seek_first()
            while iterator.valid:
                keys.append(iterator.key)
                await iterator.next()
        assert keys == expected
