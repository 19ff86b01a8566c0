"""The interfaces through which a store talks to the coordinator. They use plain values instead of protobuf.

`nokv.admin.coordinator` implements them over gRPC. The data path needs none of them: a store whose coordinator is down
keeps serving, and its events wait in a visible retry queue (`control/outbox.py`). All methods are called from the
store's event loop. `Unavailable`, its subclasses and `RetryError` mean that the call can be retried later. Any other
NoKVError is a final refusal.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from nokv.control import LeaderReport, StoreOperation, StoreRecord, StoreReport
from nokv.metaroot.changes import Transition
from nokv.metaroot.events import RootEvent
from nokv.region import Region, Store

if TYPE_CHECKING:
    pass

__all__ = ["CONTROL_TIMEOUT_S", "ControlPort", "FencePort", "IdentityPort", "IdsPort", "PlansPort", "ViewsPort"]

CONTROL_TIMEOUT_S = 3.0


@runtime_checkable
class ControlPort(Protocol):
    safe_point: int
    """The newest GC safe point from a heartbeat's answer, or 0 if unknown. No client reads below it any more."""

    async def put_store(self, store: Store) -> None:
        """Register the store's id and address in the meta-root. This is idempotent."""
        ...

    async def get_store(self, store_id: int) -> Store | None: ...

    async def store_heartbeat(self, report: StoreReport) -> tuple[int, list[StoreOperation]]:
        """Send a heartbeat. Return a recent timestamp of the TSO, or 0, and the operations to execute."""
        ...

    async def region_heartbeat(self, reports: Sequence[LeaderReport]) -> None: ...

    async def publish(self, event: RootEvent) -> None:
        """Append the event to the rooted log, and return once it is durable there. This is idempotent."""
        ...

    async def close(self) -> None: ...


@runtime_checkable
class FencePort(Protocol):
    """Lets a store date its writes well when no coordinator answers."""

    timestamp_fence: int
    """The fence of the coordinator whose timestamp the last heartbeat returned, or 0 if it named none."""


@runtime_checkable
class ViewsPort(Protocol):
    """Lets a store report only what has changed."""

    views: Mapping[str, str]
    """The view id of each coordinator that accepted the latest heartbeats.

    The id changes when the coordinator has lost the reports that it received. It is empty for a coordinator of an
    earlier release, which sends none.
    """


@runtime_checkable
class PlansPort(Protocol):
    """Lets a leader find abandoned plans, so that it can cancel them."""

    async def planned_changes(self, region_id: int) -> list[Transition]:
        """Read the pending plans of a region, or of all regions if `region_id` is 0, from the meta-root.

        A merge counts as a plan of its target.
        """
        ...


@runtime_checkable
class IdsPort(Protocol):
    """Allocates the ids that a leader needs for new regions and peers."""

    async def alloc_id(self, count: int = 1) -> int:
        """Allocate `count` consecutive ids that are unique in the cluster, and return the first."""
        ...


@runtime_checkable
class IdentityPort(IdsPort, Protocol):
    """The queries with which a store checks its identity at its start, and rebuilds its lost replicas.

    If the control plane does not implement this, as in tests and embedded use, stores have no identity.
    """

    addresses: Mapping[int, str]
    """The address of every store, from the latest heartbeat's answer. The object is replaced when it changes."""

    async def store_identity(self, store_id: int) -> StoreRecord:
        """Read the store's record from the meta-root. Raises NotSupported for coordinators of release 0.1.0."""
        ...

    async def all_regions(self) -> list[Region]:
        """Read all regions from the meta-root, bypassing the coordinator's view."""
        ...

    async def region_known(self, region_id: int) -> Region | None: ...
