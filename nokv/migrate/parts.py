"""Divides a large promoted directory into the parts in which `expand` replicates it.

A part is an ordinary region. The last unfinished one is halved until it is small enough, and is replicated next. So the
first region, which keeps the id of the promotion, is finished last. Nothing is recorded: the members of the regions say
what is done. A leader sends one snapshot at a time to each target, so an interrupted call repeats at most one part.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

from nokv.admin.blocking import AdminClient
from nokv.admin.store import RegionStatus
from nokv.errors import DeadlineExceeded, NotSupported, PreconditionFailed
from nokv.migrate.rollout import Target
from nokv.operator.leader import Waiter, leader_soon, with_leader
from nokv.region import PeerRole, Region
from nokv.rpc.tls import Tls

__all__ = ["PART_BYTES", "Parts", "progress", "targets_in"]

PART_BYTES = 256 << 20
PARTS_AHEAD = 6
GROWN_REPLICAS = 3
"""A region with this many replicas besides the targets is no longer being promoted, and is expanded alone."""


class Parts:
    """The regions that have the same stores as the first one, apart from the targets. `address` hosts them all."""

    def __init__(
        self, first: RegionStatus, targets: Sequence[Target], part_bytes: int, waiter: Waiter, tls: Tls | None
    ) -> None:
        assert first.region is not None
        self.address = first.address
        self.regions: list[Region] = []
        self._targets = {target.store_id for target in targets}
        self._sources = self._sources_of(first.region)
        self._part_bytes = part_bytes
        self._waiter = waiter
        self._tls = tls
        self._refreshing = threading.Lock()  # so that an older list never replaces a newer one
        self._sizes: dict[tuple[int, int], int] = {}  # by region id and the version of its range

    @classmethod
    def of(
        cls, first: RegionStatus, targets: Sequence[Target], part_bytes: int, waiter: Waiter, tls: Tls | None
    ) -> Parts | None:
        """Return the parts if `first` is the first region of a promoted directory of more than `part_bytes`."""
        assert first.region is not None
        parts = cls(first, targets, part_bytes, waiter, tls)
        if not part_bytes or first.region.start_key or len(parts._sources) >= GROWN_REPLICAS:
            return None
        parts._refresh()
        return parts if sum(map(parts.size, parts.regions)) > part_bytes else None

    def size(self, part: Region) -> int:
        return self._sizes[part.region_id, part.epoch.version]

    def effect(self, target: Target) -> str:
        return "would be added in parts" if self._unfinished({target.store_id}) else "already"

    def bytes_left(self) -> int:
        self._refresh()
        return sum(map(self.size, self._unfinished(self._targets)))

    @contextmanager
    def in_order(self, say: Callable[[str], None]) -> Iterator[Iterator[Region]]:
        """Yield an iterator over the unfinished parts. A thread splits off up to PARTS_AHEAD before they are needed."""
        taken: set[int] = set()

        def split_off() -> Region | None:
            while unfinished := [part for part in self._unfinished(self._targets) if part.region_id not in taken]:
                part = unfinished[-1]
                if self.size(part) <= self._part_bytes or not self._halve(part, say):
                    taken.add(part.region_id)
                    return part
                self._refresh()
            return None

        def ahead() -> Iterator[Region]:
            coming = deque(thread.submit(split_off) for _ in range(PARTS_AHEAD if self._waiter.wait_s else 1))
            while (part := coming.popleft().result()) is not None:
                # A coordinator may have changed its members meanwhile.
                yield from [region for region in self.regions if region.region_id == part.region_id]
                coming.append(thread.submit(split_off))

        thread = ThreadPoolExecutor(1, "nokv-split")
        try:
            yield ahead()
        finally:
            thread.shutdown(cancel_futures=True)

    def is_finished(self) -> bool:
        return not self._unfinished(self._targets)

    def _halve(self, part: Region, say: Callable[[str], None]) -> bool:
        def split(leader: AdminClient, status: RegionStatus) -> None:
            if status.region is not None and status.region.epoch.version == part.epoch.version:
                leader.split_region(part.region_id, b"", self._waiter.left())

        try:
            with_leader(self.address, part.region_id, self._waiter, split, self._tls)
        except (DeadlineExceeded, NotSupported, PreconditionFailed) as error:
            leader_soon(self.address, part.region_id, self._waiter, self._tls)  # raises if the store is the cause
            say(f"region {part.region_id} cannot be split, and goes in one piece: {error}")
            return False
        return True

    def _sources_of(self, region: Region) -> set[int]:
        return {peer.store_id for peer in region.peers} - self._targets

    def _unfinished(self, stores: set[int]) -> list[Region]:
        return [
            part
            for part in self.regions
            if not stores <= {peer.store_id for peer in part.peers if peer.role is PeerRole.VOTER}
        ]

    def _refresh(self) -> None:
        def ask() -> str:
            with AdminClient(self.address, tls=self._tls) as store:
                found = [region for region in store.hosted_regions() if self._sources_of(region) == self._sources]
                for region in found:
                    if (key := (region.region_id, region.epoch.version)) not in self._sizes:
                        self._sizes[key] = store.region_status(region.region_id).used_bytes
            self.regions = sorted(found, key=lambda region: region.start_key)
            return ""

        with self._refreshing:
            self._waiter.until(ask)


def targets_in(part: Region, targets: Sequence[Target]) -> list[Target]:
    """Return the targets with their peer ids in this part. Pure.

    A peer id only has to be unique in its region, so the parts share it. A target keeps a replica that it has already,
    which a coordinator may have added, and gets another id if a split has used its own."""
    chosen = []
    free = max([peer.peer_id for peer in part.peers] + [target.peer_id for target in targets])
    for target in targets:
        if (there := part.peer_on(target.store_id)) is not None:
            target = replace(target, peer_id=there.peer_id)
        elif part.peer(target.peer_id) is not None:
            free += 1
            target = replace(target, peer_id=free)
        chosen.append(target)
    return chosen


def progress(done_bytes: int, total_bytes: int, elapsed_s: float) -> str:
    """Describe how much has been replicated, and how long the rest will take at the same rate. Pure."""
    rate = max(done_bytes, 1) / max(elapsed_s, 0.001)
    text = f"{done_bytes / 1e6:,.0f} of {total_bytes / 1e6:,.0f} MB at {rate / 1e6:,.0f} MB/s"
    minutes, seconds = divmod(round((total_bytes - done_bytes) / rate), 60)
    return text if done_bytes >= total_bytes else f"{text}, about {minutes}:{seconds:02} min left"
