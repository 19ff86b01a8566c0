"""`RegionStore` assembles the parts of one store, from its storage up to the admission of requests.

No part knows the store. Each receives the parts below it that it uses, and the replicas report upwards through
events.py. node.py has the process with its sockets and its event loop. Everything runs on one thread, which also
receives the results of background work.
"""

import logging
from collections.abc import Callable, Sequence

from nokv._ext.rpc.metering import Meter
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raftstore.activity.requests import RequestActivity
from nokv.cluster.raftstore.events import ReplicaEvents
from nokv.cluster.raftstore.garbage import GarbageCollector
from nokv.cluster.raftstore.hosting.loads import RegionLoads
from nokv.cluster.raftstore.hosting.logs import cut_logs
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.hosting.sizes import RegionSizes
from nokv.cluster.raftstore.kv.admission import Admission
from nokv.cluster.raftstore.kv.checked_reads import CheckedReads
from nokv.cluster.raftstore.locks.cleanup import CommitCleanup
from nokv.cluster.raftstore.options import SizeLimits
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.cluster.raftstore.topology.exports import RegionExports
from nokv.cluster.raftstore.topology.merges import Merges
from nokv.cluster.raftstore.topology.new_replicas import NewReplicas
from nokv.cluster.raftstore.topology.outbox import EventOutbox
from nokv.cluster.raftstore.topology.snapshots import RegionSnapshots
from nokv.cluster.raftstore.topology.swaps import Swaps
from nokv.cluster.raftstore.watch.indexes import CommitIndexes
from nokv.cluster.raftstore.watch.watchers import Watchers
from nokv.errors import ReadOnly
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")


class RegionStore:
    """The regions of one store, without a control plane or a server. Call `open` to start them."""

    def __init__(
        self, storage: Storage, runtime: Runtime, make_host: Callable[..., MultiRaftHost], *, vote_promise_ns: int
    ) -> None:
        """`make_host(node_of=...)` creates the Raft host. A `vote_promise_ns` other than 0 enables read leases."""
        self.storage = storage
        self.runtime = runtime
        timestamps = self.timestamps = HeardTimestamps(runtime.clock)

        router = self.router = Router(storage.store_id, storage.merged, runtime)
        host = self.host = make_host(node_of=router.node_of)
        replicas = self.replicas = Replicas(storage, router, host, timestamps, runtime, vote_promise_ns)
        self.leaders = router.leaders
        self.sizes = RegionSizes(storage.db, router.leaders, runtime.background)
        self.loads = RegionLoads(router.leaders, host, runtime.now_ns)

        self.garbage = GarbageCollector(storage, timestamps, runtime)
        self.cleanup = CommitCleanup(router.submit_group, runtime.schedule)
        self.watchers = Watchers(CommitIndexes(storage.db, router, timestamps, runtime), self.cleanup, runtime)

        self.new_replicas = NewReplicas(storage, replicas)
        self.merges = Merges(storage, replicas, runtime.now_ns)
        self.swaps = Swaps(storage.store_id)
        self.exports = RegionExports(storage, router, runtime)
        self.snapshots = RegionSnapshots(storage, replicas, self.merges, runtime)
        self.topology = RegionTopology(router, self.merges, runtime)
        self.outbox = EventOutbox(storage.db, storage.meta, runtime.diagnostics)

        checked_reads = CheckedReads(host, timestamps, runtime, self.cleanup)
        self.admission = Admission(router, timestamps, runtime, self.cleanup, self.watchers, checked_reads)
        self.meter = Meter()
        self.activity = RequestActivity(self.meter, runtime.clock)

        # These are the ways from the lower layers to the higher ones.
        host.tracers = runtime.tracers
        host.on_unknown_group = self.new_replicas.on_unknown_group
        self.events = replicas.listener = ReplicaEvents(
            storage=storage,
            runtime=runtime,
            replicas=replicas,
            new_replicas=self.new_replicas,
            merges=self.merges,
            swaps=self.swaps,
            exports=self.exports,
            snapshots=self.snapshots,
            outbox=self.outbox,
            garbage=self.garbage,
            watchers=self.watchers,
        )

    def hosted(self) -> list[StorePeer]:
        return self.router.all_hosted()

    def size_limits(self) -> SizeLimits:
        return self.runtime.options.size_limits()

    def open(self, *, trusted: bool = True) -> None:
        """Check the store's identity, and start its replicas. `Replicas.open` explains `trusted`."""
        self.storage.check_identity()
        self.exports.folder.open()
        self.snapshots.folder.open()
        self.replicas.open(trusted=trusted)

    def trust(self, removed: Sequence[Region] = ()) -> None:
        """Start the replicas that have waited for the control plane, except those of the `removed` regions."""
        self.replicas.trust(removed)
        self.watchers.indexes.data_arrived()

    def close(self) -> None:
        """Answer all pending requests and refuse new ones. The host must have stopped already."""
        self.router.closed = True
        self.admission.backlog.close()
        if self.timestamps.gate is not None:
            self.timestamps.gate.release_all()
        for peer in self.router:
            peer.close("the store stops")
        self.watchers.close()
        self.host.end_checks()

    def tick(self) -> None:
        """Do the periodic work. Call this about once per Raft tick. It costs nothing for an idle region."""
        self.replicas.rounds.tick()
        self.admission.backlog.tick()
        self.cleanup.tick()
        self.watchers.tick()
        self.replicas.tick()
        self.exports.tick()
        self.snapshots.tick()
        self.garbage.tick()
        self.sizes.tick()
        self.loads.tick()
        self.merges.tick()
        self.swaps.tick()
        self.storage.removed.tick()

    @property
    def has_waiting_requests(self) -> bool:
        """True if a request may be waiting for a tick to answer it, or the clean-up of a commit for one to send it."""
        return self.watchers.has_waiters or self.replicas.rounds.has_waiters or self.cleanup.has_piggybacks

    def check(self) -> None:
        """Test the invariants of the parts. The simulators call this after every step."""
        for peer in self.router:
            peer.requests.check()
        self.exports.catch_ups.check()
        self.storage.outdated.check(peer.region for peer in self.hosted())

    def cut_logs(self) -> None:
        """Truncate the Raft logs that are too long. Call this after a flush, and periodically."""
        try:
            self.merges.flushed()
            cut_logs(self.hosted(), self.storage.meta, self.runtime.options, self.exports.exported_index)
        except (ReadOnly, OSError) as error:  # for example a full disk; reads continue
            logger.warning("the store cannot cut its logs: %s", error)
