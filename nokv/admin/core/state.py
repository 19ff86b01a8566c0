"""The state of a cluster as one coordinator reports it. Procedures derive their next step from it."""

from dataclasses import dataclass

from nokv.cluster.coordinator.view import Route
from nokv.errors import NotFound
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, StoreView
from nokv.rpc.region import Region


@dataclass(slots=True)
class ClusterState:
    """The answers of the coordinator at the address `holder`. In the result of `Admin.state`, it holds the lease."""

    holder: str
    status: CoordinatorStatusResponse
    stores: dict[int, StoreView]
    routes: list[Route]

    def store(self, store_id: int) -> StoreView:
        if store_id not in self.stores:
            raise NotFound(f"no store {store_id}", hint="nokv stores")
        return self.stores[store_id]

    def members(self) -> dict[int, StoreView]:
        """Return the stores that have not been removed for good."""
        return {store_id: view for store_id, view in self.stores.items() if view.liveness != "tombstone"}

    def roots(self) -> dict[int, str]:
        """Return the addresses of the meta-roots by their ids."""
        return {root.node_id: root.address for root in self.status.meta_roots}

    def regions_on(self, store_id: int) -> list[Region]:
        return [route.region for route in self.routes if route.region.peer_on(store_id) is not None]
