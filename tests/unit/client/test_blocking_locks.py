"""How a client sends steps and deals with the locks that block it. The regions are scripted, and time is virtual."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from nokv._ext.cluster.calls import ALONE, CallKind
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv.client.backend import Commit
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again, Doubt
from nokv.client.txn.steps import CONTENDED_S, LOCK_GRACE_S
from nokv.cluster.mvcc.locks import decode_lock, encode_pending
from nokv.cluster.mvcc.requests import (
    CheckKeys,
    CheckStatus,
    CommitAtOnce,
    CommitLocks,
    Prewrite,
    Resolve,
    decode_step,
    digest_of,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import Conflict, KeyLocked, ReadOnly, Unavailable
from tests.unit.client.lock_records import lock_record, locked
from tests.unit.client.scripted_regions import ScriptedRegions
from tests.unit.client.virtual_time import now, results, virtual


def blocked(start_ts, key=b"k"):
    return KeyLocked("locked", lock=(key, lock_record(start_ts)))


def prewrite(key, **fields):
    return Prewrite(10, [(key, b"")], primary=b"a", lock_ttl_ms=1, **fields)


async def look_up(regions, error, read_ts):
    """Meet a lock, and meet it again when it is due to be looked up. Return True if the request is retried at once."""
    await regions.steps.clear([error], now() + 5, read_ts)
    await asyncio.sleep(1.25 * LOCK_GRACE_S)
    return await regions.steps.clear([error], now() + 5, read_ts)


# -- sending ----------------------------------------------------------------------------------------------------------
@virtual
async def test_contention_and_old_ids_are_remembered_for_a_while():
    regions = ScriptedRegions()
    steps, regions.delay_s = regions.steps, 0
    regions.answer(Prewrite, b"a", locked(b"a", 20), locked(b"a", 20))
    await steps.ask(regions.routes[0], prewrite(b"b", waits_for_locks=True), now() + 5)
    for waits in (False, True):
        assert not steps.contended and steps.ids_are_recent
        with pytest.raises(Again):
            await steps.ask(regions.routes[0], prewrite(b"a", waits_for_locks=waits), now() + 5)
    steps.ids_were_too_old()
    await asyncio.sleep(CONTENDED_S - 0.5)
    assert steps.contended and not steps.ids_are_recent
    await asyncio.sleep(0.5)
    assert not steps.contended and steps.ids_are_recent


@virtual
async def test_steps_for_one_store_share_a_call_and_its_failure():
    async def send(call):
        calls.append(call)
        return ALONE

    regions, calls, doubt = ScriptedRegions(b"m", one_store=True), [], Doubt()
    regions.send = send
    for waits, kind in ((False, CallKind.STEP), (True, CallKind.LONE_STEP)):
        parts = [(regions.find(key), prewrite(key, waits_for_locks=waits)) for key in (b"a", b"z")]
        assert await regions.steps.together(parts, now() + 5) == [ALONE, ALONE]
        call = calls.pop()
        assert (call.kind, call.route, call.key_regions) == (kind, regions.routes[0], [1, 2])
        assert [key for key, _ in call.command] == [b"a", b"z"]
    assert regions.steps.answer_of(prewrite(b"a"), ALONE, doubt) is None and not doubt.unsure


@virtual
async def test_a_commit_by_value_is_one_call_only_if_one_known_leader_can_take_it():
    def call(*keys, value=b"new", expiries=()):
        writes, values = [(key, value) for key in keys], dict.fromkeys(keys, b"old")
        commit = Commit(writes, dict(expiries), Hold(10), now(), True, values=values, ttl_ms=7)
        return regions.steps.call_by_value(commit, 9, now() + 5)

    regions = ScriptedRegions(b"f", b"m", b"t")
    regions.routes[2:] = [replace(regions.routes[2], leader=None)]
    key, packed = call(b"a", b"b").command
    checks = dict.fromkeys([b"a", b"b"], digest_of(b"old"))
    assert key == b"a" and decode_step(packed, b"", b"") == CommitAtOnce(
        10, [(b"a", b"new"), (b"b", b"new")], waits_for_locks=True, checks=checks, after_ts=9, value_ttl_ms=7
    )
    assert call(b"g").route is regions.routes[1]
    refused = [call(), call(b"a", b"g"), call(b"a", b"b", b"g"), call(b"n"), call(b"z")]
    assert [*refused, call(b"a", value=bytes(1 << 16)), call(b"a", expiries={b"a": 5})] == [None] * 7
    assert regions.steps.divide([(b"n", None)]) is regions.steps.divide([(b"z", None)]) is None


# -- the client's own locks -------------------------------------------------------------------------------------------
@virtual
async def test_a_request_hurries_the_clean_up_of_its_own_client_and_waits_briefly_for_it():
    for takes_s, left_s, waited_s, at_once in (
        (0.005, 5, 0.005, True),
        (1, 5, LOCK_GRACE_S, False),
        (1, 0.01, 0.01, False),
    ):
        regions, began_s = ScriptedRegions(), now()
        regions.steps.unlocks(20, asyncio.create_task(asyncio.sleep(takes_s)))
        assert await regions.steps.clear([blocked(20)], now() + left_s, 0) is at_once
        assert (round(now() - began_s, 4), regions.hurried, regions.sent) == (waited_s, 1, [])
        if at_once:  # a clean-up that has left a lock behind must not make the request spin
            assert not await regions.steps.clear([blocked(20)], now() + 5, 0)


# -- the locks of other clients ---------------------------------------------------------------------------------------
@virtual
async def test_a_reader_passes_a_live_lock_only_if_its_commit_will_be_later():
    for read_ts, passes in ((0, False), (29, True), (30, False)):
        regions = ScriptedRegions()
        regions.answer(CheckStatus, b"p", Answer(Outcome.ALIVE, 30))
        assert await look_up(regions, blocked(20), read_ts) is passes
        assert regions.steps.passing(read_ts) == [20] * passes and [one.reader_ts for one in regions.sent] == [read_ts]


@virtual
async def test_only_an_earlier_transaction_that_has_been_seen_alive_for_a_while_counts_as_alive():
    regions = ScriptedRegions()
    steps = regions.steps
    regions.answer(CheckStatus, b"p", Answer(Outcome.ALIVE, 30), Answer(Outcome.ROLLED_BACK))
    await steps.clear([blocked(19)], now() + 5, 0)
    await look_up(regions, blocked(20), 0)
    await asyncio.sleep(1.5 * LOCK_GRACE_S)
    assert not steps.is_alive(blocked(20), older_than=21)
    await asyncio.sleep(0.5 * LOCK_GRACE_S)
    assert steps.is_alive(blocked(20), older_than=21) and not steps.is_alive(blocked(20), older_than=20)
    assert not steps.is_alive(blocked(19), older_than=21) and not steps.is_alive(blocked(18), older_than=21)
    assert await steps.clear([blocked(20)], now() + 5, 0)
    assert not steps.is_alive(blocked(20), older_than=21) and steps.passing(25) == [] and 20 not in steps._first_met_s


@virtual
async def test_a_check_that_was_pushed_gives_way_to_an_earlier_transaction():
    alive, ended = Answer(Outcome.ALIVE, 99), Answer(Outcome.ROLLED_BACK)
    for pushed, start_ts, status, expected in (
        ({40}, 19, alive, Conflict),
        ({40}, 21, alive, True),
        ({40}, 19, ended, True),
        (set(), 19, alive, True),
    ):
        regions = ScriptedRegions()
        regions.steps.checking, regions.steps.pushed = {40: 20}, pushed
        regions.answer(CheckStatus, b"p", status)
        assert await results(look_up(regions, blocked(start_ts), 40)) == [expected]


@virtual
async def test_a_check_waits_only_briefly_for_an_earlier_transaction_that_it_cannot_push():
    for read_ts, start_ts, expected in ((40, 19, Conflict), (40, 21, False), (41, 19, False)):
        regions = ScriptedRegions()
        regions.steps.checking = {40: 20}
        without_primary = Answer(Outcome.ALIVE, start_ts + 1)
        regions.answer(CheckStatus, b"p", without_primary, without_primary)
        assert not await look_up(regions, blocked(start_ts), read_ts)
        await asyncio.sleep(2 * LOCK_GRACE_S)
        assert await results(regions.steps.clear([blocked(start_ts)], now() + 5, read_ts)) == [expected]


@virtual
async def test_a_lock_expires_after_its_last_millisecond_and_is_resolved_as_its_primary_key_says():
    lock = decode_lock(lock_record(20))
    for late_ms, key, status, commit_ts in (
        (0, b"k" * WRITE_KEY_MAX, Answer(Outcome.COMMITTED, 30), 30),
        (1, b"k" * (WRITE_KEY_MAX + 1), Answer(Outcome.ROLLED_BACK, 30), 0),
    ):
        regions = ScriptedRegions()
        regions.clock = (lock.expires_ms() + late_ms) << 18
        regions.answer(CheckStatus, b"p", status)
        assert await regions.steps.finish(key, lock, now() + 5, 0) == 0
        (check,), (resolve,) = regions.of(CheckStatus), regions.of(Resolve)
        assert (check.lock_expired, resolve.commit_ts) == (bool(late_ms), commit_ts)
        assert [one for one, _ in resolve.mutations] == ([key] if len(key) <= WRITE_KEY_MAX else [])


@virtual
async def test_a_reader_decides_a_parallel_commit_by_its_locks_and_records_the_outcome():
    for found, earliest, commit_ts in (
        (Answer(Outcome.ALIVE), 102, None),  # after the timestamp of the reader's check
        (Answer(Outcome.DONE, 70), 0, 70),
        (Answer(Outcome.COMMITTED, 40), 0, 40),
        (Answer(Outcome.ROLLED_BACK), 0, 0),
    ):
        regions = ScriptedRegions(b"t")
        regions.answer(CheckStatus, b"p", Answer(Outcome.ALIVE, 30, lock=encode_pending(20, [b"z"])))
        regions.answer(CheckKeys, b"z", found)
        assert await regions.steps.finish(b"z", decode_lock(lock_record(20)), now() + 5, 0) == earliest
        recorded = [(step.mutations, step.commit_ts, step.records_outcome) for step in regions.of(CommitLocks)]
        assert recorded == ([([(b"p", None)], commit_ts, True)] if commit_ts else [])
        assert [step.commit_ts for step in regions.of(Resolve)] == ([] if earliest else [commit_ts])


@virtual
async def test_a_client_that_may_only_read_asks_the_store_to_finish_a_lock():
    for answer, at_once in ((0, True), (30, True), (Unavailable("no leader"), False)):
        regions, asked = ScriptedRegions(), []

        async def call(address, name, request, timeout_s, answer=answer, asked=asked):
            asked.append((address, name, request.key, request.start_ts, request.read_ts))
            if isinstance(answer, Exception):
                raise answer
            return SimpleNamespace(min_commit_ts=answer)

        regions.pool = SimpleNamespace(call=call)
        regions.answer(CheckStatus, b"p", ReadOnly("the role is reader"))
        assert await look_up(regions, blocked(20), 21) is at_once
        assert asked == [("store 1", "ClearLock", b"k", 20, 21)]
