"""`fence` and the commits that meet a fence, with real clients in a simulated cluster."""

import asyncio
from functools import partial

import pytest

from nokv.client.backend import Commit
from nokv.client.txn.versions import Version, check_version_at, version_after
from nokv.cluster.mvcc.requests import LockRanges, StepKind
from nokv.cluster.raftstore.control import link
from nokv.errors import Conflict, Indeterminate, KeyLocked, NotFound, PreconditionFailed
from tests.sim.cluster.stage import play
from tests.unit.client.virtual_time import now, on_a_cluster, results

refused = partial(pytest.raises, NotFound, match="newest declaration")


async def family_of(t, *borders):
    """Create a family that has a region boundary at each of these keys."""
    space = await t.other.backend.create_family("declared", now() + 5)
    for border in map(space.wrap, borders):
        store, peer = next((store, peer) for store, peer in t.sim.operator.leaders() if peer.region.contains(border))
        await t.sim.operator.split(store, peer.region, border)
        await t.other.backend.read_keys([border], 0, now() + 5, False)
    return space


def fence(t, space, timeout_s=5):
    return t.other.backend.fence(space, now() + timeout_s)


async def commit(db, keys, declared_ts=0, **fields):
    hold = await db.backend.begin(now() + 5)
    request = Commit([(key, b"new") for key in keys], {}, hold, now(), False, declared_ts=declared_ts, **fields)
    return await db.backend.commit(request, now() + 5)


def read(t, keys):
    return t.other.backend.read_keys(keys, 0, now() + 5, False)


@on_a_cluster
async def test_every_kind_of_commit_is_refused_without_a_trace_unless_it_is_up_to_date(t):
    space = await family_of(t, b"m")
    a, z = space.wrap(b"a"), space.wrap(b"z")
    stale_ts = await t.db.timestamp()
    await fence(t, space)
    many = [space.wrap(b"n%03d" % number) for number in range(100)]
    commits = [
        ([a], {}),
        ([z], {"values": {}}),
        ([b"a", a, z], {}),
        ([b"a", z], {"values": {}}),
        ([b"a", *many], {}),
        ([b"a"], {"cleared": [space.bounds(b"", b"")]}),
    ]
    for keys, fields in commits:
        with refused():
            await commit(t.db, keys, stale_ts, **fields)
        await t.cleaned_up(t.db)
        assert t.locks() == [] and not any(await read(t, keys))
    declared_ts = await t.db.timestamp()
    for keys, fields in commits:
        commit_ts = await commit(t.db, keys, declared_ts, **fields)
        for key in keys[:3]:
            assert await t.other.backend.get_versioned(key, now() + 5) == (b"new", commit_ts)


@on_a_cluster
async def test_the_calls_of_a_stale_handle_are_refused_and_those_in_the_same_batch_are_not(t):
    space = await family_of(t)
    family = await t.db.family("declared")
    await family.put(b"k", b"1")
    _, version = await family.get_versioned(b"k")
    await fence(t, space)
    stale = [
        family.put(b"k", b"2"),
        family.put(b"k", b"2", ttl_ms=60_000),
        family.put(b"k", b"2", expect=version),
        family.delete(b"k"),
        family.increment(b"k"),
        family.clear(),
        t.db.drop_family("declared"),
    ]
    others = [t.db.put(b"x", b"1"), t.db.put(b"y", b"1", ttl_ms=60_000), t.db.increment(b"z")]
    assert await results(*stale, *others) == [NotFound] * len(stale) + [None, None, 1]
    assert await family.get(b"k") == b"1" and await t.db.get_many([b"x", b"y", b"z"]) == [b"1"] * 3


@on_a_cluster
async def test_a_write_whose_answer_was_lost_before_the_fence_is_not_refused(t):
    for word in ("COMMIT_AT_ONCE", "PREWRITE", "ADD", "PUT_IF_VERSION"):
        for arrives in (True, False):
            name = f"{word} {arrives}"
            space = await t.db.backend.create_family(name, now() + 5)
            family, key = await t.db.family(name), space.wrap(b"k")
            calls = {
                "COMMIT_AT_ONCE": partial(commit, t.db, [key]),
                "PREWRITE": partial(commit, t.db, [b"a" + key, key]),
                "ADD": partial(family.increment, b"k"),
                "PUT_IF_VERSION": partial(family.put, b"k", b"1", expect=0),
            }
            await t.cleaned_up(t.db)
            t.lose(word, arrives=arrives, then=partial(fence, t, space))
            (result,) = await results(calls[word]())
            assert isinstance(result, int) if arrives else result in (NotFound, Indeterminate)
            assert (await family.get(b"k") is not None) == arrives


