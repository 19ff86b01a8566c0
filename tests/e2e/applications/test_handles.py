"""Every kind of handle has the same methods with the same arguments, and they give the same results.

The kinds are blocking and asyncio, a directory and a cluster, bytes and typed, and a store, a family and a transaction.
"""

import asyncio
import contextlib
import inspect
import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy
import pytest

import nokv
import nokv.aio
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]
LONG = pytest.mark.long(ci=True)
PLACES = ["directory", pytest.param("shared", marks=LONG), pytest.param("cluster", marks=LONG)]
HOUR, HOUR_MS = timedelta(hours=1), 3_600_000
NAMES = (f"family-{number}" for number in itertools.count())

READS = {
    "get": "key default",
    "get_many": "keys",
    "count": "start end prefix",
    "scan": "start end prefix after reverse limit keys values",
}
WRITES = READS | {
    "put": "key value ttl ttl_ms",
    "put_many": "pairs ttl ttl_ms",
    "delete": "key",
    "delete_many": "keys",
    "delete_range": "start end prefix",
    "clear": "",
    "increment": "key by ttl ttl_ms",
    "touch": "key ttl ttl_ms",
    "ttl": "key",
    "pop": "key",
    "popitem": "",
    "setdefault": "key default ttl ttl_ms",
}
KEYSPACE = WRITES | {
    "put": "key value ttl ttl_ms expect sync",
    "put_many": "pairs ttl ttl_ms atomic bulk sync",
    "delete": "key expect sync",
    "delete_many": "keys sync",
    "increment": "key by ttl ttl_ms sync",
    "touch": "key ttl ttl_ms sync",
    "get_versioned": "key",
    "update": "",
    "watch": "prefix after",
}
METHODS = {"store": KEYSPACE | {"family": "name create", "close": ""}, "family": KEYSPACE}
METHODS |= {"snapshot": READS | {"family": "name"}, "transaction": WRITES}


@pytest.fixture(scope="module")
def coordinators(tmp_path_factory):
    folder = tmp_path_factory.mktemp("handles") / "c"
    ok("cluster", "up", "--dir", folder, "--meta-roots", 1, "--stores", 1, "--detach")
    found = LocalCluster.load(folder)
    try:
        yield tuple(found.coordinator_addresses)
    finally:
        found.stop_all()


async def result(call):
    return await call if inspect.isawaitable(call) else call


async def listed(scan):
    return [item async for item in scan] if hasattr(scan, "__aiter__") else list(scan)


@pytest.fixture(params=PLACES)
def opener(request, memory_path):
    """Return a function that opens the store, blocking or for asyncio."""
    if request.param == "cluster":
        address = request.getfixturevalue("coordinators")
        return lambda aio: (nokv.connect_async if aio else nokv.connect)(address, timeout_s=timedelta(seconds=60))
    options = {"shared": request.param == "shared", "durability": "process"}
    return lambda aio: (nokv.aio.open if aio else nokv.open)(memory_path, **options)


@pytest.fixture(params=[False, True], ids=["blocking", "asyncio"])
async def db(request, opener):
    async with contextlib.AsyncExitStack() as stack:
        opened = opener(request.param)
        store = await result((stack.enter_async_context if request.param else stack.enter_context)(opened))
        await result(store.clear())
        yield store


@pytest.fixture(params=["store", "family", "transaction", "family in a transaction"])
async def view(request, db):
    """A view with `key=str` and `value=int`. Its `raw` is the handle of bytes."""
    keyspace = await result(db.family(next(NAMES), create=True)) if "family" in request.param else db
    typed = keyspace.typed(key=str, value=int)
    if "transaction" not in request.param:
        yield typed
        return
    txn = db.transaction()
    yield typed.within(txn)
    await result(txn.commit())


