"""Tracks which regions this store leads and which have no leader.

Both lists are updated on every change of a replica, so ticks and heartbeats do not have to walk over all replicas.
Everything runs on one thread.
"""

import logging

from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.env import Clock

logger = logging.getLogger("nokv.raftstore")

HANDED_OVER_NS = 300_000_000
"""A leader transfer ends within this time, so a shorter period without a leader is not logged."""


class Leaders:
    """The leading and the leaderless replicas of one store, by region id.

    For the log, a region is first in `_had_leader`. When it loses its leader it moves to `_lost_ns`, and after
    HANDED_OVER_NS it is also in `_logged`. A new leader moves it back.
    """

    def __init__(self, clock: Clock) -> None:
        self.changes = 0
        """A counter that increases whenever the role, leader or descriptor of a replica may have changed."""
        self._clock = clock
        self._led: dict[int, StorePeer] = {}
        self._leaderless: dict[int, StorePeer] = {}
        self._had_leader: set[int] = set()
        self._lost_ns: dict[int, int] = {}  # region id -> when it lost its leader
        self._logged: set[int] = set()  # regions whose loss of a leader has been logged

    def led(self) -> list[StorePeer]:
        """Return the hosted peers that lead their regions."""
        return list(self._led.values())

    def leaderless(self) -> list[StorePeer]:
        """Return the hosted peers that know no leader."""
        return list(self._leaderless.values())

    def follow(self, peer: StorePeer) -> None:
        """Update both lists.

        Call this when `hosted`, `is_leader`, `leader` or `region` of the peer may have changed.
        """
        self.changes += 1
        for belongs, peers in (
            (peer.hosted and peer.is_leader, self._led),
            (peer.hosted and peer.leader is None, self._leaderless),
        ):
            if belongs:
                peers[peer.region_id] = peer
            else:
                peers.pop(peer.region_id, None)
        self._note_loss(peer)

    def tick(self) -> None:
        """Log one warning for each region that has lost its leader."""
        if len(self._lost_ns) == len(self._logged):  # Every loss has been logged.
            return
        now = self._clock.monotonic_ns()
        for region_id, since in self._lost_ns.items():
            if region_id not in self._logged and now - since > HANDED_OVER_NS:
                self._logged.add(region_id)
                logger.warning("region %d has lost its leader", region_id)

    def _note_loss(self, peer: StorePeer) -> None:
        """Record when a region loses its leader, and log when it has one again.

        A region that has just started does not count as having lost its leader.
        """
        region_id, leader, now = peer.region_id, peer.leader, self._clock.monotonic_ns()
        if not peer.hosted:
            self._had_leader.discard(region_id)
            self._lost_ns.pop(region_id, None)
            self._logged.discard(region_id)
        elif leader is not None:
            self._had_leader.add(region_id)
            since = self._lost_ns.pop(region_id, None)
            if since is not None and region_id in self._logged:
                self._logged.discard(region_id)
                seconds = (now - since) / 1e9
                logger.warning(
                    "region %d has a leader again, on store %d, after %.1f s", region_id, leader.store_id, seconds
                )
        elif region_id in self._had_leader:
            self._had_leader.discard(region_id)
            self._lost_ns[region_id] = now
