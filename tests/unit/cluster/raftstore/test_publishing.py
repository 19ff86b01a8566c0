"""A store publishes its pending root events in order, and no event blocks the others indefinitely."""

import asyncio
from types import SimpleNamespace

from nokv.cluster.metaroot.events import RegionPublished, RegionSplitCommitted
from nokv.cluster.raftstore.diagnostics import Diagnostics, TopologyOutcome
from nokv.cluster.raftstore.operations.publisher import EventPublisher
from nokv.cluster.raftstore.topology.outbox import EventOutbox
from nokv.errors import EpochNotMatch
from nokv.rpc.region import Region
from tests.support.fakes.clock import FakeClock


async def test_a_descriptor_that_the_truth_has_passed_is_dropped():
    """A new leader publishes what it applied as a follower, although the former leader has published later changes."""
    stale, fresh = RegionPublished(Region(1)), RegionPublished(Region(2))
    sent = asyncio.Queue()

    async def publish(event):
        sent.put_nowait(event)
        if event is stale:
            raise EpochNotMatch("region 1 is at a later epoch")

    outbox = EventOutbox(None, None, Diagnostics(FakeClock()))
    registered = asyncio.Event()
    registered.set()
    for event in (stale, fresh):
        outbox.add(event)
    publisher = EventPublisher(outbox, None, SimpleNamespace(publish=publish), None)
    task = asyncio.create_task(publisher.run(registered, None))
    try:
        assert [await sent.get(), await sent.get()] == [stale, fresh]
    finally:
        task.cancel()


def test_publishing_an_old_change_again_neither_dates_it_nor_invents_it():
    clock = FakeClock()
    diagnostics = Diagnostics(clock)
    diagnostics.transition("split/1", kind="split", region_id=1, outcome=TopologyOutcome.APPLIED)
    applied_ms, outbox = clock.time_ms(), EventOutbox(None, None, diagnostics)
    clock.advance_ms(60_000)
    for number in (1, 2):  # The second was applied before this store started.
        outbox.add(RegionSplitCommitted(f"split/{number}", Region(number), Region(10 + number)))
        outbox.failed(pending := outbox.next(), "no coordinator", for_good=False)
        outbox.succeeded(pending)
    (record,) = diagnostics.topology.values()
    assert (record.time_ms, record.publish.value) == (applied_ms, "terminal-published")
    assert clock.time_ms() > applied_ms
