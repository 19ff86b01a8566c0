"""Connects one store to the control plane: its identity, its heartbeats and its events.

The data path does not depend on this module. A store without a control plane has a link that is never connected.
Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from nokv.control import ReplicaProblem, StoreReport
from nokv.errors import (
    NoKVError,
)
from nokv.multiraft.transport import RaftTransport
from nokv.raftstore.control.cut_off import CutOffLeaders
from nokv.raftstore.control.heartbeats import Heartbeats
from nokv.raftstore.control.loads import ProcessorUse
from nokv.raftstore.control.operations import OperationRunner
from nokv.raftstore.control.publisher import EventPublishing
from nokv.raftstore.kv.dating import OraclePort, TimestampGate
from nokv.raftstore.lifecycle.ownership import StoreIdClaim
from nokv.raftstore.lifecycle.registration import Registrar
from nokv.raftstore.membership.rebuild import ReplicaRebuilder
from nokv.raftstore.membership.stale_peers import StalePeerChecker
from nokv.raftstore.peer_stores import PeerStores
from nokv.raftstore.ports import ControlPort, IdentityPort
from nokv.raftstore.store import RegionStore
from nokv.raftstore.tasks import StoreTasks
from nokv.region import Store
from nokv.rpc.cluster import ClusterId

__all__ = ["ControlLink"]

logger = logging.getLogger("nokv.raftstore")

REBUILD_PAUSE_S = 0.5


class ControlLink:
    """A store's connection to the control plane. `mode()` returns the mode of the store's directory."""

    def __init__(
        self,
        store: RegionStore,
        cluster: ClusterId,
        operations: OperationRunner,
        labels: dict[str, str],
        mode: Callable[[], str],
        cpu_clock: Callable[[], int],
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._operations = operations
        self._labels = labels
        self._mode = mode
        self._processor = ProcessorUse(store.now_ns, cpu_clock)
        self._counted = (-1, 0)  # a value of `leaders.changes`, and the number of hosted regions at that time
        # `connect` creates these. The last three need a control plane that knows the identities of stores.
        self._heartbeats: Heartbeats | None = None
        self._cut_off: CutOffLeaders | None = None
        self.publishing: EventPublishing | None = None
        self._claim: StoreIdClaim | None = None
        self._registrar: Registrar | None = None
        self._rebuilder: ReplicaRebuilder | None = None

    def connect(
        self,
        control: ControlPort,
        peers: PeerStores,
        stale_peers: StalePeerChecker,
        *,
        interval_s: float,
        lease_clock: Callable[[], int],
        new_token: Callable[[], str],
        refused: Callable[[NoKVError], None],
    ) -> None:
        """Create the parts that talk to the coordinators. `refused` is called if another process owns the store id."""
        store = self._store
        heartbeats = self._heartbeats = Heartbeats(
            store,
            control,
            self._operations,
            interval_s=interval_s,
            allowed=lambda: self._claim is None or self._claim.allowed,
            report=self._report,
            refused=refused,
        )
        store.timestamps.ask = self._operations.on_end = heartbeats.soon
        if isinstance(control, OraclePort):
            store.gate = TimestampGate(control, store.timestamps, store.now_ns, lease_clock)
            self._cut_off = CutOffLeaders(store, store.gate, peers, interval_s)
        store.on_leadership = lambda peer: heartbeats.soon()
        self.publishing = EventPublishing(store, control, heartbeats.registered)
        if isinstance(control, IdentityPort):
            self._claim = StoreIdClaim(store, control, control, peers, new_token)
            self._registrar = Registrar(store, self._claim, heartbeats, self._cluster, refused)
            self.publishing.on_born = self._registrar.check_born
            self._rebuilder = ReplicaRebuilder(store, control, peers)
            store.uninitialized.on_unknown_peer = stale_peers.on_unknown_peer

    async def register(self) -> None:
        """Establish the store's identity before it serves."""
        if self._registrar is not None:
            await self._registrar.begin()

    def start(self, tasks: StoreTasks, transport: RaftTransport) -> None:
        if self._registrar is not None:
            tasks.loop(self._registrar.run(transport))
        if self._rebuilder is not None:
            tasks.loop(self._rebuild_loop(self._rebuilder))
        if self._heartbeats is not None:
            tasks.loop(self._heartbeats.run())
        if self._cut_off is not None:
            tasks.loop(self._cut_off.run())
        if self.publishing is not None:
            tasks.loop(self.publishing.run())

    def stopped(self) -> None:
        """Record that the store has stopped cleanly."""
        if self._claim is not None:
            self._claim.stopped()

    @property
    def failures(self) -> int:
        """The number of heartbeats that failed."""
        return self._heartbeats.failures if self._heartbeats is not None else 0

    @property
    def incarnation(self) -> int:
        return self._claim.identity.incarnation if self._claim is not None else 0

    @property
    def cluster_id(self) -> str:
        """The cluster's id. Until a coordinator has answered, it comes from the store's directory."""
        return self._cluster.value or (self._claim.identity.cluster_id if self._claim is not None else "")

    @property
    def token(self) -> str:
        """The token under which the meta-root has recorded this start of the store."""
        return self._claim.identity.token if self._claim is not None else ""

    @property
    def control_problem(self) -> str:
        """A message if no coordinator accepts the heartbeats, otherwise "". Clients are served in either case."""
        return self._heartbeats.problem if self._heartbeats is not None else ""

    def _report(self) -> StoreReport:
        """Build the store report for the next heartbeat."""
        store = self._store
        if self._counted[0] != store.leaders.changes:
            self._counted = (store.leaders.changes, len(store.hosted()))
        return StoreReport(
            Store(store.store_id, self._store.address),
            region_count=self._counted[1],
            leader_count=len(store.leaders.led()),
            used_bytes=self._store.db.table_bytes(),
            mode=self._mode(),
            outcomes=tuple(self._operations.outcomes()),
            incarnation=self.incarnation,
            problems=tuple(self.replica_problems()),
            labels=self._labels,
            drains=self._store.drains,
            cpu_percent=self._processor.percent(),
        )

    def replica_problems(self) -> list[ReplicaProblem]:
        """Return a description of each lost replica. Such replicas neither vote nor serve."""
        found = []
        obstacles = self._rebuilder.obstacles if self._rebuilder is not None else {}
        for lost in self._store.lost:
            obstacle = obstacles.get(lost.region_id, "")
            detail = f"{lost.text} (now: {obstacle})" if obstacle else lost.text
            found.append(ReplicaProblem(lost.region_id, lost.peer_id, detail))
        return found

    def problems(self) -> list[str]:
        """Return the problems of this store, the worst first. The list is empty if there are none."""
        found = []
        if self._claim is not None and not self._claim.allowed:
            found.append(f"no replica votes yet: {self._claim.waits_for}")
        found += [problem.detail for problem in self.replica_problems()]
        return found

    async def _rebuild_loop(self, rebuilder: ReplicaRebuilder) -> None:
        assert self._heartbeats is not None
        await self._heartbeats.registered.wait()
        while True:
            await asyncio.sleep(REBUILD_PAUSE_S)
            if rebuilder.has_work:
                try:
                    await rebuilder.run()
                except Exception:  # the replica is still reported as lost, and the next round tries again
                    logger.exception("filling lost replicas again failed in a way that is not known")
