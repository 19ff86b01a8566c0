"""The small parts of the client's transactions, each by itself and in virtual time."""

import asyncio
from contextvars import copy_context
from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv.api.fair_queue import Ticket
from nokv.client.hold import SNAPSHOT_HOLD_MS, Hold
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.routing.deadlines import Deadlines
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.locks import scan_locks
from nokv.client.txn.oracle import AHEAD, FOR_LONG, IDS_MAX, IDS_MIN, IDS_S, TOGETHER_MAX, Holds, Oracle, Timestamps
from nokv.client.txn.steps import LOCKS_MET_MAX, PASSING_MAX, UNLOCKING_MAX
from nokv.client.txn.transaction import AsyncClusterTransaction
from nokv.cluster.keyspace import Keyspace
from nokv.env.waiting import TURN_S
from nokv.errors import Conflict, DeadlineExceeded, InvariantError, NotTrusted, Unavailable
from tests.unit.client.virtual_time import now, on_a_cluster, results, virtual


class Coordinator:
    def __init__(self, *errors, takes_s=0.1):
        self.calls, self.renewed, self.errors, self.takes_s, self.next = [], [], list(errors), takes_s, 1 << 18

    async def timestamps(self, count, timeout_s, hold_ms, purpose=0):
        self.calls.append((count - AHEAD, round(timeout_s, 3), hold_ms))
        await asyncio.sleep(min(self.takes_s, timeout_s))
        if self.errors or timeout_s < self.takes_s:
            raise self.errors.pop(0) if self.errors else DeadlineExceeded("late")
        self.next += count
        return self.next - count

    async def renew(self, timestamp, hold_ms, timeout_s):
        self.renewed.append((round(now()), timestamp, hold_ms))
        raise Unavailable("the next renewal tries again")


# -- timestamps and holds ---------------------------------------------------------------------------------------------
@virtual
async def test_concurrent_callers_share_a_request_for_timestamps():
    control = Coordinator()
    source, first = Timestamps(control), control.next + AHEAD
    found = await results(source.take(5, 7), source.take(3, 7), source.take(5, 9))
    assert found == [first, first + 1, first + 2 + AHEAD] and control.calls == [(2, 3, 7), (1, 5, 9)]
    control.calls.clear()
    assert len(set(await results(*(source.take(5, 7) for _ in range(TOGETHER_MAX + 2))))) > 4096
    assert [count for count, _, _ in control.calls] == [TOGETHER_MAX, 2] and not source._tasks


@virtual
async def test_each_caller_has_its_own_deadline_and_its_own_error():
    control = Coordinator()
    source = Timestamps(control)
    hasty, patient = await results(source.take(0.0625, 7), source.take(5, 7))
    assert hasty is DeadlineExceeded and patient > AHEAD and len(control.calls) == 2
    for error, seen in ((Unavailable("none"), Unavailable), (None, int)):
        control.errors = [error] * bool(error)
        cancelled, other = (asyncio.create_task(source.take(5, 7)) for _ in range(2))
        await asyncio.sleep(0.01)
        cancelled.cancel()
        (found,) = await results(other)
        assert seen in (found, type(found))


@virtual
async def test_no_caller_waits_for_a_timestamp_after_a_bug_or_a_close():
    source = Timestamps(Coordinator(ZeroDivisionError()))
    taking = asyncio.create_task(source.take(5, 7))
    await asyncio.sleep(0.01)
    assert await results(taking, *source._tasks) == [ZeroDivisionError, ZeroDivisionError]
    taking = asyncio.create_task(source.take(5, 7))
    await asyncio.sleep(0.01)
    (asking,) = source._tasks
    await source.close()
    assert asking.done() and await results(taking) == [nokv.Closed]
    taking = asyncio.create_task(source.take(5, 7))
    while not source._tasks:
        await asyncio.sleep(0)
    await source.close()  # before the request has begun
    assert await results(taking) == [nokv.Closed]


