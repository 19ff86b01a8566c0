"""The cost of each kind of call in requests, timestamps, log entries and syncs, on real stores in virtual time."""

import asyncio
import math
import random
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from nokv._ext.cluster.command import pack_scan, unpack_results
from nokv.client.backend import Scan
from nokv.cluster.mvcc.locks import is_outcome
from nokv.cluster.mvcc.requests import StepKind
from nokv.errors import Conflict, Indeterminate
from tests.sim.cluster.stage import A, B, Tap, Z, play


class Costs:
    def __init__(self, stage, db):
        self.stage, self.db, self.tap, self.timestamps = stage, db, Tap(db), 0
        take = db.backend.sender.control.timestamps

        def counted(*arguments):
            self.timestamps += 1
            return take(*arguments)

        db.backend.sender.control.timestamps = counted

    async def of(self, call):
        """Return the requests and the timestamps of `call()` until it returns, and the log entries of all its work."""
        backend = self.db.backend
        await self.stage.cleaned_up(self.db)
        backend.oracle._ids = (iter(()), 0.0)  # the ids must not run out during the call
        await backend.commit_id(backend.deadlines.deadline(None))
        self.tap.requests.clear()
        self.timestamps, before = 0, self.stage.log_work()[0]
        await call()
        requests, timestamps = list(self.tap.requests), self.timestamps
        await self.stage.cleaned_up(self.db)
        return requests, timestamps, self.stage.log_work()[0] - before


def adding(*keys, also_read=()):
    async def add(txn):
        values = await txn.get_many([*keys, *also_read])
        txn.put_many({key: b"%d" % (int(value or b"0") + 1) for key, value in zip(keys, values, strict=False)})

    return add


async def rows(source, *bounds, **options):
    return [row async for row in source.scan(*bounds, **options)]


async def reads(stage):
    db = await stage.client()
    await db.put_many({A: b"1", B: b"1", Z: b"1"})
    await db.put(B, b"1", ttl_ms=3_600_000)
    await stage.cleaned_up(db)
    await asyncio.sleep(0.5)  # the followers have learnt of the last commit
    costs, before = Costs(stage, db), stage.log_work()

    async def snapshot():
        assert await (await db.snapshot()).get_many([A, Z]) == [b"1", b"1"]

    for call, requests, timestamps in (
        (lambda: db.get(A), ["read"], 0),
        (lambda: db.get(A, read="follower"), [], 0),
        (lambda: db.get_many([A, B, Z]), ["read"], 0),
        (lambda: asyncio.gather(*(db.get(key) for key in (A, B, Z) * 10)), ["read"], 0),
        (lambda: rows(db, A, limit=2), ["read"], 0),
        (lambda: asyncio.gather(rows(db, A, limit=2), rows(db, A, b"4", limit=99, reverse=True)), ["read"], 0),
        (lambda: rows(db, B, limit=99), ["read", "read at", "read at"], 1),
        (lambda: rows(db, B, limit=99), ["read at", "read at"], 1),
        (lambda: rows(db, prefix=b"0-"), ["read"], 0),
        (lambda: rows(db, A, Z), ["read at"] * 2, 1),
        (lambda: rows(db), ["read at"] * 2, 1),
        (snapshot, ["read at"] * 2, 1),
        (lambda: db.run(lambda txn: txn.get_many([A, Z])), ["read"], 0),
    ):
        assert await costs.of(call) == (requests, timestamps, 0)
    assert stage.log_work() == before


