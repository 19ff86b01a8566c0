"""Finds the parts in which `expand` replicates a large promoted directory, or a region that has grown large.

A part is an ordinary region, which its leader splits off as for any other copy. The parts go in descending order, so
the first region, which keeps the id of the promotion, is finished last. Nothing is recorded: the members of the regions
say what is done. A leader sends one snapshot at a time to each target, so an interrupted call repeats at most one part.

A *target* is a store that is to get a replica, and the *sources* are the other stores that have one. A *promoted*
directory is a standalone one that has become the first store of a cluster.
"""

from collections.abc import Sequence
from dataclasses import replace

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.leader import leader_soon, with_leader
from nokv.admin.promotion.rollout import Target
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.errors import DeadlineExceeded, NotSupported, PreconditionFailed
from nokv.rpc.region import PART_BYTES as WHOLE_BYTES_MAX
from nokv.rpc.region import Region

PART_BYTES = 256 << 20
"""The default size above which a part is halved before it is copied."""
GROWN_REPLICAS = 3
"""A region with this many replicas besides the targets is no longer being promoted, and is expanded alone."""


class Parts:
    """The regions that have the same stores as the first one, apart from the targets. `address` hosts them all."""

    def __init__(self, admin: Admin, first: RegionStatus, targets: Sequence[Target], part_bytes: int) -> None:
        assert first.region is not None
        self.address = first.address
        self.regions: list[Region] = []
        self._targets = {target.store_id for target in targets}
        self._sources = self._sources_of(first.region)
        self._part_bytes = part_bytes
        self._admin = admin
        self._is_promoted = not first.region.start_key and len(self._sources) < GROWN_REPLICAS
        # The parts of a promoted directory cover all keys, and those of a grown region only its range.
        self._span = Region(region_id=0) if self._is_promoted else first.region
        self._sizes: dict[tuple[int, int], int] = {}  # by region id and the version of its range

    @classmethod
    async def of(cls, admin: Admin, first: RegionStatus, targets: Sequence[Target], part_bytes: int) -> Parts | None:
        """Return the parts, or None if the region `first` goes alone and in one piece."""
        parts = cls(admin, first, targets, part_bytes)
        if not part_bytes or not (parts._is_promoted or first.used_bytes > WHOLE_BYTES_MAX):
            return None
        await parts._refresh()
        return parts if sum(map(parts.size, parts.regions)) > part_bytes else None

    def size(self, part: Region) -> int:
        """Return the bytes of a part, as they were when it was first seen with its present range."""
        return self._sizes[part.region_id, part.epoch.version]

    def effect(self, target: Target) -> str:
        """Return the outcome that a dry run reports for this target."""
        return "would be added in parts" if self._unfinished({target.store_id}) else "already"

    async def bytes_left(self) -> int:
        """Ask the store again, and return the size of the parts that some target still lacks."""
        await self._refresh()
        return sum(map(self.size, self._unfinished(self._targets)))

    async def divide(self) -> list[Region]:
        """Halve the unfinished parts until they are small enough, and return them in the order of their copies."""
        indivisible: set[int] = set()
        while True:
            parts = self._unfinished(self._targets)[::-1]
            large = [part for part in parts if self.size(part) > self._part_bytes and part.region_id not in indivisible]
            if not large:
                return parts
            for part in large:
                was_halved = await self._halve(part)
                if not was_halved:
                    indivisible.add(part.region_id)
            await self._refresh()

    def current(self, part: Region) -> Region | None:
        """Return the part with its present members, which a coordinator may have changed, or None if it is gone."""
        return next((region for region in self.regions if region.region_id == part.region_id), None)

    async def _halve(self, part: Region) -> bool:
        """Split a part in the middle, unless its range has changed meanwhile. Return False if it cannot be split."""

        async def split(leader: StoreCalls, status: RegionStatus) -> None:
            if status.region is not None and status.region.epoch.version == part.epoch.version:
                # An empty key lets the leader choose the middle.
                await leader.split_region(part.region_id, b"", self._admin.commit_s, for_copy=True)

        try:
            await with_leader(self._admin, self.address, part.region_id, split)
        except (DeadlineExceeded, NotSupported, PreconditionFailed) as error:
            await leader_soon(self._admin, self.address, part.region_id)  # raises if the store is the cause
            self._admin.say(f"region {part.region_id} cannot be split, and goes in one piece: {error}")
            return False
        return True

    def _sources_of(self, region: Region) -> set[int]:
        return {peer.store_id for peer in region.peers} - self._targets

    def _unfinished(self, stores: set[int]) -> list[Region]:
        """Return the parts in which one of `stores` is not a voter yet."""
        return [part for part in self.regions if not stores <= part.voter_stores()]

    async def _refresh(self) -> None:
        """Ask the store for the present parts, and for the sizes of the new ones."""

        async def ask() -> None:
            store = self._admin.store(self.address)
            hosted = [
                region
                for region in await store.hosted_regions()
                if self._sources_of(region) == self._sources and region.overlaps(self._span)
            ]
            for region in hosted:
                if (key := (region.region_id, region.epoch.version)) not in self._sizes:
                    self._sizes[key] = (await store.region_status(region.region_id)).used_bytes
            self.regions = sorted(hosted, key=lambda region: region.start_key)

        await self._admin.until(ask)  # It repeats the call while the store is unavailable.


def targets_in(part: Region, targets: Sequence[Target]) -> list[Target]:
    """Return the targets with their peer ids in this part. Pure.

    A peer id only has to be unique in its region, so the parts share it. A target keeps a replica that it has already,
    which a coordinator may have added, and gets another id if a split has used its own."""
    chosen = []
    highest_id = max([peer.peer_id for peer in part.peers] + [target.peer_id for target in targets])
    for target in targets:
        if (existing := part.peer_on(target.store_id)) is not None:
            target = replace(target, peer_id=existing.peer_id)
        elif part.peer(target.peer_id) is not None:
            highest_id += 1
            target = replace(target, peer_id=highest_id)
        chosen.append(target)
    return chosen


def progress(done_bytes: int, total_bytes: int, elapsed_s: float) -> str:
    """Describe how much has been replicated, and how long the rest will take at the same rate. Pure."""
    rate = max(done_bytes, 1) / max(elapsed_s, 0.001)
    text = f"{done_bytes / 1e6:,.0f} of {total_bytes / 1e6:,.0f} MB at {rate / 1e6:,.0f} MB/s"
    minutes, seconds = divmod(round((total_bytes - done_bytes) / rate), 60)
    return text if done_bytes >= total_bytes else f"{text}, about {minutes}:{seconds:02} min left"
