"""Finds out whether a silent store has lost a region, so that its requests need not wait for their deadlines.

Silence alone proves nothing: the store may only be slow, and a write that is given up has an unknown outcome. But once
the other voters have another leader, the silent store can no longer commit anything. It belongs to one event loop.

If only this client cannot reach the store, the other voters elect no leader. The client then asks one of them to get
the leaderships of that store. This is called a hand-over.
"""

import asyncio
import contextlib
from collections.abc import Callable

from nokv._ext.cluster.command import pack_gets
from nokv._ext.cluster.protowire import RegionCommands
from nokv.client.routing.attempt import error_of
from nokv.client.routing.routes import Route, RouteCache
from nokv.client.transport import Reply, Silent, StorePool, StreamBroken
from nokv.errors import Busy, NoKVError
from nokv.pb import kv_pb2
from nokv.rpc.region import Peer
from nokv.rpc.region_wire import peer_from_pb

WRITE_DOUBT_S = 2.0
"""The silence after which a write asks the other voters. With default options, they have elected a leader by then."""
READ_DOUBT_S = 0.25
"""The same for a read, if an earlier read of its region has met silence too."""
ASK_S = 1.0
"""The timeout of one question to a voter."""
PAUSE_S = 0.15
"""The time between two rounds of questions about one region."""
REACH_S = 0.5
"""A store is out of reach if connecting to it takes this long, plus three times as long as to another store."""


class Succession:
    """Asks the other voters of a region whether they have replaced a silent leader.

    `Sender` supplies `new_request`. All requests that wait for one region share one round of questions at a time.
    """

    def __init__(self, pool: StorePool, cache: RouteCache, new_request: Callable[..., RegionCommands]) -> None:
        self._pool = pool
        self._cache = cache
        self._new_request = new_request
        self._closed = False
        self._rounds: dict[tuple[int, int], asyncio.Task[bool]] = {}  # by region id and silent store
        self._hand_overs: dict[int, asyncio.Task[None]] = {}  # by the store that is out of reach
        self._hand_overs_begun = 0

    def ask(self, route: Route, store_id: int) -> asyncio.Task[bool]:
        """Return a task that says whether a store other than `store_id` leads the region, and routes to that store."""
        key = (route.region.region_id, store_id)
        self.get_around(route, store_id)
        if key not in self._rounds:
            self._rounds[key] = asyncio.get_running_loop().create_task(self._round(route, store_id))
            self._rounds[key].add_done_callback(lambda _: self._rounds.pop(key))
        return self._rounds[key]

    def get_around(self, route: Route, store_id: int) -> None:
        """In the background, have the leaderships of a store moved to another voter of `route` if it is unreachable."""
        if self._closed or store_id in self._hand_overs:
            return
        addresses = dict(route.candidates())
        address = addresses.pop(store_id, "")
        if address and addresses:
            # Choose the voter that takes over. The voters take turns, because some may be out of reach too.
            self._hand_overs_begun += 1
            other = sorted(addresses)[self._hand_overs_begun % len(addresses)]
            request = kv_pb2.HandOverRequest(from_store_id=store_id, to_store_id=other)
            task = asyncio.get_running_loop().create_task(self._hand_over(request, address, addresses[other]))
            self._hand_overs[store_id] = task
            task.add_done_callback(lambda _: self._hand_overs.pop(store_id))

    async def outlasts(self, reply: asyncio.Future[Reply], route: Route, store_id: int) -> bool:
        """Wait for the `reply` of a store. Return True if that store has lost the region first."""
        while not (reply.done() or self._closed):
            asked = self.ask(route, store_id)
            either: list[asyncio.Future[Reply] | asyncio.Task[bool]] = [reply, asked]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not reply.done() and not asked.cancelled() and asked.result():
                return True
        return False

    def close(self) -> None:
        """Cancel the questions, so that they open no stream after the pool was closed."""
        self._closed = True
        for task in (*self._rounds.values(), *self._hand_overs.values()):
            task.cancel()

    async def _hand_over(self, request: kv_pb2.HandOverRequest, address: str, other_address: str) -> None:
        """Send `request` to the other store, if that one can be reached and the one at `address` cannot."""
        now = asyncio.get_running_loop().time
        began = now()
        reaches = self._pool.reaches
        # The time that the other store takes shows how fast the network is, and extends the timeout for the silent one.
        if await reaches(other_address, 2 * ASK_S) and not await reaches(address, REACH_S + 3 * (now() - began)):
            with contextlib.suppress(NoKVError):  # The store is down, or the cluster or our role does not allow it.
                await self._pool.call(other_address, "HandOver", request, ASK_S)
        await asyncio.sleep(REACH_S)  # While this task runs, `get_around` starts no other for the store.

    async def _round(self, route: Route, store_id: int) -> bool:
        """Ask each other voter once. Return True if one names another leader, and otherwise False after a pause."""
        for other, address in route.candidates():
            leader = await self._leader_at(route, other, address) if other != store_id else None
            if leader is not None and leader.store_id != store_id:
                self._cache.set_leader(route.region.region_id, leader)
                return True
        await asyncio.sleep(PAUSE_S)
        return False

    async def _leader_at(self, route: Route, store_id: int, address: str) -> Peer | None:
        """Send a read without keys, which only the leader answers. Return the leader, if that store knows one."""
        request = self._new_request(route, store_id, pack_gets([]), write=False, read_ts=0, left_s=ASK_S)
        try:
            deadline = asyncio.get_running_loop().time() + ASK_S
            reply, _ = await self._pool.stream(address).submit(request, deadline=deadline)
        except Busy, Silent, StreamBroken:
            return None
        # A store that answers is the leader itself. One that refuses may name the leader.
        if not reply.error or (error := error_of(reply)) is None:
            return route.region.peer_on(store_id)
        names_leader = error.HasField("not_leader") and error.not_leader.leader.peer_id
        return peer_from_pb(error.not_leader.leader) if names_leader else None
