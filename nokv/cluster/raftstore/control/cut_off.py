"""Moves the leaderships of a store that gets no timestamps to stores that do. One event loop.

A store is *cut off* while it reaches no coordinator. Its leaders can only write *undated*, without a fresh timestamp,
and their regions then refuse scans and transactions (meta/undated.py). They cannot publish splits or receive operations
either. If no store reaches a coordinator, moving would not help. So a leadership only goes to a store that has heard a
clearly later timestamp, which also keeps it from moving in circles.
"""

import asyncio
import logging
from collections.abc import Sequence

from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.meta.other_stores import OtherStores
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.replica.leadership import hand_over
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.tasks import next_period
from nokv.cluster.timestamps import physical_ms
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.raftstore")

SILENT_HEARTBEATS = 3
"""An idle store counts as cut off after this many heartbeat intervals without a timestamp."""
CHECKS_PER_HEARTBEAT = 4
RECONNECT_S = 1.5  # A channel pauses for up to 1.2 s between two attempts to connect.
TRANSFERS_MAX = 256
"""Maximum number of leader transfers that one check starts."""


def hand_over_all(router: Router, targets: Sequence[int], reason: str) -> None:
    """Start to transfer up to TRANSFERS_MAX leaderships of a store, each to the first of `targets` that can take it."""
    moved = 0
    recorded = reason.replace("this store", f"store {router.store_id}")  # The other stores show this text too.
    for mine in router.leaders.led():
        if moved < TRANSFERS_MAX and not mine.raw.state.lead_transferee:
            for target in targets:
                has_begun = mine.region.peer_on(target) and hand_over(mine, recorded, {target})
                if has_begun:
                    moved += 1
                    break
    if moved:
        logger.warning("%s: it hands %d of its regions to the stores %s", reason, moved, sorted(targets))


class CutOffLeaders:
    """Watches whether this store gets timestamps. `interval_s` is the interval of the heartbeats, which bring them."""

    def __init__(
        self,
        router: Router,
        other_stores: OtherStores,
        timestamps: HeardTimestamps,
        gate: TimestampGate,
        peers: PeerStores,
        runtime: Runtime,
        interval_s: float,
    ) -> None:
        self._router = router
        self._other_stores = other_stores
        self._timestamps = timestamps
        self._runtime = runtime
        self._gate = gate
        self._peers = peers
        self._interval_s = interval_s
        self._questions: dict[int, asyncio.Task[int]] = {}  # the open calls of `_heard_by`, by store id
        self._connected_ns: dict[int, int] = {}  # when each store was first seen with a later timestamp

    async def run(self) -> None:
        try:
            while True:
                checks = CHECKS_PER_HEARTBEAT if self._router.leaders.led() else 1  # Only a leader has to act.
                await next_period(self._interval_s / checks)
                await self._check()
        finally:
            self._forget_questions()

    def _is_cut_off(self) -> bool:
        """Return True if the last request for a timestamp has failed. After a long silence, make such a request."""
        silence_s = self._timestamps.silence_ns() / 1e9
        if silence_s > SILENT_HEARTBEATS * self._interval_s and self._router.leaders.led():
            self._gate.probe()
        return self._gate.unreachable

    async def _check(self) -> None:
        """Hand the leaderships over if this store is cut off, and others have had timestamps for long enough."""
        if not self._is_cut_off():
            self._forget_questions()
            return
        connected = await self._connected_stores()

        # After an outage of the coordinators, one store is the first to reach them. The others get time to follow.
        now_ns, wait_ns = self._runtime.now_ns(), max(self._interval_s, RECONNECT_S) * 1e9
        for store_id in connected:
            self._connected_ns.setdefault(store_id, now_ns)
        targets = sorted(store_id for store_id in connected if now_ns - self._connected_ns[store_id] >= wait_ns)
        if targets and self._gate.unreachable:
            # Clients that cannot reach the new leader may send the leaderships back, so the choice has to vary.
            first = self._runtime.randrange(len(targets))
            hand_over_all(self._router, targets[first:] + targets[:first], "this store reaches no coordinator")

    async def _connected_stores(self) -> list[int]:
        """Ask the other members of the regions led here, and return the stores that have heard a later timestamp."""
        members = {peer.store_id for leader in self._router.leaders.led() for peer in leader.region.peers}
        for store_id in sorted(members - {self._router.store_id} - self._questions.keys()):
            self._questions[store_id] = asyncio.create_task(self._heard_by(store_id))
        if not self._questions:
            return []

        # A silent store must not hold up the others, so its question stays open for a later check.
        await asyncio.wait(self._questions.values(), timeout=self._interval_s / CHECKS_PER_HEARTBEAT)
        answered = [store_id for store_id, question in self._questions.items() if question.done()]
        later_ms = physical_ms(self._timestamps.newest) + self._interval_s * 1000
        connected = []
        for store_id in answered:
            heard_ts = self._questions.pop(store_id).result()
            if physical_ms(heard_ts) > later_ms:
                connected.append(store_id)
        return connected

    async def _heard_by(self, store_id: int) -> int:
        """Return the newest timestamp that a store has heard, or 0 if it cannot be asked."""
        address = self._other_stores.address_of(store_id)
        try:
            return await self._peers.heard_timestamp(address) if address else 0
        except NoKVError as error:
            logger.debug("store %d did not name its newest timestamp: %s", store_id, error)
            return 0

    def _forget_questions(self) -> None:
        self._connected_ns.clear()
        while self._questions:
            _, question = self._questions.popitem()
            question.cancel()
