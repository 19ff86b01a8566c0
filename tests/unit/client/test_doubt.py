"""Writes whose answer is lost, in a simulated cluster. Missing records never prove that nothing was written."""

import asyncio
import contextlib
import itertools
from functools import partial

import pytest

from nokv._ext.cluster.protowire import RegionReply
from nokv.cluster.mvcc.requests import (
    CommitLocks,
    StepKind,
    WriteStep,
    encode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome, scan_locks
from nokv.errors import Conflict, Indeterminate, NoKVError
from tests.sim.cluster.stage import A, B, Tap, Z, play

LOST = "the connection broke"


def collect(stage):
    """Sweep the leader up to the present, as it would after the holds of an absent client have ended."""
    store = stage.leader().node.store
    store.timestamps.safe_point = store.timestamps.newest
    swept = []
    for peer in store.hosted():
        swept.append(asyncio.get_running_loop().create_future())
        store.garbage.sweep_now(peer, partial(swept[-1].set_result, None))
    return asyncio.gather(*swept)


async def overwrite_and_collect(stage, other, keys):
    await stage.cleaned_up(other)
    await other.put_many(dict.fromkeys(keys, b"other"))
    await stage.cleaned_up(other)
    await other.timestamp()
    await other.put(b"5-later", b"")  # the store hears of a newer timestamp
    await collect(stage)


def move(keys, calls):
    async def function(txn):
        calls.append(await txn.get_many(keys))
        txn.put_many(dict.fromkeys(keys, b"mine"))

    return function


@pytest.mark.sample(1)
@pytest.mark.parametrize("isolation", [None, "snapshot"])
@pytest.mark.parametrize("keys", [[A, B], [A, Z]], ids=["one region", "two regions"])
def test_a_commit_whose_records_were_collected_is_indeterminate(keys, isolation):
    async def script(stage):
        db, other, calls = await stage.client(), await stage.client(), []
        tap = Tap(db)

        async def intercept(steps, send):
            answer = await send()
            if not steps:
                return answer
            tap.intercept = lambda _, send: send()
            await overwrite_and_collect(stage, other, keys)
            raise Indeterminate(LOST)

        tap.intercept = intercept
        with pytest.raises(Indeterminate, match="no longer knows"):
            await db.run(move(keys, calls), isolation=isolation)
        await stage.cleaned_up(db)
        assert (len(calls), await db.get_many(keys), stage.locks()) == (1, [b"other"] * 2, [])

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("keys", "kind"), [([A, B], StepKind.ROLL_BACK), ([A, Z], StepKind.CHECK_KEYS)])
def test_records_that_are_collected_during_the_recovery_prove_nothing(keys, kind):
    """The first attempt is delayed, and the second one conflicts. The first commits before the client withdraws it."""

    async def script(stage):
        db, other, calls, late, ready = await stage.client(), await stage.client(), [], [], []
        await other.put_many(dict.fromkeys(keys, b"old"))
        await stage.cleaned_up(other)

        async def commit_late():
            await other.put_many(dict.fromkeys(keys, b"old"))
            await stage.cleaned_up(other)
            await late[0]()
            assert await other.get_many(keys) == [b"mine"] * 2
            await overwrite_and_collect(stage, other, keys)

        async def intercept(steps, send):
            if steps and not late:
                late.append(send)
                await other.put_many(dict.fromkeys(keys, b"changed"))
                await stage.cleaned_up(other)
                raise Indeterminate(LOST)
            if steps and steps[0].kind is kind:
                ready[:] = ready or [asyncio.ensure_future(commit_late())]
                await ready[0]
            return await send()

        Tap(db).intercept = intercept
        with pytest.raises(Indeterminate, match="no longer knows"):
            await db.run(move(keys, calls))
        assert len(calls) == 1

    play(script)


