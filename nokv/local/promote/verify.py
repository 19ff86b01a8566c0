"""Compares every replica of a promoted directory with the others and with the original, while clients write.

One region after the other is read by all its stores and from the original, side by side. There are two comparisons:

- All replicas show the same values at one timestamp. This covers the writes that the cluster has accepted since.
- Each replica has the promoted records of the original. Writes only hide those, until garbage collection removes them.
  The caller pins a timestamp to prevent that. If the pin has lapsed, such a replica may have fewer.

Stores drop expired values whenever they like, so all leave out the values that expire by one cut-off time. Answers may
still differ because a replica lags, or because that time has passed. A difference counts once neither can explain it.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from nokv._ext.cluster.walk import unmap_pages
from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.leader import leader_of
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.raftstore.data.checksum import Checksum, ChecksumReader
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Busy, EpochNotMatch, PreconditionFailed
from nokv.local.promote.pins import HOLD_MS
from nokv.pb.admin_pb2 import RangeChecksumRequest
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.engine.db import DB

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
    if len({replica.visible.value for replica in replicas.values()}) == 1:
        return ""
    return "the replicas differ: " + ", ".join(
        f"store {store_id} has {replica.visible.keys:,} keys with the checksum {replica.visible.value:016x}"
        for store_id, replica in replicas.items()
    )


class Verification:
    """One pass over all keys. After an error, another call of `run` continues with the same region.

    `original` is None if the directory was first served without one. A store has the time to wait for each page."""

    def __init__(self, admin: Admin, original: DB | None) -> None:
        self.compared = Checksum()
        """The original's records. Where they could not be compared, it has the values that the replicas show."""
        self.stores: dict[int, Reading] = {}
        self.regions = 0
        self.regions_without_original = 0
        self.shows_original = original is not None
        """True while every region has shown exactly the original's values, so that no write has changed one."""
        self.cut_off_ms = admin.time_ms()
        self._admin = admin
        self._original = original
        self._next_key: bytes | None = b""  # None once the last region is verified
        # Progress is counted in bytes on disk, because only their total is known.
        self._done_bytes = 0
        self._total_bytes = 0
        self._region_bytes = 0  # the size of the region that is being read
        self._region_keys = 0

    async def run(self) -> None:
        """Compare the remaining regions. Raises PreconditionFailed if a replica differs."""
        while self._next_key is not None:
            region = await self._verify_region(self._next_key)
            self._next_key = region.end_key or None

    async def _verify_region(self, start: bytes) -> Region:
        """Compare the keys from `start` to the end of their region, and return that region."""
        state = await self._admin.state()
        routes = [route for route in state.routes if not route.region.end_key or route.region.end_key > start]
        if not routes:
            raise EpochNotMatch("the coordinator does not know all regions yet")
        read_ts = await self._admin.coordinator(state.holder).tso(hold_ms=HOLD_MS)
        leader, region = await leader_of(self._admin, state, routes[0].region)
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
        replicas, original = await self._compare(addresses, request)
        self._count(replicas, original)
        return region

    async def _compare(
        self, addresses: dict[int, str], request: RangeChecksumRequest
    ) -> tuple[dict[int, Reading], Reading | None]:
        """Read the range until all agree, and return the readings. Raise if the same difference appears twice."""
        before = None
        while True:
            began = self._admin.now_s()
            request.expired_ms = self.cut_off_ms
            replicas, original = await self._read_all(addresses, request)
            if not (mismatch := difference(replicas, original)):
                return replicas, original
            if any(replica.collected_ts > request.read_ts for replica in replicas.values()):
                raise Busy(f"region {request.region_id} has dropped versions while they were compared")
            latest_ms = max(physical_ms(request.read_ts), *(replica.time_ms for replica in replicas.values()))
            if latest_ms > self.cut_off_ms:
                # Values may have expired during the reading. A difference must be seen twice, so the new cut-off leaves
                # time for two more readings, and for a third as a reserve.
                reading_ms = 1000 * (self._admin.now_s() - began)
                self.cut_off_ms = latest_ms + CUT_OFF_MARGIN_MS + round(3 * reading_ms)
            elif replicas == before:
                raise PreconditionFailed(
                    f"region {request.region_id}: {mismatch}",
                    hint="the source keeps its data; rebuild the store that differs: nokv store replace --help",
                )
            before = replicas
            request.at_least_applied_index = max(replica.applied_index for replica in replicas.values())

    async def _read_all(
        self, addresses: dict[int, str], request: RangeChecksumRequest
    ) -> tuple[dict[int, Reading], Reading | None]:
        replicas = {store_id: Reading() for store_id in addresses}
        work = [
            self._read_replica(address, request, replicas[store_id], shows=store_id == min(addresses))
            for store_id, address in addresses.items()
        ]
        original = None
        if self._original is not None:
            original = Reading()
            work.append(self._admin.offload_steps(_read_original(self._original, request, original)))
        await self._admin.each(work)
        return replicas, original

    async def _read_replica(self, address: str, whole: RangeChecksumRequest, reading: Reading, *, shows: bool) -> None:
        """Add the checksums of all pages of one replica to `reading`. Only one replica `shows` its progress."""
        request = RangeChecksumRequest()
        request.CopyFrom(whole)
        store = self._admin.store(address, self._admin.commit_s)
        await self._await_index(store, request.region_id, request.at_least_applied_index)
        while True:
            page = await store.range_checksum(request)
            reading.promoted += Checksum(page.promoted.value, page.promoted.keys, page.promoted.size)
            reading.visible += Checksum(page.visible.value, page.visible.keys, page.visible.size)
            reading.applied_index = page.applied_index
            reading.collected_ts = page.collected_ts
            reading.time_ms = page.time_ms
            if shows:
                share = min(reading.visible.keys / max(self._region_keys, 1), 1.0)
                done_bytes = self._done_bytes + max(int(share * self._region_bytes), 1)
                self._admin.show("verified", done_bytes, self._total_bytes)
            if not page.next_key:
                return
            request.start_key = page.next_key

    async def _await_index(self, store: StoreCalls, region_id: int, index: int) -> None:
        """Wait until the replica has applied `index`. Raise Busy if it stops advancing."""
        applied_index = 0

        async def check() -> None:
            nonlocal applied_index
            status = await store.region_status(region_id)
            applied_index = status.applied_index
            if applied_index < index:
                if status.merged_into:
                    raise EpochNotMatch(f"region {region_id} has just joined its neighbour")
                raise Busy(f"the store at {store.address} is behind in region {region_id}")

        async def progress() -> int:
            return applied_index

        admin = self._admin.using(wait_s=self._admin.commit_s, poll_s=CATCH_UP_POLL_S)
        await admin.until(check, progress=progress, retry=Busy, reraise=True)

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
        self._admin.show("verified", self._done_bytes, self._total_bytes)


def _read_original(db: DB, request: RangeChecksumRequest, reading: Reading) -> Iterator[None]:
    """Add the checksums of the original to `reading`, and yield after each page."""
    view = region_view(db, Region(request.region_id))
    reader = ChecksumReader(db, db.sequence, view, request.read_ts, request.expired_ms)
    start = request.start_key
    while True:
        page = reader.page(start, request.end_key)
        unmap_pages(db)
        reading.promoted += page.promoted
        reading.visible += page.visible
        start = page.next_key
        if not start:
            return
        yield