async def test_all_handles_have_the_same_methods_and_arguments(db):
    family, snapshot, txn = await result(db.family("f", create=True)), await result(db.snapshot()), db.transaction()
    for kind, raw in {"store": db, "family": family, "snapshot": snapshot, "transaction": txn}.items():
        for handle in (raw, raw.typed(key=str, value=int)):
            is_mapping = hasattr(handle, "__getitem__")
            assert hasattr(handle, "__contains__" if is_mapping else "contains"), (kind, handle)
            assert is_mapping != inspect.iscoroutinefunction(db.close), (kind, handle)
            for name, arguments in METHODS[kind].items():
                inspect.signature(getattr(handle, name)).bind_partial(**dict.fromkeys(arguments.split()))
    await result(txn.rollback())
    await result(snapshot.close())


async def test_increment(view):
    raw = view.raw
    assert [await result(raw.increment(b"raw", by)) for by in (1, -3, 2**70)] == [1, -2, 2**70 - 2]
    assert [await result(raw.increment(b"float", by)) for by in (1, 0.5, 1)] == [1, 1.5, 2.5]
    assert await result(raw.get(b"float")) == b"2.5"
    assert [await result(view.increment("typed")), await result(view.increment("typed", by=4))] == [1, 5]

    await result(raw.put_many({b"empty": b"", b"text": b"1_0", b"nan": b"nan"}))
    refused = [(raw, key, 1) for key in (b"typed", b"empty", b"text", b"nan")]
    refused += [(view, "typed", by) for by in (0.5, 2**63, "1", True, None)] + [(raw, b"float", float("inf"))]
    for handle, key, by in refused:
        with pytest.raises(nokv.UsageError):
            await result(handle.increment(key, by))
    assert await result(view.get("typed")) == 5 and await result(raw.get(b"text")) == b"1_0"


async def test_only_touch_changes_the_expiry_of_a_counter(view):
    await result(view.increment("new", ttl=HOUR))
    await result(view.increment("new", ttl=2 * HOUR))
    await result(view.increment("new"))
    assert 0.9 * HOUR_MS < await result(view.ttl("new")) < 1.1 * HOUR_MS
    assert await result(view.touch("new", ttl_ms=2 * HOUR_MS)) and await result(view.ttl("new")) > 1.9 * HOUR_MS
    assert await result(view.touch("new")) is True
    assert await result(view.increment("new", ttl=HOUR)) == 4 and await result(view.ttl("new")) is None
    assert await result(view.touch("missing", ttl=HOUR)) is False and await result(view.get("missing")) is None


async def test_increments_do_not_postpone_an_expiry(db):
    async def expires_at_ms():
        cursor = await result(db.iterator())
        await result(cursor.seek_first())
        return cursor.expires_at_ms

    await result(db.increment(b"n", ttl=HOUR))
    first = await expires_at_ms()
    for _ in range(5):
        await result(db.increment(b"n"))
    assert await expires_at_ms() == first


async def test_delete_many(view):
    await result(view.update({"a": 1, "b": 2, "c": 3}, d=4))
    for handle, keys in ((view, "ab"), (view, ["a", 5]), (view.raw, b"ab"), (view.raw, [b"a", "b"])):
        with pytest.raises(nokv.UsageError):
            await result(handle.delete_many(keys))
    await result(view.delete_many([]))
    assert await result(view.count()) == 4
    await result(view.delete_many(key for key in ("a", "missing", "a")))
    await result(view.raw.delete_many([bytearray(b"c")]))
    assert await listed(view.scan()) == [("b", 2), ("d", 4)]


async def test_scans_continue_after_a_key_and_leave_out_keys_or_values(view):
    rows = {key: number for number, key in enumerate(["", "a", "a\0", "ab", "b", "c"])}
    await result(view.put_many(rows))
    ranges = [{}, {"prefix": "a"}, {"start": "a\0", "end": "b"}]
    for bounds, after, reverse in itertools.product(ranges, ["", "a", "aa", "b", "z"], [False, True]):
        whole = await listed(view.scan(**bounds, reverse=reverse, values=False))
        rest = [key for key in whole if (key < after if reverse else key > after)]
        assert await listed(view.scan(**bounds, after=after, reverse=reverse, values=False)) == rest
    assert await listed(view.scan(after="a", limit=2, keys=False)) == [2, 3]
    with pytest.raises(nokv.UsageError):
        await listed(view.scan(keys=False, values=False))


