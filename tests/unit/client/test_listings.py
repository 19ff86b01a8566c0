"""The requests for changes and for expiry times, against a sender that gives scripted answers in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from nokv._ext.cluster.command import PackedPairs, pack_results, unpack_reads
from nokv.client.routing.attempt import Again
from nokv.client.routing.deadlines import Deadlines
from nokv.client.txn.listings import WAITS_S, ChangeLister, expiries_of, read_expiries
from nokv.cluster.mvcc.changes import ChangePage, RawChange, encode_page
from nokv.errors import KeyLocked, NoKVError, NotSupported, NotTrusted, RetryError, Unavailable, UsageError
from nokv.pb import admin_pb2
from tests.unit.client.virtual_time import now, results, virtual

PAGE = ChangePage([RawChange(9, b"a", b"", None), RawChange(8, b"b", b"", None)], b"m", 9)


class Sender:
    """Routes every key to one region, which ends at `end_key`. `retried` has the cause of each repeated attempt."""

    def __init__(self, *answers, end_key=b""):
        self.deadlines, self.pool, self.seen_ts = Deadlines(5, lambda _: 0, (), ""), self, 0
        self.answers, self.stores = list(answers), [(1, "leader"), (2, "follower")]
        self.region = SimpleNamespace(region_id=7, end_key=end_key)
        self.reads, self.calls, self.retried, self.cancelled = [], [], [], 0

    def _next_answer(self):
        if isinstance(answer := self.answers.pop(0), Exception):
            raise answer
        return answer

    async def at(self, key, ask, deadline, read_ts):
        while True:
            try:
                return await ask(SimpleNamespace(region=self.region, candidates=lambda: self.stores))
            except Again as again:
                self.retried.append(type(again.cause))
                self.stores = self.stores or [(1, "leader")]

    async def everywhere(self, items, act, deadline, read_ts):
        await self.at(items[0][0], lambda route: act(route, list(range(len(items)))), deadline, read_ts)

    async def attempt(self, route, commands, *, write, read_ts, deadline, waits_s=0, answer_bytes_max=0):
        assert not write
        self.reads.append((unpack_reads(commands, b"", b"")[0][0], read_ts, round(deadline - now(), 3)))
        if not waits_s:
            return None, pack_results([(PackedPairs([]), False)])
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        return None, encode_page(self._next_answer())

    async def call(self, address, name, request, timeout_s):
        self.calls.append((address, request.region_id, request.start_key, round(timeout_s, 3)))
        return self._next_answer()


def expiries(key, next_key, *, covers_more_keys=True):
    found = [admin_pb2.Expiry(key=key, expires_at_ms=5)]
    return admin_pb2.ExpiriesResponse(found=found, next_key=next_key, covers_more_keys=covers_more_keys)


# -- expiry times -----------------------------------------------------------------------------------------------------
@virtual
async def test_expiry_times_are_collected_up_to_the_end_of_the_range():
    for high, last_key in ((b"", b""), (b"z", b"z"), (b"z", b"")):
        sender = Sender(expiries(b"a", b"f"), expiries(b"f", b"m"), expiries(b"m", last_key))
        assert await read_expiries(sender, b"a", high, 9, now() + 4) == {b"a": 5, b"f": 5, b"m": 5}
        assert sender.calls == [("leader", 7, key, 2) for key in (b"a", b"f", b"m")]  # each has half of the time
        # A read of at most one key at the same timestamp confirms each answer.
        assert [(read[0], read[2], read_ts) for read, read_ts, _ in sender.reads] == [
            (key, 1, 9) for key in (b"a", b"f", b"m")
        ]


@virtual
async def test_a_listing_of_expiry_times_is_repeated_only_after_an_error_that_may_pass():
    passing = [Unavailable("down"), RetryError("busy"), NoKVError("the range has changed")]
    sender = Sender(*passing, expiries(b"a", b""))
    sender.stores = []
    assert await read_expiries(sender, b"a", b"", 9, now() + 4) == {b"a": 5}
    assert sender.retried == [Unavailable, *map(type, passing)] and len(sender.reads) == 5
    with pytest.raises(UsageError):
        await read_expiries(Sender(UsageError("no"), expiries(b"a", b"")), b"a", b"", 9, now() + 4)


@virtual
async def test_the_expiry_times_of_single_keys_take_one_request():
    sender = Sender(expiries(b"a", b"b\0"))
    assert await expiries_of(sender, [b"a", b"b"], 9, now() + 4) == {b"a": 5}
    assert len(sender.calls) == 1


@virtual
async def test_keys_that_an_old_store_ignores_are_not_taken_for_keys_without_an_expiry():
    sender = Sender(expiries(b"a", b"a\0", covers_more_keys=False))
    with pytest.raises(NotSupported, match="upgrade the cluster"):
        await expiries_of(sender, [b"a", b"b"], 9, now() + 4)


# -- changes ----------------------------------------------------------------------------------------------------------
@virtual
async def test_a_range_that_spans_regions_is_answered_with_the_end_of_the_first():
    for end_key, high, spans in ((b"m", b"", True), (b"m", b"n", True), (b"m", b"m", False), (b"", b"m", False)):
        sender = Sender(PAGE, end_key=end_key)
        page = await ChangeLister(sender).page(b"a", high, 1, 0, 100)
        expected = (ChangePage([], b"m", 0), 0, 0) if spans else (PAGE, 1, 9)
        assert (page, len(sender.reads), sender.seen_ts) == expected


@virtual
async def test_a_request_for_changes_has_extra_time_to_wait_and_is_repeated_after_a_lock():
    sender = Sender(PAGE._replace(lock=KeyLocked("", lock=(b"k", b"lock"))), PAGE, UsageError("another mistake"))
    lister = ChangeLister(sender)
    assert await lister.page(b"a", b"m", 1, 9, 100) == PAGE and sender.retried == [KeyLocked]
    assert sender.reads[0][1:] == (9, sender.deadlines.timeout_s + WAITS_S)
    with pytest.raises(UsageError, match="another mistake"):
        await lister.page(b"a", b"m", 1, 9, 100)


@virtual
async def test_a_shared_request_gives_each_watcher_its_result_and_is_then_forgotten():
    sender = Sender(PAGE, NotTrusted("certificate"))
    lister = ChangeLister(sender)
    for expected in (PAGE, NotTrusted):
        assert await results(*(lister.page(b"a", b"m", 1, 0, 100) for _ in range(3))) == [expected] * 3
    assert len(sender.reads) == 2 and not lister._requests


@virtual
async def test_a_shared_request_is_cancelled_when_its_last_watcher_leaves():
    async def page():
        return await lister.page(b"a", b"m", 1, 0, 100)

    sender = Sender(PAGE)
    lister = ChangeLister(sender)
    first, second = asyncio.create_task(page()), asyncio.create_task(page())
    await asyncio.sleep(0.1)
    first.cancel()
    await asyncio.sleep(0.1)
    assert sender.cancelled == 0
    second.cancel()
    third = asyncio.create_task(page())  # it comes before the abandoned request has ended
    await asyncio.sleep(0.1)
    assert await results(third, page()) == [PAGE, PAGE] and (sender.cancelled, len(sender.reads)) == (1, 2)
