"""Collects the stores' estimates of keys and bytes by prefix, for `nokv du`. One replica answers for each region."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from nokv.cluster.clients.blocking import AdminClient, ask_coordinators
from nokv.cluster.keyspace import KeyRange
from nokv.errors import NotFound, RetryError, Unavailable
from nokv.pb import admin_pb2
from nokv.pb.coordinator_pb2 import Route
from nokv.rpc.tls import Tls

__all__ = ["cluster_usage"]

ATTEMPTS_MAX = 4


def cluster_usage(
    coordinators: list[str], spans: Sequence[KeyRange], prefix_bytes: int, tls: Tls | None, timeout_s: float
) -> list[admin_pb2.PrefixUsage]:
    """Return the estimates for these raw ranges. A prefix comes once from each store that has answered for it."""
    avoided: set[str] = set()  # the addresses of the stores that have failed to answer

    def ask(address: str, region_ids: list[int]) -> Sequence[admin_pb2.PrefixUsage]:
        try:
            with AdminClient(address, tls=tls, timeout_s=timeout_s) as store:
                return store.usage(region_ids, spans, prefix_bytes).prefixes
        except Unavailable:
            avoided.add(address)
            raise

    def attempt() -> list[admin_pb2.PrefixUsage]:
        regions = defaultdict(list)  # the ids of the regions, by the address of the store that is asked for them
        for route in ask_coordinators(coordinators, lambda coordinator: coordinator.all_routes(), tls):
            regions[_replica(route, avoided)].append(route.region.region_id)
        with ThreadPoolExecutor(max(len(regions), 1)) as threads:
            return [prefix for answer in threads.map(ask, regions, regions.values()) for prefix in answer]

    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return attempt()
        except (NotFound, RetryError, Unavailable):  # A store is down, or a region has moved.
            continue
    return attempt()


def _replica(route: Route, avoided: set[str]) -> str:
    """Return the address of the region's leader, or of another replica if the leader has failed to answer."""
    stores = [store for store in route.stores if store.address not in avoided]
    if not stores:
        raise Unavailable(f"no store of region {route.region.region_id} answers", hint="nokv status")
    return min(stores, key=lambda store: store.store_id != route.leader.store_id).address
