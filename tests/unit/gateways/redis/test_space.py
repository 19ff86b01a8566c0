"""Seeded mixes of keys under `maxmemory`, in virtual time: space follows the data, and an eviction removes about what
it must. A directory stands in for the cluster, as in test_rounds.py."""

import asyncio
import contextlib
import json
from random import Random

import pytest

import nokv
from nokv._ext.redis.dispatch import find_command
from nokv._ext.redis.unit import UnitOfWork
from nokv.engine.tree.live_size import LiveSize
from nokv.gateways.redis.core.relay import Relay
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.eviction import EVICT_TO, RECLAIM_FROM
from nokv.gateways.redis.server.gateway import Gateway
from nokv.gateways.redis.server.sweeper import Sweeper
from nokv.gateways.redis.storage import layout, sizes
from tests.counts import sampled
from tests.support.knobs import knobs
from tests.unit.gateways.redis import differential
from tests.unit.gateways.redis.client import Client
from tests.unit.gateways.redis.commands import CountedSteps, command

LIMIT = 1_000_000
POLICIES = [f"{keys}-{order}" for keys in ("allkeys", "volatile") for order in ("lru", "lfu", "random")]
POLICIES.append("volatile-ttl")
KINDS = ["SET", "HSET", "SADD", "ZADD", "RPUSH", "XADD"]
KEY_BYTES_MAX = LIMIT // 16
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long(ci=seed < 7)) for seed in range(1, 100))]


