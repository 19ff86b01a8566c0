"""Measures how far this store has come while it gets its regions again, for the status and the metrics.

Only the leaders know how much is still to come, so a store that is behind asks the other stores once a second. A store
that merely replays a log has no progress here. Everything runs on one event loop.

The *owed* bytes are those of the snapshots that the leaders on other stores still have to send to this one.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

from nokv.cluster.control import CatchUpProgress
from nokv.cluster.raftstore.data.outdated import key_ranges, without
from nokv.cluster.raftstore.data.sizes import region_size
from nokv.cluster.raftstore.hosting.catching_up import CatchingUp
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.tasks import next_period
from nokv.cluster.raftstore.topology.snapshots import RegionSnapshots
from nokv.errors import NoKVError
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

CHECK_S = 1.0


@dataclass(frozen=True, slots=True)
class _Start:
    """The last time at which the store was not behind, and the snapshot bytes that it had installed by then."""

    at_ns: int
    installed_bytes: int


class CatchUpMonitor:
    """Keeps the store's `progress`, which is empty unless snapshots are owed to it."""

    def __init__(
        self,
        storage: Storage,
        catching_up: CatchingUp,
        snapshots: RegionSnapshots,
        peers: PeerStores,
        now_ns: Callable[[], int],
    ) -> None:
        self.progress = CatchUpProgress()
        self._storage = storage
        self._catching_up = catching_up
        self._snapshots = snapshots
        self._now_ns = now_ns
        self._peers = peers

    async def run(self) -> None:
        """Run forever, and keep `progress` up to date."""
        snapshots, now_ns = self._snapshots, self._now_ns
        start = _Start(now_ns(), snapshots.installed_bytes)
        while True:
            await next_period(CHECK_S)
            is_behind = self._is_behind()
            owed_bytes = await self._owed_bytes() if is_behind else 0
            self.progress = self._measure(start, owed_bytes) if owed_bytes else CatchUpProgress()
            if not is_behind:
                start = _Start(now_ns(), snapshots.installed_bytes)

    def _is_behind(self) -> bool:
        """Return True if a replica of this store lags or is rebuilt. One that is merely moved here does not count."""
        if self._storage.gaps.awaited or self._storage.lost or self._catching_up.regions():
            return True
        return bool(self._snapshots.replacements())  # A store that was only cut off has not restarted.

    async def _owed_bytes(self) -> int:
        others = self._storage.other_stores
        addresses = [others.address_of(one) for one in others.ids() if one != self._storage.store_id]
        return sum(await asyncio.gather(*map(self._owed_by, filter(None, addresses))))

    async def _owed_by(self, address: str) -> int:
        """Return the bytes that the store at `address` owes, or 0 if it does not answer."""
        try:
            async with self._peers.at(address) as other:
                answer = await other.execution_status(brief=True)
        except NoKVError as error:
            logger.debug("the store at %s sends no snapshots now: %s", address, error)
            return 0
        return int(answer.snapshot_bytes_owed.get(self._storage.store_id, 0))

    def _measure(self, start: _Start, owed_bytes: int) -> CatchUpProgress:
        """Return the bytes done and left, and the time that the rest takes at the average rate since `start`."""
        snapshots = self._snapshots
        arrived_bytes = snapshots.arrived_bytes()  # A leader counts a snapshot in full until it is installed.
        done_bytes = snapshots.installed_bytes - start.installed_bytes + arrived_bytes
        # At least one byte is left while anything is owed, so that the work never looks finished.
        left_bytes = max(owed_bytes - arrived_bytes, 1) + self._bytes_behind_first_part()
        elapsed_s = (self._now_ns() - start.at_ns) / 1e9
        left_s = math.ceil(elapsed_s * left_bytes / done_bytes) if done_bytes else 0
        return CatchUpProgress(done_bytes, left_bytes, left_s)

    def _bytes_behind_first_part(self) -> int:
        """Estimate the size of the later parts of a divided region from the old data that this store has of them.

        Their leaders cannot count them yet, because this store ignores those parts until the first is installed.
        """
        pairs = self._snapshots.replacements()
        rest = without(key_ranges(present for present, _ in pairs), key_ranges(coming for _, coming in pairs))
        parts = (Region(region_id=0, start_key=low, end_key=high) for low, high in rest)
        return sum(region_size(self._storage.db, part, quick=True).used_bytes for part in parts)
