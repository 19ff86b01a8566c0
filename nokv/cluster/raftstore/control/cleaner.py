"""Deletes the outdated data of a store, once the stores that have taken it over have confirmed that they have it.

Every replica that ends leaves its data behind (data/outdated.py), and this is the only place that deletes such data
without a replacement in the same directory. plans/handover.py has the rule. Everything runs on one event loop.
"""

import asyncio
import logging
from collections.abc import Callable

from nokv.cluster.keytext import format_key
from nokv.cluster.raftstore.control_port import CONTROL_TIMEOUT_S, ControlPort
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.handover import Handover, confirming_stores, plan_handovers
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.errors import NoKVError
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

PAUSE_TICKS_MIN = 2
"""The first round follows this soon after a replica has ended. Its removal has usually been published by then."""
PAUSE_TICKS_MAX = 30
"""The pause doubles with each round, up to this many ticks."""


class OutdatedCleaner:
    """Asks about the outdated ranges of one store. Call `tick` once per Raft tick."""

    def __init__(
        self,
        storage: Storage,
        peers: PeerStores,
        control: ControlPort,
        tasks: StoreTasks,
        cluster_id: Callable[[], str],
    ) -> None:
        self._storage = storage
        self._peers = peers
        self._control = control
        self._tasks = tasks
        self._cluster_id = cluster_id
        self._round: asyncio.Task[None] | None = None
        self._removals_seen = 0
        self._pause_ticks = PAUSE_TICKS_MIN
        self._waited_ticks = 0

    def tick(self) -> None:
        """Start a round of questions if one is due. This never waits."""
        if not self._storage.outdated or (self._round is not None and not self._round.done()):
            return
        if self._removals_seen != self._storage.removed.removals:
            self._removals_seen = self._storage.removed.removals
            self._pause_ticks = PAUSE_TICKS_MIN
        self._waited_ticks += 1
        if self._waited_ticks >= self._pause_ticks:
            self._waited_ticks = 0
            self._pause_ticks = min(2 * self._pause_ticks, PAUSE_TICKS_MAX)
            self._round = self._tasks.spawn(self._run_round())

    async def _run_round(self) -> None:
        try:
            await self._delete_confirmed()
        except (NoKVError, OSError) as error:  # This includes a timeout, and a disk that is full.
            logger.debug("the next round asks again about the outdated data: %s", error)

    async def _delete_confirmed(self) -> None:
        # 1. Ask the rooted log who should have the keys, and then ask those stores what they do have.
        async with asyncio.timeout(CONTROL_TIMEOUT_S):
            rooted = await self._control.all_regions()
        asked = sorted({store_id for handover in self._handovers(rooted) for store_id in handover.region.stores()})
        hosted = dict(zip(asked, await asyncio.gather(*map(self._hosted_by, asked)), strict=True))

        # 2. Plan again, because replicas may have come and gone during the calls.
        confirmed = [
            (handover, stores)
            for handover in self._handovers(rooted)
            if (stores := confirming_stores(self._storage.store_id, handover.region, hosted))
        ]
        self._storage.removed.give_up([keys for handover, _ in confirmed for keys in handover.ranges])
        for handover, stores in confirmed:
            _log_deletion(handover, stores)

    def _handovers(self, rooted: list[Region]) -> list[Handover]:
        storage = self._storage
        rebuilt_ids = {lost.region_id for lost in storage.lost}
        return plan_handovers(storage.store_id, (one.region for one in storage.outdated), rooted, rebuilt_ids)

    async def _hosted_by(self, store_id: int) -> dict[int, Region]:
        """Return the descriptors of the replicas that run on another store, by id, or none if it does not answer."""
        address = self._storage.other_stores.address_of(store_id)
        if not address:
            return {}
        try:
            regions = await self._peers.hosted_regions(address, store_id, self._cluster_id())
        except (NoKVError, ValueError) as error:
            logger.debug("store %d does not say which replicas it has: %s", store_id, error)
            return {}
        return {region.region_id: region for region in regions}


def _log_deletion(handover: Handover, stores: list[int]) -> None:
    def bound(key: bytes) -> str:
        return format_key(key) if key else "-"

    ranges = (f"[{bound(low)}, {bound(high)})" for low, high in handover.ranges)
    logger.info(
        "deleted the outdated copy of %s, because these stores have confirmed that they have region %d: %s",
        " and ".join(ranges),
        handover.region.region_id,
        ", ".join(map(str, stores)),
    )
