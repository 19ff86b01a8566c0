"""Seeded mixes of keys under `maxmemory`, in virtual time: space follows the data, and an eviction removes about what
it must. A directory stands in for the cluster, as in test_rounds.py."""

from __future__ import annotations

from random import Random

import pytest

import nokv
from nokv.redis.core.settings import Settings
from nokv.redis.server.cluster import ClusterDatabase
from nokv.redis.server.eviction import EVICT_FROM, RECLAIM_FROM, Eviction, track_uses
from nokv.redis.server.gateway import Gateway
from nokv.redis.server.sweeper import Sweeper
from tests.redis_gateway.test_rounds import Client
from tests.redis_gateway.test_rows import CountedSteps, command

LIMIT = 1_000_000
POLICIES = [f"{keys}-{order}" for keys in ("allkeys", "volatile") for order in ("lru", "lfu", "random")]
POLICIES.append("volatile-ttl")
KINDS = ["SET", "HSET", "SADD", "ZADD", "RPUSH", "XADD"]
KEY_BYTES_MAX = LIMIT // 16
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long(ci=seed < 7)) for seed in range(2, 100))]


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
    await database.run(lambda call: [call.run(*words) for words in commands])


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_directory_evicts_about_what_it_must(memory_path, seed):
    mix, policy = Mix(seed), POLICIES[seed % len(POLICIES)]
    database = CountedSteps(db := nokv.open(memory_path / "data"))
    space = Gateway(database, Settings(disk_bytes_max=LIMIT, eviction_policy=policy)).space
    evictions = rewritten_bytes = 0
    while evictions < 3:
        if mix.random.random() < mix.value_bytes / (LIMIT / 2):
            mix.next_phase()
        database.now_ms += mix.pause_ms
        await run_all(database, mix.new_key()[0])
        if space._reclaim_due.is_set():
            await Sweeper(database).remove_expired()
            evicted, compactions = database.state.evicted_keys, db.stats()["compaction"]["bytes_written"]
            await space.reclaim()
            rewritten_bytes = max(rewritten_bytes, db.stats()["compaction"]["bytes_written"] - compactions)
            assert space.used_bytes() <= EVICT_FROM * LIMIT
            if database.state.evicted_keys > evicted:
                evictions += 1
                # The dictionaries of such small tables change their size by up to a quarter between compactions.
                assert space.used_bytes() >= 0.5 * LIMIT
    assert rewritten_bytes < 6 * LIMIT

    await command(database, "FLUSHALL")
    await space._compact()
    assert space.used_bytes() < LIMIT / 100
    space.close()
    await database.close()


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_cluster_counts_its_keys_and_evicts_about_what_it_must(memory_path, seed):
    async def counted():
        async with database.snapshot() as read:
            eviction = Eviction(database, read, policy, client.now_ms)
            await eviction.count()
            before = eviction.live_bytes
            await eviction.evict(0.1, lambda _call: True)
        return before, eviction.live_bytes

    def stored_bytes():
        space = database.state.spaces[0]
        return sum(len(row) + len(value) for row, value in db.scan(prefix=space.prefix))

    mix, policy = Mix(seed), POLICIES[seed % len(POLICIES)]
    with nokv.open(memory_path / "data") as db:
        database = ClusterDatabase(client := Client(db))
        track_uses(database.state, LIMIT, policy)
        written_bytes = 0
        while written_bytes < RECLAIM_FROM * LIMIT:
            commands, size = mix.new_key()
            if mix.random.random() < size / (LIMIT / 4):
                mix.next_phase()
            if commands[-1][0] == b"EXPIRE" and commands[-1][2] != b"1":  # the stand-in cannot drop ranges
                client.now_ms += mix.pause_ms
                await run_all(database, commands)
                written_bytes += size
        rows_bytes = stored_bytes()
        before, after = await counted()
        assert written_bytes <= before <= 1.05 * rows_bytes
        assert 0.05 * before <= before - after <= 0.1 * before + 2 * KEY_BYTES_MAX
        assert (await counted())[0] == after


async def test_keys_that_compress_well_do_not_make_an_eviction_take_all_others(memory_path):
    database, random = CountedSteps(nokv.open(memory_path / "data")), Random(0)
    space = Gateway(database, Settings(disk_bytes_max=LIMIT, eviction_policy="allkeys-lru")).space
    await run_all(database, [[b"SET", b"old%d" % number, random.randbytes(1000)] for number in range(700)])
    database.now_ms += 1000
    same = random.randbytes(2000)  # a table stores it once, which no look at a single value shows
    for value in (bytes(100_000), same):
        await run_all(database, [[b"SET", b"%d" % random.getrandbits(40), value] for _ in range(150)])
    await run_all(database, [[b"SET", b"new%d" % number, random.randbytes(1000)] for number in range(100)])
    await space.reclaim()
    assert database.state.evicted_keys and 0.6 * LIMIT < space.used_bytes() < EVICT_FROM * LIMIT
    space.close()
    await database.close()


@pytest.mark.parametrize("large", ["a", "z"])
async def test_a_large_key_among_equals_goes_only_if_the_others_are_too_small(memory_path, large):
    async def evict(share):
        async with database.snapshot() as read:
            eviction = Eviction(database, read, "volatile-ttl", database.now_ms)
            await eviction.count()
            await eviction.evict(share, lambda _call: True)
        return await command(database, f"EXISTS {large}"), await command(database, "DBSIZE")

    with nokv.open(memory_path / "data") as db:
        database, random = CountedSteps(db), Random(0)
        await run_all(database, [[b"SETEX", b"k%d" % number, b"99", random.randbytes(1000)] for number in range(100)])
        await run_all(database, [[b"SETEX", large.encode(), b"99", random.randbytes(30_000)]])
        exists, keys = await evict(0.1)
        assert exists and 85 < keys < 95
        await run_all(database, [[b"SETEX", large.encode(), b"99", random.randbytes(3_000_000)]])
        assert (await evict(0.1))[0] == 0
