"""Tests that timestamps agree with real time: the store's timestamp gate, undated writes, and reads that
write nothing.
"""

import asyncio

import pytest

from nokv.cluster.coordinator.write_leases import Lessee, WriteLeases
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.meta.localmeta import ApplyState, decode_applied, encode_applied
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.errors import AmbiguousTimestamp, Busy, DeadlineExceeded, UsageError
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim
from tests.support.fakes.clock import FakeClock

KEYS = [b"0-key", b"z-key"]


class Oracle:
    def __init__(self):
        self.calls = asyncio.Queue()

    async def write_timestamp(self, timeout_s):
        answer = asyncio.get_running_loop().create_future()
        self.calls.put_nowait(answer)
        return await answer

    def on_recall(self, end_lease):
        self.recall = end_lease


def test_the_gate_uses_only_later_calls_and_counts_a_lease_from_the_question():
    async def main():
        clock, oracle = FakeClock(), Oracle()
        heard = HeardTimestamps(clock)
        gate = TimestampGate(oracle, heard.heard, clock.monotonic_ns, clock.monotonic_ns)
        running = asyncio.create_task(gate.run())

        async def news():
            woken = asyncio.Event()
            gate.watch(woken.set)
            await woken.wait()

        assert gate.ticket() == 1
        first = await oracle.calls.get()
        assert gate.ticket() == gate.ticket() == 2
        first.set_result((1000, 0))
        second = await oracle.calls.get()
        assert gate.answered == 1
        clock.advance_ms(15)
        second.set_result((2000, 20))
        await news()
        assert (gate.answered, heard.newest, gate.ticket()) == (2, 2000, 0)
        clock.advance_ms(5)
        assert gate.ticket() == 3
        (await oracle.calls.get()).set_exception(DeadlineExceeded("no coordinator"))
        again = await oracle.calls.get()
        assert not gate.unreachable
        clock.advance_ms(1000)
        again.set_exception(DeadlineExceeded("no coordinator"))
        await news()
        assert gate.unreachable and gate.answered == 2
        with pytest.raises(Busy):
            gate.wait(lambda: None)
        running.cancel()

    asyncio.run(main())


def test_a_lease_is_renewed_before_it_ends_and_a_recall_also_ends_the_one_under_way():
    async def main():
        clock, oracle = FakeClock(), Oracle()
        gate = TimestampGate(oracle, HeardTimestamps(clock).heard, clock.monotonic_ns, clock.monotonic_ns)
        running = asyncio.create_task(gate.run())

        async def answer(call):
            woken = asyncio.Event()
            gate.watch(woken.set)
            call.set_result((1000 * gate.calls, 20))
            await woken.wait()

        gate.ticket()
        await answer(await oracle.calls.get())
        for _ in range(2):
            clock.advance_ms(12)
            assert gate.ticket() == 0
            await answer(await oracle.calls.get())
        clock.advance_ms(12)
        assert gate.ticket() == 0
        overtaken = await oracle.calls.get()
        oracle.recall()
        assert gate.ticket() == 5
        await answer(overtaken)
        assert gate.ticket() > gate.answered == 4
        running.cancel()

    asyncio.run(main())


def test_a_store_earns_a_write_lease_and_clients_wait_for_its_release_or_its_end():
    leases, recalls = WriteLeases(), []
    lessee = Lessee(lambda: recalls.append(1))
    assert [leases.grant(lessee, 0) for _ in range(3)] == [0, 0, 0] and leases.recall(0) == 0
    assert [leases.grant(lessee, 0) for _ in range(5)] == [0, 0, 0, 20, 20]
    assert leases.recall(1) == leases.recall(2) == 25_000_000 and len(recalls) == 1
    assert not any(leases.grant(lessee, 3) for _ in range(9)), "the release on its way would seem to cover it"
    leases.release(lessee)
    assert leases.recall(4) == 0
    leases.clients_waiting = 1
    assert not any(leases.grant(lessee, 5) for _ in range(9))
    leases.clients_waiting = 0
    assert leases.grant(lessee, 5) and leases.recall(25_000_005) == 0


def test_a_long_write_lease_ends_while_its_coordinator_serves_and_a_watcher_suspends_leases():
    leases, lessee = WriteLeases(), Lessee(lambda: None, requests=9, wanted_ms=5000)
    assert [leases.grant(lessee, 0, serving_ns) for serving_ns in (10**10, 10**9, 0)] == [1200, 800, 20]
    leases.suspend(100)
    assert (leases.grant(lessee, 99), leases.grant(lessee, 100)) == (0, 20)
    assert leases.recall(101) == 1_500_000_000, "a shorter lease does not replace the longer one"


def test_spans_open_close_join_and_are_stored():
    spans = undated.after_marker(None, undated.CLOSE_ID, 5)
    assert spans == () and not undated.is_open(spans)
    spans = undated.after_marker(spans, undated.OPEN_ID, 10)
    assert undated.is_open(spans) and undated.covers(spans, 1 << 60)
    spans = undated.after_marker(spans, undated.CLOSE_ID, 20)
    assert [undated.covers(spans, ts) for ts in (10, 11, 20, 21)] == [False, True, True, False]
    assert undated.joined(spans, ((15, TS_MAX),)) == ((10, TS_MAX),)
    assert undated.within(((10, 20), (30, TS_MAX)), 15, 40) == ((15, 20), (30, 40))
    assert undated.within(spans, 20, 40) == undated.within(spans, 0, 10) == undated.within(None, 0, 40) == ()
    assert undated.joined(None, None) is None and undated.joined(None, ()) == ()
    many = undated.joined(spans, tuple((100 * n, 100 * n + 1) for n in range(1, 50)))
    assert len(many) == undated.SPANS_MAX and all(undated.covers(many, 100 * n + 1) for n in range(1, 50))
    for each in (None, (), many):
        assert decode_applied(encode_applied(ApplyState(undated=each))).undated == each


