"""Each server goes on serving while one of its reads waits for the disk.

The tests hide the page cache, so that a table that has just been written or opened counts as being on the disk until a
read has touched it. They stall the thread that takes over such a read.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from random import Random
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import nokv
from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.mvcc.counting import present_version
from nokv.cluster.mvcc.requests import StepKind
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.raftstore.kv.checked_reads import CheckedReads
from nokv.cluster.raftstore.replica import reads
from nokv.gateways.etcd.core.commands import Op, arguments
from nokv.gateways.etcd.member.applier import Applier
from nokv.gateways.etcd.server import EtcdConfig, EtcdServer
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server import database
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from nokv.gateways.redis.server.sweeper import Sweeper
from nokv.pb import etcd_pb2 as pb
from nokv.server import cold_reads
from tests.support.etcd_peer import connected
from tests.support.knobs import knobs
from tests.support.waiting import async_until
from tests.unit.cluster.raftstore import node_cluster
from tests.unit.cluster.raftstore.leader import DONE, NOW, Leader, outcomes
from tests.unit.gateways.etcd import member_storage
from tests.unit.gateways.redis.wire import Wire

LARGE = Random(1).randbytes(100_000)  # it goes to a value file
cluster = node_cluster.cluster


@pytest.fixture(autouse=True)
def hidden_page_cache():
    with knobs({"_ext.sst.residency.ASKS_PAGE_CACHE": 0}):
        yield


class SlowDisk:
    def __init__(self):
        self.reads, self.armed, self.waiting, self.answered = 0, False, Event(), Event()

    def read(self, work):
        self.reads += 1
        if self.armed:
            self.armed = False
            self.waiting.set()
            assert self.answered.wait(60)
        return work()

    async def stall(self, slow, meanwhile):
        """Return the result of `slow`, whose first read from the disk waits until `meanwhile` has finished."""
        self.waiting.clear(), self.answered.clear()
        self.armed, task = True, asyncio.ensure_future(slow)
        try:
            await async_until(lambda: self.waiting.is_set() or task.done())
            await meanwhile()
            assert not task.done(), "the event loop has made the read itself"
        finally:
            self.answered.set()
        return await task


@pytest.fixture
def disk(monkeypatch):
    class Threads(ThreadPoolExecutor):
        def submit(self, work):
            return super().submit(slow.read, work)

    slow = SlowDisk()
    monkeypatch.setattr(cold_reads, "ThreadPoolExecutor", Threads)
    return slow


def rewrite(db):
    db.flush()
    db.compact()


# -- a store of a cluster ---------------------------------------------------------------------------------------------
async def test_a_store_serves_and_leads_while_a_read_waits(cluster, disk):
    node_cluster.seed(cluster.directory / "store-1", node_cluster.PLAIN)
    first = await cluster.start(1)
    await cluster.leads(1)
    await cluster.start(2)
    await cluster.expand(2, 201)
    client, peer = cluster.clients[1], first.store.router.hosted(1)
    await client.put(1, {b"small": b"v", b"large": LARGE})
    term = peer.raw.state.term

    async def meanwhile():
        assert not (await client.put(1, {b"hot": b"new"})).HasField("error")  # this needs the follower
        assert await client.get(1, [b"hot", b"key-01999"]) == [b"new", b"value-1999"]

    rewrite(first.db)
    assert await disk.stall(client.get(1, [b"small", b"large", b"key-00007"]), meanwhile) == [b"v", LARGE, b"value-7"]
    assert peer.serves_own_term and peer.raw.state.term == term


async def test_a_store_leads_while_the_last_entry_of_a_batch_waits(cluster, disk):
    node_cluster.seed(cluster.directory / "store-1", node_cluster.PLAIN)
    first = await cluster.start(1)
    await cluster.leads(1)
    client, peer = cluster.clients[1], first.store.router.hosted(1)
    peer.applier.counts_versions = True
    await client.put(1, {b"k": b"1"})
    rewrite(first.db)
    before, value = peer.applied.index, LARGE * 50

    async def meanwhile():
        assert peer.raw.state.log.committed > before + 1 and (await client.status()).applied_index == before

    assert not (await disk.stall(client.put(1, {b"k": value}), meanwhile)).HasField("error")
    assert peer.applier.reader.get(b"k") == value and present_version(peer.applier.view, b"k", 0) == 2


async def test_a_store_serves_and_leads_while_an_entry_waits(cluster, disk):
    node_cluster.seed(cluster.directory / "store-1", node_cluster.PLAIN)
    first = await cluster.start(1)
    await cluster.leads(1)
    client, peer = cluster.clients[1], first.store.router.hosted(1)
    peer.applier.counts_versions = True  # each write now reads the version of its key
    await client.put(1, {b"k": b"1"})
    rewrite(first.db)
    term, later = peer.raw.state.term, []

    async def meanwhile():
        later.append(asyncio.ensure_future(client.put(1, {b"k": b"3"})))
        await async_until(lambda: peer.raw.state.log.committed == peer.applied.index + 2)
        assert peer.raw.state.log.applied == peer.applied.index == (await client.status()).applied_index

    assert not (await disk.stall(client.put(1, {b"k": b"2"}), meanwhile)).HasField("error")
    await later[0]
    assert await client.get(1, [b"k"]) == [b"3"] and present_version(peer.applier.view, b"k", 0) == 3
    assert peer.serves_own_term and peer.raw.state.term == term


@pytest.fixture
def leader(tmp_path):
    with nokv.open(tmp_path) as db:
        leader = Leader(db)
        leader.put(b"a", b"b")
        leader.settle()
        rewrite(db)
        yield leader


def finish_load(leader):
    ((read, retry),) = leader.loads
    read()
    retry()
    leader.settle()
    assert len(leader.loads) == 1 and not leader.db._snapshot_sequences()


@pytest.mark.parametrize("then", ["nothing", "deadline", "removed", "split"])
def test_a_scan_of_a_region_is_answered_after_its_load(leader, then):
    scan = leader.scan(b"a", b"z")
    leader.settle()
    assert scan.reply.outcome is None and leader.queue.outstanding == 1
    if then == "deadline":
        leader.expire(scan.deadline_ns)
    elif then == "removed":
        leader.queue.close("removed")
    elif then == "split":
        scan.range_version += 1
    finish_load(leader)
    if then == "nothing":
        assert scan.reply.outcome[0][0] == [(b"a", b"v"), (b"b", b"v")]
    else:
        errors = {"deadline": "DeadlineExceeded", "removed": "RegionNotFound", "split": "EpochNotMatch"}
        assert scan.reply.outcome is getattr(nokv.errors, errors[then])
    assert leader.queue.outstanding == 0


@pytest.mark.parametrize(("full", "scans"), [(False, 1), (True, 2)])
def test_a_cold_scan_is_repeated_only_for_a_client_that_has_fallen_behind(leader, monkeypatch, full, scans):
    scan, held = leader.scan(b"a", b"z"), []
    scan.stream = SimpleNamespace(full=False, resumes_scans=True, hold=lambda _request, resume: held.append(resume))
    leader.settle()
    run_scan = Mock(wraps=reads.run_scan)
    monkeypatch.setattr(reads, "run_scan", run_scan)
    scan.stream.full = full
    finish_load(leader)
    if full:
        assert scan.reply.outcome is None
        held.pop()()
    assert scan.reply.outcome[0][0] == [(b"a", b"v"), (b"b", b"v")]
    assert run_scan.call_count == scans and leader.queue.outstanding == 0


def test_a_get_beside_the_leadership_check_leaves_the_disk_to_the_queue(leader):
    checked = CheckedReads(leader, leader, leader, SimpleNamespace(commits={}))
    peer = SimpleNamespace(applier=leader.applier, requests=leader.queue)
    assert checked.values([peer], [b"a"], 1000, may_load=False) == []
    get = leader.get(b"a")
    leader.settle()
    finish_load(leader)
    assert get.reply.outcome == checked.values([peer], [b"a"], 1000, may_load=False) == [b"v"]


def test_only_writes_of_the_same_key_wait_for_a_step_that_needs_the_disk(leader):
    step = leader.step(StepKind.COMMIT_AT_ONCE, NOW + 10, b"a", value=b"step")
    same, other = leader.put(b"a", value=b"put"), leader.put(b"b")
    leader.settle()
    assert outcomes(step, same, other) == [None, None, DONE]
    wakes = leader.wakes
    finish_load(leader)
    assert outcomes(step, same) == [Outcome.DONE, DONE] and leader.wakes > wakes
    assert leader.applier.reader.get(b"a") == b"put"


# -- etcd -------------------------------------------------------------------------------------------------------------
async def test_etcd_serves_while_a_read_waits(tmp_path, disk):
    server = EtcdServer(EtcdConfig(1, "127.0.0.1:0", str(tmp_path)))
    await server.start()
    pairs = {b"k%04d" % number: Random(number).randbytes(3000) for number in range(400)} | {b"large": LARGE}
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=value)) for key, value in pairs.items()]
    everything = pb.RangeRequest(key=b"k", range_end=b"m")
    try:
        with connected(server.address) as stub:

            async def meanwhile():
                await asyncio.to_thread(stub.Put, pb.PutRequest(key=b"hot", value=b"new"))
                assert (await asyncio.to_thread(stub.Range, pb.RangeRequest(key=b"hot"))).kvs[0].value == b"new"

            async def stalled(call):
                return {kv.key: kv.value for kv in (await disk.stall(asyncio.to_thread(call), meanwhile)).kvs}

            for at in range(0, len(puts), 100):
                await asyncio.to_thread(stub.Txn, pb.TxnRequest(success=puts[at : at + 100]))
            db = server.node.directory.db
            for request in (pb.RangeRequest(key=b"k0007"), pb.RangeRequest(key=b"k0007", serializable=True)):
                rewrite(db)
                assert await stalled(partial(stub.Range, request)) == {b"k0007": pairs[b"k0007"]}
            rewrite(db)
            txn = pb.TxnRequest(success=[pb.RequestOp(request_range=everything)])
            assert await stalled(lambda: stub.Txn(txn).responses[0].response_range) == pairs
            rewrite(db)
            await asyncio.to_thread(stub.Range, pb.RangeRequest(key=b"k", range_end=b"k0300"))
            assert await stalled(partial(stub.Range, everything)) == pairs  # its first slices are in memory
    finally:
        await server.stop()


async def test_etcd_serves_while_a_write_a_watcher_or_a_sweep_waits(tmp_path, disk, monkeypatch):
    run_beside = Applier.run_beside
    monkeypatch.setattr(Applier, "run_beside", lambda applier: disk.read(partial(run_beside, applier)))
    server = EtcdServer(EtcdConfig(1, "127.0.0.1:0", str(tmp_path)))
    await server.start()
    db, call = server.node.directory.db, asyncio.to_thread
    keys = [b"k%03d" % number for number in range(300)]
    try:
        with connected(server.address) as stub:

            async def meanwhile(*, serializable=False):
                request = pb.RangeRequest(key=b"hot", serializable=serializable)
                assert (await call(stub.Range, request)).kvs[0].value == b"new"

            async def stalled(function, *arguments, **options):
                server.node.watches.history.clear()
                rows = {row: db.get(row) for row in (b"khot", b"mcounters")}  # only the memtable is sure to be warm
                rows[row] = db.get(row := b"r" + rows[b"khot"][:12])
                rewrite(db)
                db.put_many(rows)
                return await disk.stall(call(function, *arguments), partial(meanwhile, **options))

            def watch():
                create = pb.WatchCreateRequest(key=b"k", range_end=b"l", start_revision=1, prev_kv=True)
                events, responses = [], stub.Watch(iter([pb.WatchRequest(create_request=create)]))
                while len(events) < 2 * len(keys) + 2:
                    events += next(responses).events
                responses.cancel()
                return events

            for at in range(0, len(keys), 100):
                puts = [{"request_put": {"key": key, "value": key * 500}} for key in keys[at : at + 100]]
                await call(stub.Txn, pb.TxnRequest(success=puts))
            await call(stub.Put, pb.PutRequest(key=b"hot", value=b"new"))
            await stalled(stub.Put, pb.PutRequest(key=keys[0], value=keys[0] * 500))
            operations = [
                {"request_put": {"key": b"k", "value": b"first"}},
                {"request_delete_range": {"key": keys[0], "range_end": b"l", "prev_kv": True}},
            ]
            answer = await stalled(stub.Txn, pb.TxnRequest(success=operations), serializable=True)
            assert [kv.value for kv in answer.responses[1].response_delete_range.prev_kvs] == [k * 500 for k in keys]
            assert server.node.directory.keyspace.key_count == 2
            events = await stalled(watch)
            assert [event.kv.key for event in events] == [*keys, keys[0], b"k", *keys]
            assert [event.prev_kv.value for event in events[-len(keys) :]] == [key * 500 for key in keys]
            await stalled(stub.Compact, pb.CompactionRequest(revision=answer.header.revision, physical=True))
    finally:
        await server.stop()


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(3))
def test_an_etcd_command_that_is_interrupted_at_any_read_leaves_the_same_rows(tmp_path, seed):
    random = Random(seed)

    def command():
        key, lease = b"%d" % random.randrange(150), random.randrange(2)
        many = [
            {"request_put": {"key": b"%d" % n, "lease": lease, "prev_kv": True}} for n in range(random.randrange(150))
        ]
        delete = {"request_delete_range": {"key": key, "range_end": b"9", "prev_kv": True}}
        return random.choice(
            [
                member_storage.put(key, key, lease=lease, prev_kv=True),
                member_storage.txn(*many, {"request_range": member_storage.ALL}),
                member_storage.txn({"request_put": {"key": b"!", "lease": lease}}, delete),
                (random.choice([Op.GRANT, Op.REVOKE]), arguments(1, 100)),
            ]
        )

    def get(row):
        if not cold.machine.needs_disk and random.random() < 0.01:
            misses.append(row)
            raise NotInMemory
        return cold.directory.db.get(row)

    with (
        closing(member_storage.MemberStorage(tmp_path / "a")) as warm,
        closing(member_storage.MemberStorage(tmp_path / "b")) as cold,
    ):
        cold.machine.rows.source, misses = SimpleNamespace(get=get, scan=cold.directory.db.scan), []
        for _ in range(20):
            commands = [command() for _ in range(3)]
            assert cold.apply(*commands) == warm.apply(*commands)
        assert misses and dict(cold.directory.db.scan()) == dict(warm.directory.db.scan())


# -- Redis ------------------------------------------------------------------------------------------------------------
FILL = [
    ["MSET", *(word for number in range(300) for word in (f"k{number}", str(number) * 100))],
    ["SET", "large", LARGE],
    ["HSET", "hash", *range(2000)],
    ["SADD", "set", *range(2000)],
    ["ZADD", "zset", *range(2000)],
    ["RPUSH", "list", *range(2000)],
    "XADD stream 1-1 a b",
    "SET n 5",
]
READS = [
    ["GET k7"],
    ["GET large"],
    ["MGET k1 k299 none"],
    [f"GET k{number}" for number in range(300)],
    ["HGETALL hash"],
    ["HMGET hash 2 1000"],
    ["SMEMBERS set"],
    ["ZRANK zset 1001"],
    ["ZRANGE zset 500 510 REV"],
    ["LRANGE list 0 -1"],
    ["XRANGE stream - +"],
    ["KEYS k29*"],
    ["INCR n", "DECR n"],
    ["MULTI", "INCR n", "HGET hash 2", "DECR n", "EXEC"],
    [["EVAL", "return redis.pcall('hget', 'hash', '2')", 0]],
    ["BLMOVE list list LEFT LEFT 0"],
]


@pytest.fixture
async def redis(tmp_path, disk):
    db = nokv.open(tmp_path)
    server = RedisServer(DirectoryDatabase(db), "127.0.0.1:0", Settings())
    await server.start()
    for task in server._tasks:  # the sweepers would make reads of their own
        task.cancel()
    with Wire(server.settings.port) as first, Wire(server.settings.port) as second:
        await asyncio.to_thread(first.many, *FILL)
        yield server, first, second
    await server.stop()


@pytest.mark.long(ci=True)
async def test_redis_serves_other_clients_while_a_command_waits(redis, disk):
    server, slow, other = redis

    async def meanwhile():
        assert await asyncio.to_thread(other.many, "SET hot new", "GET hot") == ["+OK", b"new"]

    for requests in READS:
        expected = await asyncio.to_thread(slow.many, *requests)
        rewrite(server.database.db)
        before = disk.reads
        assert await disk.stall(asyncio.to_thread(slow.many, *requests), meanwhile) == expected, requests
        assert disk.reads - before < 16, requests
    assert await asyncio.to_thread(slow, "GET n") == b"5"


async def test_a_redis_command_that_has_waited_sees_the_writes_that_overtook_it(redis, disk):
    server, slow, other = redis
    rewrite(server.database.db)
    assert await disk.stall(asyncio.to_thread(slow, "INCR n"), partial(asyncio.to_thread, other, "INCRBY n 10")) == 16


async def test_a_woken_client_waits_for_the_disk_beside_others_and_keeps_its_turn(redis, disk, monkeypatch):
    server, blocked, other = redis
    run = database._run_into_batch
    monkeypatch.setattr(database, "_run_into_batch", lambda job, call: disk.read(partial(run, job, call)))
    await asyncio.to_thread(other, "RPUSH target old")
    moved = asyncio.ensure_future(asyncio.to_thread(blocked, "BLMOVE queue target LEFT LEFT 0"))
    await async_until(lambda: server.waiting.queues)
    db, rival, pushed = server.database.db, [], asyncio.Event()
    others = [(row, value) for row, value in db.scan() if b"target" not in row]
    rewrite(db)
    db.put_many(others)  # only the target of the move is left on the disk
    db.delete(server.database.new_call().space.heads + b"queue")

    async def push():
        assert await asyncio.to_thread(other, "RPUSH queue job") == 1
        pushed.set()
        return await moved

    async def meanwhile():
        await pushed.wait()  # two threads that read from one connection can lose a reply
        assert await asyncio.to_thread(other, "GET n") == b"5"
        rival.append(asyncio.ensure_future(asyncio.to_thread(other, "LPOP queue")))
        await async_until(lambda: server.database._behind_long_write)

    assert await disk.stall(push(), meanwhile) == b"job" and await rival[0] == "$-1"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "requests",
    [["SET {} v EX 3600"], ["HSET {} f v", "EXPIRE {} 3600"], ["HSETEX {} EX 3600 FIELDS 1 f v"]],
    ids=["strings", "hashes", "fields"],
)
async def test_redis_expiry_stops_nobody_however_many_rows_it_misses(redis, disk, monkeypatch, requests):
    server, client, other = redis
    noise, count = Random(2), database.LOADS_MAX + 8
    for name in (f"doomed{number:03}" for number in range(count)):
        # These rows keep the doomed keys so far apart in the tables that no read from the disk brings in two of them.
        padding = [word for number in range(300) for word in (f"{name}:{number}", noise.randbytes(2000))]
        fill = [*(request.format(name) for request in requests), ["MSET", *padding], ["HSET", f"{name}:", *padding]]
        await asyncio.to_thread(client.many, *fill)
    keys = await asyncio.to_thread(client, "DBSIZE")
    # This only records the calls of the method that holds all clients back.
    monkeypatch.setattr(server.database, "_run_on_thread", alone := Mock(wraps=server.database._run_on_thread))
    rewrite(server.database.db)

    async def sweep():
        while await Sweeper(server.database).remove_expired():
            pass

    async def meanwhile():
        assert await asyncio.to_thread(other, "SET n 6") == "+OK"

    with monkeypatch.context() as later:  # Only the sweep runs two hours later, so DBSIZE shows what it has removed.
        later.setattr(database, "time", SimpleNamespace(time_ns=lambda: time.time_ns() + 7200 * 10**9))
        await disk.stall(sweep(), meanwhile)
    assert not alone.called and await asyncio.to_thread(client, "DBSIZE") == keys - count


async def test_redis_finishes_a_waiting_write_before_it_stops(redis, disk, tmp_path):
    server, slow, _ = redis
    rewrite(server.database.db)
    stopping = []

    async def begin_to_stop():
        stopping.append(asyncio.create_task(server.stop()))
        await async_until(lambda: all(client.closing for client in server.clients.values()))

    assert await disk.stall(asyncio.to_thread(slow, "INCR n"), begin_to_stop) == 6
    await stopping[0]
