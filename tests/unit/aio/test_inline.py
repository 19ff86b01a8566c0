"""A call that needs no disk, no sync, no lock and little time finishes on the event loop. Any other needs a thread."""

import asyncio
import contextlib
import os
import threading
import time
from collections import Counter
from datetime import datetime, timedelta
from random import Random

import pytest

import nokv
import nokv.aio
from nokv._ext.base.scopes import Scope
from nokv._ext.db.inline import SHORT_CALLS
from nokv.aio.threads import Host
from nokv.api import view_codecs
from nokv.api.fair_queue import Ticket
from nokv.engine.write.writer import Writer
from tests.support.knobs import knobs
from tests.support.waiting import async_until

ROWS = {b"%03d" % number: b"value %d" % number for number in range(50)}
LARGE = bytes(1 << 20)


@pytest.fixture
def threaded(monkeypatch):
    """The names of the functions that have been handed to a thread."""
    names, submit = [], Host.submit

    def recording(host, function, *args, **kwargs):
        names.append(getattr(function, "__name__", "_finish_writes"))
        return submit(host, function, *args, **kwargs)

    monkeypatch.setattr(Host, "submit", recording)
    return names


@pytest.fixture(params=[False, True], ids=["plain", "shared"])
async def db(request, tmp_path):
    # Creating the family in a shared directory would start a helper. It flushes at a time of its own, and the next call
    # then needs a thread to read the new manifest.
    nokv.open(tmp_path / "db", families=["f"]).close()
    async with nokv.aio.open(tmp_path / "db", shared=request.param, durability="process") as opened:
        await opened.put_many(ROWS)
        await opened.get(b"")
        yield opened


async def rows_of(scan):
    return [row async for row in scan]


async def test_small_calls_need_no_thread(db, threaded):
    family = await db.family("f")
    await family.put_many(ROWS)
    threaded.clear()
    for handle in (db, family):
        await handle.put(b"new", bytearray(b"1"), ttl_ms=10**9)
        await handle.put_many({b"x": b"1", b"y": b"2", b"z": b"3"})
        assert await handle.increment(b"new", 2) == 3
        assert await handle.setdefault(b"new", b"other") == b"3"
        assert await handle.touch(b"new")
        assert await handle.pop(b"new") == b"3"
        await handle.put(b"", b"first")
        assert await handle.popitem() == (b"", b"first")
        await handle.delete(b"x")
        await handle.delete_many(iter([b"y", b"z"]))
    async with db.write_batch() as batch:
        batch.put_many(ROWS)
    async with db.transaction() as txn:
        txn.put(b"001", await txn.get(b"001", family=family))
        assert await txn.get_many([b"001", b"x"]) == [ROWS[b"001"], None]
    async with db.snapshot() as snapshot:
        for reader in (db, family, snapshot, snapshot.family("f"), db.typed(key=bytes, value=bytes)):
            assert await reader.get(b"007") == ROWS[b"007"]
            assert await reader.get(b"x", 5) == 5
            assert await reader.contains(b"007") and not await reader.contains(b"x")
            assert await reader.get_many(iter(ROWS)) == list(ROWS.values())
            assert await reader.count() == len(ROWS)
            async with reader.scan() as scan:
                assert await rows_of(scan) == list(ROWS.items())
    assert set(threaded) <= {"_finish_writes"}  # A shared directory looks for garbage after its first delete.


async def test_versions_and_the_pops_of_a_view_need_no_thread(db, threaded):
    view = (await db.family("f")).typed(key=str, value=int)
    await view.put_many((name, 1) for name in "abc")
    await view.get_versioned("a")  # The first use of versions writes a marker.
    await view.put("d", 1)
    await view.get("d")
    threaded.clear()
    _, first = await view.get_versioned("d")
    second = await view.put("d", 2, expect=first)
    assert await view.get_versioned("d") == (2, second) and second > first
    await view.delete("d", expect=second)
    assert await view.pop("b") == 1 and await view.pop("b", None) is None
    assert await view.popitem() == ("a", 1)
    assert set(threaded) <= {"_finish_writes"}
    with pytest.raises(nokv.Conflict):
        await view.put("c", 2, expect=second)
    assert await rows_of(view.scan()) == [("c", 1)]