async def commits(stage):
    db = await stage.client()
    costs = Costs(stage, db)

    async def explicit(function):
        async with db.transaction() as txn:
            await function(txn)

    for call, *expected in (
        (lambda: db.run(adding(A)), ["read", "COMMIT_AT_ONCE"], 0, 1),
        (lambda: db.run(adding(A, also_read=[B])), ["read", "COMMIT_AT_ONCE"], 0, 1),
        (lambda: db.put(A, b"1", ttl_ms=60_000), ["COMMIT_AT_ONCE"], 0, 1),
        (lambda: explicit(adding(A)), ["read at", "COMMIT_AT_ONCE"], 1, 1),
        (lambda: db.run(adding(A, Z)), ["read", "PREWRITE"], 0, 6),
        (lambda: db.put_many({A: b"1", Z: b"1"}), ["PREWRITE"], 0, 6),
        (lambda: explicit(adding(A, Z)), ["read at", "read at", "PREWRITE"], 1, 6),
        (lambda: db.run(adding(A, also_read=[Z])), ["read", "PREWRITE", "read at", "COMMIT"], 1, 3),
    ):
        assert await costs.of(call) == tuple(expected)

    def together(call):
        return lambda: asyncio.gather(*(call(b"%02d" % number) for number in range(30)))

    assert await costs.of(together(lambda key: db.run(adding(key)))) == (["read", "COMMIT_AT_ONCE"], 0, 1)
    assert await costs.of(together(lambda key: db.put(A, key, ttl_ms=60_000))) == (["COMMIT_AT_ONCE"], 0, 1)
    assert await db.get(A) == b"29" and 59_000 < await db.ttl(A) <= 60_010
    two = await costs.of(together(lambda key: db.run(adding(key, b"9" + key))))
    assert two == (["read", "PREWRITE"], 0, 6)
    either = await costs.of(together(lambda key: db.run(adding(key if int(key) % 2 else b"9" + key))))
    assert either == (["read", "COMMIT_AT_ONCE"], 0, 2)
    assert await costs.of(together(lambda key: db.put(b"1" + key, b"", expect=0))) == (["PUT_IF_VERSION"], 0, 1)

    async def written_lately():
        version = await db.put(B, b"", expect=(await db.get_versioned(B))[1])
        await db.delete(B, expect=version)
        await db.put(B, b"", expect=0)
        await db.delete(B)
        assert await db.put(B, b"", expect=0, ttl_ms=60_000) == db.seen_ts

    requests = ["read", *["PUT_IF_VERSION"] * 4, "write", "PUT_IF_VERSION"]
    assert (await costs.of(written_lately))[:2] == (requests, 2)
    assert 59_000 < await db.ttl(B) <= 60_010
    costs.tap.apart()
    assert await costs.of(lambda: db.put_many({A: b"1", Z: b"1"})) == (["PREWRITE", "PREWRITE"], 0, 5)
    assert not lock_records(stage)


def lock_records(stage):
    return list(stage.leader().node.db.family("lock").scan())


async def riding(stage):
    """The clean-up of one transaction is batched with the following ones."""
    db = await stage.client()
    stage.sim.links.delay = lambda: 0.0002
    stream = db.backend.sender.pool.stream(stage.leader().config.address)
    await db.put(A, b"")
    before, entries = stream.messages_sent, stage.log_work()[0]
    for number in range(20):
        await db.run(adding(b"0%02d" % number, b"9%02d" % number))
    assert stream.messages_sent - before == 40
    assert stage.log_work()[0] - entries <= 50  # 40 for the prewrites, and 80 more without riding
    await asyncio.sleep(0.5)
    assert not lock_records(stage)


async def the_same_keys_again(stage):
    """A transaction does not wait for a round that removes the locks of the one before it."""
    db, other = await stage.client(), await stage.client()
    stage.sim.links.delay = lambda: 0.0002
    await db.put(A, b"0")
    entries = stage.log_work()[0]
    for number in range(1, 21):
        await db.run(adding(A, Z))
        assert await other.get(Z) == b"%d" % number and await other.get_many([A, Z]) == [b"%d" % number] * 2
    assert stage.locks() == [A, Z] and stage.log_work()[0] - entries == 40 and db.stats["retries"] == 0
    await stage.cleaned_up(db)
    assert not lock_records(stage) and await other.get_many([A, Z]) == [b"20"] * 2

    # Where the next transaction cannot follow in the same entry, it waits instead, and still needs one attempt.
    costs = Costs(stage, db)
    await db.get_versioned(A)

    async def twice():
        await db.run(adding(A, Z))
        await db.run(adding(A, Z))

    assert (await costs.of(twice))[0] == ["read", "PREWRITE"] * 2