@virtual
async def test_holds_are_renewed_while_they_are_in_use():
    control = Coordinator()
    holds, kept, released = Holds(control), Hold(1), Hold(2)
    for hold in (kept, Hold(3), released):
        holds.keep(hold)
    released.released = True
    del hold
    await asyncio.sleep(11)
    assert control.renewed == [(6, 1, SNAPSHOT_HOLD_MS), (11, 1, SNAPSHOT_HOLD_MS)]
    del kept
    await asyncio.sleep(5)
    assert len(asyncio.all_tasks()) == 1
    holds.keep(released)
    await asyncio.sleep(6)
    assert control.renewed[2:] == [(22, 2, SNAPSHOT_HOLD_MS)]
    await holds.close()
    assert len(asyncio.all_tasks()) == 1 and (Hold(7 << 18).time_ms, Hold(7, 9).time_ms) == (7, 9)


@virtual
async def test_holds_are_renewed_after_all_tasks_were_cancelled():
    control = Coordinator()
    holds, kept = Holds(control), Hold(1)
    holds.keep(kept)
    await asyncio.sleep(1)
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()
    await asyncio.sleep(10)
    assert len(control.renewed) == 2
    await holds.close()


@virtual
async def test_only_the_oldest_hold_of_each_length_that_the_coordinator_accepts_is_renewed():
    async def renew(timestamp, hold_ms, timeout_s):
        asked.append(timestamp)
        return timestamp > 1

    holds, asked, kept = Holds(SimpleNamespace(renew=renew)), [], [Hold(timestamp) for timestamp in range(1, 9)]
    kept[5].renew_ms = kept[6].renew_ms = FOR_LONG
    for hold in kept:
        holds.keep(hold)
    await asyncio.sleep(6)
    assert asked == [1, 2, 6]
    kept[1].released = True
    await asyncio.sleep(5)
    assert asked[3:] == [3, 6]
    await holds.close()


def oracle_of(control):
    sender = SimpleNamespace(control=control, deadlines=Deadlines(5, lambda _: 0, (), ""), seen_ts=0)
    return Oracle(sender), sender


@virtual
async def test_the_oracle_repeats_only_what_may_succeed():
    control = Coordinator(Unavailable("electing"), NotTrusted("certificate"), Unavailable("electing"))
    oracle, sender = oracle_of(control)
    assert await results(oracle.hold(now() + 5)) == [NotTrusted]
    hold = await oracle.hold(now() + 5)
    assert sender.seen_ts == hold.timestamp and len(control.calls) == 4 and control.calls[3][1] < 4.9
    await asyncio.sleep(6)
    taking = asyncio.create_task(oracle.timestamp(now() + 5, 1))
    await asyncio.sleep(0.01)
    await oracle.close()
    assert await results(taking) == [nokv.Closed] and len(control.renewed) == len(asyncio.all_tasks()) == 1


@virtual
async def test_commit_ids_come_in_ranges_that_grow_with_the_demand():
    control = Coordinator()
    oracle, sender = oracle_of(control)
    first, asked_s = control.next + AHEAD, now()
    waiting, hasty = oracle.commit_id(now() + 5), oracle.commit_id(now() + 0.05)
    (hold, requested_s), late = await results(waiting, hasty)
    assert (hold.timestamp, requested_s, late, sender.seen_ts) == (
        first,
        asked_s,
        DeadlineExceeded,
        first + IDS_MIN - 1,
    )
    ids = [(await oracle.commit_id(now() + 5))[0].timestamp for _ in range(IDS_MIN)]
    assert ids[:-1] == list(range(first + 1, first + IDS_MIN))
    await asyncio.sleep(IDS_S)
    await oracle.commit_id(now() + 5)
    oracle._ids, oracle._ids_count = (iter(()), now()), IDS_MAX
    await oracle.commit_id(now() + 5)
    assert [count for count, _, _ in control.calls] == [IDS_MIN, 2 * IDS_MIN, 2 * IDS_MIN, IDS_MAX]


@virtual
async def test_background_work_reports_only_our_own_bugs():
    async def work(error):
        await asyncio.sleep(1)
        tasks.extend([finishing.start(work(InvariantError("bug")))] if isinstance(error, Unavailable) else [])
        raise error

    finishing, tasks = Finishing(), []
    tasks.append(finishing.start(work(Unavailable("later"))))
    await finishing.wait()
    assert [type(task.exception()) for task in tasks] == [type(None), InvariantError]


