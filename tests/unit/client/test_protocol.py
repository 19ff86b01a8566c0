"""The requests that each way of committing sends, with and without faults (docs/internals/transactions.md).

Each script's requests and answers are compared with its section of tests/data/client/protocol.txt.
`python -m tests.unit.client.test_protocol` writes that file again. Review the difference as you would review code.
"""

import asyncio
import operator
from functools import partial
from pathlib import Path

import pytest

from nokv._ext.cluster.command import WRITE_KEY_MAX, PackedPairs, pack_results
from nokv.client.routing.attempt import Again
from nokv.client.txn.locks import scan_locks
from nokv.client.txn.transaction import REREAD_BYTES_MAX, REREAD_KEYS_MAX
from nokv.cluster.mvcc.requests import StepKind, encode_answer
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import AmbiguousTimestamp, Busy, Closed, Indeterminate, NotAllowed, ReadOnly, UsageError
from tests.sim.cluster.transcript import transcribe

EXPECTED = Path(__file__).parents[2] / "data" / "client" / "protocol.txt"
SCRIPTS = {}
OLD = {b"a": b"0", b"b": b"0", b"y": b"0", b"z": b"0"}


def script(function):
    SCRIPTS[function.__name__] = function
    return function


def change(reads, writes, between=None):
    """Return a function for `run` that reads and writes keys of one letter. `between` runs once, after the reads."""
    pending = [between] if between else []

    async def function(txn):
        if reads:
            await txn.get_many([key.encode() for key in reads])
        if pending:
            with txn.outside():
                await pending.pop()()
        txn.put_many({key.encode(): b"1" for key in writes})

    return function


async def once(t, function, **options):
    """Run `function` in one transaction with a timestamp."""

    async def work():
        async with t.db.transaction(**options) as txn:
            return await function(txn)

    return await t.call(work())


def fails(error):
    async def fault(send):
        raise error

    return fault


def theirs(t, keys):
    return partial(t.write, {key.encode(): b"2" for key in keys})


# -- one region -------------------------------------------------------------------------------------------------------
@script
async def one_region(t):
    await t.call(t.db.run(change("ab", "ab")))
    await t.call(t.db.run(change("b", "a")))
    await t.call(t.db.run(change("", "a")))
    await t.call(t.db.run(change("a", "")))
    await once(t, change("a", "a"))
    await once(t, change("", "a"))
    await once(t, change("b", "a"), isolation="snapshot")
    await t.call(t.db.run(change("a", "a"), attempts_max=1))
    await t.call(t.db.put(b"c", b"1", ttl_ms=60_000))
    await t.call(t.db.put_many({b"c": b"1", b"d": b"1"}, ttl_ms=60_000))


@script
async def one_region_with_conflicts(t):
    await t.call(t.db.run(change("a", "a", theirs(t, "a"))))
    await t.call(t.db.run(change("b", "a", theirs(t, "b")), attempts_max=2))
    await once(t, change("a", "a", theirs(t, "a")))
    await once(t, change("", "a", theirs(t, "a")))
    await once(t, change("a", "ab", theirs(t, "b")))
    await once(t, change("a", "ab", theirs(t, "b")), isolation="snapshot")


@script
async def one_region_with_lost_messages(t):
    for arrives in (True, False):
        t.lose("COMMIT_AT_ONCE", arrives=arrives)
        await t.call(t.db.run(change("a", "a")))
        t.lose("COMMIT_AT_ONCE", arrives=arrives)
        await once(t, change("b", "b"))
    t.lose("COMMIT_AT_ONCE", arrives=False, then=theirs(t, "a"))
    await t.call(t.db.run(change("a", "a")))
    t.lose("COMMIT_AT_ONCE", arrives=False, then=theirs(t, "b"))
    await once(t, change("b", "b"))
    t.once("COMMIT_AT_ONCE", fails(Again(Busy("full"))))
    t.lose("COMMIT_AT_ONCE", arrives=True)
    t.once("COMMIT_AT_ONCE", fails(NotAllowed("no")))
    await t.call(t.db.run(change("c", "c")))
    t.once("COMMIT_AT_ONCE", fails(Again(Busy("full"))))
    t.once("COMMIT_AT_ONCE", fails(NotAllowed("no")))
    await t.call(t.db.run(change("d", "d")))


