"""`increment` on real stores in virtual time: its requests, its results, and the cases that need a transaction."""

import asyncio
import contextlib
from decimal import Decimal

import pytest

from nokv.api.numeric import AtLeast, addition
from nokv.client.counters import Counters
from nokv.client.routing.deadlines import Deadlines
from nokv.cluster.keyspace import PLAIN
from nokv.cluster.mvcc.requests import Add
from nokv.cluster.mvcc.steps import Outcome
from nokv.errors import NotFound, UsageError
from tests.sim.cluster.stage import A, B, Tap, play


async def one_request_for_a_lone_call_and_for_many(stage):
    db = await stage.client()
    numbers = db.typed(key=bytes, value=int)
    await numbers.increment(B, 0)  # A view's first write notes its encodings.
    tap = Tap(db)
    assert [await db.increment(A), await db.increment(A, 2.5), await numbers.increment(B, -7)] == [1, 3.5, -7]
    assert await asyncio.gather(*(numbers.increment(B, 2) for _ in range(50))) == list(range(-5, 95, 2))
    assert tap.requests == ["ADD"] * 4
    assert (await db.get(A), await numbers.get(B)) == (b"3.5", 93)


async def a_counter_keeps_its_expiry_and_begins_again_after_it(stage):
    db = await stage.client()
    await db.increment(A, ttl_ms=2000)
    await asyncio.sleep(1)
    assert await db.increment(A, ttl_ms=60_000) == 2 and 800 < await db.ttl(A) <= 1010
    await asyncio.sleep(1.5)
    assert await db.increment(A) == 1 and await db.ttl(A) is None
    await db.delete_range(A, B)
    assert await db.increment(A, 5) == 5


async def what_is_no_number_raises_and_stays(stage):
    db = await stage.client()
    numbers = db.typed(key=bytes, value=int)
    for view, stored, by in ((db, b"text", 1), (db, b"", 1), (db, b"1e308", 1e308), (numbers, b"\xff" * 8, 1)):
        await db.put(A, stored)
        with pytest.raises(UsageError):
            await view.increment(A, by)
        assert await db.get(A) == stored
    await numbers.put(A, 1)
    outcomes = await asyncio.gather(*(numbers.increment(A, by) for by in (1, 0.5, 1)), return_exceptions=True)
    assert outcomes[::2] == [2, 3] and isinstance(outcomes[1], UsageError)


async def a_store_raises_a_counter_and_never_lowers_it(stage):
    db = await stage.client()
    deadline = db.backend.deadlines.deadline(None)
    assert await db.backend.add(A, [AtLeast(7), addition(2), AtLeast(8)], None, deadline) == b""
    assert await db.backend.add(A, [AtLeast(3), addition(1), AtLeast(20)], None, deadline) == b"9"
    assert await db.get(A) == b"20"
    for addend in (b">", b">>1", b">x", b">1e999", b"1>"):
        step = Add((await db.backend.commit_id(deadline))[0].timestamp, [(A, addend)])
        assert (await db.backend.steps.one(A, step, deadline)).outcome is Outcome.CONFLICT
    await db.put(A, b"text")
    assert await db.backend.add(A, [AtLeast(3)], None, deadline) is None
    assert await db.get(A) == b"text"


async def other_codecs_and_long_numbers_use_a_transaction(stage):
    db = await stage.client()
    prices = db.typed(key=bytes, value=(lambda price: str(price).encode(), lambda data: Decimal(data.decode())))
    assert await asyncio.gather(*(prices.increment(A, Decimal("0.10")) for _ in range(2))) == [
        Decimal("0.10"),
        Decimal("0.20"),
    ]
    assert [await db.increment(B, 10**100), await db.increment(B)] == [10**100, 10**100 + 1]


async def versions_are_counted_and_dropped_families_refused(stage):
    db = await stage.client()
    await db.put(A, b"1", expect=0)
    _, version = await db.get_versioned(A)
    await db.increment(A)
    assert (await db.get_versioned(A))[1] != version
    family = await db.family("visits", create=True)
    await family.increment(A)
    await (await stage.client()).drop_family("visits")
    with pytest.raises(NotFound):
        await family.increment(A)


async def it_gets_its_turn_beside_a_run_that_never_pauses(stage):
    db, other = await stage.client(), await stage.client()

    async def add(txn):
        txn.put(A, b"%d" % (int(await txn.get(A, b"0")) + 1))

    async def count():
        while True:
            await other.run(add)

    counting, tap = asyncio.create_task(count()), Tap(db)
    for _ in range(10):
        await db.increment(A, 1000)
        await asyncio.sleep(0.01)
    counting.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await counting
    assert tap.requests == ["ADD"] * 10 and int(await db.get(A)) // 1000 == 10


async def a_cancelled_call_does_not_overtake_the_next_write(stage):
    db = await stage.client()
    for by in (1, 10**100):  # The second one needs a transaction.
        for iterations in range(1, 8):
            counting = asyncio.create_task(db.increment(A, by))
            for _ in range(iterations):
                await asyncio.sleep(0)
            counting.cancel()
            await asyncio.wait([counting])
            await db.put(A, b"7")
            await asyncio.sleep(0.1)
            assert await db.get(A) == b"7" and not db.backend.unfixed


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script",
    [
        one_request_for_a_lone_call_and_for_many,
        a_counter_keeps_its_expiry_and_begins_again_after_it,
        what_is_no_number_raises_and_stays,
        a_store_raises_a_counter_and_never_lowers_it,
        other_codecs_and_long_numbers_use_a_transaction,
        versions_are_counted_and_dropped_families_refused,
        it_gets_its_turn_beside_a_run_that_never_pauses,
        a_cancelled_call_does_not_overtake_the_next_write,
    ],
)
def test_on_a_cluster(script):
    play(script)


async def test_the_task_that_commits_may_begin_at_once(monkeypatch):
    loop = asyncio.get_running_loop()

    def eagerly(work):
        return asyncio.eager_task_factory(loop, work)

    async def add(_key, _additions, _ttl_ms, _deadline, _declared_ts):
        return b"41"

    monkeypatch.setattr(asyncio, "create_task", eagerly)
    assert (
        await Counters(add, Deadlines(5, lambda _: 0, (), ""), {}).increment(
            (PLAIN, A, addition(1), None), 5.0, run=None
        )
        == 42
    )
