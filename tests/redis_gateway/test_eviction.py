"""Which keys `maxmemory` evicts, and how the gateways of a cluster keep one limit together."""

from __future__ import annotations

import asyncio
import re
import threading
import zlib
from types import SimpleNamespace

import pytest

import nokv
from bench.redis_servers import Gateway
from nokv._ext.redis.keyspace import UseTable
from nokv._ext.redis.replies import CommandError
from nokv.cli.main import run
from nokv.local.cluster import LocalCluster
from nokv.redis.core.settings import Settings
from nokv.redis.server import gateway
from nokv.redis.server.cluster import ClusterDatabase
from nokv.redis.server.connection import Connection
from nokv.redis.server.database import DirectoryDatabase, Job
from nokv.redis.server.eviction import Eviction
from nokv.redis.server.space import CHECKS_PER_LIMIT, EVICTING_ROOM_SHARE_MIN
from nokv.redis.storage.sizes import OUT_OF_MEMORY, Quota
from tests.redis_gateway.test_rows import CountedSteps, command
from tests.redis_gateway.wire import Wire, request
from tests.sim.control.host import VirtualLoop
from tests.support.waiting import async_until, until


@pytest.fixture
def steps(tmp_path):
    with nokv.open(tmp_path) as db:
        database = CountedSteps(db)
        database.state.uses = UseTable(16)
        yield database


async def one_each_second(steps, *lines):
    for line in lines:
        steps.now_ms += 1000
        await command(steps, line)


async def evict(steps, policy, share, peer_ranks=(), meanwhile=()):
    async with steps.snapshot() as read:
        eviction = Eviction(steps, read, policy, steps.now_ms, peer_ranks)
        await eviction.count()
        await one_each_second(steps, *meanwhile)
        await eviction.evict(share, lambda _call: True)
    return b"".join(await command(steps, "KEYS *")).decode()


async def test_a_key_that_was_just_written_counts_as_used(steps):
    await one_each_second(steps, "SET a 1", "SET b 1", "GET a", "GET b", "SET c 1", "SET d 1")
    assert await evict(steps, "allkeys-lru", 0.5) == "cd"


async def test_a_use_at_another_gateway_counts(steps):
    await one_each_second(steps, *(f"SET {key} 1" for key in "abcd"))
    own, steps.state.uses = steps.state.uses, (other := UseTable(17))
    await one_each_second(steps, "GET a")
    steps.state.uses = own
    assert await evict(steps, "allkeys-lru", 0.5, [other.ranks(steps.now_ms, False)]) == "ad"


async def test_a_key_that_was_written_after_the_count_stays(steps):
    await one_each_second(steps, "SET a 1 EX 100", "SET b 1 EX 200", "SET c 1 EX 900")
    assert await evict(steps, "volatile-ttl", 0.6, meanwhile=["PERSIST a"]) == "ac"


async def test_one_key_that_holds_all_data_can_be_evicted(steps):
    await command(steps, "RPUSH l " + "element " * 100)
    assert await evict(steps, "allkeys-random", 0.2) == ""


async def test_a_delete_lets_only_its_own_script_add_data_at_the_limit(steps):
    await command(steps, "MSET a 1 b 1")
    steps.state.refusal = OUT_OF_MEMORY
    assert await command(steps, "EVAL redis.call('del','a')return(redis.call('incr','c')) 0") == 1
    with pytest.raises(CommandError, match="OOM"):
        await command(steps, "DEL b", "SET d 1")  # one step, like a round on a cluster


async def test_writers_go_on_at_a_limited_rate_while_space_is_reclaimed(tmp_path, monkeypatch):
    clock, compacting, finish = SimpleNamespace(now_s=0.0), asyncio.Event(), asyncio.Event()

    async def compact():
        compacting.set()
        await finish.wait()
        return 0

    database = DirectoryDatabase(nokv.open(tmp_path))
    server = gateway.Gateway(database, Settings(disk_bytes_max=10_000_000, eviction_policy="allkeys-lru"))
    monkeypatch.setattr(server.space, "_compact", compact)
    monkeypatch.setattr("nokv.redis.server.space.PACED_BYTES_PER_S_MIN", 0)
    monkeypatch.setattr("nokv.redis.server.space._Round.progress", lambda _: clock.now_s)
    await command(database, *(f"SET old{number} {'x' * 10_000}" for number in range(900)))
    reclaiming = asyncio.create_task(server.space.reclaim())
    await compacting.wait()
    wires = [Transport(), Transport()]
    for wire in wires:
        (client := Connection(server)).connection_made(wire)
        client.data_received(b"".join(b"SET %d %b\r\n" % (number, b"x" * 1000) for number in range(2500)))
    room = 10_000_000 * EVICTING_ROOM_SHARE_MIN // 1100
    for clock.now_s, share in ((0.25, 0.25), (0.5, 0.5), (0.75, 0.75), (1, 1), (2.72, 2)):
        await async_until(
            lambda share=share: database.state.throttled and sum(len(one.lines) for one in wires) > room * share * 0.8
        )
        assert sum(len(wire.lines) for wire in wires) < room * share + 100
        overshoot = server.space._round.written_bytes - server.space._round.room_bytes * share
        assert overshoot < 10_000_000 // CHECKS_PER_LIMIT + 8000  # one allowance, and a few commands
    assert all(wire.lines for wire in wires)
    reclaiming.cancel()
    await asyncio.wait([reclaiming])
    server.configure(Settings())
    await async_until(lambda: sum(len(wire.lines) for wire in wires) == 5000)
    await database.close()


