"""What a watcher costs a cluster, and how it ends. Real stores in virtual time; tests/sim has it under faults."""

import asyncio
import gc
import itertools
from functools import partial

import pytest

from nokv.backup.transfer import cluster as transfer
from nokv.client.txn import feed, ordering
from nokv.client.txn.ordering import ChangeOrder
from nokv.cluster.mvcc.changes import ChangePage, RawChange, decode_page, encode_page
from nokv.cluster.mvcc.requests import (
    StepKind,
)
from nokv.cluster.raftstore.data import commit_index
from nokv.cluster.raftstore.service import admin, reply_buffer
from nokv.cluster.raftstore.watch import indexes, watchers
from nokv.errors import Closed, EpochNotMatch, FellBehind, KeyLocked, UsageError
from tests.sim.cluster.stage import A, B, Z, play
from tests.support.steps import decoded_step


async def taken(watcher, count):
    return [await anext(watcher) for _ in range(count)]


def fills(stage):
    return sum(store.node.store.watchers.indexes.fills for store in stage.sim.stores)


def count_pages(db):
    """Return a list that gets every page that the client's watchers fetch."""
    pages, fetch = [], db.backend.changes

    async def counted(*arguments):
        pages.append(page := await fetch(*arguments))
        return page

    db.backend.changes = counted
    return pages


async def position_of(db, **options):
    async with db.watch(**options) as watcher:
        return watcher.sequence


async def the_stored_versions_are_read_only_by_a_new_leader(stage, patch):
    db, sim = await stage.client(), stage.sim
    position = await position_of(db, prefix=b"0-")
    values = [b"%d" % number for number in range(20)]
    for value in values:
        await db.put(A, value)
    for expected_fills in (0, 1):
        async with db.watch(prefix=b"0-", after=position) as watcher:
            assert [change.value for change in await taken(watcher, len(values))] == values
        assert fills(stage) == expected_fills
        await sim.operator._transfer(*next(pair for pair in sim.operator.leaders() if pair[1].region.contains(A)))


async def a_backlog_is_fetched_no_faster_than_it_is_read(stage, patch):
    """One region has few changes and the other many, and one commit over both is larger than all limits."""
    db = await stage.client()
    patch(watchers, "PAGE_BYTES_MAX", 500)
    patch(feed, "READY_BYTES_MAX", 2000)
    patch(ordering, "COMMIT_BYTES_MAX", 2000)
    position, expected = await position_of(db), []
    for number in range(60):
        expected.append((A if number % 20 else Z, b"%d" % number))
        await db.put(*expected[-1])
    large = [(key + b"%03d" % number, b"large") for key in (A, Z) for number in range(300)]
    await db.put_many(large)
    await db.put(B, b"last")
    pages = count_pages(db)
    async with db.watch(after=position) as watcher:
        for count, pair in enumerate([*expected, *large, (B, b"last")]):
            change = await anext(watcher)
            assert (change.key, change.value) == pair
            assert watcher.sequence < change.sequence or pair not in large[:-1]
            await asyncio.sleep(0.005)
            fetched = {one for page in pages for one in page.changes}
            assert len(fetched) < count + 70
    assert sum(len(page.changes) for page in pages) < 1.1 * count


async def equal_watchers_share_a_request(stage, patch):
    db, reader = await stage.client(), await stage.client()
    group = [await reader.watch(prefix=A).__aenter__() for _ in range(10)]
    for value in (b"1", b"2", b"3"):
        attempts = reader.backend.stats["attempts"]
        await db.put(A, value)
        assert [(await anext(watcher)).value for watcher in group] == [value] * len(group)
        await asyncio.sleep(0.05)
        group.pop().close()  # the others go on
    assert reader.backend.stats["attempts"] == attempts + 1


