"""Moves the leaderships of a store that gets no timestamps to stores that do. One event loop.

A leader without timestamps can only write undated, and its region then refuses scans and transactions
(meta/undated.py). It cannot publish splits or receive operations either. If no store reaches a coordinator, moving
would not help. So a leadership only goes to a store that has heard a clearly later timestamp, which also keeps it from
moving in circles.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from nokv.errors import NoKVError
from nokv.raftstore.hosting.router import Router
from nokv.raftstore.peer_stores import PeerStores
from nokv.raftstore.replica.leadership import hand_over
from nokv.raftstore.replica.timestamp_gate import TimestampGate
from nokv.raftstore.store import RegionStore
from nokv.timestamps import physical_ms

__all__ = ["CutOffLeaders", "hand_over_all"]

logger = logging.getLogger("nokv.raftstore")

SILENT_HEARTBEATS = 3
"""An idle store counts as cut off after this many heartbeat intervals without a timestamp."""
CHECKS_PER_HEARTBEAT = 4
RECONNECT_S = 1.5  # A channel pauses for up to 1.2 s between two attempts to connect.
TRANSFERS_MAX = 256
"""Maximum number of leader transfers that one check starts."""


def hand_over_all(router: Router, targets: Sequence[int], reason: str) -> None:
    """Start to transfer up to TRANSFERS_MAX leaderships of a store, each to the first of `targets` that can take it."""
    moved, recorded = 0, reason.replace("this store", f"store {router.store_id}")
    for mine in router.leaders.led():
        if moved < TRANSFERS_MAX and not mine.raw.state.lead_transferee:
            moved += any(hand_over(mine, recorded, {target}) for target in targets if mine.region.peer_on(target))
    if moved:
        logger.warning("%s: it hands %d of its regions to the stores %s", reason, moved, sorted(targets))


class CutOffLeaders:
    """`interval_s` is the interval of the heartbeats, each of which brings a timestamp."""

    def __init__(self, store: RegionStore, gate: TimestampGate, peers: PeerStores, interval_s: float) -> None:
        self._store = store
        self._gate = gate
        self._peers = peers
        self._interval_s = interval_s
        self._questions: dict[int, asyncio.Task[int]] = {}  # by store id
        self._connected_ns: dict[int, int] = {}  # when each store was first seen with a later timestamp

    async def run(self) -> None:
        try:
            while True:
                await asyncio.sleep(self._interval_s / CHECKS_PER_HEARTBEAT)
                await self._check()
        finally:
            self._forget_questions()

    def _is_cut_off(self) -> bool:
        silence_s = self._store.timestamps.silence_ns() / 1e9
        if silence_s > SILENT_HEARTBEATS * self._interval_s and self._store.leaders.led():
            self._gate.probe()
        return self._gate.unreachable

    async def _check(self) -> None:
        if not self._is_cut_off():
            self._forget_questions()
            return
        store, led = self._store, self._store.leaders.led()
        others = {peer.store_id for mine in led for peer in mine.region.peers} - {store.storage.store_id}
        for store_id in sorted(others - self._questions.keys()):
            self._questions[store_id] = asyncio.create_task(self._heard_by(store_id))
        if not self._questions:
            return
        # A silent store must not hold up the others, so its question stays open for a later check.
        await asyncio.wait(self._questions.values(), timeout=self._interval_s / CHECKS_PER_HEARTBEAT)
        heard = {one: self._questions.pop(one).result() for one, task in list(self._questions.items()) if task.done()}
        later_ms = physical_ms(store.timestamps.newest) + self._interval_s * 1000
        connected = {store_id for store_id, timestamp in heard.items() if physical_ms(timestamp) > later_ms}
        # After an outage of the coordinators, one store is the first to reach them. The others get time to follow.
        now_ns, wait_ns = store.runtime.now_ns(), max(self._interval_s, RECONNECT_S) * 1e9
        settled = sorted(one for one in connected if now_ns - self._connected_ns.setdefault(one, now_ns) >= wait_ns)
        if settled and self._gate.unreachable:
            # Clients that cannot reach the new leader may send the leaderships back, so the choice has to vary.
            first = store.runtime.randrange(len(settled))
            hand_over_all(store.router, settled[first:] + settled[:first], "this store reaches no coordinator")

    async def _heard_by(self, store_id: int) -> int:
        address = self._store.storage.other_stores.address_of(store_id)
        try:
            return await self._peers.heard_timestamp(address) if address else 0
        except NoKVError as error:
            logger.debug("store %d did not name its newest timestamp: %s", store_id, error)
            return 0

    def _forget_questions(self) -> None:
        self._connected_ns.clear()
        while self._questions:
            self._questions.popitem()[1].cancel()
