"""Chooses the follower for a read, and avoids followers that have failed.

If a follower refuses, the caller asks the leader, so the program never sees a follower's error."""

import asyncio
from collections.abc import Callable

from nokv._ext.cluster.calls import commands_to
from nokv.client.routing.attempt import error_of
from nokv.client.routing.routes import Route
from nokv.client.transport import Reply, Silent, StorePool, StreamBroken
from nokv.errors import Busy
from nokv.rpc.region import PeerRole

Replica = tuple[int, str]
"""A replica to ask: (store id, address)."""

SILENCE_S = 1.0
"""A read gives up on a follower whose stream has been silent for this long."""
LEFT_OUT_S = 1.0
"""How long a follower is avoided after its first refusal. Each further refusal doubles it."""
LEFT_OUT_MAX_S = 60.0


class FollowerReads:
    """Sends the follower reads of one client, and remembers which followers are in a cooldown."""

    def __init__(self, pool: StorePool, randrange: Callable[[int], int]) -> None:
        self._pool = pool
        self._randrange = randrange
        self._cooldowns: dict[tuple[int, int], tuple[float, float]] = {}  # (region, store) -> (until, for how long)
        self._fixed: dict[int, int] = {}  # region -> the newest timestamp that its leader has served

    def fixed(self, region_id: int, timestamp: int) -> None:
        """Record that the leader has answered a read at this timestamp, so all replicas agree on what it sees."""
        if timestamp > self._fixed.get(region_id, 0):
            self._fixed[region_id] = timestamp

    def choose(self, route: Route, read_ts: int) -> Replica | None:
        """Return a follower that may be able to answer, or None if only the leader can."""
        region = route.region
        # A follower may read at a timestamp only after the leader has served it (see `fixed`). A `read_ts` of 0, for
        # the newest data, always passes.
        if route.leader is None or read_ts > self._fixed.get(region.region_id, 0):
            return None

        # Choose at random among the other voters that have an address and are not in a cooldown.
        now = asyncio.get_running_loop().time()
        candidates = []
        for peer in region.peers:
            address = route.addresses.get(peer.store_id)
            if peer.role is PeerRole.VOTER and peer.store_id != route.leader.store_id and address:
                until, _ = self._cooldowns.get((region.region_id, peer.store_id), (0.0, 0.0))
                if until <= now:
                    candidates.append((peer.store_id, address))
        return candidates[self._randrange(len(candidates))] if candidates else None

    async def ask(
        self, replica: Replica, route: Route, commands: bytes, read_ts: int, deadline: float, answer_bytes: int
    ) -> Reply | None:
        """Return the follower's reply, or None if it refuses or is silent."""
        store_id, address = replica
        region = route.region
        left = deadline - asyncio.get_running_loop().time()
        request = commands_to(region, store_id, commands, left)
        request.answer_bytes_max = answer_bytes
        request.follower = True
        request.read_ts = read_ts
        request.ts_reached = read_ts != 0  # the leader has already served this timestamp

        stream = self._pool.stream(address)
        replica_id = region.region_id, store_id
        try:
            # Half of the time is left for the leader.
            reply, results = await stream.submit(request, deadline=deadline, silence_s=min(SILENCE_S, left / 2))
        except asyncio.CancelledError:
            stream.forget(request.request_id)
            raise
        except Busy, Silent, StreamBroken:
            self._start_cooldown(replica_id)
            return None
        if reply.error and error_of(reply):
            self._start_cooldown(replica_id)
            return None
        self._cooldowns.pop(replica_id, None)
        return reply, results

    def _start_cooldown(self, replica_id: tuple[int, int]) -> None:
        """Avoid the follower of a (region, store) for LEFT_OUT_S, or for twice as long as the last time."""
        now = asyncio.get_running_loop().time()
        # The default is half of the first pause, because it is doubled below.
        until, pause_s = self._cooldowns.get(replica_id, (0.0, LEFT_OUT_S / 2))
        if until <= now:  # otherwise this failure belongs to a request from before the pause
            pause_s = min(2 * pause_s, LEFT_OUT_MAX_S)
            self._cooldowns[replica_id] = (now + pause_s, pause_s)