async def waiting_watchers_leave_room_for_other_requests(stage, patch):
    db, loop = await stage.client(), asyncio.get_running_loop()
    patch(reply_buffer, "UNANSWERED_MAX", 2)
    group = [await db.watch(prefix=A[:size]).__aenter__() for size in range(2, 7)]
    began_s = loop.time()
    await db.put(A, b"")
    assert [(await anext(watcher)).key for watcher in group] == [A] * len(group)
    assert loop.time() - began_s < 0.5


async def a_long_fill_is_no_timeout(stage, patch):
    db = await stage.client()
    position = await db.timestamp()
    await db.put_many({A + b"%02d" % number: b"" for number in range(20)})
    patch(commit_index, "FILL_ENTRIES", 1)
    store, loop = stage.leader().node.store, asyncio.get_running_loop()
    background, began_s = store.runtime.background, loop.time()
    patch(
        store.runtime,
        "background",
        lambda work, done, *_: asyncio.get_running_loop().call_later(0.4, background, work, done),
    )
    async with db.watch(prefix=A, after=position) as watcher:
        assert len(await taken(watcher, 20)) == 20
    assert loop.time() - began_s > 2 * db.backend.deadlines.timeout_s and fills(stage) == 1


async def the_index_ends_when_the_changes_are_no_longer_kept(stage, patch):
    db, store = await stage.client(), stage.leader().node.store
    patch(indexes, "FORGET_NS", 200_000_000)
    store.watchers.indexes._forget_due_ns = 0
    await position_of(db, prefix=A)
    await db.put(B, b"not watched")
    await asyncio.sleep(3)
    assert not commit_index.stored_indexes(store.storage.db)
    await db.put(A, b"")
    assert commit_index.stored_indexes(store.storage.db)
    store.timestamps.safe_point = await db.timestamp()
    await asyncio.sleep(1)
    assert not commit_index.stored_indexes(store.storage.db) and all(
        peer.applier.index is None for peer in store.hosted()
    )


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
    patch(watchers, "PAGE_BYTES_MAX", 3000)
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


async def the_position_that_the_reader_has_seen_is_kept(stage, patch):
    db, renewed = await stage.client(), []
    renew = db.backend.renew_watch
    db.backend.renew_watch = lambda *arguments: renewed.append(arguments[0]) or renew(*arguments)
    async with db.watch(prefix=A) as watcher:
        for number in range(5):
            await db.put(A, b"%d" % number)
        await anext(watcher)
        await asyncio.sleep(feed.RENEW_S)
        assert renewed[-1] == watcher.sequence < watcher._feed._released_ts
        await asyncio.sleep(feed.RENEW_S)
        assert renewed[-1] > watcher.sequence  # nothing was read, so the retention of that position runs out


async def a_quiet_watcher_moves_on_and_its_tasks_end(stage, patch):
    db = await stage.client()
    watcher, dropped = await db.watch(prefix=b"nothing").__aenter__(), db.watch()._feed
    began = await db.timestamp()
    gc.collect()
    await asyncio.sleep(feed.RENEW_S * feed.RENEWALS_PER_ADVANCE + 1)
    assert watcher.sequence > began and not dropped._tasks
    with pytest.raises(FellBehind, match="future"):
        await db.watch(after=began * 2).__aenter__()
    with pytest.raises(FellBehind, match="before this cluster"):
        await db.watch(after=7).__aenter__()
    await db.close()
    with pytest.raises(Closed):
        await anext(watcher)
    await asyncio.sleep(0.01)
    assert not watcher._feed._tasks


async def a_split_does_not_fail_the_listing_of_expiries(stage, patch):
    db = await stage.client()
    await db.put(B, b"", ttl_ms=60_000)
    snapshot = await db.snapshot()
    await stage.sim._patiently(B, partial(stage.sim.operator.split, key=b"1"))
    deadline = db.backend.deadlines.deadline(None)
    assert list(await db.backend.expiries(B, B + b"\0", await snapshot._point.hold(), deadline)) == [B]