def test_a_delayed_write_that_expects_no_value_does_not_follow_its_conflict():
    async def script(stage):
        db, late = await stage.client(), []
        await db.put(A, b"expiring", ttl_ms=4000)
        await asyncio.sleep(2.5)  # the next commit ids are newer than the value

        async def intercept(steps, send):
            if steps and not late:
                late.append(send)
                raise Indeterminate(LOST)
            return await send()

        Tap(db).intercept = intercept
        with pytest.raises(Conflict):
            await db.put(A, b"mine", expect=0, timeout_s=20)
        await asyncio.sleep(2.5)
        assert await db.get(A) is None
        await late[0]()
        assert await db.get(A) is None

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("value", [b"mine", None])
def test_a_delayed_write_that_arrives_before_it_is_withdrawn_has_succeeded(value):
    async def script(stage):
        db, late = await stage.client(), []
        await db.put(A, b"expiring", ttl_ms=4000)
        await asyncio.sleep(2.5)

        async def intercept(steps, send):
            if steps and not late:
                late.append(send)
                raise Indeterminate(LOST)
            if steps and steps[0].kind is StepKind.ROLL_BACK:
                await asyncio.sleep(2.5)
                await late[0]()
            return await send()

        Tap(db).intercept = intercept
        if value is None:
            await db.delete(A, expect=0, timeout_s=20)
        else:
            assert await db.put(A, value, expect=0, timeout_s=20) == (await db.get_versioned(A))[1]
        assert await db.get(A) == value

    play(script)


def test_the_outcome_stays_while_a_key_of_the_transaction_is_locked():
    """A reader commits one of two keys in a region, and its record is collected before the client commits both."""
    last = b"9-z"

    async def script(stage):
        db, other, resumed = await stage.client(), await stage.client(), asyncio.Event()

        async def intercept(steps, send):
            if any(step.kind is StepKind.COMMIT and Z in step.keys for step in steps):
                await resumed.wait()
            return await send()

        Tap(db).intercept = intercept
        async with db.transaction() as txn:
            await txn.get(B)  # so that it commits in two phases
            txn.put_many(dict.fromkeys([A, Z, last], b"mine"))
        step = CommitLocks(stage_lock(stage).start_ts, [(Z, None)], commit_ts=db.seen_ts)
        await other.backend.steps.one(Z, step, other.backend.deadlines.deadline(None))
        await overwrite_and_collect(stage, other, [A, Z])
        assert stage.locks() == [last]
        resumed.set()
        await stage.cleaned_up(db)
        assert await other.get(last) == b"mine"

    def stage_lock(stage):
        return next(scan_locks(stage.leader().node.db))[1]

    play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ["conflict", "error in the block", "failed expect"])
def test_an_error_that_the_program_keeps_does_not_keep_old_versions(ending):
    async def script(stage):
        db, other, errors = await stage.client(), await stage.client(), []
        await db.put(A, b"old")
        try:
            if ending == "failed expect":
                await db.put(A, b"mine", expect=7)
            async with db.transaction() as txn:
                await txn.get_many([A, B])
                txn.put(A, b"mine")
                with txn.outside():
                    await other.put(A, b"other")
                if ending == "error in the block":
                    raise NoKVError("the program's own")
        except NoKVError as error:
            errors.append(error)  # its traceback refers to the transaction's timestamp
        ended_ts = db.seen_ts
        await asyncio.sleep(25)
        assert errors and stage.leader().node.store.timestamps.safe_point >= ended_ts

    play(script)


@pytest.mark.sample(1)
def test_a_commit_begins_again_if_its_region_refuses_its_start_without_having_collected_it():
    """A region does that around writes without a coordinator. An earlier attempt may have been lost, or its answer."""

    async def script(stage):
        db, other = await stage.client(), await stage.client()
        tap = Tap(db).apart()
        for keys, lost, changes in itertools.product(([A, B], [A, Z]), ("", "request", "answer"), (False, True)):
            if changes and lost == "answer":
                continue
            await other.put_many(dict.fromkeys(keys, b"0"))
            await stage.cleaned_up(other)
            txn = db.transaction()
            txn.put_many({key: value + b"1" for key, value in zip(keys, await txn.get_many(keys), strict=True)})
            start_ts, to_lose = txn._point.known.timestamp, [lost] if lost else []
            if changes:
                await other.put(A, b"other")

            async def intercept(steps, send, start_ts=start_ts, to_lose=to_lose):
                if not any(isinstance(step, WriteStep) and step.start_ts == start_ts for step in steps):
                    return await send()
                if to_lose:
                    if to_lose.pop() == "answer":
                        await send()
                    raise Indeterminate(LOST)
                return RegionReply(), encode_answer(Answer(Outcome.TOO_OLD, key=A))

            tap.intercept, db.backend.steps.divide = intercept, lambda _: None
            with pytest.raises(Conflict, match="has changed") if changes else contextlib.nullcontext():
                await txn.commit()
            await stage.cleaned_up(db)
            assert await other.get_many(keys) == ([b"other", b"0"] if changes else [b"01", b"01"])

    play(script)
