"""Which keys `maxmemory` evicts, and how the gateways of a cluster keep one limit together."""

import asyncio
import re
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from random import Random

import pytest

import nokv
from bench.harness.redis_servers import Gateway
from nokv._ext.redis.replies import CommandError
from nokv._ext.redis.uses import UseTable
from nokv.cli.main import run
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server import gateway
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.connection import Connection
from nokv.gateways.redis.server.database import DirectoryDatabase, Job
from nokv.gateways.redis.server.eviction import Eviction
from nokv.gateways.redis.server.sampling import Sampler, evictable
from nokv.gateways.redis.storage.sizes import OUT_OF_MEMORY, Quota
from nokv.local.cluster import LocalCluster
from tests.counts import sampled
from tests.e2e.redis_gateway.transport import Transport
from tests.sim.control.host import VirtualLoop
from tests.support.releases import PREVIOUS, environment_of
from tests.support.waiting import async_until, until
from tests.unit.gateways.redis.commands import CountedSteps, command
from tests.unit.gateways.redis.wire import Wire, request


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


async def evict(steps, policy, count, peer_ranks=(), meanwhile=()):
    """Evict `count` keys, and return the names of the others. `meanwhile` runs after the snapshot has been taken."""

    async def sizes_of(_read, victims):
        return [1] * len(victims)

    async with steps.snapshot() as read:
        eviction = Eviction(
            database=steps,
            read=read,
            sampler=Sampler(Random(count)),
            indexes=await steps.run(partial(evictable, policy)),
            policy=policy,
            now_ms=steps.now_ms,
            sizes_of=sizes_of,
            is_wanted=lambda _call: True,
            peer_ranks=peer_ranks,
        )
        own, steps.state.uses = steps.state.uses, None  # as at another gateway
        await one_each_second(steps, "DBSIZE", *meanwhile)
        steps.state.uses = own
        for _ in range(count + 1):
            if count:
                count -= len(await eviction.remove_batch(count))
    assert count == 0
    return b"".join(await command(steps, "KEYS *")).decode()


async def test_a_key_that_was_just_written_counts_as_used(steps):
    await one_each_second(steps, "SET a 1", "SET b 1", "GET a", "GET b", "SET c 1", "SET d 1")
    assert await evict(steps, "allkeys-lru", 2) == "cd"


async def test_many_small_evictions_take_similar_shares_of_small_and_of_large_keys(steps):
    sizes, sampler = {b"a": 1, b"b": 10}, Sampler(Random(1))
    await command(steps, "MSET " + " ".join(f"{prefix}{number} 1" for prefix in "ab" for number in range(2000)))

    async def sizes_of(_read, victims):
        return [sizes[victim.entry.key[:1]] for victim in victims]

    for _ in range(12):
        async with steps.snapshot() as read:
            eviction = Eviction(
                database=steps,
                read=read,
                sampler=sampler,
                indexes=await steps.run(partial(evictable, "allkeys-random")),
                policy="allkeys-random",
                now_ms=steps.now_ms,
                sizes_of=sizes_of,
                is_wanted=lambda _call: True,
            )
            wanted = 500
            while wanted > 0:
                wanted -= sum(await sizes_of(read, await eviction.remove_batch(wanted)))
    small, large = [2000 - len(await command(steps, f"KEYS {prefix}*")) for prefix in "ab"]
    assert small < 1.4 * large


async def test_a_use_at_another_gateway_counts(steps):
    await one_each_second(steps, *(f"SET {key} 1" for key in "abcd"))
    own, steps.state.uses = steps.state.uses, (other := UseTable(17))
    await one_each_second(steps, "GET a")
    steps.state.uses = own
    assert await evict(steps, "allkeys-lru", 2, [other.ranks(steps.now_ms, False)]) == "ad"


async def test_a_key_that_has_lost_its_expiry_since_the_sample_stays(steps):
    await one_each_second(steps, "SET a 1 EX 100", "SET b 1 EX 200", "SET c 1 EX 900")
    assert await evict(steps, "volatile-ttl", 1, meanwhile=["PERSIST a"]) == "ac"


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-ttl"])
async def test_a_key_is_evicted_although_all_keys_are_busy(steps, policy):
    await command(steps, "RPUSH a 1", "RPUSH b 1", "EXPIRE a 99", "EXPIRE b 99")
    assert await evict(steps, policy, 1, meanwhile=["RPUSH a 2", "RPUSH b 2"]) in ("a", "b")


async def test_a_key_that_was_written_since_the_sample_stays_if_another_can_go(steps):
    await one_each_second(steps, *(f"SET {key} 1" for key in "abcd"))
    assert await evict(steps, "allkeys-lru", 2, meanwhile=["SET a 2"]) == "ad"


