"""What a watcher costs a cluster, and how it ends. Real stores in virtual time; tests/sim has it under faults."""

import asyncio
import gc
import itertools
from functools import partial

import pytest

from nokv.client.txn import feed
from nokv.client.txn.ordering import ChangeOrder
from nokv.errors import Closed, EpochNotMatch, FellBehind, KeyLocked, UsageError
from nokv.mvcc.changes import ChangePage, RawChange, decode_page, encode_page
from nokv.mvcc.requests import (
    StepKind,
)
from nokv.raftstore import admission, watchers
from nokv.raftstore.kv import recent
from nokv.raftstore.service import handlers
from nokv.transfer import cluster as transfer
from tests.sim.cluster.stage import A, B, Z, play
from tests.support.steps import decoded_step


async def taken(watcher, count):
    return [await anext(watcher) for _ in range(count)]


async def the_stored_versions_are_not_searched(stage, patch):
    db, sim = await stage.client(), stage.sim
    patch(watchers, "changes", None)
    patch(recent, "COMMITS_MAX", 16)
    async with db.watch(prefix=b"0-") as watcher:
        for number in range(100):  # they push the watcher's position out of the index several times
            await db.put(B, b"%d" % number)
        await db.put(A, b"first")
        store, peer = next(pair for pair in sim.operator.leaders() if pair[1].region.contains(A))
        await sim.operator._transfer(store, peer)
        await db.put(A, b"second")
        assert [change.value for change in await taken(watcher, 2)] == [b"first", b"second"]


async def a_change_arrives_with_the_answer_to_its_put(stage, patch):
    db, loop = await stage.client(), asyncio.get_running_loop()
    stage.sim.links.delay_s = (0.01, 0.01)
    async with db.watch(prefix=b"0-") as watcher:
        for _ in range(3):
            await db.put(A, b"")
            returned_s = loop.time()
            await anext(watcher)
            assert loop.time() - returned_s < 0.001


async def large_changes_come_in_pages(stage, patch):
    db = await stage.client()
    patch(watchers, "BYTES_MAX", 3000)
    async with db.watch() as watcher:
        start = watcher.sequence
    puts = [(key, bytes([number]) * 2000) for number in range(4) for key in (A, A, B, Z)]
    for key, value in puts:
        await db.put(key, value)
    async with db.watch(after=start) as watcher:
        assert [(change.key, change.value) for change in await taken(watcher, len(puts))] == puts


async def the_locks_of_other_transactions(stage, patch):
    """A live transaction is made to commit later, and one that has committed is finished for its dead client."""
    db, backend = await stage.client(), (await stage.client()).backend

    def step(kind, start_ts, key, **fields):
        one = decoded_step(kind, start_ts, [(key, b"theirs" if kind is StepKind.PREWRITE else None)], **fields)
        return backend.steps.one(key, one, backend.deadlines.deadline(None))

    async with db.watch() as watcher:
        start_ts = await db.timestamp()
        for key in (A, Z):
            await step(StepKind.PREWRITE, start_ts, key, primary=A, ttl_ms=60_000)
        await db.put(B, b"beside")
        assert (await asyncio.wait_for(anext(watcher), 1)).value == b"beside"
        await step(StepKind.COMMIT, start_ts, A, ts=await db.timestamp(), flag=True)
        first, second = await asyncio.wait_for(taken(watcher, 2), 1)
        assert (first.key, second.key, first.sequence) == (A, Z, second.sequence)


async def a_forgotten_watcher_lets_versions_go(stage, patch):
    db, renewed = await stage.client(), []
    patch(feed, "READY_BYTES_MAX", 1)
    renew = db.backend.renew_watch
    db.backend.renew_watch = lambda *arguments: renewed.append(arguments) or renew(*arguments)
    watcher = await db.watch(prefix=A).__aenter__()
    for number in range(5):
        await db.put(A, b"%d" % number)
    await asyncio.sleep(2 * feed.RENEW_S)
    renewed.clear()
    await asyncio.sleep(3 * feed.RENEW_S)
    assert not renewed
    now_ts = await db.timestamp()
    for _, peer in stage.sim.operator.leaders():
        peer.applier.collected_ts = now_ts  # as after a sweep
    seen = []
    with pytest.raises(FellBehind):
        async for change in watcher:
            seen.append(change.value)
    assert 0 < len(seen) < 5 and seen == [b"%d" % number for number in range(len(seen))]