async def test_a_snapshot_pages_up_to_the_longest_key(db):
    longest = b"k" * 58_000
    await result(db.put_many({b"a": b"", longest: b"", b"z": b""}))
    snapshot = await result(db.snapshot())
    assert await listed(snapshot.scan(after=longest, values=False)) == [b"z"]
    await result(snapshot.close())


def test_a_blocking_transaction_is_indexed_like_a_dict(opener):
    with opener(False) as db:
        db.clear()
        db.update({b"a": b"1", b"b": b"2"})
        with db.transaction() as txn:
            txn[b"c"] = txn[b"a"]
            del txn[b"a"]
            assert b"c" in txn and b"a" not in txn and list(txn) == [b"b", b"c"]
            with pytest.raises(KeyError):
                txn[b"a"]
            with pytest.raises(KeyError):
                del txn[b"a"]
            assert dict(txn) == {b"b": b"2", b"c": b"1"}
        assert dict(db) == {b"b": b"2", b"c": b"1"}


async def test_a_batch_deletes_many_keys_or_none(db):
    await result(db.update({b"a": b"", b"b": b"", b"c": b""}))
    async with contextlib.AsyncExitStack() as stack:
        block = db.write_batch()
        batch = await result(
            (stack.enter_async_context if hasattr(block, "__aenter__") else stack.enter_context)(block)
        )
        for refused in (b"c", [b"c", "text"], [b"c", bytes(70_000)]):
            with pytest.raises(nokv.UsageError):
                batch.delete_many(refused)
        batch.delete_many(iter([b"a"]))
        await result(db.typed(key=str, value=str).within(batch).delete_many(["b"]))
    assert await listed(db.scan(values=False)) == [b"c"]


async def test_arguments_may_be_scalars_of_numpy(db):
    hour_ms, hour = numpy.int64(HOUR_MS), numpy.timedelta64(1, "h")
    version = await result(db.put(b"a", b"", ttl_ms=hour_ms, expect=numpy.int64(0)))
    await result(db.put(b"a", b"", ttl=hour, expect=numpy.uint64(version)))
    await result(db.put(b"b", b"", ttl_ms=hour_ms))
    await result(db.put_many({b"c": b""}, ttl_ms=hour_ms))
    await result(db.put_many(iter([(b"d", b"")]), ttl_ms=hour_ms, atomic=False))
    await result(db.increment(b"e", ttl_ms=hour_ms))
    for key in (b"a", b"b", b"c", b"d", b"e"):
        assert 0.9 * HOUR_MS < await result(db.ttl(key)) < 1.1 * HOUR_MS


async def test_a_bulk_write_works_everywhere(db):
    pairs = [(b"%05d" % number, b"value") for number in range(3000)]
    with pytest.raises(nokv.UsageError, match="cannot be atomic"):
        await result(db.put_many(pairs, bulk=True))
    assert await result(db.count()) == 0
    await result(db.put_many(iter(pairs), atomic=False, bulk=True))
    assert await listed(db.scan()) == pairs
    view = (await result(db.family(next(NAMES), create=True))).typed(key=int, value=str)
    await result(view.put_many(((number, "row") for number in range(3000)), atomic=False, bulk=True, ttl=HOUR))
    assert await result(view.count()) == 3000 and await result(view.ttl(2999)) > 0.9 * HOUR_MS


async def test_concurrent_increments_get_different_sums(db):
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(8) as threads:

        def increment(by):
            if inspect.iscoroutinefunction(db.increment):
                return db.increment(b"n", by)
            return loop.run_in_executor(threads, db.increment, b"n", by)

        sums = await asyncio.gather(*map(increment, [1] * 50 + ["no number"] + [1] * 50), return_exceptions=True)
    assert isinstance(sums.pop(50), nokv.UsageError) and sorted(sums) == list(range(1, 101))