async def test_writers_are_refused_when_too_little_of_their_data_can_be_evicted(tmp_path, monkeypatch):
    async def compact():
        """Every round finds one more key that it can evict, and much more that it cannot."""
        rounds.append(len(rounds))
        assert len(rounds) < 4
        await command(database, f"SET v{rounds[-1]} 1 EX 100", f"SET p{rounds[-1]} {'x' * 200_000}")
        return 200_000 * len(rounds)

    database, rounds = DirectoryDatabase(nokv.open(tmp_path)), []
    server = gateway.Gateway(database, Settings(disk_bytes_max=100_000, eviction_policy="volatile-ttl"))
    monkeypatch.setattr(server.space, "_compact", compact)
    await command(database, f"SET large {'x' * 200_000}")
    await server.space.reclaim()
    assert database.state.refusal == OUT_OF_MEMORY
    await database.close()


@pytest.mark.parametrize(("written", "left"), [(0, 75), (10_000, 65), (90_000, 60)])
async def test_a_round_also_evicts_what_is_likely_to_be_written_during_it(tmp_path, monkeypatch, written, left):
    async def compact():
        server.space._round.written_bytes = written
        return 1000 * await command(database, "DBSIZE")

    database = DirectoryDatabase(nokv.open(tmp_path))
    server = gateway.Gateway(database, Settings(disk_bytes_max=100_000, eviction_policy="allkeys-random"))
    monkeypatch.setattr(server.space, "_compact", compact)
    await command(database, *(f"SET {number} {'x' * 1000}" for number in range(100, 200)))
    await server.space.reclaim()
    assert abs(await command(database, "DBSIZE") - left) <= 1
    await database.close()