async def a_split_during_the_listing_does_not_fail_an_export(stage, patch):
    db = await stage.client()
    await db.put(B, b"", ttl_ms=60_000)
    patch(transfer, "connect_async", lambda *args, **options: db)
    outcome_of, calls = admin.outcome_of, itertools.count()

    async def after_a_split(submit):
        call = next(calls)  # The store has already chosen the range that it will read.
        if call == 0:
            await stage.sim._patiently(B, partial(stage.sim.operator.split, key=b"1"))
        elif call == 1:
            raise EpochNotMatch("a new leader applies the split after the client has heard of it")
        return await outcome_of(submit)

    patch(admin, "outcome_of", after_a_split)
    (row,) = [row async for page in transfer.AsyncClusterRows([]).rows(prefix=B) for row in page]
    assert row[0] == B and row[2] is not None and next(calls) == 3


async def a_refused_watch_is_not_asked_for_again(stage, patch):
    db = await stage.client()
    with pytest.raises(UsageError, match="a prefix has at most 65,536 bytes"):
        db.watch(prefix=bytes(65_537))
    with pytest.raises(UsageError, match="ranges"):
        await db.backend.begin_watch([(A, B)] * 17, db.backend.deadlines.deadline(None))


async def a_resumed_watcher_learns_that_its_family_was_dropped(stage, patch):
    db = await stage.client()
    before_creation = await position_of(db)
    await (await db.family("prices", create=True)).put(A, b"")
    position = await position_of(db, family="prices")
    await db.drop_family("prices")
    prices = await db.family("prices", create=True)
    await prices.put(B, b"")
    for family in ("prices", prices):
        with pytest.raises(FellBehind, match="dropped"):
            await anext(db.watch(family=family, after=position))
    assert (await anext(prices.watch(after=before_creation))).key == B


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script",
    [
        the_stored_versions_are_read_only_by_a_new_leader,
        a_backlog_is_fetched_no_faster_than_it_is_read,
        equal_watchers_share_a_request,
        waiting_watchers_leave_room_for_other_requests,
        a_long_fill_is_no_timeout,
        the_index_ends_when_the_changes_are_no_longer_kept,
        a_change_arrives_with_the_answer_to_its_put,
        large_changes_come_in_pages,
        the_locks_of_other_transactions,
        a_forgotten_watcher_lets_versions_go,
        the_position_that_the_reader_has_seen_is_kept,
        a_quiet_watcher_moves_on_and_its_tasks_end,
        a_split_does_not_fail_the_listing_of_expiries,
        a_split_during_the_listing_does_not_fail_an_export,
        a_refused_watch_is_not_asked_for_again,
        a_resumed_watcher_learns_that_its_family_was_dropped,
    ],
)
def test_on_a_cluster(script, monkeypatch):
    play(partial(script, patch=monkeypatch.setattr))


def test_changes_are_released_once_and_in_order_when_all_ranges_are_resolved():
    order = ChangeOrder([(b"a", b"z")], 10)
    put, left, right = RawChange(12, b"b", b"", None), RawChange(12, b"a", None, b"m"), RawChange(12, b"k", None, b"z")
    assert order.add(b"a", b"m", ChangePage([put, left, RawChange(12, b"a", None, None)], b"m", 20)) == []
    assert order.next_ranges(30) == [(b"m", b"z")]
    assert (order.resolved_ts(b"a", b"m"), order.resolved_ts(b"a", b"n")) == (20, 10)
    late, early = RawChange(16, b"x", b"", None), RawChange(11, b"y", b"", None)
    assert order.add(b"k", b"z", ChangePage([late, right, early], b"z", 15)) == [early, left._replace(end=b"z"), put]
    assert order.add(b"a", b"z", ChangePage([put, late], b"z", 16)) == [late]


def test_a_page_is_packed():
    changes = [RawChange(1, b"a", b"", None), RawChange(2, b"", None, None), RawChange(3, b"c", None, b"")]
    page = decode_page(encode_page(ChangePage(changes, b"z", 2**64 - 1, KeyLocked("", lock=(b"k", b"lock")))))
    assert page[:3] == (changes, b"z", 2**64 - 1) and page.lock.lock == (b"k", b"lock")
