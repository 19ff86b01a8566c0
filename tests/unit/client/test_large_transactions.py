"""The limits and the requests of large transactions and long iterations, on real stores in virtual time."""

import asyncio

import pytest

from nokv.client.routing.attempt import Again
from nokv.cluster.mvcc.requests import StepKind
from nokv.errors import Claimed, Conflict, DeadlineExceeded, Unavailable, UsageError
from tests.sim.cluster.stage import A, Tap, Z, play
from tests.support.knobs import knobs

KEYS = [b"%d-key-%03d" % (part, number) for part in (1, 8) for number in range(50)]
SMALL_WAVES = {"client.txn.waves.WAVE_KEYS_MAX": 10}


async def too_large_is_refused_before_any_lock(stage):
    db = await stage.client()
    tap = Tap(db)
    for limit in ({"client.arguments.TRANSACTION_KEYS_MAX": 99}, {"client.arguments.TRANSACTION_BYTES_MAX": 999}):
        txn = db.transaction()
        txn.put_many(dict.fromkeys(KEYS, b"1"))
        with knobs(limit):
            for commit in (txn.commit, lambda: db.put_many(dict.fromkeys(KEYS, b"1"))):
                with pytest.raises(UsageError, match="not 100 keys and 1,000 bytes"):
                    await commit()
    await db.backend.finishing.wait()
    assert not tap.requests


async def a_wave_that_does_not_advance_ends_the_commit(stage):
    db = await stage.client()
    tap, rolled_back = Tap(db), set()

    async def refuse_the_third_wave(steps, send):
        for step in steps:
            if step.kind is StepKind.PREWRITE and KEYS[20] in step.keys:
                raise Again(Unavailable("no leader"))
            if step.kind is StepKind.ROLL_BACK:
                rolled_back.update(step.keys)
        return await send()

    tap.intercept, began_s = refuse_the_third_wave, asyncio.get_running_loop().time()
    with knobs(SMALL_WAVES):
        with pytest.raises(DeadlineExceeded):
            await db.put_many(dict.fromkeys(KEYS, b"1"), timeout_s=2)
        assert asyncio.get_running_loop().time() - began_s < 2.5
        await db.backend.finishing.wait()
    assert rolled_back == set(KEYS[:30]) and not stage.locks()


async def a_commit_that_has_outlasted_its_timeout_begins_again_after_a_conflict(stage):
    db = await stage.client()
    tap, claims_left = Tap(db), 0

    async def claim_the_last_key(steps, send):
        nonlocal claims_left
        for step in steps:
            if step.kind is StepKind.PREWRITE:
                await asyncio.sleep(0.3)
                if KEYS[-1] in step.keys and claims_left:
                    claims_left -= 1
                    raise Again(Claimed("a call of run has priority over the key"))
        return await send()

    async def put_many(pairs):
        await db.put_many(pairs, timeout_s=2)

    async def commit(pairs):
        async with db.transaction(timeout_s=2) as txn:
            txn.put_many(pairs)

    tap.intercept = claim_the_last_key
    with knobs(SMALL_WAVES):
        for write in (put_many, commit):
            value, claims_left = write.__name__.encode(), 1
            await write(dict.fromkeys(KEYS, value))
            await stage.cleaned_up(db)

            claims_left = 99  # It does not begin again forever.
            with pytest.raises(DeadlineExceeded, match="priority"):
                await write(dict.fromkeys(KEYS, b"late"))
            await stage.cleaned_up(db)
            assert await db.get_many(KEYS) == [value] * len(KEYS)


async def scans_are_checked_together(stage):
    db, other = await stage.client(), await stage.client()
    await db.put_many(dict.fromkeys(KEYS, b"1"))
    await stage.cleaned_up(db)
    tap = Tap(db)
    for changed in (None, KEYS[77] + b"new", KEYS[3]):
        txn = db.transaction()
        for number, key in enumerate(KEYS):
            assert await txn.scan(prefix=key, reverse=bool(number % 2)).fetch(9)
        txn.put(A, b"")
        tap.requests.clear()
        if changed is None:
            await txn.commit()
            assert tap.requests.count("read at") == 14  # 50 scans in each of two regions, 8 in a request
        else:
            await other.put(changed, b"2")
            with pytest.raises(Conflict, match="range has changed"):
                await txn.commit()
        await stage.cleaned_up(db)


async def an_iterator_asks_for_expiry_times_only_if_it_may_need_them(stage):
    db, asked = await stage.client(), []
    await db.put_many(dict.fromkeys(KEYS, b"1"))
    expiries = db.backend.expiries

    def counted(*arguments):
        asked.append(arguments)
        return expiries(*arguments)

    async def expiring(*, reads_ahead=True, looks=True):
        asked.clear()
        found, rows = [], await db.iterator(KEYS[0], Z)
        rows.reads_expiries_ahead = reads_ahead
        await rows.seek_first()
        while rows.valid:
            if looks and rows.lacks_expiries:
                await rows.load_expiries()
            if looks and rows.expires_at_ms:
                found.append(rows.key)
            await rows.next()
        return found

    db.backend.expiries = counted
    assert await expiring() == [] and not asked
    await db.put(KEYS[70], b"1", ttl_ms=60_000)
    assert await expiring() == await expiring(reads_ahead=False) == [KEYS[70]] and len(asked) == 1
    assert await expiring(reads_ahead=False, looks=False) == [] and not asked


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script",
    [
        too_large_is_refused_before_any_lock,
        a_wave_that_does_not_advance_ends_the_commit,
        a_commit_that_has_outlasted_its_timeout_begins_again_after_a_conflict,
        scans_are_checked_together,
        an_iterator_asks_for_expiry_times_only_if_it_may_need_them,
    ],
)
def test_on_a_cluster(script):
    play(script)
