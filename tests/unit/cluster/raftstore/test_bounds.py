"""The exact bounds of the parts of a large batch, of undated spans, and of the timestamps that a store has heard."""

import asyncio

import pytest

from nokv._ext.cluster.command import pack_parts, pack_writes
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.replica import parts, timestamp_gate
from nokv.cluster.raftstore.replica.parts import NO_BATCH, PartJoiner
from nokv.cluster.raftstore.replica.timestamps import AHEAD_MAX, READ_AHEAD_TS, HeardTimestamps
from nokv.errors import Busy, Unavailable, UsageError
from tests.sim.control.host import SimClock, VirtualLoop
from tests.support.fakes.clock import FakeClock

MS = 1 << 18


def test_a_batch_that_was_interrupted_or_is_too_large_is_never_completed(monkeypatch):
    def pieces(proposal_id):
        return list(pack_parts(proposal_id, 0, 1, pack_writes([(b"k", bytes(200))]), 100))

    joiner, (first, second, last) = PartJoiner(), pieces(1)
    *_, whole = map(joiner.take, (first, first, second, last))
    assert len(whole) > 200 and joiner.take(last) == NO_BATCH and not joiner._pieces
    for interruption in (b"not a part", last, pieces(2)[1]):
        assert [joiner.take(one) for one in (first, interruption, second)] == [None, NO_BATCH, NO_BATCH]
    for most, result in ((len(whole) - 1, NO_BATCH), (len(whole), whole), (len(whole), whole)):
        monkeypatch.setattr(parts, "BATCH_BYTES_MAX", most)
        assert [joiner.take(one) for one in (first, second, last)] == [None, None, result]


def test_spans_that_touch_are_joined_and_the_oldest_make_room():
    assert undated.joined(((1, 5), (9, 12)), ((5, 7), (10, 11), (13, 14))) == ((1, 7), (9, 12), (13, 14))
    assert (undated.joined(None, None), undated.joined((), None), undated.joined(None, ((1, 2),))) == (
        None,
        (),
        ((1, 2),),
    )
    spans = tuple((10 * number, 10 * number + 1) for number in range(undated.SPANS_MAX))
    assert undated.joined(spans, ()) == spans == undated.after_marker(spans, undated.CLOSE_ID, 999)
    opened = undated.after_marker(spans, undated.OPEN_ID, 500)
    assert opened == ((0, 11), *spans[2:], (500, TS_MAX))
    assert undated.after_marker(opened, undated.CLOSE_ID, 600) == (*opened[:-1], (500, 600))


def test_what_a_store_concludes_from_its_last_timestamp():
    heard = HeardTimestamps(clock := FakeClock())
    assert heard.lower_bound() == heard.safe_point == 0
    heard.heard(100 * MS, clock.monotonic_ns())
    heard.heard(99 * MS, clock.monotonic_ns())
    heard.heard_fence(100 * MS, 1000 * MS)
    clock.advance_ms(400)
    assert (heard.lower_bound(), heard.now_ms(), heard.silence_ns()) == (400 * MS, 500, 400_000_000)
    clock.advance_ms(1000)
    assert heard.lower_bound() == 999 * MS


def test_a_future_timestamp_is_refused_after_the_coordinator_has_been_asked():
    heard, asked = HeardTimestamps(clock := FakeClock()), []
    limit = clock.time_ms() * MS + READ_AHEAD_TS
    heard.check_read(limit, 0)
    heard.check_read(2 * limit, 2 * limit - READ_AHEAD_TS)
    with pytest.raises(UsageError):
        heard.check_read(limit + 1, 0)
    heard.ask = lambda: asked.append(1)
    heard.heard(1, clock.monotonic_ns())
    for ahead in range(AHEAD_MAX + 1):
        with pytest.raises(Busy):
            heard.check_read(limit + 1 + ahead, 0)
    heard.heard(1, clock.monotonic_ns() + 1)
    with pytest.raises(UsageError):
        heard.check_read(limit + 2, 0)
    assert len(asked) == AHEAD_MAX + 1 and list(heard._ahead) == list(range(limit + 3, limit + AHEAD_MAX + 2))


def test_reads_wait_for_a_later_call_until_the_coordinator_is_unreachable(monkeypatch):
    class Oracle:
        fails = False

        async def write_timestamp(self, timeout_s):
            await asyncio.sleep(0.1)
            if self.fails:
                raise Unavailable("down")
            return 7, 0

        def on_recall(self, end_lease):
            pass

    async def main():
        def wait():
            gate.wait(lambda: resumed.append(round(loop.time() - 1, 2)))

        clock, resumed = SimClock(loop), []
        heard = HeardTimestamps(clock)
        gate = timestamp_gate.TimestampGate(oracle, heard.heard, clock.monotonic_ns, clock.monotonic_ns)
        running = asyncio.create_task(gate.run())
        for _ in range(2):
            wait()
            await asyncio.sleep(0.04)
        with pytest.raises(Busy, match="waiting"):
            wait()
        await asyncio.sleep(0.92)
        assert (resumed, gate.calls, heard.newest) == ([0.1, 0.2], 2, 7)
        oracle.fails = True
        wait()
        await asyncio.sleep(2)
        assert resumed[2:] == [1.94] and gate.unreachable and gate.answered == 2
        oracle.fails = False
        await asyncio.sleep(1)
        calls = gate.calls
        gate.probe()
        await asyncio.sleep(1)
        assert not gate.unreachable and gate.answered == gate.calls == calls + 1 and not running.done()

    monkeypatch.setattr(timestamp_gate, "WAITING_MAX", 2)
    loop, oracle = VirtualLoop(), Oracle()
    loop.run(main(), 9)