async def followers_and_readers(stage, seed=1, count=15):
    """Several clients add to the same two keys, and every kind of read sees all additions that have returned."""
    rng, done = random.Random(seed), 0
    stage.sim.links.delay = lambda: rng.uniform(0, 0.002)

    async def at_a_timestamp(db):
        return await (await db.snapshot()).get_many([A, Z])

    async def one_key(db):
        return [await db.get(Z)] * 2

    async def work(db):
        nonlocal done
        for _ in range(count):
            await asyncio.sleep(rng.choice([0, 0, 0.05]))
            await db.run(adding(A, Z))
            done = returned = done + 1
            first, second = await rng.choice([lambda db: db.get_many([A, Z]), one_key] * 3 + [at_a_timestamp])(db)
            assert first == second and int(first) >= returned

    clients = [await stage.client() for _ in range(3)]
    await asyncio.gather(*map(work, clients))
    assert await clients[0].get_many([A, Z]) == [b"%d" % done] * 2


async def a_key_taken_during_a_wait(stage):
    """A write has waited for the locks of one commit. It does not wait ticks for those that were taken meanwhile."""
    db, other, loop = await stage.client(), await stage.client(), asyncio.get_running_loop()
    stage.sim.links.delay = lambda: 0.0002
    cleanup, later_keys = stage.leader().node.store.cleanup, [B, Z + b"2"]
    await db.put_many({A: b"0", Z: b"0"})
    first, resumes = cleanup.commits[A], []
    schedule, cleanup._schedule = cleanup._schedule, resumes.append
    waiting = asyncio.create_task(db.put_many(dict.fromkeys([A, *later_keys], b"last")))
    while not resumes:
        await asyncio.sleep(0.001)
    await other.run(adding(*later_keys))
    assert first.urgent and stage.locks() == later_keys

    cleanup._schedule, began_s = schedule, loop.time()
    schedule(*resumes)
    await waiting
    assert loop.time() - began_s < 0.05
    assert await other.get_many([A, *later_keys]) == [b"last"] * 3


async def own_locks(stage):
    """No request meets the locks of a finished commit, although they stay until the next tick."""
    db = await stage.client()
    await db.put(B, b"")
    costs = Costs(stage, db)
    for call, expected in (
        (lambda: db.get(Z), ["read"]),
        (lambda: db.get_many([A, Z]), ["read"]),
        (lambda: rows(db, A, limit=1), ["read"]),
        (lambda: rows(db), ["read at"] * 2),
        (lambda: db.put(A, b"0"), ["write"]),
        (lambda: db.put(A, b"0", ttl_ms=60_000), ["COMMIT_AT_ONCE"]),
        (lambda: db.put_many({A: b"0", Z: b"0"}), ["PREWRITE"]),
        (lambda: db.run(adding(A, Z)), ["read", "PREWRITE"]),
    ):

        async def after_a_commit(call=call):
            await db.run(adding(A, Z))
            await call()

        assert (await costs.of(after_a_commit))[0] == ["read", "PREWRITE", *expected]
    assert db.stats["retries"] == 0


async def outcomes_stay_for_the_last_key(stage):
    db, cleanup = await stage.client(), stage.leader().node.store.cleanup
    take, held = cleanup.take, db.backend.sender.cache.find(A).region.region_id
    cleanup.take = lambda region_id: [] if region_id == held else take(region_id)
    await db.put_many({A: b"", Z: b"", Z + b"2": b""})
    await asyncio.sleep(1)
    assert stage.locks() == [A] and sum(is_outcome(record) for _, record in lock_records(stage)) == 3
    cleanup.take = take
    await asyncio.sleep(0.6)  # two rests of the idle store, and the wait of the last steps for an entry to share
    assert not lock_records(stage)


async def cleanup_follows_a_split(stage):
    db, cleanup = await stage.client(), stage.leader().node.store.cleanup
    take, cleanup.take = cleanup.take, lambda region_id: []
    await db.put_many({A: b"1", B: b"1", Z: b"1"})
    await stage.sim._patiently(B, partial(stage.sim.operator.split, key=B))
    cleanup.take = take
    await asyncio.sleep(1.5)  # less than the ttl of the locks
    assert not [record for store in stage.sim.stores for record in store.node.db.family("lock").scan()]
    assert await db.get_many([A, B, Z]) == [b"1"] * 3


