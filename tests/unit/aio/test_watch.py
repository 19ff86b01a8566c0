"""The watchers of one asyncio handle, which share a reader of the log. Blocking watchers are the reference."""

import asyncio
import random
import threading

import pytest

import nokv.aio
from nokv.engine import watch, watch_hub
from tests.support.waiting import async_until

KEYS = [b"", b"a", b"ab", b"abc", b"b", b"\xff", b"\xff\xff"]


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.long(ci=True))], ids=["own", "shared"])
async def db(request, tmp_path, monkeypatch):
    monkeypatch.setattr(watch_hub, "WAIT_S", 600)  # Only a wake-up ends a wait.
    async with nokv.aio.open(tmp_path / "db", shared=request.param) as db:
        yield db


@pytest.mark.parametrize("unread_max", [1, watch_hub.UNREAD_BYTES_MAX])
async def test_watchers_of_any_pace_agree_with_blocking_ones(db, monkeypatch, unread_max):
    monkeypatch.setattr(watch_hub, "UNREAD_BYTES_MAX", unread_max)
    rng, spaces, watchers = random.Random(unread_max), [db, await db.family("other", create=True)], []
    for _ in range(400):
        space, key = rng.choice(spaces), rng.choice(KEYS)
        if len(watchers) < 12:
            watchers.append([space.watch(prefix=key), space._target.watch(prefix=key), space, key])
        if rng.random() < 0.2:
            await space.delete_range(key, rng.choice([None, key + b"b"]))
        else:
            await space.put_many(dict.fromkeys(rng.sample(KEYS, 3), rng.randbytes(2)))
        ours, reference, space, key = chosen = rng.choice(watchers)
        while rng.random() < 0.9 and (expected := reference.poll()):
            assert ours.sequence < expected.sequence
            assert await anext(ours) == expected
        if rng.random() < 0.1:
            ours.close()
            chosen[0] = space.watch(prefix=key, after=ours.sequence)


async def test_idle_and_slow_watchers_cost_no_threads_reads_or_memory(db, monkeypatch):
    before = set(threading.enumerate())
    idle = [db.watch(prefix=b"idle%d" % number) for number in range(100)]
    waiting = asyncio.gather(*(anext(watcher, None) for watcher in idle))
    slow, fast = db.watch(prefix=b"k"), db.watch(prefix=b"k")
    reads, read_changes = [], watch.read_changes
    monkeypatch.setattr(watch, "read_changes", lambda *arguments: reads.append(1) or read_changes(*arguments))
    for number in range(20):
        await db.put(b"k%d" % number, bytes(200_000))
        last = await anext(fast)
    assert len(reads) < 100
    assert len(slow._subscription.changes) < 10
    assert [(await anext(slow)).key for _ in range(20)] == [b"k%d" % number for number in range(20)]
    assert idle[0].sequence == last.sequence

    (thread,) = (one for one in set(threading.enumerate()) - before if one.name == "nokv-watch")
    for watcher in idle:
        watcher.close()
    await waiting
    del slow, fast
    await async_until(lambda: not thread.is_alive())


async def test_a_drop_ends_only_the_watchers_of_its_family(db):
    family = await db.family("dropped", create=True)
    ending, staying = [family.watch(), family.watch(prefix=b"k")], db.watch()
    await db.drop_family("dropped")
    for watcher in ending:
        assert (await anext(watcher)).kind == "delete_range"
        with pytest.raises(nokv.NotFound):
            await anext(watcher)
    await db.put(b"k", b"")
    assert (await anext(staying)).key == b"k"


async def test_a_gap_in_the_log_ends_only_the_earlier_watchers(tmp_path):
    async with nokv.aio.open(tmp_path) as db:
        earlier = db.watch()
        batch = nokv.WriteBatch()
        batch.put(b"unlogged", b"")
        await db.write(batch, log=False)
        later = db.watch()
        await db.put(b"k", b"")
        assert (await anext(later)).key == b"k"
        with pytest.raises(nokv.FellBehind):
            await anext(earlier)
    with pytest.raises(nokv.Closed):
        await anext(later)


async def test_no_write_of_another_key_reaches_python(db, monkeypatch):
    other, divided, divide = await db.family("other", create=True), [], watch_hub._PrefixIndex.divide
    monkeypatch.setattr(
        watch_hub._PrefixIndex, "divide", lambda index, records: divided.extend(records) or divide(index, records)
    )
    prefixes = [b"config:", b"job:", b"job:a:", b"job:b:"]
    watchers = [*(db.watch(prefix=prefix) for prefix in prefixes), other.watch(prefix=b"row:")]
    await db.put_many(dict.fromkeys([b"", b"config", b"j", b"job", b"job;", b"row:1", b"job:c"], b""))
    assert (await anext(watchers[1])).key == b"job:c"
    await db.put_many(dict.fromkeys([b"", b"config", b"j", b"job", b"job;", b"row:1", b"job:d"], b""))
    assert (await anext(watchers[1])).key == b"job:d"
    assert {record[1] for record in divided} - {b"\0job:c"} == {b"\0job:d"}