async def test_a_transaction_with_short_scans_needs_no_thread(db, threaded):
    view = (await db.family("f")).typed(key=str, value=int)
    await view.put_many({"a": 1, "b": 2, "c": 3})
    threaded.clear()
    async with db.transaction() as txn:
        txn.delete(b"001")
        scan = txn.scan(limit=2, values=False)
        txn.delete(b"002")  # which the scan must not see
        assert await rows_of(scan) == [b"000", b"002"]
        assert await txn.popitem() == (b"000", ROWS[b"000"])
        assert await view.within(txn).pop("b") == 2 and await view.within(txn).popitem() == ("a", 1)
        assert await rows_of(view.within(txn).scan()) == [("c", 3)]
    txn = db.transaction()
    txn.put(b"000", b"never")
    await txn.rollback()
    assert await db.get(b"000") is None and await view.count() == 1
    assert set(threaded) <= {"_finish_writes"}


@pytest.mark.parametrize("large", [None, b"010", b"040"])
async def test_a_thread_continues_the_scan_of_a_transaction(db, threaded, large):
    rows = ROWS | ({large: LARGE} if large else {})
    await db.put_many(rows)
    txn = db.transaction()
    txn.put(b"005", b"own")
    threaded.clear()
    scan = txn.scan()
    txn.put(b"006", b"too late")
    assert await rows_of(scan) == list((rows | {b"005": b"own"}).items())
    assert "_fetch_chunk" in threaded
    await db.put(b"003 new", b"")
    with pytest.raises(nokv.Conflict):
        await txn.commit()


async def test_an_inline_commit_notices_a_write_into_the_range_of_a_scan(db):
    txn = db.transaction()
    assert await rows_of(txn.scan(prefix=b"none")) == []
    txn.put(b"k", b"v")
    await db.put(b"none the less", b"")
    with pytest.raises(nokv.Conflict):
        await txn.commit()


async def test_a_range_of_datetimes_needs_no_thread(db, threaded):
    view = (await db.family("f")).typed(key=(str, datetime), value=int)
    pairs = [(("a", datetime(2020, 1, 1) + timedelta(days)), days) for days in range(5)]
    await view.put_many(pairs)
    threaded.clear()
    assert await rows_of(view.scan(pairs[1][0], pairs[4][0])) == pairs[1:4]
    assert not threaded


@pytest.mark.sample(1)
@pytest.mark.parametrize("flushed", [False, True])
async def test_large_values_and_many_keys_go_to_a_thread(db, threaded, flushed):
    many = {b"many %d" % number: b"" for number in range(5000)}
    for write in (db.put(b"large", LARGE), db.put_many(many), db.put_many({b"large": LARGE})):
        threaded.clear()
        await write
        assert threaded
    if flushed:
        await db.flush()
    for read, expected in (
        (lambda: db.get(b"large"), LARGE),
        (lambda: db.get_many([b"large"]), [LARGE]),
        (lambda: db.get_many(many), list(many.values())),
        (lambda: db.count(prefix=b"many"), len(many)),
        (lambda: rows_of(db.scan(prefix=b"large")), [(b"large", LARGE)]),
        (lambda: rows_of(db.scan(prefix=b"large", keys=False, reverse=True)), [LARGE]),
    ):
        for _ in range(2):  # the second time, the data is in memory
            threaded.clear()
            assert await read() == expected
            assert threaded
    async with db.transaction() as txn:
        txn.put(b"large", LARGE)
        threaded.clear()
    assert threaded


