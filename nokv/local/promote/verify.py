"""Compares every replica of a promoted directory with the others and with the original, while clients write.

One region after the other is read by all its stores and from the original, side by side. There are two comparisons:

- All replicas show the same values at one timestamp. This covers the writes that the cluster has accepted since.
- Each replica has the promoted records of the original. Writes only hide those, until garbage collection removes them.
  The caller pins a timestamp to prevent that. If the pin has lapsed, such a replica may have fewer.

Stores drop expired values whenever they like, so all leave out the values that expire by one cut-off time. Answers may
still differ because a replica lags, or because that time has passed. A difference counts once neither can explain it.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from nokv._ext.cluster.walk import unmap_pages
from nokv.admin.maintenance.meter import ShowProgress
from nokv.cluster.clients.blocking import AdminClient
from nokv.cluster.raftstore.data.checksum import Checksum, ChecksumReader
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Busy, Closed, EpochNotMatch, PreconditionFailed
from nokv.local.promote.control_plane import HOLD_MS, ControlPlane
from nokv.pb.admin_pb2 import RangeChecksumRequest
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.engine.db import DB

__all__ = ["Reading", "Verification", "difference"]

CUT_OFF_MARGIN_MS = 2_000
CATCH_UP_POLL_S = 0.02


@dataclass(slots=True)
class Reading:
    """The checksums of a range on one replica, or in the original.

    `promoted` covers the records from before the promotion, and `visible` the values that a client reads. The other
    fields come from the store's last answer.
    """

    promoted: Checksum = field(default_factory=Checksum)
    visible: Checksum = field(default_factory=Checksum)
    applied_index: int = field(default=0, compare=False)
    collected_ts: int = field(default=0, compare=False)
    time_ms: int = field(default=0, compare=False)


def difference(replicas: dict[int, Reading], original: Reading | None) -> str:
    """Describe how the readings of these stores differ from each other or from the original, or return ""."""
    for store_id, replica in replicas.items():
        if original is None or replica.promoted == original.promoted:
            continue
        # Only a replica that has collected garbage may have fewer promoted records.
        if not (replica.collected_ts and replica.promoted.keys < original.promoted.keys):
            return (
                f"the {replica.promoted.keys:,} promoted keys on store {store_id} differ from the directory's "
                f"{original.promoted.keys:,}"
            )
    if len({replica.visible for replica in replicas.values()}) == 1:
        return ""
    return "the replicas differ: " + ", ".join(
        f"store {store_id} has {replica.visible.keys:,} keys with the checksum {replica.visible.value:016x}"
        for store_id, replica in replicas.items()
    )


class Verification:
    """One pass over all keys. After an error, another call of `run` continues with the same region.

    `original` is None if the directory was first served without one. A store has `wait_s` for each page."""

    def __init__(self, control: ControlPlane, original: DB | None, wait_s: float, show: ShowProgress) -> None:
        self.compared = Checksum()
        """The original's records. Where they could not be compared, it has the values that the replicas show."""
        self.stores: dict[int, Reading] = {}
        self.regions = 0
        self.regions_without_original = 0
        self.shows_original = original is not None
        """True while every region has shown exactly the original's values, so that no write has changed one."""
        self.cut_off_ms = time.time_ns() // 1_000_000
        self._control = control
        self._original = original
        self._wait_s = wait_s
        self._show = show
        self._next_key: bytes | None = b""  # None once the last region is verified
        self._cancelled = threading.Event()
        # Progress is counted in bytes on disk, because only their total is known.
        self._done_bytes = 0
        self._total_bytes = 0
        self._region_bytes = 0  # the size of the region that is being read
        self._region_keys = 0

    def run(self) -> None:
        """Compare the remaining regions. Raises PreconditionFailed if a replica differs."""
        while self._next_key is not None:
            region = self._verify_region(self._next_key)
            self._next_key = region.end_key or None

    def _verify_region(self, start: bytes) -> Region:
        """Compare the keys from `start` to the end of their region, and return that region."""
        state = self._control.state()
        routes = [route for route in state.routes if not route.region.end_key or route.region.end_key > start]
        if not routes:
            raise EpochNotMatch("the coordinator does not know all regions yet")
        read_ts = self._control.call(state, lambda calls: calls.tso(hold_ms=HOLD_MS))
        leader, region = self._control.leader(state, routes[0].region)
        if not region.contains(start):
            raise EpochNotMatch(f"region {region.region_id} has just changed its range")
        self._region_bytes = leader.used_bytes
        self._region_keys = leader.keys
        later_sizes = (route.size for route in routes[1:])
        self._total_bytes = self._done_bytes + leader.used_bytes + sum(used_bytes for used_bytes, _keys in later_sizes)
        request = RangeChecksumRequest(
            region_id=region.region_id,
            start_key=start,
            end_key=region.end_key,
            read_ts=read_ts,
            at_least_applied_index=leader.commit_index,
        )
        addresses = {peer.store_id: state.store(peer.store_id).store.address for peer in region.voters()}
        replicas, original = self._compare(addresses, request)
        self._count(replicas, original)
        return region

    def _compare(
        self, addresses: dict[int, str], request: RangeChecksumRequest
    ) -> tuple[dict[int, Reading], Reading | None]:
        """Read the range until all agree, and return the readings. Raise if the same difference appears twice."""
        before = None
        while True:
            began = time.monotonic()
            request.expired_ms = self.cut_off_ms
            replicas, original = self._read_all(addresses, request)
            if not (mismatch := difference(replicas, original)):
                return replicas, original
            if any(replica.collected_ts > request.read_ts for replica in replicas.values()):
                raise Busy(f"region {request.region_id} has dropped versions while they were compared")
            latest_ms = max(physical_ms(request.read_ts), *(replica.time_ms for replica in replicas.values()))
            if latest_ms > self.cut_off_ms:
                # Values may have expired during the reading. A difference must be seen twice, so the new cut-off leaves
                # time for two more readings, and for a third as a reserve.
                reading_ms = 1000 * (time.monotonic() - began)
                self.cut_off_ms = latest_ms + CUT_OFF_MARGIN_MS + round(3 * reading_ms)
            elif replicas == before:
                raise PreconditionFailed(
                    f"region {request.region_id}: {mismatch}",
                    hint="the source keeps its data; rebuild the store that differs: nokv store replace --help",
                )
            before = replicas
            request.at_least_applied_index = max(replica.applied_index for replica in replicas.values())

    def _read_all(
        self, addresses: dict[int, str], request: RangeChecksumRequest
    ) -> tuple[dict[int, Reading], Reading | None]:
        self._cancelled.clear()
        with ThreadPoolExecutor(len(addresses), "nokv-verify") as pool:
            try:
                replicas = {
                    store_id: pool.submit(self._read_replica, address, request, shows=store_id == min(addresses))
                    for store_id, address in addresses.items()
                }
                original = None if self._original is None else _read_original(self._original, request)
                return {store_id: reading.result() for store_id, reading in replicas.items()}, original
            finally:
                self._cancelled.set()

    def _read_replica(self, address: str, whole: RangeChecksumRequest, *, shows: bool) -> Reading:
        """Add up the checksums of all pages of one replica. Only one of the threads `shows` its progress."""
        reading = Reading()
        request = RangeChecksumRequest()
        request.CopyFrom(whole)
        with AdminClient(address, timeout_s=self._wait_s, tls=self._control.tls) as store:
            self._await_index(store, request.region_id, request.at_least_applied_index)
            while not self._cancelled.is_set():
                page = store.range_checksum(request)
                promoted, visible = (Checksum(one.value, one.keys, one.size) for one in (page.promoted, page.visible))
                reading = Reading(
                    promoted=reading.promoted + promoted,
                    visible=reading.visible + visible,
                    applied_index=page.applied_index,
                    collected_ts=page.collected_ts,
                    time_ms=page.time_ms,
                )
                if shows:
                    share = min(reading.visible.keys / max(self._region_keys, 1), 1.0)
                    self._show(
                        "verified", self._done_bytes + max(int(share * self._region_bytes), 1), self._total_bytes
                    )
                if not page.next_key:
                    return reading
                request.start_key = page.next_key
        raise Closed("the verification was cancelled")

    def _await_index(self, store: AdminClient, region_id: int, index: int) -> None:
        """Wait until the replica has applied `index`. Raise Busy if it stops advancing."""
        seen = -1  # The first answer therefore counts as progress, and sets the deadline.
        deadline = 0.0
        while (status := store.region_status(region_id)).applied_index < index:
            if status.merged_into:
                raise EpochNotMatch(f"region {region_id} has just joined its neighbour")
            if status.applied_index > seen:
                seen = status.applied_index
                deadline = time.monotonic() + self._wait_s
            if time.monotonic() > deadline or self._cancelled.wait(CATCH_UP_POLL_S):
                raise Busy(f"the store at {store.address} is behind in region {region_id}")

    def _count(self, replicas: dict[int, Reading], original: Reading | None) -> None:
        """Add a region whose readings agree to the totals."""
        visible = next(iter(replicas.values())).visible
        if original is not None and all(replica.promoted == original.promoted for replica in replicas.values()):
            self.compared += original.promoted
        else:
            self.compared += visible
            self.regions_without_original += 1
        self.shows_original &= original is not None and visible == original.visible
        for store_id, replica in replicas.items():
            self.stores.setdefault(store_id, Reading(applied_index=replica.applied_index)).visible += visible
        self.regions += 1
        self._done_bytes += self._region_bytes
        self._show("verified", self._done_bytes, self._total_bytes)


def _read_original(db: DB, request: RangeChecksumRequest) -> Reading:
    view = region_view(db, Region(request.region_id))
    reader = ChecksumReader(db, db.sequence, view, request.read_ts, request.expired_ms)
    reading = Reading()
    start = request.start_key
    while True:
        page = reader.page(start, request.end_key)
        unmap_pages(db)
        reading.promoted += page.promoted
        reading.visible += page.visible
        start = page.next_key
        if not start:
            return reading