@script
async def a_delayed_commit_arrives_before_it_is_withdrawn(t):
    late = []

    async def delay(send):
        late.append(send)
        await t.write({b"a": b"2"})
        raise Indeterminate("the connection broke")

    async def arrive():
        await t.other.delete(b"a")
        await late[0]()

    t.once("COMMIT_AT_ONCE", delay)
    t.before("ROLL_BACK", arrive)
    await t.call(t.db.run(change("a", "a")))


@script
async def a_split_follows_an_unanswered_commit(t):
    async def split(key):
        await t.sim._patiently(key, partial(t.sim.operator.split, key=key))
        await t.other.get_many([b"a", key])

    t.lose("COMMIT_AT_ONCE", arrives=True, then=partial(split, b"b"))
    await t.call(t.db.run(change("ab", "ab")))
    await t.cleaned_up(t.db)
    t.lose("COMMIT_AT_ONCE", arrives=False, then=partial(split, b"z"))
    await t.call(t.db.run(change("yz", "yz")))


# -- parallel commits -------------------------------------------------------------------------------------------------
@script
async def parallel_on_one_store(t):
    await t.call(t.db.run(change("az", "abz")))
    await t.call(t.db.put_many({b"a": b"2", b"z": b"2"}))
    await once(t, change("az", "az"))
    await t.call(t.db.put_many({b"a": b"3", b"z": b"3"}, ttl_ms=60_000))
    await t.call(t.db.get_many([b"a", b"z"]))


@script
async def parallel_on_two_stores(t):
    t.apart()
    await t.call(t.db.run(change("az", "abyz")))
    await t.cleaned_up(t.db)
    await t.call(t.db.put_many({b"a": b"2", b"z": b"2"}))
    await t.call(t.db.get(b"z"))


@script
async def parallel_with_a_conflict(t):
    await t.call(t.db.run(change("az", "az", theirs(t, "z"))))
    await t.cleaned_up(t.db)
    await once(t, change("az", "az", theirs(t, "a")))


@script
async def parallel_with_lost_messages(t):
    t.lose("PREWRITE", arrives=True)
    await t.call(t.db.run(change("az", "az")))
    await t.cleaned_up(t.db)
    t.apart()
    t.lose("PREWRITE", arrives=False)
    t.lose("COMMIT b", arrives=True)
    t.lose("COMMIT y", arrives=False)
    t.lose("FORGET", arrives=False)
    await t.call(t.db.run(change("by", "by")))


@script
async def parallel_recovers_from_doubt(t):
    t.apart()
    for arrives, keys in ((True, "az"), (False, "by")):
        t.lose("PREWRITE", arrives=arrives)
        t.once("PREWRITE", fails(NotAllowed("no")))
        await t.call(t.db.run(change("", keys)))
        await t.cleaned_up(t.db)
        t.once(f"PREWRITE {keys[1]}", fails(Again(Busy("full"))))
        t.lose(f"PREWRITE {keys[1]}", arrives=arrives)
        t.once(f"PREWRITE {keys[1]}", fails(NotAllowed("no")))
        await t.call(t.db.run(change(keys, keys)))
        await t.cleaned_up(t.db)


@script
async def parallel_recovers_in_the_background(t):
    t.apart()
    for arrives, keys in ((True, "az"), (False, "by")):
        t.lose(f"PREWRITE {keys[1]}", arrives=arrives)
        t.once(f"PREWRITE {keys[1]}", fails(NotAllowed("no")))
        t.once("CHECK_KEYS", fails(NotAllowed("no")))
        await t.call(t.db.run(change(keys, keys)))
        await t.cleaned_up(t.db)


