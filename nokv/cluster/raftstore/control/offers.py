"""Publishes the regions that this store leads in the *holes* of the rooted log: the keys that are in no region.

A log that was rebuilt from the stores lacks the regions of those that did not answer. Such a region serves again once
a majority of it has returned and elected a leader. A replica without a leader is not offered, because its descriptor
may be long outdated, and would keep the present one out. Everything runs on one event loop.
"""

import asyncio
import logging
from functools import partial

from nokv.cluster.keyspace import complement
from nokv.cluster.metaroot.events import RegionBootstrapped, RootEvent, StoreJoined
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.data.outdated import key_ranges, without
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.meta.other_stores import OtherStores
from nokv.cluster.raftstore.tasks import outcome_of
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.errors import NoKVError
from nokv.rpc.region import Region, Store, StoreState

logger = logging.getLogger("nokv.raftstore")

PAUSE_S = 5.0
"""Minimum time between two rounds. Each reads all regions, and a hole may stay until an operator fills it."""
REMOVAL_TIMEOUT_MS = 5_000


class RegionOffers:
    """The offers of one store."""

    def __init__(self, leaders: Leaders, topology: RegionTopology, stores: OtherStores, control: ControlPort) -> None:
        self._leaders = leaders
        self._topology = topology
        self._stores = stores
        self._control = control
        self._due = asyncio.Event()

    def soon(self) -> None:
        """Ask for a round, because the log has holes."""
        if self._leaders.led():
            self._due.set()

    async def run(self) -> None:
        """Run the rounds that are asked for, until the task is cancelled."""
        while True:
            await self._due.wait()
            try:
                await self._offer_all()
            except NoKVError as error:
                logger.info("cannot read the regions of the rooted log to fill its holes: %s", error)
            except Exception:  # a bad answer from the control plane must not stop the data path
                logger.exception("offering regions to the rooted log failed in a way that is not known")
            await asyncio.sleep(PAUSE_S)
            self._due.clear()

    async def _offer_all(self) -> None:
        holes = complement(key_ranges(await self._control.all_regions()))
        for region in [peer.region for peer in self._leaders.led()]:
            if not without(key_ranges([region]), holes):
                try:
                    await self._offer(region)
                except NoKVError as error:
                    logger.info("the rooted log lacks region %d, and has not taken it: %s", region.region_id, error)

    async def _offer(self, region: Region) -> None:
        """Publish the region, together with those of its stores that the log lacks too."""
        events: list[RootEvent] = []
        for peer in region.peers:
            store = await self._control.get_store(peer.store_id)
            if store is None:
                events.append(StoreJoined(Store(peer.store_id, self._stores.address_of(peer.store_id))))
            elif store.state is StoreState.TOMBSTONE:  # It seemed to have no replica, so it could leave for good.
                region = await self._remove(region.region_id, peer.peer_id)
        await self._control.publish_all([*events, RegionBootstrapped(region)])
        logger.info("region %d has filled a range for which the rooted log had none", region.region_id)

    async def _remove(self, region_id: int, peer_id: int) -> Region:
        """Remove a peer without publishing a plan, which the log would refuse. Return the new descriptor."""
        change = self._topology.plan_removal(region_id, peer_id)
        return await outcome_of(partial(self._topology.propose, change, region_id, REMOVAL_TIMEOUT_MS))
