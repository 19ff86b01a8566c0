"""Calls that move many keys: their memory, their deadlines, and what their errors say."""

import asyncio
import subprocess
import sys

import pytest

import nokv
from nokv.client import AsyncClusterClient, bulk
from nokv.client.loop_thread import LoopThread
from nokv.client.routing.deadlines import Deadlines
from nokv.cluster.keyspace import PLAIN
from nokv.errors import Busy, DeadlineExceeded, Indeterminate, UsageError
from tests.support.knobs import knobs
from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.virtual_time import virtual


@pytest.fixture(autouse=True)
def small_slices():
    with knobs({"client.bulk.SLICE_PAIRS": 10, "client.txn.snapshot.READ_AT_ONCE": 10}):
        yield


def rows(count):
    return ((b"%04d" % number, b"v") for number in range(count))


class SlowStores:
    """A backend whose writes take three seconds and one second in turns. `errors` is by the number of the write."""

    def __init__(self, errors=None):
        self.deadlines, self.unfixed = Deadlines(5, lambda _: 0, (), ""), {}
        self.data, self.errors, self.writes = {}, errors or {}, 0

    async def write(self, pairs, deadline):
        number, self.writes = self.writes, self.writes + 1
        await asyncio.sleep(1 if number % 2 else 3)
        self.deadlines.left(deadline)
        if number in self.errors:
            raise self.errors[number]
        self.data.update(pairs)

    def regions_of(self, keys):
        return 1

    def load(self, pairs, timeout_s=None):
        return bulk.BulkLoad(self, PLAIN, None, timeout_s).run(pairs)


@virtual
async def test_the_default_timeout_is_for_a_slice_and_an_explicit_one_for_the_load():
    stores = SlowStores()
    await stores.load(rows(400))
    assert stores.data == dict(rows(400))
    with pytest.raises(DeadlineExceeded, match="the first 80 pairs are stored, and any of the next 40 may be"):
        await SlowStores().load(list(rows(400)), timeout_s=8)


@virtual
async def test_no_deadline_runs_while_the_program_produces_pairs():
    def watched():
        for pair in rows(200):
            assert len(stores.data) == 10 * (stores.writes - 1)  # Every slice that has begun has ended.
            yield pair

    stores = SlowStores()
    stores.writes = 1  # The oldest slice ends before the next one.
    await stores.load(watched())
    assert stores.data == dict(rows(200))


@virtual
async def test_the_last_value_of_a_key_wins_although_its_slice_is_faster():
    stores, pairs = SlowStores(), [(b"%d" % (number % 15), b"%d" % number) for number in range(60)]
    await stores.load(iter(pairs))
    assert stores.data == dict(pairs)


@virtual
async def test_a_refusal_does_not_hide_an_unknown_outcome():
    with pytest.raises(Indeterminate, match="the first 10 pairs are stored"):
        await SlowStores({1: Busy("full"), 2: Indeterminate("no answer")}).load(rows(100))


@virtual
async def test_a_bad_pair_ends_a_stream_and_prevents_all_of_a_list():
    stores, pairs = SlowStores(), [*rows(25), (b"k", None)]
    with pytest.raises(UsageError, match="pair 25"):
        await stores.load(pairs)
    assert not stores.writes
    with pytest.raises(UsageError, match=r"(?s)pair 25.*the first 20 pairs are stored$"):
        await stores.load(iter(pairs))
    assert stores.data == dict(rows(20))


@virtual
async def test_a_cancelled_load_leaves_nothing_running():
    stores = SlowStores()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(stores.load(rows(100)), 0.5)
    await asyncio.sleep(10)
    assert not stores.data


@virtual
async def test_a_write_has_a_bounded_size_however_many_regions_there_are():
    stores = SlowStores()
    stores.regions_of = lambda keys: 1000
    await stores.load(rows(25 * bulk.JOINED_MAX))
    assert stores.writes == 3 and stores.data == dict(rows(25 * bulk.JOINED_MAX))


async def test_scattered_keys_do_not_cost_each_region_a_request_for_each_slice(cluster: FakeCluster) -> None:
    for region in range(1, 10):
        cluster.split(b"%d" % region)
    pairs = [(b"%d-%d" % (number % 10, number % 250), b"%d" % number) for number in range(295)]
    async with AsyncClusterClient([cluster.coordinator_address]) as db:
        assert await db.count() == 0  # The client learns the routes.
        before = db.backend.stats["attempts"]
        await db.put_many(iter(pairs), atomic=False)
        assert db.backend.stats["attempts"] - before == 100
        assert [pair async for pair in db.scan()] == sorted(dict(pairs).items())


@pytest.mark.sample(1)
@pytest.mark.parametrize("form", ["plain", "typed", "update"])
async def test_a_generator_is_read_only_a_little_ahead(cluster: FakeCluster, form: str) -> None:
    cluster.split(b"0050")

    def program():
        def watched():
            for number, pair in enumerate(rows(100)):
                if number == 90:
                    assert db.count() >= 30  # The generator may also call the client.
                yield pair

        with nokv.connect(cluster.coordinator_address) as db, knobs({"api.derived.UPDATE_BYTES": 500}):
            if form == "update":
                db.update(watched())
            else:
                (db.typed(key=bytes, value=bytes) if form == "typed" else db).put_many(watched(), atomic=False)
            assert db.count() == 100

    await asyncio.to_thread(program)


async def test_the_slices_of_a_get_many_come_from_one_snapshot(cluster: FakeCluster) -> None:
    async with AsyncClusterClient(cluster.coordinator_address) as db:
        await db.put_many(rows(25))
        read_keys, deadlines = db.backend.read_keys, set()

        async def after_a_write(keys, read_ts, deadline, follower):
            deadlines.add(deadline)
            await db.put(keys[0], b"later")
            return await read_keys(keys, read_ts, deadline, follower)

        db.backend.read_keys = after_a_write
        assert await db.get_many(dict(rows(26))) == [*[b"v"] * 25, None] and len(deadlines) == 3


async def test_a_step_to_a_fetched_row_stays_on_the_callers_thread(cluster: FakeCluster, monkeypatch) -> None:
    def program():
        with nokv.connect(cluster.coordinator_address) as db:
            db.put_many(rows(5))
            with db.iterator() as cursor, monkeypatch.context() as patched:
                cursor.seek_first()
                patched.delattr(LoopThread, "run")
                assert cursor.next() and cursor.next() and cursor.prev() and cursor.key == b"0001"

    await asyncio.to_thread(program)


LATE_WORKER = """
import sys, threading, nokv

def work():
    threading.main_thread().join()
    with nokv.connect(sys.argv[1], timeout_s=60) as db:
        db.put_many({b"a": b"1"}, atomic=False)
        db.run(lambda txn: txn.put(b"b", txn.get(b"a")))
        print(db.count(), db.ttl(b"a"))

threading.Thread(target=work).start()
"""


async def test_a_thread_connects_by_name_after_the_main_thread_has_returned(cluster: FakeCluster) -> None:
    command = [sys.executable, "-c", LATE_WORKER, cluster.coordinator_address.replace("127.0.0.1", "localhost")]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
    assert done.stdout == "2 None\n", done.stderr
