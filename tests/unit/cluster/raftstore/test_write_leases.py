"""When a store's timestamp gate relies on a lease, and when it asks for the next one. Time is virtual."""

import asyncio

import pytest

from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from tests.sim.control.host import VirtualLoop
from tests.support.fakes.clock import FakeClock

MS_NS = 1_000_000


class Oracle:
    """A coordinator that answers when the test says so. The gate's clock starts at 0."""

    def __init__(self):
        self.clock, self.asked = FakeClock(monotonic_ns=0), []
        self.gate = TimestampGate(
            self, HeardTimestamps(self.clock).heard, self.clock.monotonic_ns, self.clock.monotonic_ns
        )

    async def write_timestamp(self, timeout_s):
        self.asked.append(asyncio.get_running_loop().create_future())
        return await self.asked[-1]

    def on_recall(self, end_lease):
        self.recall = end_lease

    async def write_at(self, now_ns):
        """Let a write arrive, and return True if it has to wait for the coordinator."""
        self.clock.advance_ns(now_ns - self.clock.monotonic_ns())
        waits = self.gate.ticket() > self.gate.answered
        await asyncio.sleep(0.001)
        return waits

    async def answer(self, lease_ms, after_ms=0):
        self.clock.advance_ms(after_ms)
        self.asked[-1].set_result((len(self.asked), lease_ms))
        await asyncio.sleep(0.001)


def play(program):
    async def main():
        oracle = Oracle()
        running = asyncio.create_task(oracle.gate.run())
        await program(oracle)
        assert not running.done()

    VirtualLoop().run(main(), 9)


def test_a_new_gate_has_no_lease_and_asks_only_when_a_write_needs_it():
    async def program(oracle):
        await asyncio.sleep(1)
        assert oracle.asked == [] and not oracle.gate.unreachable
        assert await oracle.write_at(0) and len(oracle.asked) == 1

    play(program)


@pytest.mark.parametrize(("trip_ms", "renew_ms"), [(0, 60), (10, 60), (25, 45)])
def test_a_lease_is_renewed_once_when_half_of_it_or_three_round_trips_are_left(trip_ms, renew_ms):
    async def program(oracle):
        began_ns = 7 * MS_NS
        await oracle.write_at(began_ns)
        await oracle.answer(120, after_ms=trip_ms)
        renew_ns, end_ns = began_ns + renew_ms * MS_NS, began_ns + 120 * MS_NS
        assert not await oracle.write_at(renew_ns - 1) and len(oracle.asked) == 1
        assert not await oracle.write_at(renew_ns) and len(oracle.asked) == 2
        assert not await oracle.write_at(end_ns - 1)
        await oracle.answer(0)
        assert len(oracle.asked) == 2

    play(program)


def test_a_lease_ends_on_time_while_its_renewal_is_under_way():
    async def program(oracle):
        await oracle.write_at(0)
        await oracle.answer(20)
        assert [await oracle.write_at(now_ns) for now_ns in (20 * MS_NS - 1, 20 * MS_NS)] == [False, True]

    play(program)


def test_a_recall_ends_the_lease_at_once_but_does_not_affect_a_later_call():
    async def program(oracle):
        await oracle.write_at(0)
        await oracle.answer(20)
        oracle.recall()
        assert await oracle.write_at(0)
        await oracle.answer(20)
        assert not await oracle.write_at(0)

    play(program)


def test_a_watcher_is_woken_once_and_a_released_read_is_not_resumed_again():
    async def program(oracle):
        events = []
        oracle.gate.watch(lambda: events.append("watcher"))
        oracle.gate.wait(lambda: events.append("first read"))
        await asyncio.sleep(0.001)
        oracle.gate.wait(lambda: events.append("second read"))
        oracle.gate.release_all()
        assert events == ["watcher", "first read", "second read"]
        await oracle.answer(0)
        await oracle.answer(0)
        assert len(events) == 3

    play(program)
