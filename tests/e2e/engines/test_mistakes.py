"""Ordinary mistakes are refused before they change anything, and the correct program next to each one works.

Every test runs on each kind of store, blocking and with asyncio. It awaits a result only if that is awaitable.
"""

import asyncio
import contextlib
import inspect
import multiprocessing
import threading
from contextvars import copy_context
from types import MappingProxyType

import pytest

import nokv
import nokv.aio
from nokv import UsageError
from tests.e2e.engines.servers import TIMEOUT_S

pytestmark = pytest.mark.e2e
KINDS = ["directory", "shared", *(pytest.param(kind, marks=pytest.mark.long(ci=True)) for kind in ("cluster", "etcd"))]
KINDS.append(pytest.param("tikv", marks=pytest.mark.long(ci=True)))
BYPASS = "would not be part of it"


async def result(call):
    return await call if inspect.isawaitable(call) else call


@contextlib.asynccontextmanager
async def entered(manager):
    async with contextlib.AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


async def contents(space):
    scan = space.scan()
    return dict([pair async for pair in scan] if hasattr(scan, "__aiter__") else scan)


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(params=[False, True], ids=["blocking", "asyncio"])
def aio(request):
    return request.param


@pytest.fixture
def opener(request, kind, aio, memory_path):
    if kind in ("directory", "shared"):
        opening = nokv.aio.open if aio else nokv.open
        return lambda: opening(memory_path / "own", shared=kind == "shared", durability="process")
    address = request.getfixturevalue(kind)
    return lambda: (nokv.connect_async if aio else nokv.connect)(address, timeout_s=TIMEOUT_S)


@pytest.fixture
async def db(opener):
    async with entered(opener()) as opened:
        await result(opened.put(b"k", b"1"))
        yield opened


@pytest.fixture
async def spaces(db, kind):
    """The plain family, and a named one where the store has those. Each holds the key k."""
    if kind in ("etcd", "tikv"):
        return [db]
    family = await result(db.family("orders", create=True))
    await result(family.clear())
    await result(family.put(b"k", b"1"))
    return [db, family]


async def in_a_batch(db):
    async with entered(db.write_batch()) as batch:
        batch.put(b"k", b"2")


async def in_a_block(db):
    async with entered(db.transaction()) as txn:
        txn.put(b"k", b"2")


async def in_a_run(db):
    async def awaited(txn):
        txn.put(b"k", b"2")

    await result(db.run(awaited if inspect.iscoroutinefunction(db.run) else lambda txn: txn.put(b"k", b"2")))


WRITES = [
    lambda space: space.put(b"k", b"2"),
    lambda space: space.put(b"k", b"2", sync=True),
    lambda space: space.put(b"k", b"2", ttl_ms=10**7),
    lambda space: space.put(b"new", b"2", expect=0),
    lambda space: space.put_many([(b"k", b"2")]),
    lambda space: space.put_many({b"k": b"2"}, ttl_ms=10**7),
    lambda space: space.put_many({b"k": b"2"}, atomic=False, bulk=True),
    lambda space: space.update({b"k": b"2"}),
    lambda space: space.delete(b"k"),
    lambda space: space.delete_many([b"k"]),
    lambda space: space.delete_range(prefix=b"k"),
    lambda space: space.clear(),
    lambda space: space.increment(b"k"),
    lambda space: space.touch(b"k", ttl_ms=10**7),
    lambda space: space.pop(b"k"),
    lambda space: space.popitem(),
    lambda space: space.setdefault(b"new", b"2"),
    lambda space: space.typed(key=bytes, value=bytes).put(b"k", b"2"),
    lambda space: space.typed(key=bytes, value=bytes).pop(b"k"),
]


# -- writes beside a transaction --------------------------------------------------------------------------------------
async def test_a_block_refuses_every_write_that_bypasses_it(db, spaces, kind):
    async with entered(db.transaction()) as txn:
        calls = [(write, space) for write in WRITES for space in spaces]
        calls += [(write, db) for write in (in_a_batch, in_a_block, in_a_run, lambda db: db.drop_family("orders"))]
        if kind in ("directory", "shared"):
            calls.append((lambda db: db.ingest_sst([]), db))
        for write, space in calls:
            with pytest.raises(UsageError, match=BYPASS):
                await result(write(space))
        txn.put(b"own", b"")
    assert await contents(db) == {b"k": b"1", b"own": b""}
    assert await result(spaces[-1].get(b"k")) == b"1"


