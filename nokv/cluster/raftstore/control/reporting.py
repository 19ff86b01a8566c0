"""Chooses the regions that a store's next heartbeat reports: those that changed, and a few others in rotation.

When a coordinator has received no reports yet, all regions are repeated, a thousand per heartbeat. Otherwise each
region is repeated once every few minutes, so that a wrong entry is eventually corrected. Idle regions therefore cost
almost nothing, however many there are. Pure.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from nokv.cluster.control import LeaderReport
from nokv.cluster.raftstore.data.sizes import RegionSize
from nokv.cluster.raftstore.hosting.loads import IDLE, RegionLoad
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.rpc.region import Region

PER_HEARTBEAT = 1_000
"""Maximum number of reports in one message. A second message is sent only if more regions than this have changed."""
REPEATED_WITHIN = 300
"""Every region is reported again within this many heartbeats."""
CHECK_HEARTBEATS = 10
"""While nothing changes, the regions are examined once in this many heartbeats."""
SIZE_STEP = 1 << 20
"""A change in size is reported only if it is at least this many bytes and at least an eighth of the reported size."""


class LeaderReports:
    """Remembers what was reported about each region that a store leads, and selects the next reports.

    `size_of(region_id)` and `load_of(region_id)` return the latest measurements.
    """

    def __init__(
        self,
        size_of: Callable[[int], RegionSize],
        per_heartbeat: int = PER_HEARTBEAT,
        load_of: Callable[[int], RegionLoad] = lambda _: IDLE,
        is_measured: Callable[[Region], bool] = lambda _: True,
    ) -> None:
        self._size_of = size_of
        self._load_of = load_of
        self._is_measured = is_measured
        self._per_heartbeat = per_heartbeat
        self._told: dict[int, LeaderReport] = {}
        """Maps a region id to its last report. The oldest report comes first."""
        self._repeats = 0  # the number of regions that some coordinator has not received yet
        self._heartbeats = 0  # heartbeats since the regions were last examined
        self._state: object = None  # the `state` of `due` at that time, or None until its reports are delivered

    def repeat(self) -> None:
        """Report every region again in the following heartbeats, because a coordinator may know none of them."""
        self._repeats = len(self._told)

    def due(self, led: Iterable[StorePeer], state: object = None) -> Iterator[list[LeaderReport]]:
        """Yield the messages to send, in order. Call `told` for each one that was delivered.

        While `state` stays the same, no region has changed, and the regions are examined only every CHECK_HEARTBEATS
        heartbeats. If `state` is None, they are examined every time.

        `state` is any value that changes whenever a region does, such as a tuple of counters.
        """
        self._heartbeats += 1
        if state is not None and state == self._state and not self._repeats and self._heartbeats < CHECK_HEARTBEATS:
            return
        heartbeats, self._heartbeats = self._heartbeats, 0
        self._state = None

        # 1. Select the regions that have changed since their last report.
        peers = {peer.region_id: peer for peer in led if peer.leader is not None}
        for region_id in [known for known in self._told if known not in peers]:
            del self._told[region_id]  # another store leads it; it is reported again if it comes back
        news = [region_id for region_id, peer in peers.items() if self._is_news(peer)]

        # 2. Fill the first message with the regions whose reports are the oldest.
        in_rotation = math.ceil(len(peers) * heartbeats / REPEATED_WITHIN)
        room = min(self._per_heartbeat - len(news), max(self._repeats, in_rotation))
        if room > 0:
            changed = set(news)
            news += islice((region_id for region_id in self._told if region_id not in changed), room)

        # 3. Build each message only when its turn comes, because the caller awaits the coordinator in between.
        for first in range(0, len(news), self._per_heartbeat):
            reports = [self._report(peers[region_id]) for region_id in news[first : first + self._per_heartbeat]]
            if message := [report for report in reports if report is not None]:
                yield message
        self._state = state  # not reached if the caller fails to send a message and stops iterating

    def _is_news(self, peer: StorePeer) -> bool:
        """Return True if the region's last report is missing, or differs enough from its present state."""
        told = self._told.get(peer.region_id)
        if told is None or told.term != peer.term or told.region.epoch != peer.region.epoch:
            return True
        if told.unmeasured and self._is_measured(peer.region):
            return True
        if (told.reads_per_s, told.writes_per_s) != self._load_of(peer.region_id):  # Small changes do not show.
            return True
        used_bytes, _ = self._size_of(peer.region_id)
        change = abs(used_bytes - told.used_bytes)
        return change >= SIZE_STEP and change * 8 >= told.used_bytes

    def told(self, reports: Sequence[LeaderReport]) -> None:
        """Record that these reports were delivered, which puts their regions at the end of the rotation."""
        for report in reports:
            if self._told.pop(report.region.region_id, None) is not None and self._repeats:
                self._repeats -= 1
            self._told[report.region.region_id] = report

    def _report(self, peer: StorePeer) -> LeaderReport | None:
        """Build the report of a region. Return None if the peer has lost the leadership in the meantime."""
        leader = peer.leader
        if leader is None or not (peer.hosted and peer.is_leader):
            return None
        used_bytes, keys = self._size_of(peer.region_id)
        reads, writes = self._load_of(peer.region_id)
        unmeasured = not self._is_measured(peer.region)
        return LeaderReport(
            peer.region, leader, peer.term, peer.applied.index, used_bytes, keys, reads, writes, unmeasured=unmeasured
        )