@on_a_cluster
async def test_a_fence_waits_for_a_live_transaction_and_finishes_dead_ones(t):
    space = await family_of(t, b"m")
    a, z = space.wrap(b"a"), space.wrap(b"z")
    live_ts = await t.lock(z)
    with pytest.raises(KeyLocked):
        await fence(t, space, 1)
    fencing = asyncio.create_task(fence(t, space))
    await asyncio.sleep(1)
    assert not fencing.done()
    await commit(t.db, [a], await t.db.timestamp())
    await t.step(StepKind.COMMIT, live_ts, z, ts=await t.db.timestamp())
    await fencing
    assert await read(t, [a, z]) == [b"new", b"theirs"]

    # Each of these locks takes most of the timeout to expire after the one before it.
    start_ts = await t.db.timestamp()
    for number, key in enumerate((a, a + b"2"), 1):
        await t.other.backend.steps.one(
            key,
            LockRanges(
                start_ts + number, [(key, key + b"1")], primary=key, lock_ttl_ms=number * 1500, declared_ts=start_ts
            ),
            now() + 5,
        )
    await fence(t, space, 2.5)
    assert not any(peer.applier.view.ranges.locks for peer in t.leader().hosted())


@on_a_cluster
async def test_a_fence_is_placed_beside_busy_writers_and_while_a_region_splits(t):
    space = await family_of(t, b"m")
    keys = [space.wrap(key) for key in (b"a", b"n", b"z")]
    commits = []

    async def keep_writing():
        declared_ts = await t.other.timestamp()
        while not fencing.done():
            try:
                commits.append((declared_ts, await commit(t.other, keys, declared_ts)))
            except NotFound:
                declared_ts = await t.other.timestamp()
            except Conflict:
                continue

    async def fence_soon():
        await asyncio.sleep(0.1)
        began_ts = await t.db.timestamp()
        await t.db.backend.fence(space, now() + 5)
        return began_ts, await t.db.timestamp()

    t.before("FENCE", partial(family_of, t, b"f", b"t"))
    fencing = asyncio.create_task(fence_soon())
    await asyncio.gather(*(keep_writing() for _ in range(3)))
    began_ts, ended_ts = await fencing
    assert commits and all(commit_ts < ended_ts for declared_ts, commit_ts in commits if declared_ts < began_ts)
    for key in (b"a", b"f", b"m", b"t"):
        with refused():
            await commit(t.db, [space.wrap(key)], began_ts)


@on_a_cluster
async def test_no_fence_is_written_while_a_store_names_no_release(t):
    space = await family_of(t)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(link, "__version__", "")
        await asyncio.sleep(3)
        with pytest.raises(PreconditionFailed, match="finish the upgrade"):
            await fence(t, space)
    await commit(t.db, [space.wrap(b"a")])
    await asyncio.sleep(3)
    await fence(t, space)


def test_a_store_that_is_down_blocks_a_fence_only_if_its_release_is_unknown():
    async def script(stage):
        db = await stage.client()
        next(store for store in stage.sim.stores if store is not stage.leader()).kill()
        await asyncio.sleep(8)
        await db.backend.check_can_fence(now() + 5)
        for coordinator in stage.sim.coordinators:
            coordinator.kill()
            coordinator.start()
        with pytest.raises(PreconditionFailed, match="not known which release"):
            await db.backend.check_can_fence(now() + 8)

    play(script)


@on_a_cluster
async def test_a_transaction_can_make_a_write_that_expects_a_version(t):
    async def put(key, expected, unique):
        async with t.db.transaction() as txn:
            await txn.get(key)
            read_ts = txn._point.known.timestamp
            count = await check_version_at(t.db.backend.sender, key, expected, read_ts, now() + 5, unique=unique)
            txn.put(key, b"")
        return version_after(count, txn.commit_ts, unique=unique)

    for key, unique in ((b"counted", False), (b"unique", True)):
        t.db.backend.unique_versions = unique
        first = await put(key, 0, unique)
        second = await put(key, first, unique)
        third = await put(key, int(second), unique)
        _, found = await t.db.get_versioned(key)
        assert found == third and (unique or (isinstance(third, Version) and (third, third.stamp) == (3, found.stamp)))
        for wrong in (0, first, int(second)):
            with pytest.raises(Conflict):
                await put(key, wrong, unique)