@script
async def a_cancelled_commit_is_finished(t):
    t.apart()
    for reads, writes in (("az", "az"), ("c", "by")):
        blocked = asyncio.Event()

        async def hang(send, blocked=blocked):
            await asyncio.sleep(0.02)
            blocked.set()
            await asyncio.Future()

        t.once(f"PREWRITE {writes[1]}", hang)
        task = asyncio.create_task(t.db.run(change(reads, writes)))
        await blocked.wait()
        t.note("cancelled")
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await t.cleaned_up(t.db)


@script
async def concurrent_writes_of_one_key_queue(t):
    puts = (t.db.put_many({b"a": b"%d" % n, b"z%d" % n: b"1"}) for n in range(3))
    first = asyncio.ensure_future(next(puts))
    await asyncio.sleep(0.001)
    await t.call(asyncio.gather(first, *puts))


# -- two phases -------------------------------------------------------------------------------------------------------
@script
async def two_phases(t):
    await t.call(t.db.run(change("c", "abz")))
    await t.cleaned_up(t.db)
    await once(t, change("z", "a"))
    await t.cleaned_up(t.db)
    await t.call(t.db.put_many({b"%c%02d" % (b"az"[n % 2], n): b"" for n in range(70)}))


@script
async def two_phases_find_that_a_read_has_changed(t):
    await t.call(t.db.run(change("c", "az", theirs(t, "c"))))
    await t.cleaned_up(t.db)
    await once(t, change("y", "az", theirs(t, "y")))


@script
async def two_phases_with_lost_messages(t):
    for arrives in (True, False):
        t.lose("PREWRITE z", arrives=arrives)
        t.lose("COMMIT a", arrives=arrives)
        await once(t, change("c", "az"))
        await t.cleaned_up(t.db)
    t.lose("COMMIT b", arrives=True)
    t.once("COMMIT b", fails(NotAllowed("no")))
    await once(t, change("c", "by"))


@script
async def a_reader_pushes_a_commit(t):
    t.before("COMMIT a", lambda: t.call(t.other.snapshot().get(b"a")))
    await once(t, change("c", "az"))


@script
async def a_slow_commit_sends_heartbeats(t):
    t.before("COMMIT a", partial(asyncio.sleep, 4.5))
    t.once("HEARTBEAT", fails(NotAllowed("no")))
    await once(t, change("c", "az"), timeout_s=20)
    await asyncio.sleep(1.5)


@script
async def a_commit_that_was_rolled_back_begins_again(t):
    async def roll_back():
        (_, lock), *_ = await scan_locks(t.other.backend.sender, 9)
        await t.step(StepKind.ROLL_BACK, lock.start_ts, b"a")

    t.before("COMMIT a", roll_back)
    await once(t, change("c", "az"))


@script
async def scans_are_checked(t):
    async def scan(txn, between=None, taken=9, **options):
        async with txn.scan(**options) as pairs:
            found = await pairs.fetch(taken)
        if between:
            with txn.outside():
                await between()
        txn.put(b"c", b"1")
        return found

    await t.write(OLD)
    for function in (
        partial(scan, start=b"x", between=theirs(t, "z")),
        partial(scan, start=b"x", between=theirs(t, "x")),
        partial(scan, start=b"x", between=theirs(t, "y"), limit=1),
        partial(scan, end=b"b", between=theirs(t, "b")),
        partial(scan, reverse=True, between=theirs(t, "x"), taken=2),
        partial(scan, start=b"n", end=b"o", between=theirs(t, "n")),
    ):
        await once(t, function)
        await t.cleaned_up(t.db)


@script
async def times_to_live_are_checked(t):
    async def function(txn, between=None):
        left_s = round(await txn.ttl(b"z") / 1000)
        if between:
            with txn.outside():
                await between()
        txn.put(b"a", b"1", ttl_ms=20_000)
        txn.put(b"b", b"1", expires_at_ms=txn.now_ms() + 30_000)
        txn.put(b"c", b"1")
        await asyncio.sleep(2)
        return left_s, round(await txn.ttl(b"a") / 1000), round(await txn.ttl(b"b") / 1000), await txn.ttl(b"c")

    await t.other.put(b"z", b"0", ttl_ms=60_000)
    await once(t, function)
    await t.cleaned_up(t.db)
    t.note(f"a has {round(await t.other.ttl(b'a') / 1000)} s left")
    await once(t, partial(function, between=partial(t.other.put, b"z", b"0", ttl_ms=90_000)))
    await t.cleaned_up(t.db)
    await once(t, lambda txn: txn.ttl(b"missing"))