# -- what a transaction has read --------------------------------------------------------------------------------------
def test_scans_are_the_same_only_with_the_same_pairs():
    def read(*pairs):
        scan = RangeRead(b"", b"", reverse=False)
        for pair in pairs:
            scan.add(*pair)
        assert scan.count == len(pairs)
        return scan

    scans = [(), [(b"a", b"b")], [(b"a", b"c")], [(b"c", b"b")], [(b"ab", b"")], [(b"a", b""), (b"b", b"")]]
    for one in scans:
        assert [read(*one).same_pairs(read(*other)) for other in scans] == [other is one for other in scans]


def test_a_read_set_knows_which_keys_it_covers():
    reads, family = ReadSet(), Keyspace("users", 300)
    reads.ranges = [RangeRead(b"b", b"d", reverse=False), RangeRead(b"x", b"", reverse=True)]
    assert not reads
    reads.ranges[0].complete = True
    assert reads
    reads.values, reads.expiries = {b"k": None, b"l": b""}, {b"k": None, b"l": 7}
    keys = [b"a", b"b", b"c", b"d", b"k", b"z", family.wrap(b"z")]
    assert [key for key in keys if reads.covers(key)] == [b"b", b"c", b"k", b"z"]
    rest = reads.without({b"k"})
    assert (rest.values, rest.expiries, rest.ranges) == ({b"l": b""}, {b"l": 7}, reads.ranges)


# -- queues for contended keys ----------------------------------------------------------------------------------------
async def add(txn):
    txn.put(b"n", b"%d" % (int(await txn.get(b"n", b"0")) + 1))


@on_a_cluster
async def test_a_shared_counter_takes_one_attempt_for_each_commit_once_its_callers_queue(t):
    async def later():
        await asyncio.sleep(0.012)
        await t.db.run(add)

    await asyncio.gather(*(t.db.run(add) for _ in range(6)), later())
    commits = "".join(t.lines).count("COMMIT_AT_ONCE")
    assert (await t.other.get(b"n"), commits, t.db.backend.task_turns.queue.claims.by_key) == (b"7", 6 + 5 + 1, {})


@on_a_cluster
async def test_a_turn_that_is_not_given_up_expires(t):
    turns, stuck, began_s = t.db.backend.task_turns, Ticket(0, [(b"n", b"n\0")], TURN_S), now()
    turns.join(stuck)
    await t.db.run(add, attempts_max=1)  # a last attempt does not give way
    await t.db.run(lambda txn: asyncio.sleep(0, txn.put(b"n", b"5")))  # nor does a write that has read nothing
    assert now() - began_s < 0.1
    for isolation in (None, "snapshot"):
        began_s = now()
        turns.join(stuck)
        await t.db.run(add, isolation=isolation)
        assert TURN_S < now() - began_s < TURN_S + 0.1 and not turns.queue.claims.tickets
    assert await t.other.get(b"n") == b"7"


@on_a_cluster
async def test_the_first_in_a_queue_pauses_between_attempts_and_follows_the_key_that_it_loses_on(t):
    queued, began = [], []
    t.db.backend.has_priority = False  # as on etcd
    outside = copy_context()

    async def function(txn):
        queued.append(list(t.db.backend.task_turns.queue.claims.by_key))
        began.append(now())
        key = b"a" if len(queued) < 5 else b"b"
        await txn.get(key)
        await outside.run(asyncio.create_task, t.other.put(key, b"%d" % len(queued)))
        txn.put(key, b"mine")

    with pytest.raises(Conflict):
        await t.db.run(function, attempts_max=6)
    assert (
        queued == [[], [b"a"], [b"a"], [b"a"], [b"a"], [b"a", b"b"]]
        and t.db.backend.task_turns.queue.claims.by_key == {}
    )
    assert began[4] - began[3] > began[2] - began[1] + 0.001


