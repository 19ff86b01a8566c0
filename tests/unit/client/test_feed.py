"""How a watcher's feed starts, paces its requests and ends. The stores are a list of changes, in virtual time."""

import asyncio
import contextlib
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import pytest

from nokv.api.changes import Change
from nokv.client.hold import Hold
from nokv.client.routing.deadlines import Deadlines
from nokv.client.txn.feed import (
    FIRST_TIMESTAMP,
    PAGE_BYTES_MIN,
    PAGES_BYTES,
    PAUSE_S,
    RENEW_S,
    RENEWALS_PER_ADVANCE,
    ChangeFeed,
)
from nokv.client.txn.ordering import CHANGE_BYTES
from nokv.cluster.keyspace import PLAIN, Catalog
from nokv.cluster.mvcc.changes import INDEXING, ChangePage, RawChange
from nokv.errors import (
    Closed,
    Corruption,
    DeadlineExceeded,
    FellBehind,
    Forked,
    NotFound,
    NotTrusted,
    PreconditionFailed,
    Unavailable,
)
from tests.unit.client.virtual_time import now, virtual

TIMEOUT_S = 5


class Request(NamedTuple):
    sent_s: float
    low: bytes
    high: bytes
    until_ts: int
    bytes_max: int


class Stores:
    """The part of a backend that a feed uses. The regions meet at `splits`, which the client learns by asking."""

    plain, orders_calls = PLAIN, True

    def __init__(self, *splits, delay_s=0.01):
        self.deadlines = Deadlines(TIMEOUT_S, lambda _: 0, (), "")
        self.on_close, self.unfixed, self.family_names = set(), {}, {}
        self.splits, self.known_splits, self.delay_s = splits, set(), delay_s
        self.clock, self.founded, self.families = FIRST_TIMESTAMP + 100, 0, Catalog()
        self.log, self.requests, self.renewed, self.listening = [], [], [], []
        self.catalog_errors = []
        self.answer = lambda page: page
        self._written = asyncio.Event()

    def commit(self, *writes):
        """Commit (key, value) and (key, None, end) tuples at a new timestamp, and return that."""
        self.clock += 1
        self.log += [RawChange(self.clock, *(*write, None)[:3]) for write in writes]
        self._written.set()
        self._written = asyncio.Event()
        return self.clock

    def rounds(self):
        return [request for request in self.requests if request.until_ts]

    def keep(self, hold):
        pass

    async def begin_watch(self, ranges, deadline):
        self.clock += 1
        return Hold(self.clock)

    async def founded_ts(self, deadline):
        return self.founded

    async def renew_watch(self, after_ts, ranges, timeout_s):
        self.renewed.append(after_ts)

    async def catalog(self, read_ts, deadline):
        assert read_ts == 0, "only the newest catalog shows whether a family exists"
        if self.catalog_errors:
            raise self.catalog_errors.pop()
        return self.families

    def known_parts(self, low, high):
        return list(pairwise([low, *sorted(key for key in self.known_splits if low < key < high), high]))

    async def changes(self, low, high, after_ts, until_ts, bytes_max):
        def found():
            return [one for one in self.log if one.commit_ts > after_ts and low <= one.key < high]

        self.requests.append(Request(now(), low, high, until_ts, bytes_max))
        await asyncio.sleep(self.delay_s)
        if ends := [key for key in self.splits if low < key < high]:
            self.known_splits.add(ends[0])
            return ChangePage([], ends[0], 0)
        if not until_ts:
            self.listening.append((low, high))
            try:
                while not found():
                    await self._written.wait()
            finally:
                self.listening.remove((low, high))
        return self.answer(ChangePage(found(), high, until_ts or found()[-1].commit_ts))


@contextlib.asynccontextmanager
async def watching(stores, after=None, family=PLAIN, prefix=b"k"):
    feed = ChangeFeed(stores, family, prefix, after)
    try:
        await feed.open()
        yield feed
    finally:
        feed.close()
        await asyncio.sleep(0.001)