class Mix:
    """Draws commands. The keys of one phase are alike, and those of the next phase may be very different."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.count = 0
        self.next_phase()

    def next_phase(self):
        self.kind = self.random.choice(KINDS)
        self.value_bytes = self.random.choice([300, 2000, 40_000])
        self.random_share = self.random.choice([1, 1, 0.5, 0.1])
        self.pause_ms = self.random.choice([0, 10, 1000])

    def value(self, size):
        return self.random.randbytes(int(size * self.random_share)).ljust(size, b"x")

    def new_key(self):
        """Return the commands that write a key, and the size of its values. Its first member may be far the largest."""
        self.count += 1
        key = b"%d" % self.random.getrandbits(40)
        values = [self.value(self.value_bytes)]
        if self.kind != "SET":
            values += [self.value(20) for _ in range(self.random.choice([0, 3, 3, 200]))]
        if self.kind == "XADD":
            commands = [[b"XADD", key, b"*", b"f", value] for value in values]
        elif self.kind in ("HSET", "ZADD"):
            pairs = [word for number, value in enumerate(values) for word in (b"%d" % number, value)]
            commands = [[self.kind.encode(), key, *pairs]]
        else:
            commands = [[self.kind.encode(), key, *values]]
        chance = self.random.random()
        if chance < 0.05:
            commands.append([b"DEL", key])
        else:
            commands.append([b"EXPIRE", key, b"1" if chance < 0.1 else b"%d" % (10**6 + self.count)])
        return commands, sum(map(len, values))


async def run_all(database, commands):
    def run(call):
        call.client = "a client"  # Only the writes of clients count.
        return [call.run(*words) for words in commands]

    await database.run(run)


# -- a directory ------------------------------------------------------------------------------------------------------
class Directory:
    """A gateway that reclaims space between the writes, whenever that is due."""

    def __init__(self, db, policy, limit=LIMIT):
        self.database = CountedSteps(db)
        self.state = self.database.state
        self.state.random.seed(0)
        self.space = Gateway(self.database, Settings(disk_bytes_max=limit, eviction_policy=policy, slow_us=-1)).space

    async def write(self, *commands):
        await run_all(self.database, commands)
        while self.space._reclaim_due.is_set():
            await self.space.reclaim()

    async def set_all(self, prefix, values):
        commands = [[b"SET", b"%b%d" % (prefix, number), value] for number, value in enumerate(values)]
        for first in range(0, len(commands), 20):
            self.database.now_ms += 1000
            await self.write(*commands[first : first + 20])

    async def compacted_bytes(self):
        await self.space._empty_trash()
        self.database.db.compact()
        return self.database.db.table_bytes()


@pytest.fixture
def db(memory_path):
    with nokv.open(memory_path / "data") as opened:
        yield opened


def random_values(count, size=1000, seed=0):
    rng = Random(seed)
    return [rng.randbytes(size) for _ in range(count)]


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_directory_evicts_about_what_it_must(db, seed):
    mix, directory = Mix(seed), Directory(db, POLICIES[seed % len(POLICIES)])
    evictions = 0
    while evictions < 3:
        if mix.random.random() < mix.value_bytes / (LIMIT / 2):
            mix.next_phase()
        directory.database.now_ms += mix.pause_ms
        evicted = directory.state.evicted_keys
        await directory.write(*mix.new_key()[0])
        evictions += directory.state.evicted_keys > evicted
        assert directory.space.used_bytes() <= LIMIT
    # The dictionaries of such small tables change their size by up to a quarter between compactions.
    assert 0.6 * LIMIT <= await directory.compacted_bytes() <= LIMIT

    await command(directory.database, "FLUSHALL")
    assert await directory.compacted_bytes() < LIMIT / 100


@pytest.mark.parametrize("policy", ["allkeys-lru", "noeviction"])
async def test_what_only_a_snapshot_keeps_does_not_count(db, policy):
    directory = Directory(db, policy)
    await directory.set_all(b"old", random_values(750))
    with db.snapshot():
        if policy == "noeviction":
            await directory.write([b"FLUSHALL"])
        await directory.set_all(b"new", random_values(750, seed=1))
        db.flush()
        assert db.table_bytes() > LIMIT >= directory.space.used_bytes()
    assert 750 <= await command(directory.database, "DBSIZE") < 1000


@pytest.mark.parametrize("policy", sampled(["noeviction", "allkeys-lru"], 2))
async def test_data_fits_if_it_does_so_after_a_compaction(db, memory_path, policy):
    share = 0.95 if policy == "noeviction" else 0.85  # Release 0.5.0 keeps this much at most.
    rng = Random(0)
    carts = ([{"article": rng.randrange(99), "currency": "EUR"} for _ in range(20)] for _ in range(2500))
    values = [json.dumps(cart).encode() for cart in carts]
    with nokv.open(memory_path / "unlimited") as other:
        await (unlimited := Directory(other, policy, limit=0)).set_all(b"cart", values)
        limit = int(await unlimited.compacted_bytes() / share)
    assert limit < sum(map(len, values)) / 3
    directory = Directory(db, policy, limit)
    await directory.set_all(b"cart", values)
    assert not directory.state.evicted_keys and not directory.state.refusal


@pytest.mark.long(ci=True)
async def test_keys_that_compress_well_do_not_make_an_eviction_take_all_others(db):
    directory = Directory(db, "allkeys-lru")
    await directory.set_all(b"old", random_values(700))
    await directory.set_all(b"zeros", [bytes(100_000)] * 40)
    await directory.set_all(b"same", random_values(1, 2000) * 150)  # A table may store this value only once.
    await directory.set_all(b"new", random_values(300, seed=1))
    assert directory.state.evicted_keys and 0.6 * LIMIT < await directory.compacted_bytes() < LIMIT


@pytest.mark.parametrize("size", sampled([100_000, 8_100_000], 2))
async def test_an_evicted_member_counts_wherever_it_is_stored(db, size):
    directory = Directory(db, "allkeys-lru", limit=size * 5 // 2)
    for number, value in enumerate(random_values(3, size)):
        directory.database.now_ms += 1000
        await directory.write([b"RPUSH", b"%d" % number, value])
    assert await command(directory.database, "KEYS *") == [b"1", b"2"]


def test_the_live_size_goes_by_stored_bytes_and_leaves_deletes_out(db):
    def live_bytes():
        return sum(share.size for share in live_size.measure(db, db._versions))

    live_size = LiveSize(500)
    for number, value in enumerate(random_values(300)):
        db.put_many({b"%d random" % number: value, b"%d zeros" % number: bytes(10_000)})
    db.flush()
    assert live_bytes() == pytest.approx(stored_bytes := db.table_bytes())
    for key in [*(b"%d random" % number for number in range(300)), *random_values(300)]:
        db.delete(key)
    assert 0 < live_bytes() < stored_bytes / 4
    db.flush()
    assert 0 < live_bytes() < stored_bytes / 4


async def test_a_flush_during_a_measurement_costs_no_new_key(db, monkeypatch):
    async def measure_and_flush():
        monkeypatch.undo()
        await directory.space._measure()
        await command(directory.database, "FLUSHALL", "SET new 1")

    directory = Directory(db, "allkeys-lru")
    await directory.set_all(b"old", random_values(1000))
    monkeypatch.setattr(directory.space, "_measure", measure_and_flush)
    await directory.write([b"SET", b"large", *random_values(1, LIMIT // 4, seed=1)])
    assert await command(directory.database, "KEYS *") == [b"new"]


async def test_frequent_flushes_of_another_database_do_not_hold_up_the_eviction(db, monkeypatch):
    async def measure_and_flush():
        await measure()
        await command(directory.database, "SELECT 1", "SET scratch 1", "FLUSHDB")

    directory = Directory(db, "allkeys-lru")
    measure = directory.space._measure
    monkeypatch.setattr(directory.space, "_measure", measure_and_flush)
    await run_all(directory.database, [[b"SET", b"large", *random_values(1, LIMIT)]])
    await directory.space.reclaim()
    assert directory.state.evicted_keys == 1


async def test_writers_are_refused_when_too_little_of_their_data_can_be_evicted(db):
    directory = Directory(db, "volatile-ttl")
    await run_all(directory.database, [[b"SET", b"large", *random_values(1, LIMIT)], b"SET small 1 EX 99".split()])
    await directory.space.reclaim()
    assert directory.state.refusal == sizes.OUT_OF_MEMORY
    await directory.write([b"DEL", b"large"])
    assert directory.state.refusal is None


async def test_writers_that_only_overwrite_are_not_slowed_below_the_limit(db):
    directory = Directory(db, "noeviction")
    await directory.set_all(b"key", random_values(925))
    paused = False
    for number, value in enumerate(random_values(200, seed=1)):
        await run_all(directory.database, [[b"SET", b"key%d" % number, value]])
        paused |= directory.state.throttled and directory.space.used_bytes() <= LIMIT
        await directory.write()
    assert not paused
    assert directory.state.refusal is None


# -- a cluster --------------------------------------------------------------------------------------------------------
class ClusterQuota:
    def __init__(self, db):
        async def ask_no_peers(_words):
            return []

        self.client = Client(db)
        self.database = ClusterDatabase(self.client)
        self.database.state.random.seed(0)
        self.quota = Gateway(self.database, Settings(slow_us=-1)).quota
        self.quota._ask_peers = ask_no_peers

    async def set_limit(self, limit, policy="noeviction"):
        await self.database.run(lambda call: call.share_limit(limit, policy))
        await self.settle()

    async def settle(self):
        """Do what is due, and return the size that the gateway knows."""
        self.client.now_ms += 60_000  # This is longer than any step has taken in real time.
        while self.quota._needs_lease(await self.quota._read_usage()):
            self.quota._reclaim_due.set()
            await self.quota.reclaim()
        return self.quota.used_bytes()

    def stored_bytes(self):
        prefixes = [prefix for space in self.database.state.spaces for prefix in (space.heads, space.members)]
        step = UnitOfWork(self.client.db, 0)  # It joins the pieces of oversized rows.
        return sum(sizes.total_bytes(step.scan(*layout.span(prefix))) for prefix in prefixes)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_cluster_evicts_about_what_it_must(db, seed):
    mix, cluster, limit = Mix(seed), ClusterQuota(db), LIMIT // 2
    await cluster.set_limit(limit, POLICIES[seed % len(POLICIES)])
    for _ in range(3):
        while cluster.quota.used_bytes() <= RECLAIM_FROM * limit:
            commands, size = mix.new_key()
            if mix.random.random() < size / (limit / 4):
                mix.next_phase()
            cluster.client.now_ms += mix.pause_ms
            await run_all(cluster.database, commands)
            if commands[-1][0] == b"DEL":
                await Sweeper(cluster.database).empty_trash()
        assert await cluster.settle() == cluster.stored_bytes()
        assert EVICT_TO * limit - 2 * KEY_BYTES_MAX <= cluster.stored_bytes() <= RECLAIM_FROM * limit


@pytest.mark.parametrize("seed", SEEDS)
async def test_the_recorded_size_is_exact_after_random_commands(db, seed):
    def run(call):
        for words in batch:
            if (found := find_command(words)) is not None and found.direct:
                call.attempt(found, words)

    cluster, requests = ClusterQuota(db), differential.Requests(seed)
    small = {"_ext.redis.keyspace.DELETED_AT_ONCE_MAX": 0, "gateways.redis.storage.sizes.PIECE_BYTES_MAX": 1}
    small["gateways.redis.storage.sizes.COMPARED_AT_ONCE_MAX"] = 3
    with knobs(small) if seed % 2 else contextlib.nullcontext():
        for turn in range(60):
            batch = [words_of(requests.one()) for _ in range(10)]
            await cluster.database.run(run)
            await Sweeper(cluster.database).remove_expired()
            await Sweeper(cluster.database).empty_trash()
            if turn in (10, 30, 40):
                await cluster.set_limit(0 if turn == 30 else 1 << 40)
            if cluster.quota._quota.bytes_max:
                assert await cluster.settle() == cluster.stored_bytes(), batch


async def test_keys_that_another_gateway_writes_during_an_eviction_stay(db):
    async def answer_and_write(_words):
        await run_all(other.database, [[b"SET", b"new%d" % number, b"1"] for number in range(20)])
        return []

    cluster, other = ClusterQuota(db), ClusterQuota(db)
    await cluster.set_limit(100_000, "allkeys-lru")
    await run_all(cluster.database, [[b"SET", b"old%d" % number, bytes(1000)] for number in range(95)])
    cluster.quota._ask_peers = answer_and_write
    await cluster.settle()
    assert cluster.database.state.evicted_keys and len(await command(cluster.database, "KEYS new*")) == 20


def words_of(request):
    words = request.split() if isinstance(request, str) else request
    return [word if isinstance(word, bytes) else str(word).encode() for word in words]


async def test_a_cluster_reads_its_members_again_only_after_an_earlier_release_has_run(db):
    cluster = ClusterQuota(db)
    await command(cluster.database, "RPUSH queue " + "job " * 3000)
    await cluster.set_limit(LIMIT)

    now_ms, cluster = cluster.client.now_ms, ClusterQuota(db)  # a restart
    cluster.client.now_ms = now_ms
    await cluster.database.run_alone(lambda call: Relay(call, call.state).next_gateway_number())
    await cluster.set_limit(100_000, "volatile-lru")
    for number in range(30):
        await run_all(cluster.database, [[b"SETEX", b"%d" % number, b"99999", bytes(5000)]])
        await cluster.settle()
    assert cluster.database.state.evicted_keys and cluster.client.scanned_rows < 1000

    db.put(layout.GATEWAY_COUNT, layout.u64(2))
    db.delete(cluster.database.state.spaces[0].heads + b"29")
    assert await cluster.settle() == cluster.stored_bytes()


async def test_writes_during_the_count_are_counted_once(db):
    cluster = ClusterQuota(db)
    await command(cluster.database, "RPUSH queue " + "job " * 3000)
    counting = asyncio.create_task(cluster.set_limit(LIMIT))
    while not counting.done():
        await command(cluster.database, "RPOP queue 2", "LPUSH queue another")
    await counting
    assert await cluster.settle() == cluster.stored_bytes()
