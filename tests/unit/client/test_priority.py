"""Claims and scans over deleted rows in the transactions of a cluster. tests/sim checks progress."""

import asyncio
import random
from contextvars import copy_context
from functools import partial

import pytest

import nokv
from nokv._ext.base.scopes import Scope, current_rank
from nokv.client.txn import overlay
from nokv.cluster.mvcc.claims import ClaimKind, is_claim
from tests.sim.cluster.stage import A, B, Z, play


async def with_priority(db, other, then):
    """Lose on A until the call has priority, and then await `then(txn)`."""

    async def function(txn):
        await txn.get(A)
        txn.put(B, b"")
        await asyncio.sleep(0.02)
        if current_rank(txn.backend):
            return await then(txn)
        await lose.put(None)
        await lose.join()

    async def defeat():
        while True:
            await lose.get()
            await other.increment(A)
            lose.task_done()

    lose = asyncio.Queue()
    task = asyncio.create_task(defeat())
    try:
        return await db.run(function, attempts_max=4)
    finally:
        task.cancel()


def test_only_the_writes_of_claimed_keys_wait_although_they_share_a_request_with_others():
    async def script(stage):
        db, other = await stage.client(), await stage.client()
        has_priority, may_end = asyncio.Event(), asyncio.Event()

        async def then(txn):
            with txn.outside():
                await db.put(b"log", b"")
            has_priority.set()
            await may_end.wait()

        call = asyncio.create_task(with_priority(db, other, then))
        await has_priority.wait()
        with pytest.raises(nokv.DeadlineExceeded, match="priority"):
            await other.put(A, b"", timeout_s=0.1)
        calls = [db.increment(A), other.increment(A), other.put_many({A + b"x": b"", B: b"later", Z: b""})]
        waiting = [asyncio.create_task(each) for each in calls]
        await asyncio.gather(db.put(b"1-free", b""), other.put(b"1-free", b""), other.get(A))
        await asyncio.sleep(0.5)
        assert not any(task.done() for task in waiting)
        may_end.set()
        await asyncio.gather(call, *waiting)
        assert await db.get_many([A, B]) == [b"5", b"later"]

    play(script)


def test_priority_works_with_a_store_that_lets_no_message_wait():
    async def script(stage):
        db, other = await stage.client(), await stage.client()

        def as_to_the_previous_release(attempt, route, commands, **options):
            is_unknown = is_claim(commands) and not commands.startswith(ClaimKind.POLL.value)
            return attempt(route, b"\x01\x09" + commands[2:] if is_unknown else commands, **options)

        async def write_beside(txn):
            put = outside.run(asyncio.create_task, other.put(A, b"late"))
            await asyncio.sleep(0.5)
            assert not put.done()
            return put

        outside = copy_context()
        for sender in (db.backend.sender, other.backend.sender):
            sender.attempt = partial(as_to_the_previous_release, sender.attempt)
        await (await with_priority(db, other, write_beside))
        assert await db.get_many([A, B]) == [b"late", b""]

    play(script)