async def take(feed, count):
    found = []
    while len(found) < count:
        await feed.wait(None)
        found.append(feed.ready.popleft())
    return found


def failing(error):
    def answer(page):
        raise error

    return answer


def gaps(requests):
    times = sorted({request.sent_s for request in requests})
    return [round(later - earlier, 4) for earlier, later in pairwise(times)]


# -- starting ---------------------------------------------------------------------------------------------------------
@virtual
async def test_a_watcher_resumes_only_from_within_the_life_of_the_cluster():
    first = FIRST_TIMESTAMP
    for founded_ts, now_ts, after, expected in (
        (first + 5, first + 9, first + 9, None),
        (first + 5, first + 9, first + 10, FellBehind),
        (first + 5, first + 9, first + 5, None),
        (first + 5, first + 9, first + 4, FellBehind),
        (0, first + 9, first, None),
        (0, first, first - 1, FellBehind),  # a sequence of the directory that was promoted
        (0, 9, 0, None),
    ):
        stores, raised = Stores(), None
        stores.founded, stores.clock = founded_ts, now_ts - 1
        try:
            async with watching(stores, after) as feed:
                assert feed.sequence == now_ts
        except FellBehind as error:
            raised = type(error)
        assert raised is expected, (founded_ts, now_ts, after)


@virtual
async def test_the_sequence_is_the_position_to_resume_from():
    stores = Stores()
    first, second = stores.commit((b"k1", b"")), stores.commit((b"k2", b""))
    feed = ChangeFeed(stores, PLAIN, b"k", first - 5)
    assert feed.sequence == first - 5
    await feed.open()
    positions = [feed.sequence]
    for _ in range(2):
        feed.ready.popleft()
        positions.append(feed.sequence)
    assert positions == [first - 1, second - 1, stores.clock]
    feed.close()
    fresh = ChangeFeed(stores, PLAIN, b"k", None)
    assert fresh.sequence == 0
    await fresh.open()
    assert (fresh.sequence, list(fresh.ready)) == (stores.clock, [])
    fresh.close()


@virtual
async def test_changes_are_reported_in_the_keys_of_their_family():
    stores = Stores()
    users = stores.families.add("users")
    async with watching(stores, family="users", prefix=b"") as feed:
        times = [
            stores.commit((users.wrap(b"a"), b"")),
            stores.commit((users.wrap(b"a"), None)),
            stores.commit((users.wrap(b"b"), None, users.wrap(b"c"))),
            stores.commit((users.wrap(b"d"), None, users.bounds(b"", b"")[1])),
        ]
        assert await take(feed, 4) == [
            Change("put", b"a", b"", times[0]),
            Change("delete", b"a", None, times[1]),
            Change("delete_range", b"b", None, times[2], b"c"),
            Change("delete_range", b"d", None, times[3], None),
        ]


# -- waiting ----------------------------------------------------------------------------------------------------------
@virtual
async def test_a_wait_that_times_out_fetches_what_has_committed_until_then():
    stores = Stores()
    async with watching(stores) as feed:
        began_s = now()
        await feed.wait(1)
        assert (round(now() - began_s, 3), feed.sequence, list(feed.ready)) == (1.01, stores.clock, [])
        stores.clock += 1
        stores.log.append(RawChange(stores.clock, b"k", b"the listener has not heard of it", None))
        await feed.wait(1)
        assert len(feed.ready) == 1
        began_s = now()
        await feed.wait(1)
        assert now() == began_s


@virtual
async def test_a_refused_request_is_no_failure_if_others_have_fetched_its_changes():
    """A listener may hang on a lost store for so long that the rounds move the held position beyond its request."""
    stores = Stores()
    async with watching(stores) as feed:
        await feed.wait(1.0)
        changes, collected_ts = stores.changes, feed.sequence

        async def refusing_old(low, high, after_ts, until_ts, bytes_max):
            await asyncio.sleep(0 if until_ts else 2.0)
            if after_ts < collected_ts:
                raise PreconditionFailed("the timestamp is too old")
            return await changes(low, high, after_ts, until_ts, bytes_max)

        stores.changes = refusing_old
        stores.commit((b"k1", b"1"))
        await take(feed, 1)
        await feed.wait(0.5)
        collected_ts = feed.sequence
        await asyncio.sleep(2.5)
        stores.commit((b"k2", b"2"))
        assert [change.key for change in await take(feed, 1)] == [b"k2"]

        collected_ts = stores.commit((b"k3", b"3")) + 1
        with pytest.raises(FellBehind):
            await take(feed, 2)


