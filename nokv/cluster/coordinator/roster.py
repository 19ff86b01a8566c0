"""Knows which stores belong to the cluster, which process owns each store id, and which stores have fallen silent."""

import logging
from typing import NamedTuple

from nokv.cluster.control import STORE_SILENT_MS, LeaderReport, StoreReport, declared_lost
from nokv.cluster.coordinator.follower import Freshness, LogFollower
from nokv.cluster.metaroot.state import Incarnation
from nokv.env.ports import Clock
from nokv.errors import (
    MemberRefused,
    NotFound,
)
from nokv.rpc.region import StoreState

log = logging.getLogger("nokv.coordinator")

STORE_SILENCE_NS = STORE_SILENT_MS * 1_000_000
"""A store is logged as silent after this long without a heartbeat."""


class StoreIdentity(NamedTuple):
    """What a starting store is told about its id. `address` is empty if the store is unknown, or has left."""

    cluster_id: str
    started: Incarnation
    address: str
    silent_ms: int


class StoreRoster:
    """The stores, as one coordinator hears them."""

    def __init__(self, follower: LogFollower, clock: Clock) -> None:
        self._follower = follower
        self._clock = clock
        self._started_ns = clock.monotonic_ns()
        self._logged_silent: set[int] = set()

    def started(self) -> set[int]:
        """Return the ids of the stores that have run in this cluster, and have not left it."""
        truth = self._follower.view.truth
        started = (store for store in truth.stores.values() if store.store_id in truth.incarnations)
        return {store.store_id for store in started if store.state is not StoreState.TOMBSTONE}

    def silent_ns(self, store_id: int, now_ns: int) -> int:
        """Return the time since the store's last heartbeat, or since this coordinator's start if it has sent none."""
        report = self._follower.view.stores.get(store_id)
        return now_ns - (self._started_ns if report is None else report.seen_ns)

    def silent(self, for_ns: int) -> set[int]:
        """Return the ids of the cluster's stores that have sent no heartbeat for this long."""
        now_ns = self._clock.monotonic_ns()
        return {store_id for store_id in self.started() if self.silent_ns(store_id, now_ns) >= for_ns}

    def may_run(self, store_id: int) -> bool:
        """Return True if the store has lately sent a heartbeat, or has reported that it stands still."""
        now_ns = self._clock.monotonic_ns()
        return self.silent_ns(store_id, now_ns) < STORE_SILENCE_NS or bool(
            self._follower.view.stall_of(store_id, now_ns)
        )

    def have_all_reported(self) -> bool:
        """Return True if each store that has not left has sent a heartbeat to this process."""
        view = self._follower.view
        stores = view.truth.stores.values()
        return all(store.state is StoreState.TOMBSTONE or store.store_id in view.stores for store in stores)

    def check_owner(self, report: StoreReport) -> None:
        """Raise MemberRefused if the heartbeat is from a process that no longer owns its store id."""
        store = report.store
        known = self._follower.view.truth.stores.get(store.store_id)
        if known is not None and known.state is StoreState.TOMBSTONE:
            raise MemberRefused(
                f"store {store.store_id} has left for good",
                hint="start a store with an id of its own, on an empty directory",
            )
        started = self._follower.view.truth.incarnations.get(store.store_id)
        older = started is not None and report.incarnation < started.number
        if older and report.incarnation and store.store_id in self._follower.view.lost_starts():
            raise declared_lost(store.store_id)
        # An older incarnation at the owner's address is still the owner. It is about to renew its start.
        if older and known is not None and store.address != known.address:
            raise MemberRefused(
                f"store {store.store_id} was started again, at {known.address}",
                hint="one process serves a store: this one, of an earlier start, has to end",
            )

    def check_leader(self, report: LeaderReport) -> None:
        """Raise MemberRefused if the keys of this leader have been recovered on other stores.

        `check_owner` cannot tell that if the log was rebuilt without the store, because no start of it is recorded.
        """
        truth, region, store_id = self._follower.view.truth, report.region, report.leader.store_id
        if (same := truth.regions.get(region.region_id)) is not None:
            is_replaced = same.epoch.is_recovered_since(region.epoch) and same.peer_on(store_id) is None
        else:
            owners = truth.ranges.overlapping(region.start_key, region.end_key)
            is_replaced = any(owner.has_taken_over(region, store_id) for owner in owners)
        if is_replaced:
            raise declared_lost(store_id)

    async def identity(self, store_id: int) -> StoreIdentity:
        """Return the newest start of a store, and the time since its last heartbeat.

        The view is brought up to date with the meta-root first. If the store has not reported here, the time counts
        from the start of this coordinator, because the store may have reported to its predecessor.
        """
        await self._follower.ensure(Freshness.STRONG)
        truth = self._follower.view.truth
        store = truth.stores.get(store_id)
        return StoreIdentity(
            truth.cluster_id,
            truth.incarnations.get(store_id, Incarnation(number=0, token="")),
            store.address if store is not None and store.state is not StoreState.TOMBSTONE else "",
            self.silent_ns(store_id, self._clock.monotonic_ns()) // 1_000_000,
        )

    def record_stall(self, store_id: int, detail: str) -> None:
        """Record a store's report that its event loop stands still. Raises NotFound for an unknown store."""
        if store_id not in self._follower.view.truth.stores:
            raise NotFound(f"no store {store_id}")
        now_ns = self._clock.monotonic_ns()
        if not self._follower.view.stall_of(store_id, now_ns):
            log.warning("store %d stands still: %s", store_id, detail)
        self._follower.view.stalls[store_id] = (detail, now_ns)

    def log_silence(self, now_ns: int, *, is_reached: bool) -> None:
        """Log once that a store has fallen silent, and once that it has returned.

        `is_reached` is False if no store reaches this coordinator.
        """
        started = self.started()
        silent = self.silent(STORE_SILENCE_NS)
        if not is_reached:
            silent &= (
                self._follower.view.stores.keys()
            )  # The others may be running, and unable to reach this coordinator.
        for store_id in sorted(silent - self._logged_silent):
            address = self._follower.view.truth.stores[store_id].address
            seconds = self.silent_ns(store_id, now_ns) // 1_000_000_000
            log.warning("store %d at %s has sent no heartbeat for %d s", store_id, address, seconds)
        for store_id in sorted((self._logged_silent - silent) & started):
            log.info("store %d sends heartbeats again", store_id)
        self._logged_silent = silent