WRITES = {
    "put": lambda db: db.put(A, b"1"),
    "put_many in one region": lambda db: db.put_many({A[:-1]: b"", A: b"1"}),
    "put_many in several": lambda db: db.put_many({A: b"1", Z: b""}),
    "increment": lambda db: db.increment(A),
    "delete_range": lambda db: db.delete_range(A, Z),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_refused_write_sends_nothing_while_it_waits_and_goes_on_at_once(write):
    async def script(stage):
        db, other, outside = await stage.client(), await stage.client(), copy_context()

        async def then(txn):
            waiting = outside.run(asyncio.create_task, write(other))
            await asyncio.sleep(0.5)
            attempts = other.backend.stats["attempts"]
            await asyncio.sleep(1)
            assert other.backend.stats["attempts"] == attempts and not waiting.done()
            return waiting

        waiting = await with_priority(db, other, then)
        await asyncio.wait_for(waiting, 0.15)

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_client_that_only_repeats_a_refused_write_gets_past_claims_without_a_gap(write, monkeypatch):
    """The clients of release 0.10.0 do not queue."""
    monkeypatch.setattr("nokv.client.transport.BATCH_HEADERS", (("nokv-resumes-scans", "1"),))

    async def script(stage):
        db, previous = await stage.client(), await stage.client()

        async def never_queue(*_arguments):
            return None

        async def claim():
            taken = db.backend.new_claim(Scope(db.backend))
            await taken.take([(b"", None)], 5.0, None)
            has_priority.set()
            await asyncio.sleep(0.3)
            await taken.release()

        previous.backend.wait_for_claims = never_queue
        has_priority = asyncio.Event()
        claims = [asyncio.create_task(claim()) for _ in range(20)]
        await has_priority.wait()
        await write(previous)
        assert 1 <= sum(each.done() for each in claims) < 10
        await asyncio.gather(*claims)

    play(script)


def test_a_refusal_does_not_let_the_next_write_pass_later_claims_if_its_client_has_queued_on_another_connection():
    """The threads of a blocking client write on connections of their own, and queue on that of the event loop."""

    async def script(stage):
        db, writer, queuer = await stage.client(), await stage.client(), await stage.client()
        writer.backend.wait_for_claims = queuer.backend.wait_for_claims
        for _ in range(2):
            claim = db.backend.new_claim(Scope(db.backend))
            await claim.take([(b"", None)], 60.0, None)
            with pytest.raises(nokv.DeadlineExceeded, match="priority"):
                await writer.put(A, b"passed", timeout_s=0.5)
            await claim.release()

    play(script)


def test_short_calls_of_many_clients_do_not_all_need_priority_once_one_has_had_it():
    async def script(stage):
        async def add(txn):
            ranks.append(current_rank(txn.backend))
            value = await txn.get(A)
            await asyncio.sleep(0.03)
            txn.put(A, b"%d" % (int(value or 0) + 1))

        async def make_calls(db):
            for _ in range(5):
                await db.run(add)

        ranks, clients = [], [await stage.client() for _ in range(8)]
        await asyncio.gather(*map(make_calls, clients))
        assert await clients[0].get(A) == b"40"
        assert 0 < sum(map(bool, ranks)) <= 20

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("reverse", "keeps_first"), [(False, False), (True, False), (False, True)])
def test_taking_the_first_rows_fetches_each_only_a_few_times(reverse, keeps_first):
    async def script(stage):
        db = await stage.client()
        pages, fetched = db.backend.pages, []

        async def counting(*arguments):
            async for page in pages(*arguments):
                fetched.append(len(page))
                yield page

        await db.put_many({b"row-%04d" % number: b"" for number in range(800)})
        db.backend.pages = counting
        txn = db.transaction()
        scan = partial(txn.scan, prefix=b"row", limit=10, reverse=reverse, values=False)
        while rows := (await scan().fetch(10))[keeps_first:]:
            txn.delete_many(rows)
        assert sum(fetched) < 25 * 800 and await txn.count(prefix=b"row") == keeps_first

    play(script)


def test_scans_that_jump_show_the_right_rows_and_still_conflict(monkeypatch):
    monkeypatch.setattr(overlay, "HIDDEN_ROWS_MIN", 2)
    monkeypatch.setattr(overlay, "JUMP_ROWS_MIN", 2)
    keys = [b"%d-row%d" % (a, b) for a in (4, 5, 6) for b in range(10)]

    async def script(stage):
        db, rng = await stage.client(), random.Random(1)
        for _ in range(8):
            model = dict.fromkeys(rng.sample(keys, 24), b"stored")
            await db.clear()
            await db.put_many(model)
            async with db.transaction() as txn:
                for _ in range(25):
                    (first, end), reverse = sorted(rng.sample(keys, 2)), rng.random() < 0.5
                    first, end, limit = rng.choice([first, b""]), rng.choice([end, None]), rng.choice([3, 6, None])
                    wanted = sorted((key for key in model if first <= key < (end or b"z")), reverse=reverse)[:limit]
                    found = [pair async for pair in txn.scan(first, end, reverse=reverse, limit=limit)]
                    assert found == [(key, model[key]) for key in wanted]
                    for key in [*wanted[:3], rng.choice(keys)]:
                        if rng.random() < 0.5:
                            txn.put(key, model.setdefault(key, b"own"))
                        else:
                            txn.delete(key)
                            model.pop(key, None)
                    if rng.random() < 0.1:
                        txn.delete_range(first, first + b"z")
                        model = {key: value for key, value in model.items() if not first <= key < first + b"z"}
            assert {key: value async for key, value in db.scan()} == model

        await db.put_many(dict.fromkeys(keys, b""))
        with pytest.raises(nokv.Conflict):
            async with db.transaction() as txn:
                while rows := await txn.scan(limit=5, values=False).fetch(5):
                    txn.delete_many(rows)
                with txn.outside():
                    await db.put(keys[2] + b"-new", b"")

    play(script)