@script
async def ranges(t):
    async def function(txn):
        await txn.get(b"b")
        txn.delete_range(b"a", b"c")
        txn.delete_range(b"x", b"x")
        txn.put(b"y", b"1")

    await t.write(OLD)
    await t.call(t.db.run(function))
    await t.cleaned_up(t.db)
    await t.call(t.db.delete_range(b"c", b"z"))
    await t.cleaned_up(t.db)
    t.once("LOCK_RANGES m", fails(NotAllowed("no")))
    await t.call(t.db.delete_range(b"c", b"zz"))


# -- reads without a timestamp ----------------------------------------------------------------------------------------
@script
async def later_reads_repeat_the_earlier_ones(t):
    async def function(txn, between):
        values = [await txn.get(b"a"), await txn.get(b"a")]
        if between:
            with txn.outside():
                await between.pop()()
        values += [await txn.get(b"z"), await txn.contains(b"b")]
        txn.put_many({b"a": b"1", b"z": b"1", b"b": b"1"})
        return values

    await t.call(t.db.run(partial(function, between=[])))
    await t.call(t.db.run(partial(function, between=[theirs(t, "a")])))


@script
async def an_outdated_attempt_does_not_count(t):
    async def function(txn, between, fallback):
        await txn.get(b"a")
        if between:
            with txn.outside():
                await between.pop()()
        try:
            return await txn.count(b"x")
        except Exception:
            return fallback()

    await t.call(t.db.run(partial(function, between=[theirs(t, "a")], fallback=lambda: "wrong")))
    await t.other.delete(b"a")
    await t.call(t.db.run(partial(function, between=[theirs(t, "a")], fallback=lambda: 1 / 0)))


@script
async def many_or_concurrent_reads_take_a_timestamp(t):
    async def function(txn, keys):
        await txn.get_many(keys)
        await txn.get(b"y")

    for count in (REREAD_KEYS_MAX, REREAD_KEYS_MAX + 1):
        await t.call(t.db.run(partial(function, keys=[b"k%d" % n for n in range(count)])))
    for size in (REREAD_BYTES_MAX, REREAD_BYTES_MAX + 1):
        await t.other.put(b"a", bytes(size))
        await t.call(t.db.run(partial(function, keys=[b"a"])))
    await t.call(t.db.run(lambda txn: asyncio.gather(txn.get(b"b"), txn.get(b"c"))))


@script
async def commit_ids_are_renewed(t):
    await t.call(t.db.run(change("a", "a", partial(asyncio.sleep, 2.5))))
    backend = t.db.backend
    ids = [(await backend.commit_id(backend.deadlines.deadline(None)))[0].timestamp for _ in range(255)]
    t.note("the stock is used up")
    more = await asyncio.gather(*(backend.commit_id(backend.deadlines.deadline(None)) for _ in range(3)))
    ids += [hold.timestamp for hold, _ in more]
    assert len(set(ids)) == len(ids) and t.db.seen_ts == ids[-3] + 511


# -- locks in the way -------------------------------------------------------------------------------------------------
@script
async def a_reader_passes_a_live_transaction(t):
    await t.lock(b"a", b"z")
    snapshot = await t.db.snapshot()
    await t.call(snapshot.get(b"z"))
    await t.call(snapshot.get(b"a"))
    await t.call(t.db.snapshot().get(b"a"))
    await t.call(t.db.get(b"a", timeout_s=0.005))


@script
async def a_reader_finishes_dead_transactions(t):
    await t.lock(b"a", b"z", ttl_ms=1)
    await t.call(t.db.get(b"z"))
    start_ts = await t.lock(b"b", b"y")
    await t.step(StepKind.COMMIT, start_ts, b"b", ts=await t.other.timestamp(), flag=True)
    await t.call(t.db.get(b"y"))
    await t.lock(b"x", primary=b"c", ttl_ms=1)
    await t.call(t.db.put(b"x", b"1"))


