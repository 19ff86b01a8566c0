"""Offers the rooted log those regions of a store that lie in its *holes*: the ranges for which it has no region.

A log that was rebuilt from the stores lacks the regions of those that did not answer. When such a store returns, its
descriptors count as they would have counted then. The regions serve again if they have a majority, and can otherwise be
recovered like any other. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import logging

from nokv.cluster.keyspace import complement
from nokv.cluster.metaroot.events import RegionBootstrapped, RootEvent, StoreJoined
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.data.outdated import key_ranges, without
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import NoKVError, PreconditionFailed
from nokv.rpc.region import Region, Store

__all__ = ["RegionOffers"]

logger = logging.getLogger("nokv.raftstore")

PAUSE_S = 5.0
"""The least time between two rounds. Each reads all regions, and a hole may stay until an operator fills it."""


class RegionOffers:
    """The offers of one store."""

    def __init__(self, storage: Storage, control: ControlPort) -> None:
        self._storage = storage
        self._control = control
        self._due = asyncio.Event()

    def soon(self) -> None:
        """Ask for a round, because the log has holes."""
        self._due.set()

    async def run(self) -> None:
        """Run the rounds that are asked for, until the task is cancelled."""
        while True:
            await self._due.wait()
            try:
                holes = complement(key_ranges(await self._control.all_regions()))
                for region in self._storage.meta.regions():
                    if not without(key_ranges([region]), holes):
                        await self._offer(region)
            except NoKVError as error:
                logger.debug("the next round offers the regions again: %s", error)
            await asyncio.sleep(PAUSE_S)
            self._due.clear()

    async def _offer(self, region: Region) -> None:
        """Publish the region, together with those of its stores that the log lacks too."""
        events: list[RootEvent] = []
        for store_id in sorted(region.stores()):
            address = self._storage.other_stores.address_of(store_id)
            if address and await self._control.get_store(store_id) is None:
                events.append(StoreJoined(Store(store_id, address)))
        try:
            await self._control.publish_all([*events, RegionBootstrapped(region)])
        except PreconditionFailed as refusal:  # Another store or a recovery has come first, or the region was removed.
            logger.debug("the rooted log does not take region %d: %s", region.region_id, refusal)
        else:
            logger.info("region %d has filled a range for which the rooted log had none", region.region_id)