async def a_quiet_watcher_moves_on_and_its_tasks_end(stage, patch):
    db = await stage.client()
    watcher, dropped = await db.watch(prefix=b"nothing").__aenter__(), db.watch()._feed
    began = await db.timestamp()
    gc.collect()
    await asyncio.sleep(feed.RENEW_S * feed.RENEWALS_PER_ADVANCE + 1)
    assert watcher.sequence > began and not dropped._tasks
    with pytest.raises(UsageError, match="future"):
        await db.watch(after=began * 2).__aenter__()
    with pytest.raises(FellBehind, match="before this cluster"):
        await db.watch(after=7).__aenter__()
    await db.close()
    with pytest.raises(Closed):
        await anext(watcher)
    await asyncio.sleep(0.01)
    assert not watcher._feed._tasks


async def stores_of_the_previous_release_are_polled(stage, patch):
    def unpack_reads(*arguments, unpack=admission.unpack_reads):
        reads, all_gets = unpack(*arguments)
        if not all_gets and reads[0][3] >= 32:
            raise UsageError("malformed reads")
        return reads, all_gets

    db = await stage.client()
    patch(admission, "unpack_reads", unpack_reads)
    async with db.watch() as watcher:
        await db.put_many({A: b"1", Z: b"1"})
        assert [change.key for change in await taken(watcher, 2)] == [A, Z]
        await stage.sim._patiently(B, partial(stage.sim.operator.split, key=B))
        await db.delete(B)
        assert (await anext(watcher)).kind == "delete"


async def a_split_does_not_fail_the_listing_of_expiries(stage, patch):
    db = await stage.client()
    await db.put(B, b"", ttl=60_000)
    snapshot = await db.snapshot()
    await stage.sim._patiently(B, partial(stage.sim.operator.split, key=b"1"))
    deadline = db.backend.deadlines.deadline(None)
    assert list(await db.backend.expiries(B, B + b"\0", await snapshot._point.hold(), deadline)) == [B]


async def a_split_during_the_listing_does_not_fail_an_export(stage, patch):
    db = await stage.client()
    await db.put(B, b"", ttl=60_000)
    patch(transfer, "connect_async", lambda *args, **options: db)
    outcome_of, calls = handlers.outcome_of, itertools.count()

    async def after_a_split(submit):
        call = next(calls)  # The store has already chosen the range that it will read.
        if call == 0:
            await stage.sim._patiently(B, partial(stage.sim.operator.split, key=b"1"))
        elif call == 1:
            raise EpochNotMatch("a new leader applies the split after the client has heard of it")
        return await outcome_of(submit)

    patch(handlers, "outcome_of", after_a_split)
    (row,) = [row async for page in transfer.AsyncClusterRows([]).rows(prefix=B) for row in page]
    assert row[0] == B and row[2] is not None and next(calls) == 3


@pytest.mark.parametrize(
    "script",
    [
        the_stored_versions_are_not_searched,
        a_change_arrives_with_the_answer_to_its_put,
        large_changes_come_in_pages,
        the_locks_of_other_transactions,
        a_forgotten_watcher_lets_versions_go,
        a_quiet_watcher_moves_on_and_its_tasks_end,
        stores_of_the_previous_release_are_polled,
        a_split_does_not_fail_the_listing_of_expiries,
        a_split_during_the_listing_does_not_fail_an_export,
    ],
)
def test_on_a_cluster(script, monkeypatch):
    play(partial(script, patch=monkeypatch.setattr))


def test_changes_are_released_once_and_in_order_when_all_ranges_are_resolved():
    order = ChangeOrder([(b"a", b"z")], 10)
    put, left, right = RawChange(12, b"b", b"", None), RawChange(12, b"a", None, b"m"), RawChange(12, b"k", None, b"z")
    assert order.add(b"a", ChangePage([put, left, RawChange(12, b"a", None, None)], b"m", 20)) == []
    assert (order.unresolved(12), order.resolved_ts(b"a", b"m"), order.resolved_ts(b"a", b"n")) == (
        [(b"m", b"z")],
        20,
        10,
    )
    late, early = RawChange(16, b"x", b"", None), RawChange(11, b"y", b"", None)
    assert order.add(b"k", ChangePage([late, right, early], b"z", 15)) == [early, left._replace(end=b"z"), put]
    assert order.add(b"a", ChangePage([put, late], b"z", 16)) == [late]


def test_a_page_is_packed():
    changes = [RawChange(1, b"a", b"", None), RawChange(2, b"", None, None), RawChange(3, b"c", None, b"")]
    page = decode_page(encode_page(ChangePage(changes, b"z", 2**64 - 1, KeyLocked("", lock=(b"k", b"lock")))))
    assert page[:3] == (changes, b"z", 2**64 - 1) and page.lock.lock == (b"k", b"lock")