def play(program):
    sim = ClusterSim(1)

    async def main():
        await asyncio.sleep(1.2)
        await program(sim, *(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng()) for _ in range(2)))

    with sim.founded():
        sim.finish("the program", main(), 60)


def test_snapshots_agree_with_real_time_and_reads_write_nothing():
    async def program(sim, reader, writer):
        gates = [store.node.store.timestamps.gate for store in sim.stores]
        before = sum(gate.calls for gate in gates)
        for _ in range(30):
            await writer.put(b"0-key", b"old")
        assert sum(gate.calls for gate in gates) - before < 30
        began_ns = sim.loop.now_ns
        await writer.timestamp()
        assert sim.loop.now_ns - began_ns < 10_000_000, "the lease is recalled, not waited out"
        for _ in range(8):
            await writer.put(b"0-key", b"old")
        for key in (*KEYS, b"0-key"):  # the first snapshot runs into a write lease
            await writer.put(key, b"old")
            snapshot = await reader.snapshot()
            await writer.delete(key)
            assert await snapshot.get(key) == b"old"

        await writer.put(b"0-key", b"old")
        async with writer.transaction() as txn:
            txn.put(b"0-key", b"new")
            snapshot = await reader.snapshot()
        assert await snapshot.get(b"0-key") == b"old"

        now = await reader.timestamp()
        assert await writer.at(now).get(b"0-key") == b"new"
        with pytest.raises(UsageError, match="in the future"):
            await writer.at(now + (45_000 << 18)).get(b"0-key")

        def written():
            logs = [peer.log.last_index() for store in sim.stores for peer in store.hosted()]
            return logs, [store.node.host.stats()["syncs"] for store in sim.stores]

        await reader.count()
        await asyncio.sleep(1)
        before = written()
        for source in ("leader", "follower") * 3:
            assert await reader.get_many(KEYS, read=source) == [b"new", None]
            assert await reader.count() > 2
            async with reader.transaction() as txn:
                assert await txn.get(b"0-key") == b"new"
        assert written() == before

    play(program)


@pytest.mark.long(ci=True)
def test_writes_without_a_coordinator_never_enter_an_earlier_snapshot():
    async def program(sim, reader, writer):
        await writer.put_many(dict.fromkeys(KEYS, b"old"))
        before = await reader.snapshot()
        sim.links.blocked.update((a.node_id, b.node_id) for a in sim.stores for b in sim.coordinators)
        await asyncio.sleep(4)
        during = await reader.snapshot()
        await writer.put(b"0-key", b"new")
        assert await reader.get(b"0-key") == b"new"
        assert await before.get_many(KEYS) == [b"old", b"old"]
        with pytest.raises(AmbiguousTimestamp):
            await during.get(b"0-key")
        assert await during.get(b"z-key") == b"old"  # this region was not written

        sim.links.blocked.clear()
        assert await reader.get_many(KEYS) == [b"new", b"old"]
        for store in sim.stores:
            sim.faults.down(store, 0.1)
        with pytest.raises(AmbiguousTimestamp):
            await during.get(b"0-key", timeout_s=20)
        assert await before.get(b"0-key") == b"old"

    play(program)


@pytest.mark.long(ci=True)
def test_a_snapshot_and_a_ttl_outlive_their_coordinator():
    async def program(sim, reader, writer):
        await writer.put(b"0-key", b"old")
        began_ns = sim.loop.now_ns
        await writer.put(b"lease", b"mine", ttl_ms=6000)
        await asyncio.sleep(0.3)
        before = await reader.snapshot()
        for coordinator in sim.coordinators:
            coordinator.stop()
            sim.faults.expect_back(coordinator, 1.3)
        await writer.put(b"0-key", b"new")
        assert await before.get(b"0-key") == b"old"
        assert await (await reader.snapshot(timeout_s=10)).get(b"0-key") == b"new"
        while await reader.get(b"lease"):
            await asyncio.sleep(0.05)
        assert sim.loop.now_ns - began_ns > 5.5e9  # the simulated clocks drift by up to 7 %

    play(program)


def test_no_part_of_a_large_read_has_a_value_that_had_expired_in_an_idle_region(monkeypatch):
    monkeypatch.setattr("nokv.cluster.raftstore.replica.reads.ANSWER_BYTES_MAX", 100)

    async def program(sim, reader, writer):
        await writer.put(b"0-large", bytes(200))
        await writer.put(b"0-session", b"token", ttl_ms=1000)
        before = await reader.snapshot()
        assert await before.get(b"0-session") == b"token"
        keys = [b"0-large", b"0-large", b"0-session", b"0-missing"]
        assert await reader.get_many(keys) == [bytes(200), bytes(200), b"token", None]
        await asyncio.sleep(1.5)
        assert await reader.get_many(keys) == [bytes(200), bytes(200), None, None]
        assert await before.get(b"0-session") == b"token"

    play(program)