# -- the methods of a transaction -------------------------------------------------------------------------------------
@on_a_cluster
async def test_a_transaction_checks_its_arguments_and_its_state(t):
    for options in ({"timeout_s": 0}, {"isolation": "dirty"}):
        with pytest.raises(nokv.UsageError):
            t.db.transaction(**options)
    txn = t.db.transaction()
    for call in (
        txn.snapshot_ms,
        lambda: txn.put(b"k", b"", ttl_ms=1, expires_at_ms=1),
        lambda: txn.put("text", b""),
        lambda: txn.put(b"k", "text"),
        lambda: txn.put(bytes(1 << 17), b""),
        lambda: txn.delete(bytes(1 << 17)),
    ):
        with pytest.raises(nokv.UsageError):
            call()
    with pytest.raises(nokv.NotFound):
        txn.put(b"k", b"", family=999)
    txn.put(bytearray(b"k"), b"v")
    assert not txn.closed and await txn.get_many([b"k", b"x"]) == [b"v", None] and await txn.get(b"x", 7) == 7
    await txn.rollback()
    for call in (lambda: txn.put(b"k", b""), lambda: txn.delete(b"k"), txn.clear, txn.scan, lambda: txn.put_many({})):
        with pytest.raises(nokv.Closed):
            call()
    assert txn.closed and await t.db.get(b"k") is None
    txn, snapshot = t.db.transaction(), await t.db.snapshot()
    await t.db.close()
    for call in (lambda: txn.put(b"k", b""), snapshot.scan, t.db.scan, lambda: snapshot.family("users")):
        with pytest.raises(nokv.Closed):
            call()


@on_a_cluster
async def test_a_transaction_scans_its_own_writes_until_it_ends(t):
    await t.write(dict.fromkeys([b"a", b"b", b"c", b"y", b"z"], b"old"))
    async with t.db.transaction() as txn:
        txn.delete_range(b"b", b"z")
        txn.put_many({b"c": b"new", b"d": b"new"})
        txn.delete(b"a")
        assert [pair async for pair in txn.scan()] == [(b"c", b"new"), (b"d", b"new"), (b"z", b"old")]
        assert [value async for value in txn.scan(reverse=True, limit=2, keys=False)] == [b"old", b"new"]
        assert await txn.scan(limit=0).fetch(9) == await txn.scan(b"c", b"c").fetch(9) == []
        begun, unread = txn.scan(), txn.scan()
        await anext(begun)
    for scan in (begun, unread):
        with pytest.raises(nokv.Closed):
            await anext(scan)
    assert [key async for key in t.db] == [b"c", b"d", b"z"]


@on_a_cluster
async def test_a_batch_counts_and_discards_its_writes_and_takes_no_timestamp_before_its_commit(t):
    async with t.db.write_batch() as batch:
        batch.put(b"a", b"")
        batch.put_many({b"b": b"", b"c": b""})
        batch.delete_range(b"x", b"y")
        batch.delete(b"d")
        assert len(batch) == 5 and t.lines == []
        batch.clear()
        assert len(batch) == 0
        batch.put(b"e", b"")
    assert [key async for key in t.db] == [b"e"]


@on_a_cluster
async def test_families_in_a_transaction(t):
    users = await t.db.family("users", create=True)
    async with t.db.transaction() as txn:
        assert txn.knows(users.id) and not txn.knows(999) and not txn.knows("users")
        txn.put(b"a", b"by name", "users")
        assert not txn.knows("users") and await txn.get(b"a", family="users") == b"by name" and txn.knows("users")
        txn.put(b"b", b"by id", users.id)
        assert await txn.get(b"b") is None
    assert [value async for value in users.scan(keys=False)] == [b"by name", b"by id"]
    async with t.db.snapshot() as snapshot:
        assert await snapshot.family("users").contains(b"a") and not await snapshot.contains(b"a")
    with pytest.raises(nokv.UsageError):
        async with t.db.transaction() as txn:
            txn.put(bytes(WRITE_KEY_MAX), b"", users)
    txn = t.db.transaction()
    txn.put(b"k", b"", users)
    await t.db.drop_family("users")
    with pytest.raises(nokv.NotFound, match="dropped"):
        txn.put(b"k", b"", await t.db.family("users", create=True))