async def lazy_reads(stage):
    db, other = await stage.client(), await stage.client()
    await db.put_many({A: b"0", Z: b"0"})
    for second_read in (lambda txn: txn.get(Z), lambda txn: rows(txn, Z, limit=1)):
        seen = []

        async def function(txn, seen=seen, second_read=second_read):
            first = await txn.get(A)
            with txn.outside():
                await other.run(adding(A, Z))
            await other.backend.finishing.wait()
            with suppress(Conflict):  # that does not make the attempt count
                seen.append((first, await second_read(txn)))
            return len(seen)

        assert await db.run(function) == 1
        ((first, second),) = seen
        assert second in (first, [(Z, first)])

    async def concurrent(txn):
        with txn.outside():
            return await asyncio.gather(txn.get(A), txn.get(Z), other.run(adding(A, Z)))

    first, second, _ = await db.run(concurrent)
    assert first == second
    await asyncio.gather(*(client.run(adding(B)) for client in (db, other) * 10))
    assert await db.get(B) == b"20"

    async def expiring(txn):
        value = await txn.get(B)
        await asyncio.sleep(0.3)
        txn.put(A, value or b"expired")

    await db.put(B, b"alive", ttl_ms=200)
    await db.run(expiring)
    assert await db.get(A) == b"expired"


async def later_locks(stage):
    """The id of a commit may be older than a snapshot, but its locks do not concern that snapshot."""
    db, reader = await stage.client(), await stage.client()
    snapshot, released = await reader.snapshot(), asyncio.Event()

    async def only_prewrites(steps, send):
        if any(step.kind is StepKind.COMMIT for step in steps):
            await released.wait()
        return await send()

    Tap(db).apart().intercept, tap = only_prewrites, Tap(reader)
    await db.put_many({A: b"", Z: b""})
    assert stage.locks() == [A, Z]
    assert await snapshot.get_many([A, Z]) == [None, None] and await rows(snapshot, A, A + b"0") == []
    assert tap.requests == ["read at"] * 3
    assert await reader.get_many([A, Z]) == [b"", b""]  # this reader finds all locks, and commits them


async def lost_answers(stage):
    db = await stage.client()
    tap = Tap(db)
    for number, keys in enumerate(((A,), (A, Z)), 1):
        lost = []

        async def intercept(steps, send, lost=lost):
            reply = await send()
            if steps and len(lost) < 3:
                lost.append(steps)
                raise Indeterminate("the connection broke")
            return reply

        tap.intercept = intercept
        await db.run(adding(*keys))
        assert await db.get(A) == b"%d" % number
    assert await db.get(Z) == b"1"


async def pushing(stage):
    """Each transaction has read what the other one writes, and both commit slowly."""
    clients = [await stage.client(), await stage.client()]

    async def slowly(steps, send):
        await asyncio.sleep(0.1 if any(step.kind is StepKind.COMMIT for step in steps) else 0)
        return await send()

    both = [db.transaction() for db in clients]
    for db, txn, read, written in zip(clients, both, (A, Z), (Z, A), strict=True):
        Tap(db).intercept = slowly
        await txn.get(read)
        txn.put(written, b"")
    check = [db.backend.reader.read_keys for db in clients]

    async def in_turn(number, *arguments):
        await asyncio.sleep(0.05 * number if len(turns) < 2 else 0)
        turns.append(number)
        return await check[number](*arguments)

    turns = []
    for number, db in enumerate(clients):
        db.backend.reader.read_keys = lambda *arguments, number=number: in_turn(number, *arguments)
    outcomes = await asyncio.gather(*(txn.commit() for txn in both), return_exceptions=True)
    assert sorted(type(outcome).__name__ for outcome in outcomes) == ["Conflict", "NoneType"]


async def readers_keep_pushing(stage):
    """The check of a commit takes longer than the time between two new snapshots that read its key."""
    db, reader = await stage.client(), await stage.client()
    txn, read_keys = db.transaction(), db.backend.reader.read_keys
    await txn.get(Z)
    txn.put(A, b"new")

    async def slow_check(*arguments):
        await asyncio.sleep(0.2)
        return await read_keys(*arguments)

    db.backend.reader.read_keys = slow_check
    committing = asyncio.create_task(txn.commit())
    while not committing.done():
        await (await reader.snapshot()).get(A)
    await committing
    assert await reader.get(A) == b"new"