@virtual
async def test_a_region_that_makes_no_progress_is_a_timeout_that_names_the_cause():
    silent, electing = Stores(delay_s=60), Stores()
    electing.answer = failing(Unavailable("no leader"))
    for stores, cause in ((silent, "silent"), (electing, "no leader")):
        began_s = now()
        with pytest.raises(DeadlineExceeded, match=cause):
            async with watching(stores, stores.clock):
                pass
        assert round(now() - began_s, 1) == TIMEOUT_S
    assert set(gaps(electing.rounds())) == {round(electing.delay_s + PAUSE_S, 4)}


@virtual
async def test_the_timeout_counts_from_the_last_sign_of_progress():
    def indexing(page):
        return page._replace(resolved_ts=INDEXING) if len(stores.rounds()) < 8 else page

    def creeping(page):
        return page._replace(resolved_ts=after + len(stores.rounds()))

    for answer in (indexing, creeping):
        stores, began_s = Stores(delay_s=2), now()
        stores.answer, after = answer, stores.clock - 7
        async with watching(stores, after) as feed:
            assert feed.sequence == after + 8 and now() - began_s > 3 * TIMEOUT_S


@virtual
async def test_answers_that_resolve_nothing_new_are_no_progress():
    stores = Stores(delay_s=0.7)
    after = stores.clock
    stores.answer = lambda page: page._replace(resolved_ts=after)
    with pytest.raises(DeadlineExceeded):
        async with watching(stores, after):
            pass


# -- pacing -----------------------------------------------------------------------------------------------------------
@virtual
async def test_a_listener_pauses_only_after_an_answer_without_news():
    async def changes(progress, low, high, after_ts, until_ts, bytes_max):
        stores.requests.append(Request(now(), low, high, until_ts, bytes_max))
        await asyncio.sleep(0.01)
        return ChangePage([], high, after_ts + progress)

    for progress, gap_s in ((0, PAUSE_S), (1, 0.01)):
        stores = Stores()
        stores.changes = partial(changes, progress)
        async with watching(stores):
            await asyncio.sleep(0.35)
        assert set(gaps(stores.requests)) == {gap_s}


@virtual
async def test_rounds_over_several_regions_take_half_of_the_time_at_most():
    """Each answer shows a newer commit, as under steady writes. A round of one request needs no pause."""

    def answer(page):
        if len(stores.requests) > 12:
            return page
        stores.commit((b"k1" if page.end == b"k5" else b"k9", b""))
        return page._replace(changes=[*page.changes, stores.log[-1]])

    for splits, delay_s, pause_s in (([b"k5"], 0.01, 0.01), ([b"k5"], 0.3, PAUSE_S), ([], 0.01, 0)):
        stores = Stores(*splits, delay_s=delay_s)
        stores.known_splits.update(splits)
        stores.answer, after = answer, stores.commit((b"k1", b""), (b"k9", b"")) - 1
        async with watching(stores, after):
            await asyncio.sleep(2)
        assert gaps(stores.rounds())[1:3] == [round(delay_s + pause_s, 4)] * 2


