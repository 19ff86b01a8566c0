"""Assembles the operations on the regions that one store leads, and starts the automatic ones. One event loop."""

import logging
from collections.abc import Callable

from nokv.cluster.control import StoreOperation
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.operations.joiner import Joiner
from nokv.cluster.raftstore.operations.members import MemberChanges
from nokv.cluster.raftstore.operations.merger import Merger
from nokv.cluster.raftstore.operations.publisher import EventPublisher
from nokv.cluster.raftstore.operations.runner import OperationRunner
from nokv.cluster.raftstore.operations.splitter import Splitter
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.catch_up import Copy
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.raftstore")


class RegionOperations:
    """The admin service calls `members`, `splitter` and `merger`. The coordinator's operations go through `runner`."""

    def __init__(self, store: RegionStore, control: ControlPort, peers: PeerStores, tasks: StoreTasks) -> None:
        self.publisher = EventPublisher(store.outbox, store.topology, control, store.runtime)
        self.members = MemberChanges(
            store.router,
            store.topology,
            store.storage.other_stores,
            store.runtime.diagnostics,
            peers,
            control,
            self.publisher,
        )
        self.splitter = Splitter(
            db=store.storage.db,
            router=store.router,
            topology=store.topology,
            catch_ups=store.exports.catch_ups,
            sizes=store.sizes,
            loads=store.loads,
            size_limits=store.size_limits,
            runtime=store.runtime,
            tasks=tasks,
            control=control,
            publisher=self.publisher,
        )
        self.merger = Merger(store.router, store.topology, store.merges, store.runtime.clock, peers, self.publisher)
        self._joiner = Joiner(
            db=store.storage.db,
            router=store.router,
            catch_ups=store.exports.catch_ups,
            size_limits=store.size_limits,
            split_above_ops=store.runtime.options.split_above_ops,
            control=control,
            peers=peers,
            tasks=tasks,
            merger=self.merger,
        )
        self.runner = OperationRunner(store.topology.transfer_leader, store.runtime.clock, change=self._change_members)
        self._options = store.runtime.options
        self._tasks = tasks
        store.exports.divide = self._divide

    def start(self) -> None:
        """Start the automatic merges and splits that the options ask for."""
        options = self._options
        self._tasks.loop(self.splitter.split_large())
        if options.merge_after_s:
            self._tasks.loop(self._joiner.merge_idle(options.merge_after_s))
        if options.join_after_s:
            self._tasks.loop(self._joiner.join_written(options.join_after_s))
        if options.split_above_ops:
            self._tasks.loop(self.splitter.split_busy(options.split_above_ops))

    def _divide(self, copy: Copy) -> None:
        self._tasks.spawn(self.splitter.divide(copy))

    def _change_members(self, operation: StoreOperation, done: Callable[[NoKVError | None], None]) -> None:
        async def step() -> None:
            try:
                if operation.kind == "add-learner":
                    await self.splitter.shrink(operation.region_id)
                await self.members.step(operation)
            except NoKVError as error:
                logger.info("region %d: no %s now: %s", operation.region_id, operation.kind, error)
                done(error)
            else:
                logger.info("region %d: %s, because %s", operation.region_id, operation.kind, operation.reason)
                done(None)

        self._tasks.spawn(step())