async def one_counter(stage):
    """The calls of a client that have lost on one key queue for it, so each further commit takes one attempt."""
    db, order = await stage.client(), []
    tap = Tap(db)

    async def count(caller):
        for _ in range(3):
            await db.run(adding(A))
            order.append(caller)

    await asyncio.gather(*map(count, range(12)))
    assert await db.get(A) == b"36" and not db.backend.task_turns.queue.claims.tickets
    assert tap.requests.count("COMMIT_AT_ONCE") <= 36 + 2
    assert len(set(order[:13])) == 12  # every caller commits once before the winner has committed three times


async def nested_runs(stage):
    """The first call in a queue waits for a later one, and another is cancelled while it queues."""
    db, other, attempts = await stage.client(), await stage.client(), []

    async def outer(txn):
        await adding(A)(txn)
        attempts.append(None)
        if len(attempts) == 1:
            with txn.outside():
                await other.run(adding(A))
        elif len(attempts) == 2:
            may_begin.set()
            await later

    async def later_calls():
        await may_begin.wait()
        with suppress(TimeoutError):
            await asyncio.wait_for(db.run(adding(A)), 0.1)
        await db.run(adding(A))

    may_begin = asyncio.Event()
    later = asyncio.create_task(later_calls())
    await db.run(outer)
    assert await db.get(A) == b"3" and not db.backend.task_turns.queue.claims.tickets


async def recreated_family(stage):
    db = await stage.client()
    await (await db.family("jobs", create=True)).put(b"old", b"")
    async with db.transaction(isolation="snapshot") as txn:
        with txn.outside():
            await db.drop_family("jobs")
        await db.family("jobs", create=True)
        assert await rows(txn, family="jobs") == [] and await txn.get(b"old", family="jobs") is None


async def same_keys(stage):
    """Writers that read nothing queue at the store without a second attempt."""
    clients = [await stage.client() for _ in range(4)]
    taps = [Tap(db) for db in clients]

    async def write(number):
        await asyncio.sleep(number * 0.0001)
        await clients[number % 4].put_many({A: b"%d" % number, Z: b"%d" % number, b"9-%02d" % number: b""})

    await asyncio.gather(*map(write, range(32)))
    assert [db.stats["retries"] for db in clients] == [0] * 4
    assert all(tap.requests.count("PREWRITE") <= 8 * 2 for tap in taps)
    assert len(set(await clients[0].get_many([A, Z]))) == 1
    assert await clients[0].count(b"9-00", b"9-99") == 32


async def round_trips(stage):
    """Every link takes 30 ms each way. A steady stream of calls waits only for the leader and its quorum."""
    db, loop = await stage.client(), asyncio.get_running_loop()
    stage.sim.links.delay_s = stage.sim.network.delay_s = (0.03, 0.03)

    async def compare_and_set():
        await db.put(B, b"", expect=(await db.get_versioned(B))[1])

    async def delete_the_next_range():
        await db.delete_range(b"1-%f" % loop.time(), b"1-%f." % loop.time())

    for call, most in (
        (lambda: db.get(A), 2),
        (lambda: db.put(A, b"1"), 2),
        (lambda: db.put_many({A: b"1", Z: b"1"}), 3),
        (compare_and_set, 4),
        (lambda: db.run(adding(A)), 4),
        (lambda: rows(db, A, limit=10), 4),
        (lambda: rows(db, A, Z + b"0"), 4),
        (delete_the_next_range, 5),
        (lambda: db.delete_range(A, Z), 6),  # it waits until the previous one has released the range
    ):
        times_s = []
        for _ in range(13):  # the store earns its write lease during the first four
            began_s = loop.time()
            await call()
            times_s.append(loop.time() - began_s)
        # This is the median, because one commit in every two seconds fetches new ids.
        assert round(sorted(times_s[4:])[4] / 0.06) <= most, times_s


