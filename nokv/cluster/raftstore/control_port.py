"""The interface through which a store talks to the coordinator. It uses plain values instead of protobuf.

`nokv.cluster.clients.coordinator` implements it over gRPC. The data path does not need it: a store whose coordinator is
down keeps serving, and its events wait in a visible retry queue (`topology/outbox.py`). All methods are called from the
store's event loop. `Unavailable`, its subclasses and `RetryError` mean that the call can be retried later. Any other
NoKVError is a final refusal.

The *meta-root* keeps the cluster's metadata in its *rooted log*. The *TSO* is the coordinators' timestamp oracle, and
an *incarnation* is the number of one start of a store.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from nokv.cluster.control import LeaderReport, RangeSafePoints, StoreOperation, StoreRecord, StoreReport
from nokv.cluster.metaroot.changes import Transition
from nokv.cluster.metaroot.events import RootEvent
from nokv.cluster.raftstore.replica.timestamp_gate import OraclePort
from nokv.rpc.region import Region, Store

CONTROL_TIMEOUT_S = 3.0


class ControlPort(OraclePort, Protocol):
    """The calls to the coordinators. Its attributes hold what the answers to heartbeats have said."""

    safe_point: int
    """The newest GC safe point from a heartbeat's answer, or 0 if unknown. No client reads below it any more."""
    range_safe_points: RangeSafePoints
    """The later safe points of the keys that watchers do not keep back, from the last heartbeat. It may be empty."""
    timestamp_fence: int
    """The fence of the coordinator whose timestamp the last heartbeat returned."""
    addresses: Mapping[int, str]
    """The address of every store, from the latest heartbeat's answer. The object is replaced when it changes."""
    lost_starts: Mapping[int, int]
    """For each store that was declared lost, the incarnation below which it is refused."""
    has_holes: bool
    """True if the rooted log has regions, but none for some keys."""

    @property
    def views(self) -> Mapping[str, str]:
        """The view id of each coordinator that took the latest heartbeats. It changes when reports are lost."""

    async def put_store(self, store: Store) -> None:
        """Register the store's id and address in the meta-root. This is idempotent."""

    async def get_store(self, store_id: int) -> Store | None:
        """Return the registration of a store, or None if it has none."""

    async def slow_stores(self) -> set[int]:
        """Return the ids of the stores whose disks are far slower than the others."""

    async def meet_coordinator(self, coordinator_id: str, address: str) -> None:
        """Use this coordinator too, for as long as it answers. This is idempotent."""

    async def store_heartbeat(self, report: StoreReport) -> tuple[int, list[StoreOperation]]:
        """Send a heartbeat. Return a recent timestamp of the TSO, or 0, and the operations to execute."""

    async def region_heartbeat(self, reports: Sequence[LeaderReport]) -> None:
        """Report the state of regions that this store leads."""

    async def publish(self, event: RootEvent) -> None:
        """Append the event to the rooted log, and return once it is durable there. This is idempotent."""

    async def publish_all(self, events: Sequence[RootEvent]) -> object:
        """Like `publish`, but append several events atomically."""

    async def planned_changes(self, region_id: int) -> list[Transition]:
        """Read the pending plans of a region, or of all regions if `region_id` is 0, from the meta-root.

        A merge counts as a plan of its target.
        """

    async def alloc_id(self, count: int = 1) -> int:
        """Allocate `count` consecutive ids that are unique in the cluster, and return the first."""

    async def store_identity(self, store_id: int) -> StoreRecord:
        """Read the store's record from the meta-root."""

    async def all_regions(self) -> list[Region]:
        """Read all regions from the meta-root, bypassing the coordinator's view."""

    async def region_known(self, region_id: int) -> Region | None:
        """Return the cluster's descriptor of a region, or None if it knows no such region."""

    async def close(self) -> None: ...
