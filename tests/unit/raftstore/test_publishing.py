"""A store publishes its pending root events in order, and no event blocks the others indefinitely."""

import asyncio
from types import SimpleNamespace

from nokv.errors import EpochNotMatch
from nokv.metaroot.events import RegionPublished
from nokv.raftstore.diagnostics import Diagnostics, TopologyOutcome
from nokv.raftstore.operations.publisher import EventPublishing
from nokv.raftstore.topology.outbox import PendingEvent, Publisher
from nokv.region import Region
from nokv.testing.clock import FakeClock


async def test_a_descriptor_that_the_truth_has_passed_is_dropped():
    """A new leader publishes what it applied as a follower, although the former leader has published later changes."""
    stale, fresh = RegionPublished(Region(1)), RegionPublished(Region(2))
    sent = asyncio.Queue()

    async def publish(event):
        sent.put_nowait(event)
        if event is stale:
            raise EpochNotMatch("region 1 is at a later epoch")

    publisher, registered = Publisher(Diagnostics(FakeClock())), asyncio.Event()
    registered.set()
    for event in (stale, fresh):
        publisher.add(PendingEvent(event, terminal=True))
    publishing = EventPublishing(
        SimpleNamespace(publisher=publisher), SimpleNamespace(publish=publish), registered, None
    )
    task = asyncio.create_task(publishing.run())
    try:
        assert [await sent.get(), await sent.get()] == [stale, fresh]
    finally:
        task.cancel()


def test_publishing_an_old_change_again_neither_dates_it_nor_invents_it():
    clock = FakeClock()
    diagnostics = Diagnostics(clock)
    diagnostics.transition("split/1", kind="split", region_id=1, outcome=TopologyOutcome.APPLIED)
    applied_ms, publisher = clock.time_ms(), Publisher(diagnostics)
    clock.advance_ms(60_000)
    for number in (1, 2):  # The second was applied before this store started.
        publisher.add(pending := PendingEvent(RegionPublished(Region(number)), f"split/{number}", terminal=True))
        publisher.failed(pending, "no coordinator", for_good=False)
        publisher.succeeded(pending)
    (record,) = diagnostics.topology.values()
    assert (record.time_ms, record.publish.value) == (applied_ms, "terminal-published")
    assert clock.time_ms() > applied_ms