@on_a_cluster
async def test_tasks_that_share_a_transaction_see_each_others_writes(t):
    await t.db.put_many({b"a": b"1", b"b": b"2", b"c": b"3"})
    await t.db.put(b"old", b"10", ttl_ms=60_000)
    async with t.db.transaction() as txn:
        assert sorted(await results(txn.pop(b"c", b""), txn.pop(b"c", b""))) == [b"", b"3"]
        assert sorted(await results(txn.popitem(), txn.popitem())) == [(b"a", b"1"), (b"b", b"2")]
        assert len(set(await results(txn.setdefault(b"d", b"1"), txn.setdefault(b"d", b"2")))) == 1
        for key, before in ((b"new", 0), (b"old", 10)):
            sums = await results(*(txn.increment(key, ttl_ms=9000) for _ in range(3)))
            assert sorted(sums) == [before + 1, before + 2, before + 3]
    assert 8000 < await t.db.ttl(b"new") < 10_000 and 50_000 < await t.db.ttl(b"old") < 61_000
    async with t.db.transaction() as txn:
        assert await results(txn.increment(b"old"), txn.touch(b"old")) == [14, True]
    assert await t.db.get(b"old") == b"14" and await t.db.ttl(b"old") is None


@on_a_cluster
async def test_a_codec_that_fails_spoils_no_other_increment(t):
    codec = SimpleNamespace(dumps=lambda _: 1 / 0, loads=int)
    failing = t.db.typed(key=str, value=codec).increment("n")
    assert await results(t.db.increment(b"n"), failing, t.db.increment(b"n")) == [1, ZeroDivisionError, 2]


@on_a_cluster
async def test_a_time_to_live_counts_from_its_put(t):
    async def function(txn):
        began_ms = txn.snapshot_ms()
        await asyncio.sleep(3)
        assert 3000 <= txn.now_ms() - began_ms < 3010
        txn.put(b"a", b"", ttl_ms=10_000)
        txn.put_many({b"b": b""}, ttl_ms=20_000)
        await asyncio.sleep(1)

    for attempts_max in (1, 2):  # with a timestamp, and without
        await asyncio.sleep(1)
        await t.db.run(function, attempts_max=attempts_max)
        assert 8950 < await t.other.ttl(b"a") <= 9010 and 18_950 < await t.other.ttl(b"b") <= 19_010


@on_a_cluster
async def test_scans_and_snapshots_do_not_see_the_later_writes_of_their_client(t):
    snapshot, scan, txn = t.db.snapshot(), t.db.scan(), t.db.transaction()
    with pytest.raises(nokv.UsageError):
        snapshot.timestamp  # noqa: B018
    async with t.db.write_batch() as batch:
        batch.put(b"a", b"")
    assert (await snapshot.get(b"a", 7), await scan.fetch(9), await txn.get(b"a")) == (7, [], None)
    assert not t.db.backend.unfixed and snapshot.timestamp < t.db.seen_ts
    await snapshot.close()
    assert snapshot.closed and snapshot.timestamp < t.db.seen_ts


@on_a_cluster
async def test_a_scan_goes_on_after_an_error_unless_it_had_no_timestamp(t):
    async def fail(*_):
        raise NotTrusted("certificate")

    await t.write(dict.fromkeys([b"a", b"b", b"y", b"z"], b""))
    scan = t.db.scan(values=False)
    t.once("scan [m", fail)
    with pytest.raises(NotTrusted):
        await scan.fetch(3)
    assert await scan.fetch(3) == [b"a", b"b", b"y"]
    await scan.close()
    assert await scan.fetch(9) == []
    control, ask = t.db.backend.sender.control, t.db.backend.sender.control.timestamps
    control.timestamps, snapshot = fail, t.db.snapshot()
    await asyncio.sleep(0.1)
    control.timestamps = ask
    with pytest.raises(NotTrusted):
        await snapshot.get(b"a")