@script
async def a_reader_decides_parallel_commits(t):
    start_ts = await t.lock(b"a", secondaries=[b"z"])
    await t.call(t.db.snapshot().get(b"a"))
    await t.lock(b"z", start_ts=start_ts, primary=b"a", secondaries=[])
    await t.call(t.db.snapshot().get_many([b"a", b"z"]))
    await t.lock(b"b", ttl_ms=1, secondaries=[b"y"])
    await t.call(t.db.get(b"b"))


@script
async def a_reader_that_may_not_write_asks_the_store(t):
    await t.lock(b"a", ttl_ms=1)
    t.once("CHECK_STATUS", fails(ReadOnly("this client may only read")))
    await t.call(t.db.get(b"a"))


@script
async def the_younger_of_two_writers_gives_way(t):
    await t.lock(b"z")
    await once(t, change("az", "az"))


@script
async def a_writer_waits_for_a_younger_transaction(t):
    async def lock_for_a_while():
        start_ts = await t.lock(b"z")

        async def release_after(send):
            answer = await send()
            await t.step(StepKind.ROLL_BACK, start_ts, b"z")
            return answer

        for fault in (operator.call, operator.call, release_after):
            t.once("CHECK_STATUS z", fault)

    await once(t, change("az", "az", lock_for_a_while))


@script
async def writers_lock_their_primary_key_first_after_a_long_wait(t):
    start_ts = await t.lock(b"a")
    t.before("ROLL_BACK", partial(t.step, StepKind.ROLL_BACK, start_ts, b"a"))
    await t.call(t.db.put_many({b"a": b"1", b"z": b"1"}))
    await t.cleaned_up(t.db)
    await asyncio.sleep(5)
    await t.call(t.db.put_many({b"a": b"2", b"z": b"2"}))


@script
async def calls_that_transactions_keep_overtaking(t):
    async def next_lock(key):
        ((_, lock),) = await scan_locks(t.other.backend.sender, 9)
        await t.step(StepKind.ROLL_BACK, lock.start_ts, key)
        await t.lock(key)

    async def nothing():
        pass

    await t.lock(b"a")
    t.before("get a", nothing)
    t.before("get a", nothing)
    t.before("get a", partial(next_lock, b"a"))
    await t.call(t.db.get_many([b"a", b"b"]))
    t.before("versions", nothing)
    t.before("versions", partial(next_lock, b"a"))
    await t.call(t.db.get_versioned(b"a"))
    t.before("COMMIT_AT_ONCE", nothing)
    t.before("COMMIT_AT_ONCE", nothing)
    t.before("COMMIT_AT_ONCE", partial(next_lock, b"a"))
    await once(t, change("a", "a"))


@script
async def locks_are_listed(t):
    await t.lock(b"a", b"b", b"y", b"z")
    for limit in (1, 3, 9):
        t.note(f"found {[key for key, _ in await scan_locks(t.db.backend.sender, limit)]}")


# -- versions ---------------------------------------------------------------------------------------------------------
@script
async def writes_that_expect_a_version(t):
    t.db.backend.unique_versions = False
    await t.call(t.db.get_versioned(b"a"))
    version = await t.call(t.db.put(b"a", b"1", expect=0))
    await t.call(t.db.put(b"a", b"2", expect=version, ttl_ms=60_000))
    t.note(f"a has {round(await t.other.ttl(b'a') / 1000)} s left")
    await t.call(t.db.put(b"a", b"3", expect=version))
    await t.call(t.db.put(b"a", b"3", expect=2))
    _, version = await t.call(t.db.get_versioned(b"a"))
    t.lose("PUT_IF_VERSION", arrives=True)
    version = await t.call(t.db.put(b"a", b"4", expect=version))
    await t.call(t.db.delete(b"a", expect=version))
    t.note("the key was written after the next commit id, so the following writes take timestamps for a while")
    await t.call(t.db.put(b"a", b"5", expect=0))
    await t.call(t.db.put(b"b", b"5", expect=0))
    t.once("PUT_IF_VERSION", fails(Again(Busy("full"))))
    t.lose("PUT_IF_VERSION", arrives=True)
    t.once("PUT_IF_VERSION", fails(NotAllowed("no")))
    await t.call(t.db.put(b"c", b"5", expect=0))


