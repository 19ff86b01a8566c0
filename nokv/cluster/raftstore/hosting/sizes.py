"""Measures the regions that a store leads, in the background and in rotation. One thread."""

from typing import NamedTuple

from nokv.cluster.raftstore.data.sizes import RegionSize, region_size
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.runtime import Background
from nokv.engine.db import DB
from nokv.rpc.region import Region

NOTHING = RegionSize()
CHECK_TICKS = 50
"""A round of measurements begins once in this many ticks."""
CHECKED_MAX = 500
"""Maximum number of regions that one round measures. That takes a few milliseconds."""


class _MeasuredAt(NamedTuple):
    """The state in which a region was measured. Its size cannot have changed while this stays the same."""

    table_bytes: int
    range_version: int


class RegionSizes:
    """The last measured sizes of the regions that a store leads. Call `tick` once per Raft tick."""

    def __init__(self, db: DB, leaders: Leaders, background: Background) -> None:
        self.changes = 0
        """A counter that increases whenever sizes may have changed."""
        self._db = db
        self._leaders = leaders
        self._background = background
        self._known: dict[int, RegionSize] = {}  # the oldest measurement comes first
        self._seen: dict[int, _MeasuredAt] = {}
        self._ticks = 0
        self._checking = False  # True while another thread measures
        # The count of leadership changes and the size of all tables, when a round last found nothing to measure.
        self._state: tuple[int, int] | None = None

    def of(self, region_id: int) -> RegionSize:
        """Return the last measured size of a region, or NOTHING if it has not been measured."""
        return self._known.get(region_id, NOTHING)

    def is_measured(self, region: Region) -> bool:
        """Return True if `of` has a size for the region's present range."""
        seen = self._seen.get(region.region_id)
        return seen is not None and seen.range_version == region.epoch.version

    def tick(self) -> None:
        self._ticks += 1
        # The remainder is 1 so that the first round begins at the first tick.
        if self._ticks % CHECK_TICKS == 1 and not self._checking:
            self._check()

    def _check(self) -> None:
        """Measure new regions in the background, and some of the others in rotation if the tables have changed."""
        in_tables = self._db.table_bytes()
        state = (self._leaders.changes, in_tables)
        if state == self._state:
            return

        # 1. Forget the regions that this store no longer leads.
        led = {peer.region_id: peer.region for peer in self._leaders.led()}
        self._known = {region_id: size for region_id, size in self._known.items() if region_id in led}
        self._seen = {region_id: seen for region_id, seen in self._seen.items() if region_id in led}

        # 2. Choose the new regions, and then those whose size may have changed, the oldest measurement first.
        due = [region for region_id, region in led.items() if region_id not in self._known]
        due += [
            led[region_id]
            for region_id in self._known
            if self._seen.get(region_id) != (in_tables, led[region_id].epoch.version)  # a `_MeasuredAt`
        ]
        del due[CHECKED_MAX:]
        if not due:
            self._state = state
            return

        # 3. Measure them on another thread.
        self._checking = True

        def done(found: list[RegionSize] | None, error: BaseException | None) -> None:
            self._checking = False
            self.changes += 1
            if error is not None:
                raise error
            for region, size in zip(due, found or (), strict=True):
                self._known.pop(region.region_id, None)  # This moves the region to the end of the order.
                self._known[region.region_id] = size
                self._seen[region.region_id] = _MeasuredAt(in_tables, region.epoch.version)

        self._background(lambda: [region_size(self._db, region) for region in due], done)
