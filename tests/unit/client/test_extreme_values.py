"""A request that decodes but holds an extreme or inconsistent value is answered, and the stores go on serving."""

import asyncio
import math
import random
from datetime import timedelta
from functools import partial

import pytest

from nokv._ext.cluster.command import WRITE_KEY_MAX, pack_reads, pack_writes
from nokv.client.routing.attempt import Again
from nokv.cluster.mvcc.requests import (
    GROUPED_KINDS,
    CheckStatus,
    CommitAtOnce,
    CommitLocks,
    Prewrite,
    PutIfVersion,
    Resolve,
    StepGroup,
    StepKind,
    encode_step,
)
from nokv.errors import UsageError
from tests.sim.cluster.stage import A, B, Z, play
from tests.support.steps import decoded_step, packed_step
from tests.unit.client.raw_requests import send

NUMBERS = (0, 1, 2**31, 2**32 - 1, 2**62, 2**63 - 1, 2**63, 2**64 - 1)
LONGEST_WRITTEN, LONGEST_READ = b"1" * WRITE_KEY_MAX, b"1" * 65_536
KEYS = (b"", b"1", b"2", b"8", LONGEST_WRITTEN)


def any_step(rng, now, kinds):
    def number():
        return rng.choice(NUMBERS) if rng.random() < 0.2 else rng.choice((0, now, now + 1, now + 2**20))

    def keys():
        return rng.choices(KEYS, (3, 9, 9, 1, 1), k=rng.choice((0, 1, 1, 1, 2)))

    mutations = [(key, rng.choice((None, b"3", b"3" * 2000))) for key in keys()]
    kind, start_ts = rng.choice(kinds), number() or now
    fields = {"primary": rng.choice(KEYS[:4]), "ts": number(), "reader_ts": number()}
    fields |= {"ttl_ms": rng.choice(NUMBERS[:4]), "flag": rng.random() < 0.5}
    fields["expiries"] = {key: rng.choice(NUMBERS) for key in keys()}
    first_key = mutations[0][0] if mutations else b""
    if kind in (StepKind.PREWRITE, StepKind.COMMIT_AT_ONCE) and rng.random() < 0.5:
        fields["checks"] = dict.fromkeys(keys(), b"")
    if kind is StepKind.PREWRITE and rng.random() < 0.5:
        fields |= {"secondaries": keys(), "primary": first_key}
    return first_key, packed_step(kind, start_ts, mutations, **fields)


def any_read(rng):
    keys = (*KEYS, LONGEST_READ)
    if rng.random() < 0.4:
        return rng.choice(keys)
    low, high = sorted(rng.choices(keys, k=2))
    return low, rng.choice((high, b"")), rng.choice(NUMBERS), rng.randrange(32)


def any_request(rng, db, now, regions):
    count, choice = rng.choice((0, 1, 1, 2, 3)), rng.randrange(5)
    key_regions = rng.choices(regions, (9, 1, 1, 1), k=rng.choice((0, count, count, count + 1))) if choice % 2 else ()
    if choice < 2:
        commands = pack_reads([any_read(rng) for _ in range(count)])
    elif choice == 2:
        _, commands = any_step(rng, now, list(StepKind))
    elif choice == 3:
        commands = packed_step(StepKind.GROUP, 1, [any_step(rng, now, GROUPED_KINDS) for _ in range(count)])
    else:
        commands = pack_writes([(rng.choice(KEYS), b"") for _ in range(count)])
    read_ts = rng.choice((0, 0, now, rng.choice(NUMBERS)))
    return send(db, commands, write=choice >= 2, read_ts=read_ts, key_regions=key_regions)


async def refused_steps(stage, db, regions):
    now = await db.timestamp()
    await send(db, encode_step(PutIfVersion(now, [(b"4", b"")], expected_version=0)))
    entries = stage.log_work()[0]
    steps = [
        PutIfVersion(now, [(b"4", b"")], expected_version=2**64 - 1),
        CheckStatus(now, [], now_ts=0, lock_expired=True),
        Resolve(now, [], commit_ts=1),
        CommitLocks(now, [(A, None)], commit_ts=2**62),
        CommitAtOnce(now, [(A, b"")], after_ts=2**62, checks={}),
        *(decoded_step(kind, 2**62, [(A, b"4")], A) for kind in StepKind if kind is not StepKind.GROUP),
    ]
    for step in steps:
        requests = [(step, ()), (StepGroup([step]), regions[:1])] if step.kind in GROUPED_KINDS else [(step, ())]
        for request, key_regions in requests:
            with pytest.raises(UsageError):
                await until_not_busy(partial(send, db, encode_step(request), key_regions=key_regions))
    assert stage.log_work()[0] == entries


async def until_not_busy(attempt):
    """A store asks the coordinator before it refuses a timestamp."""
    while True:
        try:
            return await attempt()
        except Again:
            await asyncio.sleep(0.05)


async def refused_arguments(db):
    for number in (2**64, 1e18, math.inf, timedelta.max):
        for options in ({"ttl_ms": number}, {"expect": number}):
            with pytest.raises(UsageError):
                await db.put(A, b"", **options)
        with pytest.raises(UsageError):
            db.at(number)


async def records_beyond_an_entry(stage, db):
    with pytest.raises(UsageError, match="first key"):
        await db.put_many({b"0" * WRITE_KEY_MAX: b"", Z: b"", **{b"1%d" % number: b"" for number in range(600)}})
    await stage.cleaned_up(db)
    # The lock of an overwritten key holds its long value, which the commit then writes again.
    keys, value, began = [b"41", b"42", b"43"], bytes(2 << 20), await db.timestamp()
    await db.put_many(dict.fromkeys(keys, b""))
    for key in keys:
        await send(
            db, encode_step(Prewrite(began, [(key, value)], primary=keys[0], lock_ttl_ms=9000, waits_for_locks=True))
        )
    now = await db.timestamp()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(UsageError, match="writes at most"):
        patch.setattr("nokv.cluster.raftstore.replica.step_queue.STEP_RECORDS_BYTES_MAX", 2 * len(value))
        await send(db, encode_step(CommitLocks(began, [(key, None) for key in keys], commit_ts=now)))
    for left in (2, 1, 0):
        await send(db, encode_step(Resolve(began, [], commit_ts=0)))
        assert len(stage.locks()) == left


async def random_requests(db, regions):
    rng = random.Random(1)
    for _ in range(20):
        now = await db.timestamp()
        requests = [any_request(rng, db, now, [*regions, 0, 2**64 - 1]) for _ in range(12)]
        for result in await asyncio.gather(*requests, return_exceptions=True):
            assert isinstance(result, (tuple, UsageError, Again)), result


def test_a_bad_request_leaves_the_stores_serving():
    async def script(stage):
        db = await stage.client()
        regions = [db.backend.sender.cache.find(key).region.region_id for key in (A, Z)]
        await db.put(B, b"kept", ttl_ms=3_600_000)
        await refused_steps(stage, db, regions)
        await refused_arguments(db)
        await records_beyond_an_entry(stage, db)
        await random_requests(db, regions)
        await db.put(Z, b"new")
        assert await (await db.snapshot()).get_many([B, Z]) == [b"kept", b"new"]

    play(script)