# -- scans and iterators ----------------------------------------------------------------------------------------------
@script
async def scans(t):
    async def keys(source, *bounds, **options):
        return b"".join([key async for key in source.scan(*bounds, values=False, **options)])

    await t.write(OLD)
    for source in (t.db, await t.db.snapshot()):
        await t.call(keys(source, b"a", b"c"))
        await t.call(keys(source, limit=3))
        await t.call(keys(source, b"b", b"z", reverse=True))
        await t.call(keys(source, reverse=True, limit=2))
        await t.call(keys(source, b"m"))
        await t.call(keys(source, b"", b"m"))
        await t.call(keys(source, limit=0))
    await t.call(t.db.count(b"b"))


@script
async def a_scan_asks_for_more_while_its_transaction_hides_keys(t):
    async def function(txn):
        for number in range(6):
            txn.delete(b"k%d" % number)
        found = [key async for key, _ in txn.scan(limit=1)]
        await txn.rollback()
        return found

    await t.write({b"k%d" % number: b"" for number in range(9)})
    await once(t, function)


@script
async def an_iterator_reads_ahead(t):
    await t.write({b"%02d" % number: b"v" for number in range(90)} | {b"z": b"last"})
    await t.other.put(b"01", b"expiring", ttl_ms=60_000)
    async with await t.db.iterator(b"01", b"zz") as rows:
        assert await rows.seek_first() and rows.item == (b"01", b"expiring") and rows.expires_at_ms
        keys = [rows.key]
        while await rows.next():
            keys.append(rows.key)
        assert keys == [b"%02d" % number for number in range(1, 90)] + [b"z"] and not rows.valid
        assert await rows.seek_last() and (rows.key, rows.value, rows.expires_at_ms) == (b"z", b"last", None)
        assert await rows.seek(b"50") and await rows.prev() and await rows.prev() and rows.key == b"48"
        assert await rows.next() and rows.key == b"49" and rows.valid
        assert await rows.seek_for_prev(b"20") and rows.key == b"20" and not rows.closed
        for _ in range(19):
            assert await rows.prev()
        assert not await rows.prev()
        await t.call(rows.next())
    assert rows.closed
    await t.call(rows.seek_first())
    async with t.db.snapshot() as snapshot:
        rows = await snapshot.iterator()
    await t.call(rows.seek_first())
    await t.call(snapshot.get(b"z"))


@script
async def a_read_with_its_own_timestamp_repeats_after_an_ambiguous_one(t):
    t.apart()
    for read in (partial(t.db.count), partial(t.db.snapshot().count), partial(t.db.snapshot().get, b"a")):
        t.once("at a timestamp", fails(AmbiguousTimestamp("written without a coordinator")))
        await t.call(read())
    t.once("get", fails(Again(Busy("full"))))
    t.once("at a timestamp", fails(AmbiguousTimestamp("written without a coordinator")))
    await t.call(t.db.get_many([b"a", b"z"]))


# -- answers that a client does not expect ----------------------------------------------------------------------------
def answers(packed):
    async def fault(send):
        reply, _ = await send()
        return reply, packed

    return fault


@script
async def errors_of_steps(t):
    for error in (Closed("closed"), UsageError("too large")):
        t.once("PREWRITE", fails(error))
        await t.call(t.db.run(change("z", "a")))
        await t.cleaned_up(t.db)
    await t.call(t.db.delete_range(b"a", b"b" * (WRITE_KEY_MAX + 1)))