@LONG
async def test_clients_combine_their_increments_and_lose_none(coordinators):
    async def count(db):
        return [await db.increment(b"hot") for _ in range(10)]

    async with nokv.connect_async(coordinators, timeout_s=60) as one, nokv.connect_async(coordinators) as other:
        await one.delete(b"hot")
        await asyncio.gather(*(count(one) for _ in range(32)))
        assert one.stats["attempts"] < 100
        sums = await asyncio.gather(*(count(db) for db in (one, other) for _ in range(8)))
        assert sorted(itertools.chain(*sums)) == list(range(321, 481))

        # A failure or a cancellation of one call does not concern the others of its transaction.
        small = one.typed(key=str, value=int)
        calls = [asyncio.create_task(small.increment("small", by)) for by in (1, 2, 2**63, 4)]
        await asyncio.sleep(0)
        calls[0].cancel()
        cancelled, second, refused, last = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(cancelled, asyncio.CancelledError) and isinstance(refused, nokv.UsageError)
        assert (second, last) == (2, 6)


@pytest.mark.parametrize("rounds", [1, 5])
async def test_tasks_that_conflict_on_one_key_take_turns(opener, rounds):
    attempts = 0

    async def add(txn):
        nonlocal attempts
        attempts += 1
        txn.put(b"turns", b"%d" % (int(await txn.get(b"turns", b"0")) + 1))

    async def work():
        for _ in range(rounds):
            await db.run(add)

    async with opener(True) as db:
        await db.delete(b"turns")
        await asyncio.gather(*(work() for _ in range(40)))
        assert int(await db.get(b"turns")) == 40 * rounds and attempts < 6 * 40 * rounds


async def test_a_view_lets_other_tasks_run_while_it_reads_a_stream(memory_path, monkeypatch):
    monkeypatch.setattr("nokv.env.pacing.STEP_S", -1)
    loop, seen = asyncio.get_running_loop(), []

    def rows(fails):
        for number in range(3):
            assert seen == list(range(number))
            loop.call_soon(seen.append, number)
            yield number, "row"
        if fails:
            raise OSError

    async with nokv.aio.open(memory_path, families=["f"]) as db:
        view = await db.typed(key=int, value=str).family("f")
        with pytest.raises(OSError):
            await view.put_many(rows(fails=True), atomic=False)
        assert await view.count() == 0
        seen.clear()
        await view.put_many(rows(fails=False), atomic=False, ttl=HOUR)
        assert await view.count() == 3 and await view.ttl(2) > 0.9 * HOUR_MS and await db.count() == 0


@pytest.mark.parametrize("options", [{}, {"atomic": False}, {"atomic": False, "bulk": True}], ids=str)
async def test_every_asyncio_view_lets_other_tasks_run_beside_a_slow_generator(opener, monkeypatch, options):
    monkeypatch.setattr("nokv.env.pacing.STEP_S", -1)  # Every pair has taken too long.
    monkeypatch.setattr("nokv.client.bulk.STEP_S", -1)

    def rows():
        turns = []
        for number in range(3):
            assert len(turns) == number
            asyncio.get_running_loop().call_soon(turns.append, number)
            yield number, "row"

    async with opener(True) as db:
        await db.clear()
        for handle in (db, await db.family(next(NAMES), create=True)):
            view = handle.typed(key=int, value=str)
            await view.put_many(rows(), **options)
            assert await view.count() == 3


async def test_a_timedelta_counts_as_seconds(db):
    if hasattr(db, "coordinators"):
        assert await result(db.get(b"k", timeout_s=timedelta(minutes=1))) is None
        assert await listed(db.scan(timeout_s=timedelta(minutes=1))) == []
        await result(db.put_many(iter([(b"k", b"")]), atomic=False, timeout_s=timedelta(minutes=1)))
        await result(db.delete_range(b"a", timeout_s=timedelta(minutes=1)))
        await result(db.compact(timeout_s=timedelta(minutes=1)))
        assert await result(db.increment(b"k", timeout_s=timedelta(minutes=1))) == 1
        with pytest.raises(nokv.UsageError, match="is not a time"):
            await result(db.get(b"k", timeout_s="5s"))
    if not inspect.iscoroutinefunction(db.close):
        with db.watch() as changes:
            assert changes.poll(timedelta(milliseconds=1)) is None
    with pytest.raises(nokv.UsageError) as caught:
        await result(db.put(b"k", b"", ttl_ms=HOUR))
    assert "ttl a datetime.timedelta" in caught.value.hint
