"""Collects the stores' estimates of keys and bytes by prefix, for `nokv du`. One replica answers for each region."""

from collections import defaultdict
from collections.abc import Sequence

from nokv.admin.core.admin import Admin
from nokv.cluster.keyspace import KeyRange
from nokv.errors import NotFound, RetryError, Unavailable
from nokv.pb import admin_pb2
from nokv.pb.coordinator_pb2 import Route

ATTEMPTS_MAX = 4


async def cluster_usage(admin: Admin, spans: Sequence[KeyRange], prefix_bytes: int) -> list[admin_pb2.PrefixUsage]:
    """Return the estimates for these raw ranges. A prefix comes once from each store that has answered for it."""
    avoided: set[str] = set()  # the addresses of the stores that have failed to answer

    async def ask(address: str, region_ids: list[int]) -> Sequence[admin_pb2.PrefixUsage]:
        try:
            return (await admin.store(address).usage(region_ids, spans, prefix_bytes)).prefixes
        except Unavailable:
            avoided.add(address)
            raise

    async def attempt() -> list[admin_pb2.PrefixUsage]:
        regions = defaultdict(list)  # the ids of the regions, by the address of the store that is asked for them
        for route in await admin.ask_coordinators(lambda coordinator: coordinator.all_routes()):
            regions[_replica(route, avoided)].append(route.region.region_id)
        answers = await admin.each(map(ask, regions, regions.values(), strict=True))
        return [prefix for answer in answers for prefix in answer]

    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return await attempt()
        except NotFound, RetryError, Unavailable:  # A store is down, or a region has moved.
            continue
    return await attempt()


def _replica(route: Route, avoided: set[str]) -> str:
    """Return the address of the region's leader, or of another replica if the leader has failed to answer."""
    stores = [store for store in route.stores if store.address not in avoided]
    if not stores:
        raise Unavailable(f"no store of region {route.region.region_id} answers", hint="nokv status")
    return min(stores, key=lambda store: store.store_id != route.leader.store_id).address