async def test_the_function_of_run_is_guarded_in_every_attempt(db, aio):
    def blocking(txn):
        seen.append(txn.get(b"k"))
        with pytest.raises(UsageError, match=BYPASS):
            db.put(b"log", b"")
        with txn.outside():
            db.put(b"k", b"2") if len(seen) == 1 else db.put(b"log", b"")
        txn.put(b"own", seen[-1])

    async def awaited(txn):
        seen.append(await txn.get(b"k"))
        with pytest.raises(UsageError, match=BYPASS):
            await db.put(b"log", b"")
        with txn.outside():
            await (db.put(b"k", b"2") if len(seen) == 1 else db.put(b"log", b""))
        txn.put(b"own", seen[-1])

    seen = []
    await result(db.run(awaited if aio else blocking))
    assert await contents(db) == {b"k": b"2", b"log": b"", b"own": b"2"}


async def test_a_deliberate_write_stays_after_a_rollback(db):
    with contextlib.suppress(KeyError):
        async with entered(db.transaction()) as txn:
            txn.put(b"lost", b"")
            with txn.outside():
                await in_a_block(db)
                await result(db.increment(b"k"))
            with pytest.raises(UsageError, match=BYPASS):
                await result(db.increment(b"k"))
            raise KeyError
    assert await contents(db) == {b"k": b"3"}


async def test_the_guard_covers_child_tasks_only_while_the_block_lasts(db, aio):
    async def put(key, event=None):
        if event is not None:
            await event.wait()
        await result(db.put(key, b""))

    has_begun, has_ended = asyncio.Event(), asyncio.Event()
    earlier = asyncio.create_task(put(b"earlier", has_begun))
    async with entered(db.transaction()):
        later = asyncio.create_task(put(b"later", has_ended))
        has_begun.set()
        await earlier
        with pytest.raises(UsageError, match=BYPASS):
            await asyncio.gather(put(b"child"))
        if not aio:
            with pytest.raises(UsageError, match=BYPASS):
                await asyncio.to_thread(db.put, b"child", b"")
    has_ended.set()
    await later
    assert set(await contents(db)) == {b"k", b"earlier", b"later"}


async def test_reads_ended_transactions_batches_and_other_databases_are_not_affected(db, kind, tmp_path):
    txn = db.transaction()
    await result(db.put(b"without with", b""))
    await result(txn.rollback())
    async with entered(db.write_batch()):
        await result(db.put(b"beside a batch", b""))
    async with entered(db.transaction()) as txn:
        if kind != "tikv":
            assert (await result(db.get_versioned(b"k")))[0] == b"1"
        async with entered(db.transaction()) as reader:
            assert await result(reader.get(b"k")) == b"1"
        with nokv.open(tmp_path / "other") as other:
            other.put(b"k", b"")
        await result(txn.commit())
        await result(db.put(b"after the commit", b""))
    assert len(await contents(db)) == 4


@pytest.mark.parametrize("aio", [False])
@pytest.mark.parametrize("context", [lambda: None, copy_context], ids=["default", "inherited"])
async def test_other_threads_are_not_affected(db, context):
    with db.transaction():
        thread = threading.Thread(target=db.put, args=(b"k", b"2"), context=context())
        thread.start()
        thread.join()
    assert db[b"k"] == b"2"


@pytest.mark.parametrize("aio", [False])
async def test_a_generator_guards_the_loop_over_it_until_it_is_closed(db):
    def keys():
        with db.transaction() as txn:
            yield from txn.scan(values=False)

    first, second = keys(), keys()
    assert next(first) == next(second) == b"k"
    first.close()
    with pytest.raises(UsageError, match=BYPASS):
        db.put(b"k", b"2")
    copy_context().run(second.close)
    db.put(b"k", b"2")


@pytest.mark.parametrize("aio", [False])
async def test_the_blocking_run_refuses_an_async_function(db):
    async def write(txn):
        txn.put(b"k", b"2")

    for function in (write, lambda txn: write(txn)):
        with pytest.raises(UsageError, match="cannot await"):
            db.run(function)