async def test_readers_go_on_while_writers_wait_for_a_flush(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.redis.server.space.STALL_WAIT_S", 3600)
    database = DirectoryDatabase(db := nokv.open(tmp_path, write_buffer_bytes=16 << 20))
    server, writer, reader = gateway.Gateway(database, Settings()), Transport(), Transport()
    flusher, disk_is_free = db._background.flusher, threading.Event()
    flusher.executor.submit(disk_is_free.wait)
    monkeypatch.setattr(db._background.writer, "_wait_for_flush", lambda _store: disk_is_free.set())
    try:
        (client := Connection(server)).connection_made(writer)
        client.data_received(b"".join(request("SET", number, bytes(30_000)) for number in range(1400)))
        await async_until(lambda: server.throttled_clients or disk_is_free.is_set())
        (client := Connection(server)).connection_made(reader)
        client.data_received(b"STRLEN 0\r\n")
        await async_until(lambda: reader.lines == [":30000"])
        assert not disk_is_free.is_set() and len(writer.lines) < 1400
    finally:
        disk_is_free.set()
    await asyncio.to_thread(flusher.executor.drain)
    server.space._admit_a_few()
    await async_until(lambda: writer.lines == ["+OK"] * 1400)
    server.space.close()
    await database.close()


async def test_each_waiting_client_runs_one_command_whenever_there_is_room_for_any(tmp_path):
    database = DirectoryDatabase(nokv.open(tmp_path))
    server, wires = gateway.Gateway(database, Settings()), [Transport() for _ in range(3)]
    server.space, database.state.throttled = None, True  # as if the first command used up the room each time
    for wire in wires:
        (client := Connection(server)).connection_made(wire)
        client.data_received(b"SET k v\r\n" * 99)
    await async_until(lambda: len(server.throttled_clients) == 3)
    firsts = []
    for count in range(3 * gateway.RESUMPTIONS_PER_TURN):
        assert [len(wire.lines) for wire in wires] == [count] * 3
        firsts.append(server.throttled_clients[0].id)
        server._resume_throttled()
        await asyncio.sleep(0)
    assert firsts == [number for number in (1, 2, 3) for _ in range(gateway.RESUMPTIONS_PER_TURN)]
    await database.close()


async def test_the_uses_for_another_gateway_are_ranked_on_a_thread():
    server = gateway.Gateway(ClusterDatabase(None), Settings())
    server.state.uses = UseTable(16)
    answer = asyncio.create_task(server._answer_peer([b"uses", b"1", b"allkeys-lru"]))
    await asyncio.sleep(0)
    assert not answer.done() and zlib.decompress(await answer) == bytes(1 << 16)


def test_a_cluster_slows_its_writers_down_while_cleaning_lags():
    async def scenario():
        async def commit(_lane, jobs):
            rounds.append(len(jobs))
            raise ValueError

        database, rounds = ClusterDatabase(None), []
        database._commit, database.cleaning_lags = commit, True
        for _ in range(200):
            database.submit(Job(None, 0, True, (), lambda *_: None))
        for expected in ([], [32], [32, 32]):
            await asyncio.sleep(0.01)
            assert rounds == expected
            await database.drop_all([], [])
        database.cleaning_lags = False
        await asyncio.sleep(0.01)
        assert rounds == [32, 32, 32, 104]

    VirtualLoop().run(scenario(), 60)


class Transport(asyncio.Transport):
    def __init__(self):
        super().__init__({"socket": SimpleNamespace(setsockopt=lambda *_: None)})
        self.lines = []

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        pass

    resume_reading = pause_reading

    def is_closing(self):
        return False

    def write(self, data):
        self.lines += data.decode().splitlines()


def test_writes_wait_only_so_long_for_a_cycle_that_does_not_finish():
    async def scenario():
        database, jobs = ClusterDatabase(None), []
        database.submit = jobs.append
        server = gateway.Gateway(database, Settings())
        client, wire = Connection(server), Transport()
        client.connection_made(wire)

        for _ in range(2):  # the second time, writes wait again
            server.quota._observe(Quota(1000, live_bytes=2000), 0)
            client.data_received(b"SET a 1\r\nSET b 1\r\nMULTI\r\nSET c 1\r\nEXEC\r\nPING\r\n")
            await asyncio.sleep(14)
            assert not wire.lines
            await asyncio.sleep(2)
            codes = [line.split()[0] for line in wire.lines]
            assert codes == ["-TRYAGAIN", "-TRYAGAIN", "+OK", "+QUEUED", "-EXECABORT", "+PONG"]
            assert "maxmemory" in wire.lines[0] and not jobs
            server.quota._observe(Quota(1000), 0)
            wire.lines.clear()
        client.data_received(b"SET a 1\r\n")
        await asyncio.sleep(1)
        assert len(jobs) == 1

    VirtualLoop().run(scenario(), 60)


@pytest.fixture
def cluster(tmp_path):
    small = "--meta-roots", "1", "--stores", "1", "--replicas", "1"
    assert run(["cluster", "up", "--dir", str(tmp_path / "c"), *small, "--detach"]) == 0
    yield tmp_path / "c"
    LocalCluster.load(tmp_path / "c").stop_all()


def info(wire, name):
    return int(re.search(rb"\b%b:(\d+)" % name.encode(), wire("INFO"))[1])


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_two_gateways_keep_one_limit(cluster):
    limit, value = 400_000, bytes(2000)
    options = "--maxmemory", limit, "--maxmemory-policy", "allkeys-lfu"
    with Gateway("--dir", cluster, *options) as first, Gateway("--dir", cluster) as second:
        with Wire(first.port) as one, Wire(second.port) as other:
            assert other("CONFIG GET maxmemory") == [b"maxmemory", b"%d" % limit]
            one("SET hot 1")
            for turn in range(60):
                assert other.many(*["GET hot"] * 100) == [b"1"] * 100
                strings = (["SET", f"s{turn}-{number}", value] for number in range(5))
                assert one.many(*strings) == ["+OK"] * 5
                assert other.many(*(["HSET", f"h{turn}-{number}", "f", value] for number in range(5))) == [1] * 5
            until(lambda: 601 - one("DBSIZE") == info(one, "evicted_keys") + info(other, "evicted_keys"))
            until(lambda: info(one, "used_memory") <= limit and one("DBSIZE") <= limit // len(value))
            assert one("DBSIZE") > limit // len(value) // 3

            assert other("CONFIG SET maxmemory 100000 maxmemory-policy noeviction") == "+OK"
            until(lambda: one("SET more 1").startswith("-OOM"))
            assert [str(reply)[:4] for reply in other.many("DEL hot", "SET more 1")] == ["1", "-OOM"]
            one("DEL", *one("KEYS *"))
            until(lambda: other("SET more 1") == "+OK")


async def test_a_round_that_begins_above_the_limit_lets_the_waiting_writers_go_on(tmp_path, monkeypatch):
    database = DirectoryDatabase(nokv.open(tmp_path))
    server = gateway.Gateway(database, Settings(disk_bytes_max=100_000, eviction_policy="allkeys-lru"))
    monkeypatch.setattr(server.space, "_compact", asyncio.Event().wait)
    await command(database, f"SET large {'x' * 200_000}")
    (client := Connection(server)).connection_made(wire := Transport())
    client.data_received(b"SET k v\r\n")
    await async_until(lambda: server.throttled_clients)
    reclaiming = asyncio.create_task(server.space.reclaim())
    await async_until(lambda: wire.lines == ["+OK"])
    reclaiming.cancel()
    await asyncio.wait([reclaiming])
    await database.close()
