"""Connects one store to the control plane: its identity, its heartbeats and its events.

`ControlLink` assembles the other modules of this folder, and hands each the parts of the store that it uses. The data
path does not depend on this module. Everything runs on one event loop.

The *claim* establishes that this process is the only one with its store id, and an *incarnation* is the number of one
start of the store (claim.py).
"""

from collections.abc import Callable

from nokv._version import __version__
from nokv.cluster.control import StoreReport
from nokv.cluster.multiraft.transport import RaftTransport
from nokv.cluster.raftstore.control.claim import StoreIdClaim
from nokv.cluster.raftstore.control.cut_off import CutOffLeaders
from nokv.cluster.raftstore.control.heartbeats import Heartbeats
from nokv.cluster.raftstore.control.offers import RegionOffers
from nokv.cluster.raftstore.control.progress import CatchUpMonitor
from nokv.cluster.raftstore.control.rebuilder import ReplicaRebuilder
from nokv.cluster.raftstore.control.registrar import Registrar
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.hosting.loads import ProcessorUse
from nokv.cluster.raftstore.operations.regions import RegionOperations
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.engine import server_api
from nokv.env.files import disk_space
from nokv.errors import NoKVError, PreconditionFailed, WrongCluster
from nokv.rpc.cluster import ClusterId
from nokv.rpc.region import Store


class ControlLink:
    """A store's connection to the control plane. `refused` is called if another process owns the store id."""

    def __init__(
        self,
        store: RegionStore,
        control: ControlPort,
        peers: PeerStores,
        cluster: ClusterId,
        operations: RegionOperations,
        *,
        labels: dict[str, str],
        interval_s: float,
        mode: str,
        new_token: Callable[[], str],
        refused: Callable[[NoKVError], None],
    ) -> None:
        self.mode = mode
        """The mode of the store's directory, as it is reported."""
        self._store = store
        self._control = control
        self._cluster = cluster
        self._operations = operations
        self._labels = labels
        self._interval_ns = int(interval_s * 1e9)
        self._count_at_ns = 0  # the earliest time at which a heartbeat gets a new number
        self._processor = ProcessorUse(store.runtime.now_ns, store.runtime.busy_clock)
        self._region_count = 0
        self._counted_at_changes = -1  # the value of `leaders.changes` when the hosted regions were last counted

        # The claim, and the heartbeats that it allows.
        claim = self.claim = StoreIdClaim(store.storage, store.replicas, control, peers, new_token)
        heartbeats = self.heartbeats = Heartbeats(
            store.storage,
            store.leaders,
            store.sizes,
            store.loads,
            store.timestamps,
            control,
            operations.runner,
            now_ns=store.runtime.now_ns,
            interval_s=interval_s,
            allowed=lambda: claim.allowed,
            report=self._report,
            refused=refused,
        )
        # A wish for a timestamp, a change of leadership and the end of an operation each cause an early heartbeat.
        store.timestamps.ask = store.events.on_leadership = operations.runner.on_end = heartbeats.soon

        # The requests for timestamps, and the hand-over of leaderships if these fail.
        self._gate = TimestampGate(control, store.timestamps.heard, store.runtime.now_ns, store.runtime.lease_clock)
        store.timestamps.gate = self._gate
        self._cut_off = CutOffLeaders(
            store.router, store.storage.other_stores, store.timestamps, self._gate, peers, store.runtime, interval_s
        )

        # The repair of lost replicas and of holes in the rooted log, and the loop that repeats the claim.
        self._rebuilder = ReplicaRebuilder(store.storage, store.replicas, control, heartbeats, peers, store.size_limits)
        self.catch_up = CatchUpMonitor(
            store.storage, store.replicas.catching_up, store.snapshots, peers, store.runtime.now_ns
        )
        self._offers = RegionOffers(store.leaders, store.topology, store.storage.other_stores, control)
        heartbeats.on_holes = self._offers.soon
        self.registrar = Registrar(
            store.storage,
            claim,
            heartbeats,
            cluster,
            renewal_s=store.runtime.options.start_renewal_s,
            on_allowed=self._start_replicas,
            refused=refused,
        )

    def start(self, tasks: StoreTasks, transport: RaftTransport) -> None:
        """Start the background loops of all parts."""
        tasks.loop(self._gate.run())
        tasks.loop(self.registrar.run(transport))
        tasks.loop(self._rebuilder.run())
        tasks.loop(self.heartbeats.run())
        tasks.loop(self._cut_off.run())
        tasks.loop(self.catch_up.run())
        tasks.loop(self._offers.run())
        tasks.loop(self._operations.publisher.run(self.heartbeats.registered, self.registrar.check_born))

    @property
    def incarnation(self) -> int:
        return self.claim.identity.incarnation

    @property
    def cluster_id(self) -> str:
        """The cluster's id. Until a coordinator has answered, it comes from the store's directory."""
        return self._cluster.value or self.claim.identity.cluster_id

    async def meet_coordinator(self, coordinator_id: str, address: str, cluster_id: str, incarnation: int) -> None:
        """Accept a coordinator that introduces itself. `incarnation` is the last start of this store that it knows."""
        if not cluster_id or cluster_id != self.cluster_id:
            raise WrongCluster("this store does not belong to the coordinator's cluster")
        if incarnation < self.incarnation:
            raise PreconditionFailed("the coordinator's rooted log does not have the latest start of this store")
        await self._control.meet_coordinator(coordinator_id, address)

    def _start_replicas(self) -> None:
        """Start the replicas that have waited for the claim, and publish their descriptors."""
        self._store.trust(self.claim.removed)
        self._store.outbox.add_descriptors(self._store.hosted())

    def _report(self) -> StoreReport:
        """Build the store report for the next heartbeat."""
        store = self._store
        if self._counted_at_changes != store.leaders.changes:
            self._counted_at_changes = store.leaders.changes
            self._region_count = len(store.hosted())
        if store.runtime.now_ns() >= self._count_at_ns:  # Counting costs a sync, and heartbeats may come in bursts.
            self._count_at_ns = store.runtime.now_ns() + self._interval_ns // 2
            self.claim.count_heartbeat(store.host.syncs)

        free_bytes, size_bytes = disk_space(store.storage.files, store.storage.db.path)
        limits = store.size_limits()
        return StoreReport(
            Store(store.storage.store_id, store.storage.address),
            region_count=self._region_count,
            leader_count=len(store.leaders.led()),
            used_bytes=store.storage.db.table_bytes(),
            mode=self.mode,
            outcomes=tuple(self._operations.runner.outcomes()),
            incarnation=self.incarnation,
            problems=tuple(self._rebuilder.problems()),
            labels=self._labels,
            drains=store.storage.drains,
            part_bytes=limits.part_bytes if limits.part_bytes < limits.join_bytes else 0,
            cpu_percent=self._processor.percent(),
            operations_per_s=store.loads.total(),
            disk_free_bytes=free_bytes,
            disk_size_bytes=size_bytes,
            sync_us=round(store.host.syncs.usual_s * 1e6),
            number=self.claim.heartbeat_number,
            version=__version__,
        )

    def problems(self) -> list[str]:
        """Return the problems of this store, the worst first. The list is empty if there are none."""
        found = []
        db = self._store.storage.db
        if failure := server_api.write_failure(db):  # Even an idle store notices, as it syncs for heartbeats.
            found.append(f"it cannot write ({failure}); check its disk, and restart it")
        if not self.claim.allowed:
            found.append(f"no replica votes yet: {self.claim.waits_for}")
        found += [problem.detail for problem in self._rebuilder.problems()]
        return found
