"""A call of `run` that keeps losing in a directory gets priority."""

import asyncio
import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial

import pytest

import nokv
import nokv.aio
from nokv._ext.base.scopes import current_rank
from nokv.aio.handles import on_thread
from nokv.api import losses
from nokv.api.fair_queue import Ticket
from nokv.engine.claims import Claims
from nokv.engine.shared import claims as shared_claims
from tests.support.another_writer import as_another_task, as_another_writer
from tests.support.waiting import async_until, until
from tests.unit.engine.shared.processes import Other

WRITES = {
    "put": lambda db: db.put(b"k", b"5"),
    "put with a ttl": lambda db: db.put(b"k", b"5", ttl_ms=10**7),
    "put with expect": lambda db: db.put(b"k", b"5", expect=db.get_versioned(b"k")[1]),
    "put_many": lambda db: db.put_many([(b"a", b""), (b"k", b"5")]),
    "update": lambda db: db.update({b"k": b"5"}),
    "delete": lambda db: db.delete(b"k"),
    "delete_range": lambda db: db.delete_range(prefix=b"k"),
    "clear": lambda db: db.clear(),
    "increment": lambda db: db.increment(b"k"),
    "pop": lambda db: db.pop(b"k"),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


@pytest.fixture(autouse=True)
def _limits(monkeypatch):
    """Give priority after a few losses, and let no claim expire on a slow machine."""
    monkeypatch.setattr(losses, "WASTED_S", 0)
    monkeypatch.setattr(losses, "HOLD_S", 300)


@pytest.fixture(params=[False, True], ids=["plain", "shared"])
def shared(request):
    return request.param


@pytest.fixture
def db(memory_path, shared):
    with nokv.open(memory_path, shared=shared, durability="process", families=["f"]) as opened:
        yield opened


@pytest.fixture
def waiters(monkeypatch):
    """The threads that have had to wait for a claim."""
    threads = set()

    def noting(claims, ticket):
        if not ticket.is_ready:
            threads.add(threading.current_thread())
        wait(claims, ticket)

    wait = Claims.wait
    monkeypatch.setattr(Claims, "wait", noting)
    return threads


@pytest.fixture
def start():
    """Start a call on a new thread."""
    with ThreadPoolExecutor(8) as pool:
        yield partial(pool.submit, as_another_writer)


def with_priority(db, read, then, lose=None):
    """Lose after each `read(txn)` until the call has priority, and then return `then(txn)`."""

    def function(txn):
        read(txn)
        txn.put(b"result", b"")
        if current_rank(db):
            return then(txn)
        return as_another_writer(lose or (lambda: db.put(b"k", b"1")))

    return db.run(function, attempts_max=40)


@each_write
@pytest.mark.parametrize("family", [None, "f"])
def test_a_write_waits_for_a_call_with_priority_while_reads_and_other_writes_go_on(db, family, write, waiters, start):
    space = db if family is None else db.family(family)

    def meanwhile(txn):
        waiting = start(write, space)
        until(lambda: waiters)
        assert start(lambda: (space.get(b"k"), list(space.scan(prefix=b"k")))).result() == (b"1", [(b"k", b"1")])
        start(space.put, b"other", b"").result()
        with txn.outside():
            space.put(b"log", b"")
        assert not waiting.done()
        return waiting

    def read(txn):
        return txn.get(b"k", family=family) if family else list(txn.scan(b"j", b"l"))

    with_priority(db, read, meanwhile, lambda: space.put(b"k", b"1")).result()
    assert space.get(b"k") != b"1"


@pytest.mark.parametrize("shared", [True])
def test_a_write_that_waits_only_for_its_own_process_needs_no_keeper(db, waiters, start):
    def meanwhile(_txn):
        waiting = start(db.put, b"k", b"5")
        until(lambda: waiters)
        assert not db._claims._has_keeper
        return waiting

    with_priority(db, lambda txn: txn.get(b"k"), meanwhile).result()
    assert db.get(b"k") == b"5"


def test_the_threads_of_a_function_write_between_the_many_keys_that_it_has_read(db, start):
    keys = [b"k", *(b"%05d" % number for number in range(0, 4000, 2))]
    with_priority(db, lambda txn: txn.get_many(keys), lambda txn: start(db.put, b"00101", b"").result(60))


def test_a_call_commits_although_each_attempt_reads_another_key(db, waiters, start):
    def function(txn):
        writes.append(None)
        key = b"%c" % len(writes)
        txn.put(b"result", txn.get(key, b""))
        writes[-1] = start(db.put, key, b"")
        until(lambda: waiters or writes[-1].done())

    writes = []
    db.run(function, attempts_max=40)
    writes[-1].result()


def test_a_claim_expires_and_the_error_names_the_key_within_a_scan(db, monkeypatch, start):
    monkeypatch.setattr(losses.Losses, "hold_s", 0.01)
    monkeypatch.setattr(losses, "LAPSES_MAX", 1)
    with pytest.raises(nokv.Conflict, match=r"lost \d+ times.*at the key b'k'"):
        with_priority(db, lambda txn: list(txn.scan()), lambda txn: start(db.put, b"k", b"2").result(60))


def test_two_calls_with_priority_that_write_the_keys_of_each_other_both_commit(db, start):
    both = threading.Barrier(2)

    def call(read, written):
        def then(txn):
            txn.put(written, b"mine")
            if read not in met:
                met.add(read)
                both.wait(60)

        with_priority(db, lambda txn: txn.get(read), then, lambda: db.put(read, b""))

    met = set()
    for future in [start(call, b"a", b"b"), start(call, b"b", b"a")]:
        future.result(60)
    assert db.get_many([b"a", b"b"]) == [b"mine", b"mine"]


def test_a_waiting_write_passes_the_claims_that_came_after_it(db, waiters, start):
    def meanwhile(txn):
        waiting = start(db.put, b"k", b"2")
        until(lambda: waiters)
        db._claims.take(db, later)
        return waiting

    later = Ticket(1 << 62, [(b"\0k", b"\0l")], 300)
    try:
        with_priority(db, lambda txn: txn.get(b"k"), meanwhile).result(60)
    finally:
        db._claims.release(db, later)


def test_a_failing_function_and_a_close_end_the_wait(db, waiters, start):
    def meanwhile(txn, end):
        waiters.clear()
        writes.append(start(db.put, b"k", b"2"))
        until(lambda: waiters)
        end()

    writes = []
    with pytest.raises(ZeroDivisionError):
        with_priority(db, lambda txn: txn.get(b"k"), partial(meanwhile, end=lambda: 1 / 0))
    writes.pop().result(60)
    with pytest.raises(nokv.Closed):
        with_priority(db, lambda txn: txn.get(b"k"), partial(meanwhile, end=db.close))
    with pytest.raises(nokv.Closed):
        writes.pop().result(60)


@pytest.mark.e2e
def test_a_write_waits_for_another_process_until_that_dies(shared_path, waiters, start):
    other = Other(shared_path)
    try:
        other.begin(
            "import contextvars, time\n"
            "from nokv._ext.base.scopes import current_rank\n"
            "def function(txn):\n"
            "    txn.put(b'result', txn.get(b'k', b''))\n"
            "    if current_rank(db): print(None, flush=True); time.sleep(600)\n"
            "    contextvars.Context().run(db.put, b'k', b'1')\n"
            "nokv.api.losses.HOLD_S = 300; db.run(function)"
        )
        other.answer()
        with nokv.open(shared_path, shared=True, durability="process") as db:
            db.put(b"other", b"")
            waiting = start(db.put, b"k", b"2")
            until(lambda: waiters)
            other.kill()
            waiting.result(60)
    finally:
        if other.process.returncode is None:
            other.kill()


@contextlib.asynccontextmanager
async def holding(db):
    """Keep a call with priority over the key k open during the block. It then commits."""
    has_priority, may_end = asyncio.Event(), asyncio.Event()

    async def function(txn):
        await txn.get(b"k")
        if not current_rank(db._target):
            await as_another_task(db.put(b"k", b"1"))
        else:
            with txn.outside():
                await asyncio.gather(db.put(b"log", b""), asyncio.to_thread(db._target.put, b"log", b""))
            has_priority.set()
            await may_end.wait()
        txn.put(b"k", b"%d" % (await txn.count(b"x") + 100))

    call = asyncio.create_task(db.run(function, attempts_max=4), context=Context())
    async with asyncio.timeout(60):
        await has_priority.wait()
        yield call
        may_end.set()
        await asyncio.wait([call])
    assert call.cancelled() or call.result() is None


async def test_waiting_tasks_keep_neither_the_loop_nor_its_threads_and_write_once(memory_path, shared):
    async def add(txn):
        await txn.increment(b"k")

    async def commit():
        async with db.transaction() as txn:
            txn.put(b"k", b"0")

    async with nokv.aio.open(memory_path, shared=shared, durability="process", threads=2) as db:
        async with holding(db):
            tasks = [asyncio.create_task(call) for _ in range(4) for call in (db.increment(b"k"), db.run(add))]
            await async_until(lambda: len(db._target._claims.queue.waiting) == len(tasks))
            assert await db.get_versioned(b"k") != (None, 0) and await db.get(b"k") == b"1"
            await db.put(b"other", b"", sync=True)
        await asyncio.gather(*tasks)
        assert await db.get(b"k") == b"108"

        async with holding(db):
            pairs = ((key, b"0") for key in (b"a", b"k"))
            more = db.put_many((key, b"0") for key in (b"b", b"k"))
            tasks = [asyncio.create_task(call) for call in (db.update(pairs), more, commit(), db.put(b"k", b"0"))]
            await async_until(lambda: len(db._target._claims.queue.waiting) == len(tasks))
        await asyncio.gather(*tasks)
        assert await db.get_many([b"a", b"b", b"k"]) == [b"0", b"0", b"0"]


async def test_a_single_thread_keeps_the_order_of_calls_behind_a_waiting_write(memory_path, shared, waiters):
    async with nokv.aio.open(memory_path, shared=shared, durability="process", threads=1) as db:
        async with holding(db):
            tasks = [asyncio.create_task(call) for call in (db.put(b"k", b"2"), db.get(b"k"), db.put(b"k", b"3"))]
            await async_until(lambda: waiters)
        assert await asyncio.gather(*tasks, db.get(b"k")) == [None, b"2", None, b"3"]


async def test_a_cancelled_call_ends_its_claim(memory_path, shared):
    async with nokv.aio.open(memory_path, shared=shared, durability="process") as db, holding(db) as call:
        call.cancel()
        await db.put(b"k", b"2")


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize(
    "write",
    [
        lambda db: db.put(b"k", b"2"),
        lambda db: db.put_many((key, b"2") for key in [b"k"]),
        lambda db: db.update((key, b"2") for key in [b"k"]),
        lambda db: on_thread(db, lambda blocking: blocking.put(b"k", b"2")),
    ],
    ids=["put", "put_many", "update", "on_thread"],
)
async def test_a_cancelled_write_leaves_the_queue_and_holds_no_call_up(memory_path, shared, threads, write):
    async with nokv.aio.open(memory_path, shared=shared, durability="process", threads=threads) as db:
        queue = db._target._claims.queue
        async with holding(db):
            task = asyncio.create_task(write(db))
            await async_until(lambda: queue.waiting)
            task.cancel()
            await asyncio.wait([task])
            await db.put(b"other", b"", sync=True)
            assert await db.get(b"k") == b"1" and not queue.waiting
        assert await db.get(b"k") == b"100"


async def test_a_burst_takes_turns_and_needs_no_priority(memory_path, shared, monkeypatch):
    async def transfer(txn, keys):
        ranks.append(current_rank(db._target))
        values = await txn.get_many(keys)
        if len(ranks) <= calls:
            await all_have_read.wait()
        await asyncio.sleep(0)
        txn.put_many({key: b"%d" % (int(value or 0) + 1) for key, value in zip(keys, values, strict=True)})

    monkeypatch.setattr("nokv.env.waiting.TURN_S", 300)
    calls, ranks, rng, accounts = 200, [], random.Random(1), [b"%d" % number for number in range(8)]
    all_have_read = asyncio.Barrier(calls)
    async with nokv.aio.open(memory_path, shared=shared, durability="process") as db:
        await asyncio.gather(*(db.run(partial(transfer, keys=rng.sample(accounts, 2))) for _ in range(calls)))
        assert sum(map(int, await db.get_many(accounts))) == 2 * calls
    assert len(ranks) < 2.5 * calls and sum(map(bool, ranks)) < calls / 20


def test_another_member_is_woken_when_a_claim_ends(memory_path, monkeypatch, waiters, start):
    def meanwhile(txn):
        put = start(other.put, b"k", b"2")
        until(lambda: waiters)
        return put

    monkeypatch.setattr(shared_claims, "KEEP_S", 300)
    opened = partial(nokv.open, memory_path, shared=True, durability="process")
    with opened() as db, opened() as other:
        with_priority(db, lambda txn: txn.get(b"k"), meanwhile).result(8)


@pytest.mark.parametrize(("claimed", "gives_way"), [(b"\0k", True), (b"\0other", False)])
def test_a_call_gives_way_only_to_claims_of_its_own_keys(memory_path, monkeypatch, claimed, gives_way):
    def function(txn):
        txn.get(b"k")
        txn.put(b"result", b"")
        ranks.append(current_rank(db))
        for other, claim in claims:
            other._claims.release(other, claim)
        if len(ranks) == 1 + losses.FREE_ATTEMPTS:
            return
        as_another_writer(db.increment, b"k")
        for other, claim in claims:
            other._claims.take(other, claim)

    monkeypatch.setattr(losses, "SHORT_S", 300)
    monkeypatch.setattr(losses, "SLOW_S", 300)
    ranks = []
    opened = partial(nokv.open, memory_path, shared=True, durability="process")
    with opened() as db, opened() as first, opened() as second:
        claims = [
            (other, Ticket(rank, [(claimed, claimed + b"\0")], 300)) for rank, other in enumerate((first, second), 1)
        ]
        db.run(function)
    assert [bool(rank) for rank in ranks] == [False] * losses.FREE_ATTEMPTS + [not gives_way]