@virtual
async def test_a_backlog_is_fetched_without_pauses():
    stores = Stores(b"k5")
    stores.known_splits.add(b"k5")
    after = stores.clock - 4
    stores.answer = lambda page: page._replace(resolved_ts=after + len(stores.rounds()) // 2)
    async with watching(stores, after):
        assert gaps(stores.rounds()) == [stores.delay_s] * 4


@virtual
async def test_the_regions_share_the_memory_for_pages():
    for regions, bytes_max in ((1, PAGES_BYTES), (4, PAGES_BYTES // 4), (130, PAGE_BYTES_MIN)):
        stores = Stores()
        stores.known_splits.update(b"k%03d" % number for number in range(1, regions))
        async with watching(stores, stores.clock):
            await asyncio.sleep(0.1)
        assert (stores.requests[0].bytes_max, stores.requests[-1].bytes_max) == (PAGE_BYTES_MIN, bytes_max)


@virtual
async def test_a_full_feed_fetches_again_only_after_it_has_been_emptied():
    stores = Stores()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.client.txn.feed.READY_BYTES_MAX", 2 * (CHANGE_BYTES + 2 + 9))
        async with watching(stores) as feed:
            for size, fetched in ((9, 2), (8, 3), (9, 2)):
                await feed.wait(0.05)
                for _ in range(4):
                    stores.commit((b"k1", bytes(size)))
                    await asyncio.sleep(0.05)
                assert len(feed.ready) == fetched
                await take(feed, fetched - 1)
                await asyncio.sleep(0.05)
                assert len(feed.ready) == 1
                await take(feed, 5 - fetched)


@virtual
async def test_the_regions_of_a_large_commit_are_asked_one_after_another():
    def answer(page):
        is_behind = page.end != b"k3" and len(stores.rounds()) == 3
        return ChangePage([], page.end, after) if is_behind else page

    stores = Stores(b"k3", b"k6")
    stores.known_splits.update(stores.splits)
    stores.answer, after = answer, stores.commit((b"k1", b""), (b"k4", b""), (b"k7", b"")) - 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.client.txn.ordering.COMMIT_BYTES_MAX", 1)
        async with watching(stores, after) as feed:
            assert [change.key for change in await take(feed, 3)] == [b"k1", b"k4", b"k7"]
    later = stores.rounds()[3:5]
    assert [request.low for request in later] == [b"k3", b"k6"] and gaps(later) == [stores.delay_s]


@virtual
async def test_an_answer_without_changes_starts_a_round_only_if_it_has_ended_early():
    for end, has_rounds in ((b"k5", False), (b"k3", True)):
        stores = Stores(b"k5")
        stores.known_splits.add(b"k5")
        async with watching(stores):
            pages = [ChangePage([], end, stores.clock + 1)]
            stores.answer = lambda page, pages=pages: pages.pop() if pages else page._replace(changes=[])
            stores.commit((b"k1", b""))
            await asyncio.sleep(0.1)
        assert bool(stores.rounds()) is has_rounds


# -- splits and merges ------------------------------------------------------------------------------------------------
@virtual
async def test_a_round_asks_all_regions_that_it_discovers():
    stores = Stores(b"k3", b"k6")
    after = stores.commit((b"k1", b""), (b"k4", b""), (b"k7", b"")) - 1
    async with watching(stores, after) as feed:
        assert [change.key for change in feed.ready] == [b"k1", b"k4", b"k7"]
    assert [(round(one.sent_s - stores.rounds()[0].sent_s, 3), one.low, one.high) for one in stores.rounds()] == [
        (0, b"k", b"l"),
        (0.01, b"k", b"k3"),
        (0.01, b"k3", b"l"),
        (0.02, b"k3", b"k6"),
        (0.02, b"k6", b"l"),
    ]


@virtual
async def test_one_request_waits_at_each_region_after_splits_and_merges():
    stores = Stores(b"k3", b"k6")
    async with watching(stores) as feed:
        await asyncio.sleep(0.1)
        assert sorted(stores.listening) == [(b"k", b"k3"), (b"k3", b"k6"), (b"k6", b"l")] and not stores.rounds()
        stores.commit((b"k7", b""))
        assert [change.key for change in await take(feed, 1)] == [b"k7"]
        stores.splits, stores.known_splits, last_ts = (), set(), stores.clock
        await asyncio.sleep(RENEW_S * RENEWALS_PER_ADVANCE + 1)
        assert stores.listening == [(b"k", b"l")] and feed.sequence > last_ts


# -- keeping the changes ----------------------------------------------------------------------------------------------
@virtual
async def test_the_position_of_the_reader_is_kept_for_as_long_as_it_takes_changes():
    stores = Stores()
    times = [stores.commit((b"k1", b"")) for _ in range(3)]
    async with watching(stores, times[0] - 1) as feed:
        for takes, kept_ts in ((0, None), (1, times[0]), (1, times[1]), (0, None)):
            await take(feed, takes)
            if not takes:
                stores.commit((b"k2", b""))  # a change that arrives is no sign of a reader
            await asyncio.sleep(RENEW_S)
            assert stores.renewed[-1] == (kept_ts or stores.clock)
        assert stores.renewed[0] == times[0] - 1


# -- ending -----------------------------------------------------------------------------------------------------------
@virtual
async def test_a_dropped_family_ends_its_watcher_after_its_last_change():
    stores = Stores()
    users = stores.families.add("users")
    low, high = users.bounds(b"", b"")
    async with watching(stores, family=users, prefix=b"") as feed:
        stores.commit((low, None, high))
        await asyncio.sleep(1)
        stores.commit((users.wrap(b"a"), b"a family that was only cleared goes on"))
        assert [change.kind for change in await take(feed, 2)] == ["delete_range", "put"]
        stores.catalog_errors, began_s = [Unavailable("no leader")], now()
        stores.commit((low, None, high))
        await take(feed, 1)
        await asyncio.sleep(PAUSE_S / 2)
        stores.clock += 1
        stores.log.append(RawChange(stores.clock, users.wrap(b"last"), b"", None))
        del stores.families.ids["users"]
        assert [change.key for change in await take(feed, 1)] == [b"last"] and now() - began_s > PAUSE_S
        with pytest.raises(NotFound, match="'users' was dropped"):
            await feed.wait(1)
    with pytest.raises(NotFound):
        async with watching(stores, family=users):
            pass


@virtual
async def test_the_first_failure_is_raised_after_the_changes_that_came_before_it():
    stores = Stores()
    async with watching(stores) as feed:
        stores.commit((b"k1", b""))
        await asyncio.sleep(0.1)
        stores.answer = failing(Corruption("a malformed page"))
        stores.commit((b"k2", b""))
        await asyncio.sleep(0.1)
        feed.fail(Closed("the client is closed"))
        assert [change.key for change in await take(feed, 1)] == [b"k1"]
        with pytest.raises(Corruption):
            await feed.wait(None)
        feed.close()
        await feed.wait(None)


@virtual
async def test_a_close_ends_a_wait_and_all_requests():
    stores = Stores()
    async with watching(stores) as feed:
        waiting = asyncio.create_task(feed.wait(None))
        await asyncio.sleep(0.1)
        assert stores.listening and stores.on_close and not waiting.done()
    assert waiting.result() is None and not stores.listening and not stores.on_close
    assert len(asyncio.all_tasks()) == 1 and not (feed._tasks or feed._listeners or feed._waiting)


@virtual
async def test_a_feed_that_is_closed_or_inherited_does_not_start():
    stores = Stores()
    closed, inherited = ChangeFeed(stores, PLAIN, b"k", None), ChangeFeed(stores, PLAIN, b"k", None)
    closed.close()
    await closed.wait(None)
    stores.deadlines.forked = True
    with pytest.raises(Forked):
        await inherited.open()
    await asyncio.sleep(1)
    assert not stores.requests and not stores.on_close


@virtual
async def test_a_refused_certificate_ends_a_running_watcher():
    async def refuse(*_):
        raise NotTrusted("the certificate has expired")

    for call in ("changes", "renew_watch", "begin_watch"):
        stores = Stores()
        async with watching(stores) as feed:
            setattr(stores, call, refuse)
            with pytest.raises(NotTrusted):
                async with asyncio.timeout(60):
                    await feed.wait(None)
