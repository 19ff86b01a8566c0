"""Sends and receives region snapshots (data/snapshot.py) for the replicas of one store.

A snapshot is exported, staged and verified, and then published with one atomic ingest. A crash before `publish` leaves
only a staging directory, which the next start removes. Everything runs on the store's thread, unless stated.

A leader has to keep its log from the export until the member has caught up, and the log's budget is small beside a
large region. So such a region is divided first (operations/splitter.py), and each part is exported only shortly before
its turn to be sent.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import BinaryIO

from nokv.control import Horizon
from nokv.coordinator.disks import Disk
from nokv.engine.directory.contents import remove_copies
from nokv.engine.sst.external import CheckedTable, check_table, open_linked, write_external
from nokv.env.files import disk_space, open_to_read
from nokv.env.ownership import PARTIAL
from nokv.env.ports import Buffer
from nokv.errors import Busy, Corruption, PreconditionFailed
from nokv.multiraft.ports import SnapshotOffer, SnapshotPayload, SnapshotStaging
from nokv.multiraft.snapshot_files import IncomingFiles
from nokv.mvcc import MVCC_FAMILIES
from nokv.raft import Message, RaftSnapshot, SnapshotMetadata, SnapshotTemporarilyUnavailable
from nokv.raftstore.data.sizes import region_size
from nokv.raftstore.data.snapshot import (
    MANIFEST_NAME,
    MANIFEST_START,
    SnapshotManifest,
    decode_manifest,
    encode_manifest,
    export_region,
)
from nokv.raftstore.data.views import promoted_record, region_ranges
from nokv.raftstore.hosting.router import Router
from nokv.raftstore.meta.collected import (
    collected_records,
    has_kept,
    removed_records,
)
from nokv.raftstore.meta.localmeta import ApplyState, versions_record
from nokv.raftstore.plans.merge import gone
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.runtime import Background, Lane, Runtime
from nokv.raftstore.storage import Storage
from nokv.raftstore.topology.merges import Merges
from nokv.region import PeerRole, Region

__all__ = ["RegionSnapshots", "Staging"]

logger = logging.getLogger("nokv.raftstore")


class Staging:
    """Receives one snapshot into its own directory. A mistake of the sender raises Corruption.

    `on_end(tables)` is called with the verified tables, or with None if the transfer was aborted.
    """

    def __init__(
        self,
        manifest: SnapshotManifest,
        directory: str,
        storage: Storage,
        background: Background,
        on_end: Callable[[list[CheckedTable] | None], None],
    ) -> None:
        self._db = storage.db
        self._background = background
        self._on_end = on_end
        self._manifest = manifest
        self._directory = directory
        self._files = storage.files
        self._expected = {file.name for file in manifest.files}
        self._incoming = IncomingFiles(storage.files, directory)
        self._tables: list[CheckedTable] | None = None

    def write(self, file: str, data: Buffer, /) -> None:
        if file not in self._expected:
            raise Corruption(f"{file[:80]!r} is not a file of this snapshot")
        self._incoming.write(file, data)

    def verify(self, done: Callable[[BaseException | None], None], /) -> None:
        """Check the files and make room for their tables in the background, so that little is left for `publish`."""

        def work() -> None:
            self._db._prepare_ingest(len(self._open_tables()))

        self._incoming.close()
        self._background(work, lambda _, error: done(error), Lane.INSTALLS)

    def finish(self) -> None:
        self._incoming.close()
        self._on_end(self._open_tables())

    def _open_tables(self) -> list[CheckedTable]:
        """Check and sync the received files, and return their tables. Any thread may call this."""
        if self._tables is None:
            files, tables = self._files, []
            for file in self._manifest.files:
                path = os.path.join(self._directory, file.name)
                found, expected = self._incoming.written.get(file.name), (file.size, file.crc32c)
                if found != expected:
                    raise Corruption("wrong size or checksum of a file", path=path, expected=expected, found=found)
                files.sync_file(path)
                if file.entries:
                    table = open_linked(files, path, file.crc32c) if file.linked else check_table(files, path)
                    tables.append(replace(table, synced=True))
            files.sync_dir(self._directory)
            self._tables = tables
        return self._tables

    def abort(self) -> None:
        self._incoming.close()
        self._on_end(None)


@dataclass(slots=True)
class _Export:
    directory: str
    snapshot: RaftSnapshot
    manifest: SnapshotManifest
    ticks_left: int
    sending: int = 0
    offered: set[int] = field(default_factory=set)  # the peers that it was sent to

    def is_useful(self, peer: StorePeer) -> bool:
        """Return False if the region has changed, or if all its members have come as far as this export."""
        if not peer.hosted or peer.region.epoch != self.manifest.region.epoch:
            return False
        return any(progress.match < self.manifest.applied_index for progress in peer.raw.state.progress.values())


@dataclass(slots=True)
class _Staged:
    directory: str
    manifest: SnapshotManifest
    tables: list[CheckedTable]
    ticks_left: int


STAGED_MAX = 8
MAJORITY_NS = 2_000_000_000
"""A split needs a majority. If there is none after this time, the region takes no writes, and is sent in one piece."""
UNSENT_MIN, UNSENT_MAX = 2, 32
"""UNSENT_MIN exports may always wait for one store. Up to UNSENT_MAX may wait while they total less than a part."""
EXPORT_TICKS_MAX = 3_000
"""An unused export, or a staged snapshot that Raft did not accept, is deleted after this many ticks."""
SECOND_LEARNER_TICKS, SECOND_LEARNER_BYTES = 8, 32 << 20
"""A larger region of two replicas waits this many ticks, so that one export also serves a second learner."""


class RegionSnapshots:
    """A store's outgoing snapshots, in `<workdir>/raft/export`, and incoming ones, in `<workdir>/raft/staging`."""

    def __init__(self, storage: Storage, router: Router, merges: Merges, runtime: Runtime) -> None:
        self._storage = storage
        self._db = storage.db
        self._files = storage.files
        self._router = router
        self._merges = merges
        self._runtime = runtime
        self._export_root = os.path.join(storage.db.path, "raft", "export")
        self._staging_root = os.path.join(storage.db.path, "raft", "staging")
        self._ready: dict[int, _Export] = {}
        self._running: dict[int, int] = {}  # region id -> the applied index of the export that is being made
        self._staged: dict[tuple[int, int, int], _Staged] = {}
        self._arriving: dict[str, int] = {}  # staging directory -> the size of the snapshot that it is receiving
        self._rewrite: set[int] = set()  # the regions whose next export links no tables
        self._waited: dict[int, int] = {}  # region id -> the ticks since a snapshot was first asked for
        self._unsent: dict[int, tuple[set[int], int]] = {}  # region id -> the stores that await its export, its size
        self._sequence = 0
        self.oversized: dict[StorePeer, int] = {}
        """The leaders whose region must be divided before it is sent, and since when. The splitter removes them."""
        self.exports = 0
        self.installs = 0

    def open(self) -> None:
        """Create the two directories, and remove what an earlier process left unpublished in them."""
        for root in (self._export_root, self._staging_root):
            self._files.makedirs(root)
            for name in self._files.listdir(root):
                self.remove_directory(os.path.join(root, name))

    # -- leader -------------------------------------------------------------------------------------------------------
    def source(self, peer: StorePeer) -> RaftSnapshot:
        """Return the snapshot for a follower that is too far behind.

        If none is ready, start an export and raise SnapshotTemporarilyUnavailable.
        """
        ready = self._ready.get(peer.region_id)
        if (
            ready is not None
            and ready.manifest.region.epoch == peer.region.epoch
            and ready.manifest.applied_index + 1 >= peer.log.first_index()
        ):
            ready.ticks_left = EXPORT_TICKS_MAX
            return ready.snapshot
        # A frozen region sends no snapshot. A lagging replica blocks its merge.
        if peer.applier.frozen is None and peer.region_id not in self._running:
            self._prepare(peer)
        raise SnapshotTemporarilyUnavailable

    def _prepare(self, peer: StorePeer) -> None:
        """Start an export, unless the region has to wait for its turn, for a second learner or to be divided."""
        region, (following, lagging) = peer.region, _stores_by_progress(peer)
        self._unsent.pop(region.region_id, None)
        may_divide = self._may_divide(peer, following)
        if (may_divide and peer in self.oversized) or (lagging and all(map(self._has_backlog, lagging))):
            return
        size = region_size(self._db, region, quick=True).used_bytes
        limits = self._runtime.options.size_limits(format_v5=self._storage.meta.format_v5())
        if may_divide and limits.join_bytes and size > limits.part_bytes:
            self.oversized[peer] = self._runtime.now_ns()
            return
        waits = len(region.peers) == 2 and self._waited.setdefault(region.region_id, 0) < SECOND_LEARNER_TICKS
        if not waits or size < SECOND_LEARNER_BYTES:
            self._unsent[region.region_id] = (lagging, size)
            self.start_export(peer)

    def _may_divide(self, peer: StorePeer, following: set[int]) -> bool:
        region, now_ns = peer.region, self._runtime.now_ns()
        if not region.destination and not all(map(region.may_have_voted, region.peers)):
            return False  # Without a recorded move, the learners of the new regions would never get their votes.
        return region.has_majority(following) or now_ns - self.oversized.get(peer, now_ns) < MAJORITY_NS

    def _has_backlog(self, store_id: int) -> bool:
        sizes = [size for stores, size in self._unsent.values() if store_id in stores]
        return len(sizes) >= (UNSENT_MIN if sum(sizes) >= self._runtime.options.part_bytes else UNSENT_MAX)

    def exported(self, region_id: int) -> int | None:
        """Return the applied index of the region's newest export, which may still be running, or None."""
        ready = self._ready.get(region_id)
        return self._running.get(region_id, None if ready is None else ready.manifest.applied_index)

    def export_directory(self, peer: StorePeer) -> str:
        """Return a new path for an export. The caller creates it, and ends with `remove_directory`."""
        return self._next_directory(self._export_root, peer.region_id, peer.applied.index)

    def start_export(self, peer: StorePeer) -> None:
        region_id = peer.region_id
        if region_id in self._running or not peer.hosted:
            return
        self.oversized.pop(peer, None)
        self._running[region_id] = peer.applied.index
        directory = self.export_directory(peer)
        view = self._db.snapshot()  # at exactly the applied index: apply runs on this thread
        region, applied, merged = peer.region, peer.applied, self._storage.merged.into(region_id)
        learns = any(member.role is PeerRole.LEARNER for member in region.peers)
        link = learns and region_id not in self._rewrite
        self._rewrite.discard(region_id)

        def work() -> SnapshotManifest:
            try:
                return export_region(self._db, self._files, directory, view, region, applied, merged, link=link)
            finally:
                view.close()

        def done(manifest: SnapshotManifest | None, error: BaseException | None) -> None:
            del self._running[region_id]
            if manifest is None:
                logger.info("region %d: the snapshot could not be exported: %s", region_id, error)
                self.remove_directory(directory)
                return
            self.exports += 1
            linked = sum(file.size for file in manifest.files if file.linked)
            logger.info("region %d: a snapshot of %d bytes, %d of them linked", region_id, manifest.total_bytes, linked)
            self._retire(region_id)
            metadata = SnapshotMetadata(manifest.applied_index, manifest.applied_term, manifest.conf_state)
            snapshot = RaftSnapshot(metadata, encode_manifest(manifest))
            self._ready[region_id] = _Export(directory, snapshot, manifest, EXPORT_TICKS_MAX)

        self._runtime.background(work, done, Lane.EXPORTS)

    def payload(self, region_id: int, message: Message) -> SnapshotPayload:
        """Return the files of a snapshot that Raft wants to send. They are kept until the attempt ends."""
        ready = self._ready.get(region_id)
        if ready is None or message.snapshot is None or ready.snapshot.data != message.snapshot.data:
            # The export was replaced. An empty payload fails the receiver's verification, so Raft asks for a new one.
            return SnapshotPayload()
        if ready.manifest.linked and message.to in ready.offered:
            # The peer has not taken the linked tables. It may have entries in their range, or run an earlier release.
            self._rewrite.add(region_id)
            self._retire(region_id)
            return SnapshotPayload()
        ready.offered.add(message.to)
        ready.sending += 1
        ready.ticks_left = EXPORT_TICKS_MAX
        directory, manifest = ready.directory, ready.manifest
        contents = ((file.name, self._files.map_file(os.path.join(directory, file.name))) for file in manifest.files)

        def open_file(name: str) -> BinaryIO:
            return open_to_read(self._files, os.path.join(directory, name))

        def close() -> None:
            ready.sending -= 1
            self._unsent.pop(region_id, None)  # An export that is refused again and again must not hold up the others.
            if ready.sending == 0 and self._ready.get(region_id) is not ready:
                self._remove_later(directory)

        return SnapshotPayload(ready.snapshot.data, manifest.total_bytes, lambda: contents, close, open_file)

    def _retire(self, region_id: int) -> None:
        """Forget the export. Its files are removed when the last transfer of them ends."""
        ready = self._ready.pop(region_id, None)
        if ready is not None and ready.sending == 0:
            self._remove_later(ready.directory)

    def _remove_later(self, directory: str, tables: list[CheckedTable] | None = None) -> None:
        """Close a snapshot's tables and remove it in the background, because freeing its files takes time."""

        def remove() -> None:
            if tables is not None:
                tables.clear()
            self.remove_directory(directory)

        def done(_result: object, error: BaseException | None) -> None:
            if error is not None:
                logger.warning("%s keeps its disk space until the next start: %s", directory, error)

        self._runtime.background(remove, done)

    # -- receiver -----------------------------------------------------------------------------------------------------
    def begin(self, offer: SnapshotOffer, /) -> SnapshotStaging:
        """Check an offered snapshot, and return where to write it. A refusal raises an error."""
        if offer.message.snapshot is None or offer.message.snapshot.data != offer.manifest:
            raise Corruption("the manifest is not the one that raft speaks of")
        manifest = decode_manifest(offer.manifest, f"manifest from store {offer.from_node}")
        metadata = offer.message.snapshot.metadata
        if (manifest.region.region_id, manifest.applied_index, manifest.applied_term) != (
            offer.group_id,
            metadata.index,
            metadata.term,
        ):
            raise Corruption("the manifest names another region or another applied index than raft does")
        if manifest.total_bytes != offer.total_bytes:
            raise Corruption("wrong size of a snapshot", expected=manifest.total_bytes, found=offer.total_bytes)
        if len(self._staged) >= STAGED_MAX:
            raise Busy(f"{len(self._staged)} snapshots wait to be installed")
        self.check(manifest, offer.message.to)
        self._check_blank(manifest)
        self._check_room(manifest)
        directory = self._next_directory(self._staging_root, offer.group_id, 0)
        self._files.makedirs(directory)
        self._arriving[directory] = manifest.total_bytes
        on_end = partial(self._arrived, directory, manifest)
        return Staging(manifest, directory, self._storage, self._runtime.background, on_end)

    def _check_room(self, manifest: SnapshotManifest) -> None:
        """Raise PreconditionFailed if the snapshot would leave too little of the disk for the store to work.

        A replica that only lags behind may use the working room too, because the snapshot replaces its old data.
        """
        disk = Disk(*disk_space(self._files, self._db.path))
        needed = manifest.total_bytes + sum(self._arriving.values())
        peer = self._router.find(manifest.region.region_id)
        lags = peer is not None and peer.hosted
        if disk.holds(needed) or (lags and needed < disk.free_bytes):
            return
        raise PreconditionFailed(
            f"store {self._storage.store_id} has no room for region {manifest.region.region_id}: it needs "
            f"{(needed + disk.working_bytes) / 1e6:,.0f} MB, and its disk has {disk.free_bytes / 1e6:,.0f} MB free"
        )

    def _check_blank(self, manifest: SnapshotManifest) -> None:
        """Raise PreconditionFailed if the snapshot has linked tables, and this store has entries in their range."""
        region, db = manifest.region, self._db
        peer = self._router.find(region.region_id)
        if manifest.linked and ((peer is not None and peer.hosted) or db._has_entries(region_ranges(db, region))):
            raise PreconditionFailed(f"this store has had data of region {region.region_id}: it takes no linked tables")

    def _arrived(self, directory: str, manifest: SnapshotManifest, tables: list[CheckedTable] | None) -> None:
        """Register the verified snapshot in `directory`, so that Raft may be told about it, or drop an aborted one."""
        self._arriving.pop(directory, None)
        if tables is None:
            self.remove_directory(directory)
            return
        if manifest.linked:
            self._check_blank(manifest)
        key = (manifest.region.region_id, manifest.applied_index, manifest.applied_term)
        old = self._staged.pop(key, None)
        if old is not None:
            self._remove_later(old.directory, old.tables)
        self._staged[key] = _Staged(directory, manifest, tables, EXPORT_TICKS_MAX)

    def check(self, manifest: SnapshotManifest, peer_id: int) -> None:
        """Raise PreconditionFailed unless this snapshot may become peer `peer_id` on this store."""
        region = manifest.region
        if region.peer(peer_id) is None or region.peer_on(self._storage.store_id) is None:
            raise PreconditionFailed(f"the snapshot of region {region.region_id} has no peer {peer_id} on this store")
        ended = {one.merge.source_id for one in manifest.merged if self._storage.merged.stands(one)}
        for other in self._router.overlapping(region):
            if other.region_id in ended:
                continue  # installing this snapshot ends that region
            raise PreconditionFailed(f"region {other.region_id} on this store overlaps region {region.region_id}")
        mine = self._db.families()
        both = {*mine.items(), *manifest.families.items()}
        if not len(both) == len({name for name, _ in both}) == len({number for _, number in both}):
            raise PreconditionFailed(f"families have other numbers here: {mine}, there {manifest.families}")

    def publish(self, peer: StorePeer, snapshot: RaftSnapshot) -> tuple[Region, ApplyState]:
        """Replace the region's data and local metadata with the snapshot's, in one atomic manifest edit."""
        metadata = snapshot.metadata
        key = (peer.region_id, metadata.index, metadata.term)
        staged = self._staged.pop(key, None)
        if staged is None:
            raise Corruption(f"snapshot {metadata.index} of region {peer.region_id} was accepted but is not staged")
        manifest, directory = staged.manifest, staged.directory
        merged = tuple(filter(self._storage.merged.stands, manifest.merged))
        replaced = self._merges.replaced_by(merged)
        self.check(manifest, peer.peer_id)
        applied = ApplyState(
            metadata.index, metadata.term, manifest.max_ts, True, metadata.conf_state, manifest.undated
        )
        groups: list[Sequence[str | CheckedTable]] = []
        for linked in (True, False):  # the rewritten tables hold the newer versions
            if tables := [table for table in staged.tables if table.linked is linked]:
                groups.append(tables)
        local_id = self._storage.meta.family.id
        meta_path = os.path.join(directory, "meta.sst")
        before = [one.applier.region for one in (peer, *replaced) if one.applier.region is not None]
        gap = self._storage.gaps.after_snapshot(before, manifest.region)
        records = self._storage.meta.snapshot_records(manifest.region, applied, gap)
        here = {one.region_id: gone(one.region) for one in replaced}
        for one in merged:
            records += self._storage.meta.end_records(here.get(one.merge.source_id), one)
        for region_id in here:
            records += removed_records(self._db, region_id)
        records += [(versions_record(region_id, False)[0], None) for region_id in here]
        collected = Horizon(manifest.collected_ts, manifest.kept)
        had_kept = has_kept(self._db, manifest.region.region_id)
        records += collected_records(manifest.region.region_id, collected, had_kept=had_kept)
        records.append(versions_record(manifest.region.region_id, manifest.counts_versions))
        if promoted := manifest.families.keys() - set(MVCC_FAMILIES):
            records.append(promoted_record(promoted))
        rows = [(local_id, key, value) for key, value in sorted(records)]
        # The table names the promoted families, so ingesting it creates those that this store does not have yet.
        write_external(self._files, meta_path, rows, families=self._db.families() | manifest.families)
        groups.append([meta_path])
        self._runtime.failpoint("snapshot-before-publish")
        self._db._replace_ranges(region_ranges(self._db, manifest.region), groups)
        self._runtime.failpoint("snapshot-after-publish")
        self._merges.installed(merged, replaced)
        if gap is not None:
            self._storage.gaps.add(gap)
        self.installs += 1
        self.remove_directory(directory)
        return manifest.region, applied

    # -- housekeeping -------------------------------------------------------------------------------------------------
    def tick(self) -> None:
        self._waited = {region_id: ticks + 1 for region_id, ticks in self._waited.items() if ticks < EXPORT_TICKS_MAX}
        for region_id, ready in list(self._ready.items()):
            ready.ticks_left -= 1
            peer = self._router.find(region_id)
            if peer is None or not ready.is_useful(peer) or (ready.ticks_left <= 0 and ready.sending == 0):
                self._retire(region_id)
        for region_id in list(self._unsent):
            peer = self._router.find(region_id)
            if peer is None or not peer.is_leader or self.exported(region_id) is None:
                del self._unsent[region_id]
        for key, staged in list(self._staged.items()):
            staged.ticks_left -= 1
            if staged.ticks_left <= 0:
                del self._staged[key]
                self._remove_later(staged.directory, staged.tables)

    def _next_directory(self, root: str, region_id: int, index: int) -> str:
        self._sequence += 1
        return os.path.join(root, f"{PARTIAL}region-{region_id}-{index}-{self._sequence}")

    def remove_directory(self, directory: str) -> None:
        try:
            remove_copies(self._files, directory, MANIFEST_NAME, MANIFEST_START)
        except FileNotFoundError:
            return


def _stores_by_progress(leader: StorePeer) -> tuple[set[int], set[int]]:
    """Return the stores of the live members that can follow the leader's log, and of those that need a snapshot."""
    following: set[int] = set()
    lagging: set[int] = set()
    for member in leader.region.peers:
        progress = leader.raw.state.progress.get(member.peer_id)
        if member.peer_id == leader.peer_id:
            following.add(member.store_id)
        elif progress is not None and (progress.recent_active or progress.was_active):
            (lagging if progress.next < leader.log.first_index() else following).add(member.store_id)
    return following, lagging