@on_a_cluster
async def test_a_commit_keeps_its_hold_while_it_is_repeated_and_releases_it_at_its_end(t):
    async def function(txn, reads, writes):
        await txn.get_many(reads)
        txn.put_many(dict.fromkeys(writes, b""))

    async def note(send):
        in_use.append(held())
        return await send()

    def held():
        return sum(not hold.released for hold in t.db.backend.oracle._holds._holds)

    in_use, kept = [], []
    keep = t.db.backend.oracle._holds.keep
    t.db.backend.oracle._holds.keep = lambda hold: (kept.append(hold), keep(hold))
    for word, call in (
        ("AT_ONCE", lambda: t.db.run(lambda txn: function(txn, [b"a"], [b"a"]))),
        ("PREWRITE", lambda: t.db.run(lambda txn: function(txn, [b"a", b"z"], [b"a", b"z"]))),
        ("PREWRITE", lambda: t.db.run(lambda txn: function(txn, [b"z"], [b"a"]))),
        ("IF_VERSION", lambda: t.db.put(b"new", b"", expect=0)),
    ):
        t.lose(word, arrives=False)
        t.once(word, note)
        await call()
        in_use.append(held())
    async with t.db.transaction() as txn:
        await txn.rollback()
    assert [*in_use, held()] == [1, 0] * 4 + [0]


@on_a_cluster
async def test_conflicts_name_the_key_within_its_family(t):
    async def function(txn):
        await txn.get(b"k", family=users)
        with txn.outside():
            await theirs.put(b"k", b"%d" % len(t.lines))
        await txn.get(b"l", family=users)
        txn.put(b"k", b"", users)

    users, theirs = await t.db.family("users", create=True), await t.other.family("users")
    with pytest.raises(Conflict) as error:
        await t.db.run(function, attempts_max=1)
    assert (error.value.first, error.value.end) == (b"k", b"k\0")
    for lazy in (True, False):
        txn = AsyncClusterTransaction(t.db.backend, None, lazy=lazy)
        txn.gives_way_on = [Keyspace("users", users.id).wrap(b"k")]
        with pytest.raises(Conflict, match="has changed" if lazy else "earlier calls") as error:
            await function(txn)
            await txn.commit()
        assert (error.value.first, error.value.end) == (b"k", b"k\0")


@on_a_cluster
async def test_what_a_client_remembers_of_other_transactions_is_bounded(t):
    steps, task = t.db.backend.steps, asyncio.current_task()
    for start_ts in range(UNLOCKING_MAX + 1):
        steps.unlocks(start_ts, task)
    assert list(steps._unlocking) == list(range(1, UNLOCKING_MAX + 1))
    for more in (0, 1):
        steps._first_met_s = dict.fromkeys(range(LOCKS_MET_MAX + more), 0.0)
        steps._min_commit_ts = dict.fromkeys(range(PASSING_MAX + more), 9)
        assert not await steps.clear([], now() + 1, 0)
        assert (not steps._first_met_s, not steps._min_commit_ts) == (more, more)
    steps._min_commit_ts = {5: 9}
    assert [steps.passing(ts) for ts in (4, 5, 8, 9)] == [[], [5], [5], []]


@on_a_cluster
async def test_a_commit_in_two_phases_is_later_than_a_snapshot_that_was_taken_before_it(t):
    await t.write({b"a": b""})
    snapshots = []

    async def take():
        snapshots.append(await t.other.snapshot())

    t.before("PREWRITE", take)
    await t.db.put_many({b"%c%02d" % (b"az"[number % 2], number): b"" for number in range(70)})
    assert await snapshots[0].count() == 1


@on_a_cluster
async def test_a_client_has_seen_the_timestamp_of_a_repeated_conditional_write(t):
    t.lose("IF_VERSION", arrives=True)
    assert await t.db.put(b"a", b"", expect=0) == t.db.seen_ts


@on_a_cluster
async def test_locks_are_listed_over_several_answers(t):
    await t.lock(b"a", b"b", b"z")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nokv.cluster.raftstore.data.scans.ANSWER_BYTES_MAX", 1)
        assert [key for key, _ in await scan_locks(t.db.backend.sender, 9)] == [b"a", b"b", b"z"]


@on_a_cluster
async def test_a_bound_of_a_deleted_range_may_be_as_long_as_a_key(t):
    await t.write({b"a": b"", b"c": b""})
    await t.db.delete_range(b"a", b"b" * WRITE_KEY_MAX)
    assert [key async for key in t.db] == [b"c"]