@pytest.mark.sample(1)
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("how", ["keys", "range"])
async def test_a_scan_passes_many_deleted_keys_on_a_thread(db, threaded, how, reverse):
    deleted = [b"025 %d" % number for number in range(10_000)]
    await db.put_many(dict.fromkeys(deleted, b""))
    await db.count()  # sorts the memtable
    async with db.write_batch() as batch:
        for key in deleted:  # A scan would jump over one large range.
            batch.delete(key) if how == "keys" else batch.delete_range(key, key + b"\0")
    await db.get(b"")
    threaded.clear()
    assert await rows_of(db.scan(reverse=reverse)) == sorted(ROWS.items(), reverse=reverse)
    assert threaded


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("how", ["range", "clear", "drop"])
async def test_scans_pass_range_deletes_without_a_thread(db, threaded, how, reverse):
    family = await db.family("f")
    await family.put(b"k", b"v")
    await db.delete_range(b"010", b"020")
    await {
        "range": lambda: family.delete_range(prefix=b"k"),
        "clear": family.clear,
        "drop": lambda: db.drop_family("f"),
    }[how]()
    expected = sorted(((key, ROWS[key]) for key in ROWS if not key.startswith(b"01")), reverse=reverse)
    assert await db.count() == len(expected)  # A shared directory reads the manifest of the drop.
    threaded.clear()
    assert await rows_of(db.scan(reverse=reverse)) == expected
    assert await db.run(lambda txn: rows_of(txn.scan(limit=20, reverse=reverse))) == expected[:20]
    assert "_fetch_chunk" not in threaded


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
async def test_a_thread_continues_a_scan_exactly_where_the_loop_gave_up(tmp_path, threaded, seed):
    random, outcomes = Random(seed), Counter()
    keys = [b"", *(b"%04d" % number + b"\0" * random.choice([0, 1, 100]) for number in range(1500))]
    model = {key: bytes(random.choice([5] * 200 + [300_000])) for key in keys}
    # With this setting, new tables count as being on the disk.
    with knobs({"_ext.sst.residency.ASKS_PAGE_CACHE": 0}):
        async with nokv.aio.open(tmp_path, durability="process", families=["f", "g"], table_bytes=1 << 16) as db:
            await (await db.family("g")).put(b"", b"of the next family")
            family = await db.family("f")
            await family.put_many(model)
            for _ in range(4):
                for _ in range(25):
                    start, end = sorted(random.sample(keys, 2))
                    start, end = random.choice([start, None]), random.choice([end, None])
                    reverse, limit = random.random() < 0.5, random.choice([None, 20, 100, 400])
                    found = [pair for pair in model.items() if (start or b"") <= pair[0] < (end or b"z")]
                    expected = sorted(found, reverse=reverse)[:limit]
                    threaded.clear()
                    scan = family.scan(start, end, reverse=reverse, limit=limit)
                    rows = await scan.fetch(1)
                    began_inline = not threaded
                    changed = random.choice(keys)
                    model[changed] = random.randbytes(5)
                    await family.put(changed, model[changed])  # which the scan must not see
                    assert rows + await rows_of(scan) == expected
                    outcomes[began_inline, "_fetch_chunk" in threaded] += 1
                removed = random.sample(keys, 200)
                await family.delete_many(removed)
                start, end = sorted(random.sample(keys[:300], 2))
                await family.delete_range(start, end)
                model = {key: model[key] for key in model.keys() - removed if not start <= key < end}
                await db.flush()
    assert outcomes[True, True] and outcomes[True, False] and outcomes[False, True]


async def test_a_read_from_the_disk_goes_to_a_thread(tmp_path, threaded):
    with knobs({"_ext.sst.residency.ASKS_PAGE_CACHE": 0}):
        with nokv.open(tmp_path) as blocking:
            blocking.put_many(ROWS)
            blocking.flush()
        async with nokv.aio.open(tmp_path) as db:
            threaded.clear()
            assert await db.get(b"007") == ROWS[b"007"]
            assert threaded == ["get"]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(("durability", "sync"), [("process", True), ("sync", None)])
async def test_a_write_that_syncs_goes_to_a_thread(tmp_path, threaded, shared, durability, sync):
    async with nokv.aio.open(tmp_path, shared=shared, durability=durability) as db:

        async def commit():
            async with db.transaction(sync=sync) as txn:
                txn.put(b"k", b"1")

        writes = db.put(b"k", b"1", sync=sync), db.put_many(ROWS, sync=sync), db.increment(b"k", sync=sync), commit()
        for write in (*writes, db.delete(b"k", sync=sync)):
            await db.put(b"other", b"", sync=False)
            threaded.clear()
            await write
            assert threaded and threaded[0] != "_finish_writes"


async def test_the_loop_runs_while_writers_are_locked_out(db, threaded):
    entered, released = threading.Event(), threading.Event()

    def check():
        entered.set()
        assert released.wait(60)

    batch = nokv.WriteBatch()
    batch.put(b"n", b"1")
    holder = asyncio.create_task(asyncio.to_thread(db._target.write_if, batch, check))
    await async_until(entered.is_set)
    writes = asyncio.gather(db.put(b"k", b"v"), db.increment(b"n"))
    try:
        await async_until(lambda: {"put", "increment"} <= set(threaded))
        assert await db.get(b"k") is None
    finally:
        released.set()
    await holder
    assert await writes == [None, 2]