@script
async def results_of_the_wrong_kind(t):
    snapshot = await t.db.snapshot()
    for result in (7, (PackedPairs(), True)):
        t.once("scan", answers(pack_results([result])))
        await t.call(snapshot.count())
        t.once("locks", answers(pack_results([result])))
        await t.call(scan_locks(t.db.backend.sender, 9))
    t.once("get", answers(pack_results([7])))
    await t.call(snapshot.get(b"a"))
    t.db.backend.unique_versions = False
    for result in (7, (PackedPairs([(b"a", bytes(7))]), False), (PackedPairs([(b"a", bytes(7) + b"\3")]), False)):
        t.once("versions", answers(pack_results([result])))
        await t.call(t.db.get_versioned(b"a"))


@script
async def unique_versions_are_stamps(t):
    first = await t.db.put(b"a", b"1", expect=0)
    second = await t.db.put(b"a", b"2", expect=first)
    assert await t.db.get_versioned(b"a") == (b"2", second) and type(second) is int and second > first > 1 << 40
    await t.call(t.db.put(b"a", b"3", expect=first))


@script
async def a_write_that_is_too_old_without_doubt_has_failed(t):
    t.db.backend.unique_versions = False
    too_old = answers(encode_answer(Answer(Outcome.TOO_OLD, key=b"a")))
    t.db.backend.steps.divide = lambda mutations: None
    t.once("PUT_IF_VERSION", too_old)
    await t.call(t.db.put(b"a", b"1", expect=7))
    t.lose("PUT_IF_VERSION", arrives=False)
    t.once("PUT_IF_VERSION", too_old)
    await t.call(t.db.put(b"a", b"1", expect=7))
    t.once("LOCK_RANGES b", too_old)
    await t.call(t.db.delete_range(b"b", b"c"))


@script
async def commits_that_keep_losing_on_unread_keys_end(t):
    for _ in range(2):
        t.before("PREWRITE a", theirs(t, "a"))
    await once(t, change("b", "a"))
    await t.cleaned_up(t.db)
    for _ in range(3):
        t.before("PREWRITE a", theirs(t, "a"))
    await once(t, change("b", "a"))


@script
async def a_pushed_commit_gives_way_to_an_older_transaction(t):
    async def push():
        await t.other.snapshot().get(b"a")
        await t.lock(b"c", start_ts=older)

    older = await t.other.timestamp()
    t.before("COMMIT a", push)
    await once(t, change("c", "a"))


@script
async def a_check_gives_way_to_an_older_transaction_that_waits_for_its_primary_key(t):
    older = await t.other.timestamp()
    t.before("PREWRITE a", partial(t.lock, b"z", start_ts=older, primary=b"a"))
    await once(t, change("z", "a"))


@script
async def ranges_are_locked_in_regions_that_the_client_does_not_know(t):
    async def split(key):
        await t.sim._patiently(key, partial(t.sim.operator.split, key=key))
        await asyncio.sleep(0.5)

    await t.write(OLD)
    await split(b"x")
    t.db.backend.sender.cache.invalidate(t.db.backend.sender.cache.find(b"x").region.region_id)
    t.before("LOCK_RANGES b", partial(split, b"c"))
    await t.call(t.db.delete_range(b"b", b"z"))


@script
async def lazy_reads_and_commits_that_are_not_small(t):
    async def function(txn, write):
        await txn.get(b"a")
        await txn.get_many([b"a", b"b"])
        write(txn)

    await t.call(t.db.run(partial(function, write=lambda txn: txn.put(b"a", b"1", ttl_ms=60_000))))
    await t.call(t.db.run(partial(function, write=lambda txn: txn.put(b"b", bytes(40_000)))))
    await t.cleaned_up(t.db)
    await t.call(t.db.run(partial(function, write=lambda txn: txn.delete_range(b"a", b"b"))))


def expected():
    sections = (section.strip().split("\n") for section in EXPECTED.read_text().split("# ")[1:])
    return {name: lines for name, *lines in sections}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", SCRIPTS)
def test_the_requests_of(name):
    assert transcribe(SCRIPTS[name]) == expected()[name]


if __name__ == "__main__":
    EXPECTED.write_text("\n".join("\n".join([f"# {name}", *transcribe(one), ""]) for name, one in SCRIPTS.items()))
