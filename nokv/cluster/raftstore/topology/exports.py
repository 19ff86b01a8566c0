"""Exports and sends the snapshots of the regions that this store leads, as plans/catch_up.py decides.

A *copy* tracks the transfer of one region to the members that need a snapshot. A large region may first be *divided*
by splits. It is then *exported*, which writes the snapshot's files, and those are sent to each member.

snapshots.py is the receiving side. Everything runs on the store's thread, except for the export itself.
"""

import logging
import os
from collections import Counter
from collections.abc import Callable
from typing import BinaryIO

from nokv.cluster.multiraft.ports import SnapshotPayload
from nokv.cluster.raft import Message, RaftSnapshot, SnapshotMetadata, SnapshotTemporarilyUnavailable
from nokv.cluster.raftstore.data.sizes import region_size
from nokv.cluster.raftstore.data.snapshot import SnapshotManifest, decode_manifest, encode_manifest, export_region
from nokv.cluster.raftstore.data.snapshot_folder import SnapshotFolder
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.plans.catch_up import CatchUps, Copy, CopyState, Export, SnapshotRequest
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import Runtime, ThreadPool
from nokv.cluster.raftstore.storage import Storage
from nokv.env.files import open_to_read

logger = logging.getLogger("nokv.raftstore")


class RegionExports:
    """A store's outgoing snapshots, in `<workdir>/raft/export`."""

    def __init__(self, storage: Storage, router: Router, runtime: Runtime) -> None:
        self.catch_ups = CatchUps(runtime.options.part_bytes)
        self.folder = SnapshotFolder(storage.files, os.path.join(storage.db.path, "raft", "export"), runtime.background)
        self.divide: Callable[[Copy], None] | None = None
        """Starts the division of a region, and reports to `catch_ups`. Without it, regions are copied in one piece."""
        self.count = 0
        """The number of snapshots that have been exported since the start."""
        self._storage = storage
        self._router = router
        self._runtime = runtime

    def source(self, peer: StorePeer) -> RaftSnapshot:
        """Return the snapshot for a member that is behind the log.

        If none is ready, take the next step towards one, and raise SnapshotTemporarilyUnavailable.
        """
        export = self.catch_ups.usable_export(peer.region, peer.log.first_index())
        if export is not None:
            return export.snapshot
        if peer.applier.frozen is None:  # A frozen region sends no snapshot, so a lagging replica blocks its merge.
            copy = self.catch_ups.request(self._request_of(peer))
            if copy is not None and copy.state is CopyState.EXPORTING:
                self._export(peer, copy)
            elif copy is not None and self.divide is not None:
                self.divide(copy)
        raise SnapshotTemporarilyUnavailable

    def _request_of(self, peer: StorePeer) -> SnapshotRequest:
        """Describe the region and its members to `catch_ups`, which decides how it is copied."""
        region, runtime = peer.region, self._runtime
        limits = runtime.options.size_limits()
        following, lagging = _stores_by_progress(peer)
        return SnapshotRequest(
            region,
            peer.applied.index,
            following,
            lagging,
            divide_above_bytes=limits.part_bytes if limits.join_bytes and self.divide is not None else 0,
            measure=lambda: region_size(self._storage.db, region, quick=True).used_bytes,
            now_ns=runtime.now_ns(),
        )

    def _export(self, peer: StorePeer, copy: Copy) -> None:
        """Write the region's snapshot on another thread, and report the result to `catch_ups`."""
        db, files = self._storage.db, self._storage.files
        region, applied, merged = peer.region, peer.applied, self._storage.merged.into(peer.region_id)
        directory = self.folder.new_path(region.region_id, applied.index)
        link = copy.may_link
        view = db.snapshot()  # This is at exactly the applied index, because entries are applied on this thread.

        def work() -> SnapshotManifest:
            try:
                return export_region(db, files, directory, view, region, applied, merged, link=link)
            finally:
                view.close()

        def done(manifest: SnapshotManifest | None, error: BaseException | None) -> None:
            if manifest is None:
                logger.info("region %d: the snapshot could not be exported: %s", region.region_id, error)
                self.catch_ups.export_failed(copy)
                self.folder.remove(directory)
                return
            self.count += 1
            linked_bytes = sum(file.size for file in manifest.files if file.linked)
            text = "region %d: a snapshot of %d bytes, %d of them linked"
            logger.info(text, region.region_id, manifest.total_bytes, linked_bytes)
            metadata = SnapshotMetadata(manifest.applied_index, manifest.applied_term, manifest.conf_state)
            snapshot = RaftSnapshot(metadata, encode_manifest(manifest))
            self.catch_ups.exported(copy, Export(directory, snapshot, has_links=bool(manifest.linked)))

        self._runtime.background(work, done, ThreadPool.EXPORTS)

    def payload(self, region_id: int, message: Message) -> SnapshotPayload:
        """Return the files of a snapshot that Raft wants to send. They are kept until the transfer ends."""
        snapshot = message.snapshot
        copy = None if snapshot is None else self.catch_ups.begin_transfer(region_id, snapshot, message.to)
        if copy is None or copy.export is None:
            return SnapshotPayload()  # An empty payload fails the receiver's verification, so Raft asks again.
        files, directory, data = self._storage.files, copy.export.directory, copy.export.snapshot.data
        manifest = decode_manifest(data)
        contents = ((file.name, files.map_file(os.path.join(directory, file.name))) for file in manifest.files)

        def open_file(name: str) -> BinaryIO:
            return open_to_read(files, os.path.join(directory, name))

        def close() -> None:
            self.catch_ups.end_transfer(copy)

        return SnapshotPayload(data, manifest.total_bytes, lambda: contents, close, open_file)

    def exported_index(self, region_id: int) -> int | None:
        """Return the applied index of the region's export, which may still be running, or None if it has none."""
        copy = self.catch_ups.find(region_id)
        return copy.applied_index if copy is not None and copy.applied_index else None

    def bytes_owed(self) -> Counter[int]:
        """Return, for each store that waits for snapshots, the size of the regions that it has not installed yet."""
        owed: Counter[int] = Counter()
        for copy in self.catch_ups:
            peer = self._router.find(copy.region_id)
            if peer is not None and peer.is_leader:
                # Before an export has begun, a member needs one if it lacks the entry just before the log.
                needed_index = copy.applied_index or peer.log.first_index() - 1
                for store_id in copy.receivers & _stores_before(peer, needed_index):
                    owed[store_id] += copy.size_bytes
        return owed

    def tick(self) -> None:
        self.catch_ups.tick(self._is_needed)
        for directory in self.catch_ups.take_unused():
            self.folder.remove_later(directory)

    def _is_needed(self, copy: Copy) -> bool:
        """Return False if this store no longer leads the region, or if no member can still use the export."""
        peer = self._router.find(copy.region_id)
        if peer is None or not peer.hosted or not peer.is_leader:
            return False
        if copy.export is None:
            return True
        return copy.epoch == peer.region.epoch and bool(_stores_before(peer, copy.applied_index))


def _stores_before(leader: StorePeer, index: int) -> set[int]:
    """Return the stores of the members that are not known to have the entry with this index."""
    progress = leader.raw.state.progress
    members = [member for member in leader.region.peers if member.peer_id in progress]
    return {member.store_id for member in members if progress[member.peer_id].match < index}


def _stores_by_progress(leader: StorePeer) -> tuple[frozenset[int], frozenset[int]]:
    """Return the stores of the live members that can follow the leader's log, and of those that need a snapshot."""
    following: set[int] = set()
    lagging: set[int] = set()
    for member in leader.region.peers:
        progress = leader.raw.state.progress.get(member.peer_id)
        if member.peer_id == leader.peer_id:
            following.add(member.store_id)
        elif progress is not None and (progress.recent_active or progress.was_active):
            if progress.next < leader.log.first_index():
                lagging.add(member.store_id)
            else:
                following.add(member.store_id)
    return frozenset(following), frozenset(lagging)