async def test_a_writer_makes_room_on_a_thread(tmp_path, monkeypatch, threaded):
    threads, wait_for_room = set(), Writer._wait_for_room

    def recording(*args, **kwargs):
        threads.add(threading.current_thread())
        wait_for_room(*args, **kwargs)

    monkeypatch.setattr(Writer, "_wait_for_room", recording)
    async with nokv.aio.open(tmp_path, durability="process", write_buffer_bytes=1 << 18) as db:
        for number in range(1500):
            await db.put(b"%d" % number, bytes(1000))
            assert await db.increment(b"n") == number + 1
        assert await db.count() == 1501
    assert threads and threading.current_thread() not in threads
    assert threaded.count("put") < 1000


async def test_a_long_log_of_another_handle_is_read_on_a_thread(tmp_path, threaded):
    async with nokv.aio.open(tmp_path, shared=True, durability="process") as db:
        with nokv.open(tmp_path, shared=True, durability="process") as other:
            for count, needs_thread in ((10_000, True), (3, False)):
                await db.get(b"k")
                for number in range(count):
                    other.put(b"k", b"%d" % number)
                threaded.clear()
                assert await db.get(b"k") == b"%d" % (count - 1)
                assert bool(threaded) == needs_thread


async def test_inline_writes_to_a_shared_directory_get_their_sync_scheduled(tmp_path, monkeypatch):
    async with nokv.aio.open(tmp_path, shared=True, durability="interval") as db:
        await db.put(b"k", b"0")
        threads = []
        monkeypatch.setattr(db._target._port, "after_write", lambda _: threads.append(threading.current_thread()))
        db._target._check_at_ns = 0
        await db.put(b"k", b"1")
        assert len(threads) == 1 and threading.current_thread() not in threads


async def test_concurrent_transactions_lose_no_update(db):
    async def add(txn):
        value = int(await txn.get(b"n", b"0"))
        await asyncio.sleep(0)
        txn.put(b"n", b"%d" % (value + 1))

    async def work():
        for _ in range(20):
            await db.run(add)
            await db.increment(b"n")

    await asyncio.gather(*(work() for _ in range(5)))
    assert await db.get(b"n") == b"200"


async def pop_missing(db):
    with contextlib.suppress(nokv.NotFound):
        await db.pop(b"missing")


async def read_in_block(db):
    async with db.transaction() as txn:
        await txn.get(b"001")


BUSY_CALLS = {
    "awaited scan": lambda db: db.scan(limit=3),
    "awaited scan of a view": lambda db: db.typed(key=bytes, value=bytes).scan(limit=3),
    "get": lambda db: db.get(b"001"),
    "put": lambda db: db.put(b"k", b"v"),
    "scan": lambda db: rows_of(db.scan(b"x")),
    "error": pop_missing,
    "run": lambda db: db.run(lambda txn: txn.increment(b"n")),
    "block": read_in_block,
    "abandoned": lambda db: db.transaction().get(b"001"),
}


@pytest.mark.parametrize("call", BUSY_CALLS.values(), ids=BUSY_CALLS)
async def test_a_busy_task_lets_others_run_and_can_be_cancelled(db, call):
    calls = 0

    async def busy():
        nonlocal calls
        while calls < 200:
            await call(db)
            calls += 1
            time.sleep(0.0003)  # stands for the task's own work

    task, runs = asyncio.create_task(busy()), []
    while calls < 30:
        before = calls
        await asyncio.sleep(0)
        runs.append(calls - before)
    assert max(runs) <= 6
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def test_only_a_long_transaction_lets_other_tasks_run_before_its_end(db):
    others, turns = [], []

    async def read(txn):
        for _ in range(3 * SHORT_CALLS):
            time.sleep(0.002)  # The task's own work uses up the time slice.
            asyncio.get_running_loop().call_soon(others.append, None)
            await txn.get(b"001")
            turns.append(len(others))

    await db.get(b"001")
    await db.run(read)
    assert turns == [0] * SHORT_CALLS + list(range(SHORT_CALLS + 1, 3 * SHORT_CALLS + 1))