@pytest.mark.parametrize("aio", [False])
@pytest.mark.parametrize("kind", KINDS[1:3])
async def test_a_cache_in_the_same_database_is_not_affected(db, kind):
    place = db.path if kind == "shared" else f"nokv://{db.coordinators[0]}"
    with db.transaction() as txn, nokv.Cache(place) as cache:
        cache.set("a", 1)
        assert cache.add("b", 2) and cache.pop("a") == 1 and cache.delete("b")
        assert cache.memoize()(lambda number: number + 1)(1) == 2
        cache.clear()
        txn.put(b"k", b"2")
    assert db[b"k"] == b"2"


@pytest.mark.parametrize("kind", KINDS[1:])
async def test_a_second_handle_of_the_database_is_guarded_and_shares_its_views(db, spaces, opener):
    async with entered(opener()) as second:
        async with entered(second.transaction()) as txn:
            with pytest.raises(UsageError, match=BYPASS):
                await result(db.put(b"k", b"3"))
            for space in spaces:
                space.typed(key=bytes, value=bytes).within(txn).put(b"k", b"2")
        batch = nokv.WriteBatch()
        batch.put(b"batch", b"", spaces[1] if spaces[1:] else None)
        await result(second.write(batch))
    assert await contents(spaces[-1]) == {b"k": b"2", b"batch": b""}


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_process_that_is_forked_inside_a_block_is_not_affected(tmp_path):
    with nokv.open(tmp_path, shared=True) as db, db.transaction():
        child = multiprocessing.get_context("fork").Process(target=db.put, args=(b"k", b"child"))
        child.start()
        child.join()
        assert db[b"k"] == b"child"


# -- handles of another database --------------------------------------------------------------------------------------
async def test_the_handles_of_another_database_are_refused(db, spaces, aio, tmp_path):
    async def in_transaction(target, family):
        async with entered(target.transaction()) as txn:
            txn.put(b"k", b"foreign", family=family)

    async def in_batch(target, family):
        async with entered(target.write_batch()) as batch:
            batch.put(b"k", b"foreign", family=family)

    async def in_written_batch(target, family):
        batch = nokv.WriteBatch()
        batch.put(b"k", b"foreign", family)
        await result(target.write(batch))

    async def in_snapshot(target, family):
        async with entered(target.snapshot()) as snapshot:
            snapshot.family(family)

    def watched(target, family):
        target.watch(family=family)

    async with entered((nokv.aio.open if aio else nokv.open)(tmp_path / "other", families=["users"])) as other:
        users = await result(other.family("users"))
        for target, foreign in ((db, [other, users]), (other, spaces)):
            for space in foreign:
                for begin in (target.transaction, target.write_batch, target.snapshot):
                    async with entered(begin()) as handle:
                        with pytest.raises(UsageError, match="cannot be used in"):
                            space.typed(key=bytes, value=bytes).within(handle)
            for family in foreign[1:]:
                for call in (in_transaction, in_batch, in_written_batch, in_snapshot, watched):
                    with pytest.raises(UsageError, match="cannot be used in"):
                        await result(call(target, family))
        assert await contents(users) == {}
    assert await contents(spaces[-1]) == {b"k": b"1"}


@pytest.mark.parametrize("shared", [False, True])
def test_the_views_of_a_reader_belong_to_its_directory(tmp_path, shared):
    with nokv.open(tmp_path / "own", shared=shared, families=["f"]) as db, nokv.open(tmp_path / "other") as other:
        with nokv.open(tmp_path / "own", read_only=True) as reader:
            view = reader.family("f").typed(key=str, value=int)
            db.run(lambda txn: view.within(txn).put("k", 1))
            with pytest.raises(UsageError, match="cannot be used in"):
                other.run(lambda txn: view.within(txn).put("k", 2))
            with reader.snapshot() as snapshot, pytest.raises(UsageError, match="cannot be used in"):
                other.export_sst(tmp_path / "tables", snapshot=snapshot)
            with reader.transaction():  # It cannot write, so there is nothing to guard.
                db.put(b"k", b"")
        assert db.family("f") == {b"k": db.family("f").typed(key=str, value=int).value_bytes(1)}


