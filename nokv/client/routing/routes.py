"""The client's cache of regions and their leaders, which may be outdated. Pure.

Only one thread may use a cache, except that any thread may call `find`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import chain, pairwise

from nokv._ext.cluster.routing import SortedRoutes
from nokv.rpc.region import Peer, PeerRole, Region

ROUTES_MAX = 65_536


@dataclass(frozen=True, slots=True)
class Route:
    """A region, its leader if that is known, and the addresses of its stores."""

    region: Region
    leader: Peer | None = None
    addresses: dict[int, str] = field(default_factory=dict)
    leader_address: str = field(init=False, compare=False, repr=False)
    """The address of the leader, or "" if that is not known."""

    def __post_init__(self) -> None:
        address = "" if self.leader is None else self.addresses.get(self.leader.store_id, "")
        object.__setattr__(self, "leader_address", address)

    def candidates(self) -> list[tuple[int, str]]:
        """Return (store id, address) of the voters whose address is known, with the leader first."""
        peers = [peer for peer in self.region.peers if peer.role is PeerRole.VOTER]
        if self.leader is not None:
            # Move the leader to the front. The cached region may not list it as a voter yet.
            peers.sort(key=lambda peer: peer.store_id != self.leader.store_id)  # type: ignore[union-attr]
            if not peers or peers[0].store_id != self.leader.store_id:
                peers.insert(0, self.leader)
        return [(peer.store_id, self.addresses[peer.store_id]) for peer in peers if self.addresses.get(peer.store_id)]


class RouteCache(SortedRoutes):
    """Routes that do not overlap, sorted by start key. The cache is emptied when it reaches `ROUTES_MAX`."""

    def __init__(self) -> None:
        super().__init__()
        self._aside: dict[int, Route] = {}  # by region id; see `set_aside`

    def __len__(self) -> int:
        return len(self._routes)

    def check(self) -> None:
        """Assert that a key has at most one route, and that the index of start keys finds it."""
        assert self._starts == [route.region.start_key for route in self._routes]
        for left, right in pairwise(self._routes):
            assert b"" < left.region.end_key <= right.region.start_key, "two routes overlap"

    def find_before(self, end: bytes) -> Route | None:
        """Return the route of the keys just below `end`, or of the last keys if `end` is empty."""
        index = bisect_left(self._starts, end) - 1 if end else len(self._starts) - 1
        if index < 0:
            return None
        region = self._routes[index].region
        return self._routes[index] if not region.end_key or (end and end <= region.end_key) else None

    def by_id(self, region_id: int) -> Route | None:
        return next((route for route in self._routes if route.region.region_id == region_id), None)

    def insert(self, route: Route) -> bool:
        """Add the route and drop those that it overlaps. Return False, and change nothing, if one of them is newer.

        A region's range changes only with its version, and its peers change only with its conf_version."""
        region = route.region

        # 1. Find the routes that overlap the new one, and refuse it if any of them is newer.
        first = max(0, bisect_right(self._starts, region.start_key) - 1)
        last = bisect_left(self._starts, region.end_key) if region.end_key else len(self._starts)
        overlapped = [index for index in range(first, last) if self._routes[index].region.overlaps(region)]
        for index in overlapped:
            known = self._routes[index].region
            if known.region_id == region.region_id and (
                known.epoch.version > region.epoch.version or known.epoch.conf_version > region.epoch.conf_version
            ):
                return False
            if known.region_id != region.region_id and known.epoch.version > region.epoch.version:
                return False

        # 2. Drop them, and any other route of the same region.
        for index in reversed(overlapped):
            del self._starts[index], self._routes[index]
        if (stale := self.by_id(region.region_id)) is not None:
            self._drop(stale)
        self._aside.pop(region.region_id, None)

        # 3. Insert the route. A full cache starts over.
        if len(self._routes) + len(self._aside) >= ROUTES_MAX:
            self._aside.clear()
            self._starts.clear()
            self._routes.clear()
        index = bisect_left(self._starts, region.start_key)
        self._starts.insert(index, region.start_key)
        self._routes.insert(index, route)
        return True

    def invalidate(self, region_id: int) -> None:
        """Forget the route of a region, so that the next call looks it up."""
        if (route := self.by_id(region_id)) is not None:
            self._drop(route)

    def set_aside(self, region_id: int) -> None:
        """Like `invalidate`, for a route that may still be right: its region may be electing, or one store may lag."""
        if (route := self.by_id(region_id)) is not None:
            self._drop(route)
            self._aside[region_id] = replace(route, leader=None)

    def restore(self) -> None:
        """Use the routes again that were set aside, except where newer ones have arrived."""
        while self._aside:
            _, route = self._aside.popitem()
            self.insert(route)

    def avoid_store(self, store_id: int, *, but: int = 0) -> None:
        """Try another voter first in every region that this store led, except in the region `but`."""
        for index, route in enumerate(self._routes):
            if route.leader is not None and route.leader.store_id == store_id and route.region.region_id != but:
                others = [other for other, _ in route.candidates() if other != store_id]
                if others:
                    self._routes[index] = replace(route, leader=route.region.peer_on(others[0]))

    def set_leader(self, region_id: int, leader: Peer | None, address: str = "") -> None:
        """Record the leader of a region. None means that it is unknown, so the voters are tried in turn."""
        route = self.by_id(region_id)
        if route is None:
            return
        addresses = route.addresses
        if leader is not None and address:
            addresses = {**addresses, leader.store_id: address}
        index = bisect_left(self._starts, route.region.start_key)
        self._routes[index] = replace(route, leader=leader, addresses=addresses)

    def update_regions(self, regions: list[Region]) -> None:
        """Replace routes with the regions that a store has reported, and keep the known addresses."""
        routes = []
        for region in regions:
            if (aside := self._aside.get(region.region_id)) is not None and aside.region.epoch > region.epoch:
                continue  # The store's report is older than the route that was set aside.

            # The report has no addresses and no leader. Take them from the routes that the region replaces: after a
            # split or a merge, the same store probably leads.
            addresses: dict[int, str] = {}
            leader = None
            for route in chain(self._aside.values(), self._routes):
                if route.region.region_id == region.region_id or route.region.overlaps(region):
                    addresses |= route.addresses
                    if route.leader is not None:
                        leader = region.peer_on(route.leader.store_id) or leader
            routes.append(Route(region, leader, addresses))
        for route in routes:
            self.insert(route)

    def _drop(self, route: Route) -> None:
        index = bisect_left(self._starts, route.region.start_key)
        del self._starts[index], self._routes[index]


def known_parts(find: Callable[[bytes], Route | None], low: bytes, high: bytes) -> list[tuple[bytes, bytes]]:
    """Divide [low, high) at the borders of regions, for as long as `find` knows their routes."""
    parts = []
    while (route := find(low)) is not None:
        end = route.region.end_key
        if not end or (high and high <= end):  # this region has the remainder of the range
            break
        parts.append((low, end))
        low = end
    return [*parts, (low, high)]