async def put_in_transaction(db, value, **options):
    async with db.transaction(**options) as txn:
        txn.put(b"k", value)


async def put_in_batch(db, value, **options):
    async with db.write_batch(**options) as batch:
        batch.put(b"k", value)


WRITES = {
    "put": lambda db, value, **options: db.put(b"k", value, **options),
    "put_many": lambda db, value, **options: db.put_many({b"k": value}, **options),
    "view": lambda db, value, **options: db.typed(key=str, value=bytes).put_many(iter([("k", value)]), **options),
    "batch": put_in_batch,
    "transaction": put_in_transaction,
}


@contextlib.asynccontextmanager
async def cancelled_on_its_thread(db, monkeypatch, call):
    """Cancel a call that a thread has begun, but has not brought to any effect yet. It goes on after the block."""
    entered, released, submit = threading.Event(), threading.Event(), db._host.pool.submit

    def held(function, *args, **kwargs):
        entered.set()
        assert released.wait(60)
        return function(*args, **kwargs)

    def submit_first_held(*args, **kwargs):
        monkeypatch.setattr(db._host.pool, "submit", submit)
        return submit(held, *args, **kwargs)

    monkeypatch.setattr(db._host.pool, "submit", submit_first_held)
    task = asyncio.create_task(call)
    try:
        await async_until(entered.is_set)
        task.cancel()
        await asyncio.wait([task])
        yield
    finally:
        released.set()


@pytest.mark.parametrize(
    ("first", "second"), [*(("put", name) for name in WRITES), *((name, "put") for name in WRITES)][1:]
)
async def test_no_call_overtakes_a_cancelled_write(db, monkeypatch, threaded, first, second):
    async with cancelled_on_its_thread(db, monkeypatch, WRITES[first](db, b"1", sync=True)):
        threaded.clear()
        read, write = asyncio.create_task(db.get(b"k")), asyncio.create_task(WRITES[second](db, b"2"))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not threaded and not read.done() and not write.done()
    await write
    assert await read in (b"1", b"2")
    assert await db.get(b"k") == b"2"


async def test_a_cancelled_write_delays_no_read_of_another_key(db, monkeypatch, threaded):
    async with cancelled_on_its_thread(db, monkeypatch, db.put(b"k", b"1", sync=True)):
        assert await db.get(b"007") == ROWS[b"007"]
    assert await db.get(b"k") == b"1"
    await async_until(lambda: not db._host.preceding)
    threaded.clear()
    assert await db.get(b"k") == b"1" and not threaded


class Wrapped:
    """An iterable that is no iterator, as a progress bar or a data loader is."""

    def __init__(self, items):
        self._items = items

    def __iter__(self):
        return self._items


@pytest.mark.parametrize("wrap", [iter, Wrapped])
@pytest.mark.parametrize(
    ("method", "options"), [("put_many", {}), ("put_many", {"atomic": False, "bulk": True}), ("update", {})]
)
async def test_a_cancelled_write_that_waits_for_its_generator_delays_and_overtakes_no_call(db, method, options, wrap):
    entered, released = threading.Event(), threading.Event()

    def pairs():
        yield b"k", b"1"
        entered.set()
        assert released.wait(60)
        yield b"late", b"1"

    task = asyncio.create_task(getattr(db, method)(wrap(pairs()), **options))
    try:
        await async_until(entered.is_set)
        task.cancel()
        await asyncio.wait([task])
        async with asyncio.timeout(20):
            assert await db.get(b"007") == ROWS[b"007"]
            await db.put(b"k", b"2", sync=True)
    finally:
        released.set()
    await asyncio.to_thread(db._host.pool.shutdown)
    assert [db._target.get(key) for key in (b"k", b"late")] == [b"2", None]


async def test_run_reads_what_a_cancelled_write_has_stored(db, monkeypatch):
    async with cancelled_on_its_thread(db, monkeypatch, db.put(b"k", b"1", sync=True)):
        read = asyncio.create_task(db.run(lambda txn: txn.get(b"k")))
        await asyncio.sleep(0)
    assert await read == b"1"