def test_a_family_from_before_a_reopen_is_found_by_its_name(tmp_path):
    with nokv.open(tmp_path / "data", families=["orders"]) as db:
        orders, batch = db.family("orders"), nokv.WriteBatch()
        batch.put(b"batch", b"", orders)
    with nokv.open(tmp_path / "." / "data") as db:
        db.drop_family("orders")
        users, again = db.family("users", create=True), db.family("orders", create=True)
        with db.transaction() as txn:
            txn.put(b"k", b"", family=orders)
        with pytest.raises(nokv.NotFound):
            db.write(batch)
        assert users == {} and again == {b"k": b""}


# -- other calls ------------------------------------------------------------------------------------------------------
async def test_a_range_delete_needs_a_bound(db, spaces):
    for space in spaces:
        view = space.typed(key=bytes, value=bytes)
        async with entered(db.write_batch()) as batch, entered(db.transaction()) as txn:
            for handle in (batch, txn, view.within(batch), view.within(txn)):
                with pytest.raises(UsageError, match="needs a start"):
                    handle.delete_range(prefix=None)
        for handle in (space, view):
            with pytest.raises(UsageError, match="needs a start") as raised:
                await result(handle.delete_range(None, None))
            assert "clear()" in raised.value.hint
        assert await contents(space) == {b"k": b"1"}
        for begin in (db.write_batch, db.transaction):
            await result(space.put(b"k", b"1"))
            async with entered(begin()) as writes:
                view.within(writes).clear()
            assert await contents(space) == {}


async def test_put_many_takes_any_mapping(db):
    await result(db.put_many(MappingProxyType({b"a": b""})))
    await result(db.put_many(MappingProxyType({b"b": b""}), atomic=False, bulk=True))
    for key, begin in ((b"c", db.write_batch), (b"d", db.transaction)):
        async with entered(begin()) as writes:
            writes.put_many(MappingProxyType({key: b""}))
    assert list(await contents(db)) == [b"a", b"b", b"c", b"d", b"k"]


async def test_a_scan_goes_on_after_a_bad_record_and_loses_no_other(db, aio):
    await result(db.put_many({b"a": b"text", b"b": b"\xff", b"c": b"text", b"z": b"\xff"}))
    scan, keys, errors = db.typed(key=bytes, value=str).scan(), [], 0
    for _ in range(5):
        try:
            keys += [key for key, _ in await result(scan.fetch(3))]
        except nokv.SchemaMismatch:
            errors += 1
    assert (keys, errors) == ([b"a", b"c", b"k"], 2)


@pytest.mark.parametrize("kind", KINDS[:3])
async def test_a_poll_returns_an_earlier_change_at_once_and_otherwise_none(db):
    for handle in (db, db.typed(key=bytes, value=bytes)):
        async with entered(handle.watch()) as changes:
            assert await result(changes.poll(0.01)) is None
            await result(db.put(b"k", b"2"))
            assert (await result(changes.poll())).value == b"2"
        assert await result(changes.poll(None)) is None


@pytest.mark.parametrize("fails", [False, True])
async def test_a_cancelled_open_reports_nothing_and_does_not_lock_the_next_one_out(tmp_path, monkeypatch, fails):
    def first_open(path):
        monkeypatch.undo()
        with contextlib.ExitStack() as stack:
            db = stack.enter_context(nokv.open(path))
            loop.call_soon_threadsafe(has_locked.set)
            may_end.wait()
            if fails:
                raise nokv.Unavailable("the disk has failed")
            stack.pop_all()
        return db

    loop, has_locked, may_end, reports = asyncio.get_running_loop(), asyncio.Event(), threading.Event(), []
    loop.set_exception_handler(lambda _, context: reports.append(context))
    monkeypatch.setattr("nokv.aio.opening.open_db", first_open)
    first = asyncio.ensure_future(nokv.aio.open(tmp_path / "data"))
    await has_locked.wait()
    first.cancel()
    await asyncio.wait([first])
    second = asyncio.ensure_future(nokv.aio.open(tmp_path / "data"))
    await asyncio.wait([second], timeout=0.1)  # time to fail, if it did not wait
    may_end.set()
    await (await second).close()
    assert not reports