async def a_distant_coordinator(stage):
    db, loop, sim = await stage.client(), asyncio.get_running_loop(), stage.sim
    (dating,) = stage.leader().node.store.timestamps.gate._oracle._dating.values()
    exchange = dating._take

    def late(call, response):
        loop.call_later(0.2, exchange, call, response)
        return True

    dating._take = late
    dating.close()
    times_s = []
    while len(times_s) < 6 or sum(times_s[6:]) < 3:
        began_s = loop.time()
        await db.put(A, b"")
        times_s.append(loop.time() - began_s)
    assert times_s[0] > 0.2 and max(times_s[6:]) < 0.1
    await db.put(A, b"before")
    snapshot = await db.snapshot()  # it ends the long lease
    await (await stage.client()).put(A, b"after")
    assert await snapshot.get(A) == b"before" and not sim.loop.problems


async def long_scans(stage):
    """A range that does not fit into one answer is read again at a timestamp, and the next ones begin with one."""
    db = await stage.client()
    pairs = [(b"1-0%d" % number, bytes([number]) * (800 << 10)) for number in range(4)]
    await db.put_many(pairs)
    tap = Tap(db)
    assert await rows(db, prefix=b"1-0") == pairs and await rows(db, prefix=b"1-0", reverse=True) == pairs[::-1]
    assert tap.requests == ["read", *["read at"] * 4]


async def scan_on_an_old_route(stage):
    """A blocking thread may queue its scan late, behind one that has the route from after a split."""
    db = await stage.client()
    await db.put_many({A: b"", Z: b""})
    await stage.cleaned_up(db)
    backend, deadline = db.backend, db.backend.deadlines.deadline(None)
    new, find = backend.sender.cache.find(A), backend.sender.cache.find
    epoch = replace(new.region.epoch, version=new.region.epoch.version - 1)
    routes = [new, replace(new, region=replace(new.region, end_key=b"", epoch=epoch))]
    backend.sender.cache.find = lambda key: routes.pop(0) if routes else find(key)
    scans = [backend.scan_newest(Scan(A, high, limit=99), deadline) for high in (A + b"0", Z + b"0")]
    assert await asyncio.gather(*scans) == [[(A, b"")], None]  # the store has cut the second one short


async def huge_numbers(stage):
    """A limit or a timeout that does not fit into its field means that there is none."""
    db = await stage.client()
    await db.put(A, b"x")
    for end in (A + b"0", None):
        assert await rows(db, A, end, limit=10**30) == await rows(db, A, end)
    sender, command = db.backend.sender, pack_scan(A, A + b"0", 2**64 - 1)  # as an earlier client sends it
    _, packed = await sender.read(None, sender.cache.find(A), command, read_ts=0, deadline=sender.deadlines.deadline(1))
    assert unpack_results(packed) == [([(A, b"x")], False)]
    for timeout_s in (1e9, math.inf):
        assert await db.get(A, read="follower", timeout_s=timeout_s) == b"x"


async def expect_behind_a_slow_coordinator(stage):
    db = await stage.client()
    db.backend.unique_versions = False  # A plain count needs a new timestamp.
    await db.put(A, b"")
    timestamp = db.backend.oracle.timestamp

    async def late(*arguments):
        await asyncio.sleep(0.5)
        return await timestamp(*arguments)

    db.backend.oracle.timestamp = late
    await db.put(A, b"", expect=1, ttl_ms=1000)
    db.backend.oracle.timestamp = timestamp
    assert 900 < await db.ttl(A) <= 1010


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script",
    [
        reads,
        commits,
        riding,
        the_same_keys_again,
        followers_and_readers,
        a_key_taken_during_a_wait,
        own_locks,
        outcomes_stay_for_the_last_key,
        cleanup_follows_a_split,
        lazy_reads,
        later_locks,
        lost_answers,
        pushing,
        readers_keep_pushing,
        one_counter,
        nested_runs,
        recreated_family,
        same_keys,
        round_trips,
        a_distant_coordinator,
        long_scans,
        scan_on_an_old_route,
        huge_numbers,
        expect_behind_a_slow_coordinator,
    ],
)
def test_on_a_cluster(script):
    play(script)