async def test_update_stores_all_of_a_generator_whose_own_write_waits_for_priority(db, tmp_path, monkeypatch):
    with nokv.open(tmp_path / "other") as other, Scope(other):
        other._claims.take(other, claim := Ticket(1, [(b"", None)], hold_s=60))
        monkeypatch.setattr(other._claims, "wait", lambda _: other._claims.release(other, claim))

        def pairs():
            other.put(b"progress", b"1")
            yield b"k", b"1"

        await db.update(pairs())
    assert await db.get(b"k") == b"1"


async def test_a_cancelled_read_delays_no_write(db, monkeypatch):
    await db.put(b"large", LARGE)
    async with cancelled_on_its_thread(db, monkeypatch, db.get(b"large")):
        await db.put(b"large", b"", sync=True)


async def test_a_cancelled_pop_does_not_replace_the_next_write_of_its_transaction(db, monkeypatch):
    await db.put(b"large", LARGE)
    txn = db.transaction()
    async with cancelled_on_its_thread(db, monkeypatch, txn.pop(b"large")):
        txn.put(b"large", b"later")
    await asyncio.to_thread(db._host.pool.shutdown)  # waits for the pop
    assert await txn.get(b"large") == b"later"


@pytest.mark.parametrize("method", ["pop", "popitem"])
async def test_a_put_is_not_lost_inside_the_pop_of_another_task(db, method):
    entered, written = threading.Event(), threading.Event()

    def decode(data):
        entered.set()
        written.wait(0.05)  # This ends early only if the put does not wait.
        return data

    await (await db.family("f")).put(b"k", LARGE)
    txn = db.transaction()
    view = txn.typed(key=bytes, value=(bytes, decode)).family("f")
    popping = asyncio.create_task(view.pop(b"k") if method == "pop" else view.popitem())
    await async_until(entered.is_set)
    view.put(b"k", b"later")
    written.set()
    assert await popping in (LARGE, (b"k", LARGE))
    assert await view.get(b"k") == b"later"


async def test_a_view_in_a_transaction_makes_no_codecs(db, monkeypatch):
    view = (await db.family("f")).typed(key=(str, datetime), value=int)
    monkeypatch.delattr(view_codecs, "key_codec")
    async with db.transaction() as txn:
        view.within(txn).put(("a", datetime(2026, 1, 1)), 1)
    async with db.snapshot() as snapshot:
        assert await view.within(snapshot).get(("a", datetime(2026, 1, 1))) == 1


async def test_one_thread_keeps_the_order_of_all_tasks(tmp_path):
    async with nokv.aio.open(tmp_path, durability="process", threads=1) as db:
        await db.put(b"k", b"first")
        assert (await asyncio.gather(db.put(b"k", LARGE), db.put(b"k", b"last"), db.get(b"k")))[-1] == b"last"


async def test_no_call_is_made_once_a_close_has_begun(db):
    released, scan, txn = threading.Event(), db.scan(), db.transaction()
    running = db._host.submit(released.wait, 60)
    closing = asyncio.create_task(db.close())
    try:
        await async_until(lambda: db.closed)
        for call in (db.get(b"001"), db.put(b"k", b"v"), anext(scan), txn.get(b"001"), txn.commit()):
            with pytest.raises(nokv.Closed):
                await call
    finally:
        released.set()
    await closing
    assert running.result()


def test_a_later_loop_makes_calls_inline(tmp_path, threaded):
    async def write():
        db = await nokv.aio.open(tmp_path, durability="process")
        await db.put(b"k", b"v")
        return db

    db = asyncio.run(write())
    threaded.clear()
    assert asyncio.run(db.get(b"k")) == b"v"
    assert not threaded
    asyncio.run(db.close())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("shared", [False, True])
def test_the_child_of_a_fork_writes_only_to_a_shared_directory(tmp_path, shared):
    async def opened():
        db = await nokv.aio.open(tmp_path, shared=shared, durability="process", threads=1)
        await db.put(b"k", b"parent")
        return db

    db, released = asyncio.run(opened()), threading.Event()
    db._host.submit(released.wait, 60)  # The child must not wait for this call.
    if (child := os.fork()) == 0:
        status = 2
        try:
            asyncio.run(db.put(b"k", b"child"))
            status = 0
        except nokv.Closed:
            status = 1
        finally:
            os._exit(status)
    released.set()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == (0 if shared else 1)
    assert asyncio.run(db.get(b"k")) == (b"child" if shared else b"parent")
    asyncio.run(db.close())