@pytest.mark.parametrize("name", sampled(["page:{0}", "page:{0:09}", "{1:08x}", "z:{2}:{1}"], 4))
async def test_samples_find_the_old_keys_among_many_busy_prefixes(steps, name):
    rng = Random(0)
    names = [name.format(number, rng.getrandbits(32), number % 7) for number in range(8000)]
    busy = [f"{letter}:{number}" for letter in "acegikmoqsuwy" for number in range(100)]
    for group in [*(names[first : first + 200] for first in range(0, len(names), 200)), busy]:
        await one_each_second(steps, f"MSET {' 1 '.join(group)} 1")
    await evict(steps, "allkeys-lru", 1500)
    assert await command(steps, f"EXISTS {' '.join(busy)}") == len(busy)
    assert await command(steps, f"EXISTS {' '.join(names[4000:])}") == 4000


@pytest.mark.parametrize("policy", sampled(["allkeys-random", "allkeys-lfu"], 2))
async def test_keys_of_one_rank_are_evicted_evenly_whatever_their_prefix(steps, policy):
    sizes = {"a": 100, "page": 4000, "session": 100}
    groups = [[f"{prefix}:{number}" for number in range(size)] for prefix, size in sizes.items()]
    await command(steps, *(f"MSET {' 1 '.join(group)} 1" for group in groups))
    await evict(steps, policy, 1500)  # a little more than three laps
    for group in groups:
        assert 0.5 < await command(steps, f"EXISTS {' '.join(group)}") / len(group) < 0.8


async def test_keys_that_expire_late_stay(steps):
    await command(steps, *(f"SET {number} 1 EX {100 + number}" for number in range(600)))
    await evict(steps, "volatile-ttl", 150)
    assert await command(steps, "EXISTS " + " ".join(map(str, range(300, 600)))) == 300


async def test_an_evicted_key_comes_back_without_its_count_of_uses(steps):
    await command(steps, "SET b 1", *["GET b"] * 100)
    assert await evict(steps, "allkeys-lfu", 1) == ""
    await command(steps, "SET a 1", "GET a", "SET b 1")
    assert await evict(steps, "allkeys-lfu", 1) == "a"


async def test_the_first_eviction_of_a_large_database_does_not_wait_for_a_whole_lap(steps, monkeypatch):
    monkeypatch.setattr("nokv.gateways.redis.server.sampling.PAGES_MAX", 1)
    await one_each_second(steps, "SET k007 1", *(f"SET k{number:03} 1" for number in range(100) if number != 7))
    steps.now_ms -= 90_000  # Young keys have the most distinct ranks.
    assert "k007" not in await evict(steps, "allkeys-lru", 1)


async def test_the_few_keys_that_expire_are_found_in_any_database(steps):
    await command(steps, *(f"SET {number} 1" for number in range(3000)), "SET a 1 EX 99")
    for db in (2, 3, 9, 15):
        await command(steps, f"SELECT {db}", "SET b 1 EX 99")
    await evict(steps, "volatile-lru", 5)
    assert [await command(steps, f"SELECT {db}", "DBSIZE") for db in range(16)] == [3000] + [0] * 15


async def test_a_delete_lets_only_its_own_script_add_data_at_the_limit(steps):
    await command(steps, "MSET a 1 b 1")
    steps.state.refusal = OUT_OF_MEMORY
    assert await command(steps, "EVAL redis.call('del','a')return(redis.call('incr','c')) 0") == 1
    with pytest.raises(CommandError, match="OOM"):
        await command(steps, "DEL b", "SET d 1")  # one step, like a round on a cluster


async def test_a_small_delete_ends_the_refusals_although_the_measurement_was_late(tmp_path):
    database = DirectoryDatabase(nokv.open(tmp_path))
    server, wire, rng = gateway.Gateway(database, Settings(disk_bytes_max=500_000)), Transport(), Random(0)
    (client := Connection(server)).connection_made(wire)

    async def last_reply(*requests):
        wire.lines.clear()
        client.data_received(b"".join(requests))
        await async_until(lambda: len(wire.lines) == len(requests))
        return wire.lines[-1]

    async def reclaim_late():
        await async_until(lambda: server.space.used_bytes() > 500_000)
        while await server.space.reclaim():
            pass

    reclaiming = asyncio.create_task(reclaim_late())
    assert "OOM" in await last_reply(*(request("SET", number, rng.randbytes(1000)) for number in range(600)))
    assert await last_reply(request("DEL", *range(10))) == ":10"  # 2 % of the limit
    await async_until(lambda: database.state.refusal is None)
    reclaiming.cancel()
    server.space.close()
    await database.close()


