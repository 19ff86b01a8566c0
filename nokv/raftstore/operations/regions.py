"""Assembles the operations on the regions that one store leads, and starts the automatic ones. One event loop."""

from __future__ import annotations

import logging
from collections.abc import Callable

from nokv.control import StoreOperation
from nokv.errors import NoKVError
from nokv.raftstore.control_port import ControlPort
from nokv.raftstore.data.sizes import region_size
from nokv.raftstore.operations.members import MemberChanges
from nokv.raftstore.operations.merger import Merger, SmallRegions
from nokv.raftstore.operations.publisher import EventPublisher
from nokv.raftstore.operations.runner import OperationRunner
from nokv.raftstore.operations.splitter import Splitter
from nokv.raftstore.options import StoreOptions
from nokv.raftstore.peer_stores import PeerStores
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.store import RegionStore
from nokv.raftstore.tasks import StoreTasks
from nokv.region import SMALL_REGION_BYTES, Region

__all__ = ["RegionOperations"]

logger = logging.getLogger("nokv.raftstore")


class RegionOperations:
    """The admin service calls `members`, `splitter` and `merger`. The coordinator's operations go through `runner`."""

    def __init__(self, store: RegionStore, control: ControlPort, peers: PeerStores, tasks: StoreTasks) -> None:
        self.publisher = EventPublisher(store.outbox, store.topology, control, store.runtime)
        self.members = MemberChanges(store, peers, control, self.publisher)
        self.splitter = Splitter(store, tasks, control, self.publisher)
        self.merger = Merger(store, peers, self.publisher)
        self.runner = OperationRunner(store.topology.transfer_leader, store.runtime.clock, change=self._change_members)
        self._store = store
        self._tasks = tasks

    def start(self) -> None:
        """Start the automatic merges and splits that the options ask for."""
        options = self._store.runtime.options
        if options.merge_after_s:
            self._tasks.loop(self._merge_small(options))
        if options.split_above_bytes:
            self._tasks.loop(self.splitter.split_large(options.split_above_bytes))
        if options.split_above_ops:
            self._tasks.loop(self.splitter.split_busy(options.split_above_ops))

    async def _merge_small(self, options: StoreOptions) -> None:
        store = self._store

        async def size_of(region: Region) -> int:
            return (await self._tasks.in_thread(lambda: region_size(store.storage.db, region))).used_bytes

        def calm() -> list[StorePeer]:
            """Leave out the regions whose reads would soon cause another split."""
            busy = store.loads.busy(options.split_above_ops / 4) if options.split_above_ops else ()
            return [peer for peer in store.hosted() if peer.region_id not in busy]

        below_bytes = min(SMALL_REGION_BYTES, options.split_above_bytes // 4 or SMALL_REGION_BYTES)
        await SmallRegions(calm, size_of, self.merger.merge, below_bytes).run(options.merge_after_s)

    def _change_members(self, operation: StoreOperation, done: Callable[[NoKVError | None], None]) -> None:
        async def step() -> None:
            try:
                if operation.kind == "add-learner" and (above := self._store.runtime.options.split_above_bytes):
                    await self.splitter.shrink(operation.region_id, above)
                await self.members.step(operation)
            except NoKVError as error:
                logger.info("region %d: no %s now: %s", operation.region_id, operation.kind, error)
                done(error)
            else:
                logger.info("region %d: %s, because %s", operation.region_id, operation.kind, operation.reason)
                done(None)

        self._tasks.spawn(step())