def test_above_the_limit_writers_go_on_at_a_falling_rate(tmp_path):
    async def scenario():
        server = gateway.Gateway(DirectoryDatabase(db), Settings(disk_bytes_max=limit, eviction_policy="allkeys-lru"))
        wires = [Transport(), Transport()]
        for prefix, wire in enumerate(wires):
            (client := Connection(server)).connection_made(wire)
            client.data_received(b"".join(request("SET", f"{prefix}:{number}", bytes(1000)) for number in range(900)))
        sizes = []
        for _ in range(4):  # Nothing reclaims space meanwhile.
            await asyncio.sleep(0.3)
            sizes.append(server.space.used_bytes())
        growth = [after - before for before, after in pairwise(sizes)]
        assert limit < sizes[0] < sizes[-1] < 1.2 * limit and growth[0] > growth[1] > growth[2] > 0
        assert all(wire.lines for wire in wires)
        server.configure(Settings())
        await asyncio.sleep(0.01)
        assert [wire.lines for wire in wires] == [["+OK"] * 900] * 2

    limit = 1_000_000
    with nokv.open(tmp_path) as db:
        VirtualLoop().run(scenario(), 60)


async def test_readers_go_on_while_writers_wait_for_a_flush(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.gateways.redis.server.space.STALL_WAIT_S", 3600)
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
    monkeypatch.undo()  # The writer may have to wait for the next flush, too.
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
    # The only thread is kept busy. On Python 3.14, a call that it finishes at once would not suspend its task.
    thread_is_free, executor = threading.Event(), ThreadPoolExecutor(1)
    executor.submit(thread_is_free.wait)
    asyncio.get_running_loop().set_default_executor(executor)
    answer = asyncio.create_task(server._answer_peer([b"uses", b"1", b"allkeys-lru"]))
    await asyncio.sleep(0)
    has_waited = not answer.done()
    thread_is_free.set()
    assert has_waited and zlib.decompress(await answer) == bytes(1 << 16)


def test_a_cluster_slows_its_writers_down_while_cleaning_lags():
    async def scenario():
        async def commit(_worker, jobs):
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


def test_writes_wait_only_so_long_for_an_eviction_that_does_not_finish():
    async def scenario():
        database, jobs = ClusterDatabase(None), []
        database.submit = jobs.append
        server = gateway.Gateway(database, Settings())
        client, wire = Connection(server), Transport()
        client.connection_made(wire)

        for _ in range(2):  # the second time, writes wait again
            database.grown_bytes = 2000
            server.quota._observe(Quota(1000), 0)
            client.data_received(b"SET a 1\r\nSET b 1\r\nMULTI\r\nSET c 1\r\nEXEC\r\nPING\r\n")
            await asyncio.sleep(14)
            assert not wire.lines
            await asyncio.sleep(2)
            codes = [line.split()[0] for line in wire.lines]
            assert codes == ["-TRYAGAIN", "-TRYAGAIN", "+OK", "+QUEUED", "-EXECABORT", "+PONG"]
            assert "maxmemory" in wire.lines[0] and not jobs
            database.grown_bytes = 0
            database.on_growth()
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


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_the_size_is_right_beside_the_previous_release_and_after_an_import(cluster, tmp_path, capsys):
    def write(wire, numbers):
        assert set(wire.many(*(["SET", f"{number:04}", bytes(964)] for number in numbers))) == {"+OK"}  # 1000 bytes

    def has_size(wire, keys):
        until(lambda: info(wire, "used_memory") == 1000 * keys)

    previous = partial(Gateway, "--dir", cluster, python=(str(environment_of(PREVIOUS) / "bin/python"), "-I"))
    with Gateway("--dir", cluster, "--maxmemory", "10mb") as ours, Wire(ours.port) as new:
        write(new, range(100))
        has_size(new, 100)
        with previous() as theirs, Wire(theirs.port) as old:
            has_size(old, 100)
            write(old, range(100, 130))
            write(new, range(130, 150))
            has_size(new, 150)
            assert ours.stop() == 0
            old("DEL", *(f"{number:04}" for number in range(60)))
            assert theirs.stop() == 0
    with Gateway("--dir", cluster) as ours, Wire(ours.port) as new:
        has_size(new, 90)

        assert run(["redis", "export", dump := str(tmp_path / "dump.rdb"), "--dir", str(cluster)]) == 0
        new.many("FLUSHALL", "CONFIG SET maxmemory 45000")
        assert run(["redis", "import", dump, "--dir", str(cluster)]) == 0
        assert "200% of the cluster's maxmemory" in capsys.readouterr().err
        has_size(new, 90)
