"""Receives and installs region snapshots (data/snapshot.py). exports.py is the sending side.

A snapshot is staged and verified, and then published with one atomic ingest. A crash before `publish` leaves only a
staging directory, which the next start removes. Everything runs on the store's thread, unless stated.
"""

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from nokv.cluster.control import RangeSafePoints
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.multiraft.ports import SnapshotOffer, SnapshotStaging
from nokv.cluster.multiraft.snapshot_files import IncomingFiles
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.raft import RaftSnapshot
from nokv.cluster.raftstore.data.outdated import key_ranges
from nokv.cluster.raftstore.data.snapshot import SnapshotManifest, decode_manifest
from nokv.cluster.raftstore.data.snapshot_folder import SnapshotFolder
from nokv.cluster.raftstore.data.views import promoted_record, region_ranges
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.meta.collected import collected_records, has_kept, removed_records
from nokv.cluster.raftstore.meta.localmeta import ApplyState, versions_record
from nokv.cluster.raftstore.plans.merge import Frozen, gone
from nokv.cluster.raftstore.replica.leftover import as_outdated
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import Background, Runtime, ThreadPool
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.topology.merges import Merges
from nokv.engine import server_api
from nokv.engine.sst.external import CheckedTable, check_table, open_linked, write_external
from nokv.env.files import disk_space
from nokv.env.ports import Buffer
from nokv.errors import Busy, Corruption, PreconditionFailed
from nokv.rpc.region import Region

logger = logging.getLogger("nokv.raftstore")

Records = list[tuple[bytes, bytes | None]]
"""Keys of the family `local` with their values, where None is a delete."""


class Staging:
    """Receives one snapshot into its own directory. A mistake of the sender raises Corruption.

    `on_end(tables)` is called with the verified tables, or with None if the transfer was aborted. With `renumber`,
    linked tables can replace entries of this store.
    """

    def __init__(
        self,
        manifest: SnapshotManifest,
        directory: str,
        storage: Storage,
        background: Background,
        on_end: Callable[[list[CheckedTable] | None], None],
        *,
        renumber: bool = False,
    ) -> None:
        self._renumber = renumber
        self._raftlog = storage.raftlog
        self._log_syncs = storage.raftlog.syncs
        self._db = storage.db
        self._background = background
        self._on_end = on_end
        self.manifest = manifest
        self._directory = directory
        self._files = storage.files
        self._expected = {file.name for file in manifest.files}
        self._incoming = IncomingFiles(storage.files, directory)
        self._tables: list[CheckedTable] | None = None

    @property
    def arrived_bytes(self) -> int:
        return sum(size for size, _checksum in list(self._incoming.written.values()))

    def write(self, file: str, data: Buffer, /) -> bool:
        """Append to a file. Return True if the Raft log was synced since the last call, so it shares the disk."""
        if file not in self._expected:
            raise Corruption(f"{file[:80]!r} is not a file of this snapshot")
        self._incoming.write(file, data)
        before = self._log_syncs
        self._log_syncs = self._raftlog.syncs
        return self._log_syncs > before

    def verify(self, done: Callable[[BaseException | None], None], /) -> None:
        """Check the files and make room for their tables in the background, so that little is left for `publish`."""

        def work() -> None:
            server_api.prepare_ingest(self._db, len(self._open_tables()))

        self._incoming.close()
        self._background(work, lambda _, error: done(error), ThreadPool.INSTALLS)

    def finish(self) -> None:
        self._incoming.close()
        self._on_end(self._open_tables())

    def _open_tables(self) -> list[CheckedTable]:
        """Check and sync the received files, and return their tables. Any thread may call this."""
        if self._tables is None:
            files = self._files
            tables = []
            for file in self.manifest.files:
                path = os.path.join(self._directory, file.name)
                found = self._incoming.written.get(file.name)
                expected = (file.size, file.crc32c)
                if found != expected:
                    raise Corruption("wrong size or checksum of a file", path=path, expected=expected, found=found)
                files.sync_file(path)
                if file.entries:
                    if file.linked:
                        table = open_linked(files, path, file.crc32c, renumber=self._renumber)
                    else:
                        table = check_table(files, path)
                    tables.append(replace(table, synced=True))
            files.sync_dir(self._directory)
            self._tables = tables
        return self._tables

    def abort(self) -> None:
        self._incoming.close()
        self._on_end(None)


class _SnapshotId(NamedTuple):
    """The region of a snapshot, and the last log entry that it includes."""

    region_id: int
    log_index: int
    term: int


def _id_of(manifest: SnapshotManifest) -> _SnapshotId:
    return _SnapshotId(manifest.region.region_id, manifest.applied_index, manifest.applied_term)


@dataclass(slots=True)
class _Staged:
    """A snapshot that has arrived and is verified, and waits until Raft accepts it."""

    directory: str
    manifest: SnapshotManifest
    tables: list[CheckedTable]
    ticks_left: int


STAGED_MAX = 8
"""While this many snapshots are staged, further offers are refused with Busy."""
STAGED_TICKS_MAX = 3_000
"""A staged snapshot that Raft did not accept is deleted after this many ticks."""


class RegionSnapshots:
    """A store's incoming snapshots, in `<workdir>/raft/staging`."""

    def __init__(self, storage: Storage, replicas: Replicas, merges: Merges, runtime: Runtime) -> None:
        path = os.path.join(storage.db.path, "raft", "staging")
        self.folder = SnapshotFolder(storage.files, path, runtime.background)
        self.installs = 0
        self.installed_bytes = 0
        self._storage = storage
        self._db = storage.db
        self._files = storage.files
        self._replicas = replicas
        self._router = replicas.router
        self._merges = merges
        self._runtime = runtime
        self._staged: dict[_SnapshotId, _Staged] = {}
        self._arriving: dict[str, Staging] = {}  # by directory

    def begin(self, offer: SnapshotOffer, /) -> SnapshotStaging:
        """Check an offered snapshot, and return where to write it. A refusal raises an error."""
        if offer.message.snapshot is None or offer.message.snapshot.data != offer.manifest:
            raise Corruption("the manifest is not the one that raft speaks of")
        manifest = decode_manifest(offer.manifest, f"manifest from store {offer.from_node}")
        metadata = offer.message.snapshot.metadata
        if _id_of(manifest) != _SnapshotId(offer.group_id, metadata.index, metadata.term):
            raise Corruption("the manifest names another region or another applied index than raft does")
        if manifest.total_bytes != offer.total_bytes:
            raise Corruption("wrong size of a snapshot", expected=manifest.total_bytes, found=offer.total_bytes)
        if len(self._staged) >= STAGED_MAX:
            raise Busy(f"{len(self._staged)} snapshots wait to be installed")
        self.check(manifest, offer.message.to)
        self._replicas.make_way(manifest.region)
        self._check_room(manifest)
        directory = self.folder.new_path(offer.group_id, 0)
        self._files.makedirs(directory)
        on_end = partial(self._arrived, directory, manifest)
        renumber = bool(manifest.linked) and not self._is_blank(manifest.region)
        staging = self._arriving[directory] = Staging(
            manifest, directory, self._storage, self._runtime.background, on_end, renumber=renumber
        )
        return staging

    def arrived_bytes(self) -> int:
        """Return how much has arrived of the snapshots that are being received."""
        return sum(staging.arrived_bytes for staging in self._arriving.values())

    def replacements(self) -> list[tuple[Region, Region]]:
        """Return the present and the coming descriptor of each replica with data that is receiving a snapshot."""
        coming = [staging.manifest.region for staging in self._arriving.values()]
        pairs = [(self._router.find(region.region_id), region) for region in coming]
        return [(peer.region, region) for peer, region in pairs if peer is not None and peer.hosted]

    def _check_room(self, manifest: SnapshotManifest) -> None:
        """Raise PreconditionFailed if the snapshot would leave too little of the disk for the store to work.

        A replica that only lags behind may use the working room too, because the snapshot replaces its old data.
        """
        disk = Disk(*disk_space(self._files, self._db.path))
        needed = manifest.total_bytes + sum(staging.manifest.total_bytes for staging in self._arriving.values())
        peer = self._router.find(manifest.region.region_id)
        lags = (peer is not None and peer.hosted) or self._storage.outdated.overlapping(manifest.region)
        if disk.holds(needed) or (lags and needed < disk.free_bytes):
            return
        raise PreconditionFailed(
            f"store {self._storage.store_id} has no room for region {manifest.region.region_id}: it needs "
            f"{(needed + disk.working_bytes) / 1e6:,.0f} MB, and its disk has {disk.free_bytes / 1e6:,.0f} MB free"
        )

    def _is_blank(self, region: Region) -> bool:
        """Return True if this store has no entries in the region's range, so that linked tables need no renumbering."""
        peer = self._router.find(region.region_id)
        is_hosted = peer is not None and peer.hosted
        return not is_hosted and not server_api.has_entries(self._db, region_ranges(self._db, region))

    def _arrived(self, directory: str, manifest: SnapshotManifest, tables: list[CheckedTable] | None) -> None:
        """Register the verified snapshot in `directory`, so that Raft may be told about it, or drop an aborted one."""
        self._arriving.pop(directory, None)
        if tables is None:
            self.folder.remove(directory)
            return
        keeps_sequences = manifest.linked and not any(table.renumbered for table in tables)
        if keeps_sequences and not self._is_blank(manifest.region):
            raise PreconditionFailed(f"this store has got data of region {manifest.region.region_id} meanwhile")
        key = _id_of(manifest)
        old = self._staged.pop(key, None)
        if old is not None:
            self.folder.remove_later(old.directory, old.tables.clear)
        self._staged[key] = _Staged(directory, manifest, tables, STAGED_TICKS_MAX)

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
        mine = self._db._stored_families()
        both = {*mine.items(), *manifest.families.items()}
        names, numbers = {name for name, _ in both}, {number for _, number in both}
        if not len(both) == len(names) == len(numbers):  # Then a name has two numbers, or a number two names.
            raise PreconditionFailed(f"families have other numbers here: {mine}, there {manifest.families}")

    def publish(self, peer: StorePeer, snapshot: RaftSnapshot) -> tuple[Region, ApplyState]:
        """Replace the region's data and local metadata with the snapshot's, in one atomic manifest edit.

        The keys that the replica has had and the snapshot does not cover become outdated ranges in the same edit.
        """
        metadata = snapshot.metadata
        key = _SnapshotId(peer.region_id, metadata.index, metadata.term)
        staged = self._staged.pop(key, None)
        if staged is None:
            raise Corruption(f"snapshot {metadata.index} of region {peer.region_id} was accepted but is not staged")
        manifest, directory = staged.manifest, staged.directory
        merged = tuple(filter(self._storage.merged.stands, manifest.merged))
        replaced = self._merges.replaced_by(merged)
        self.check(manifest, peer.peer_id)
        applied = ApplyState(
            index=metadata.index,
            term=metadata.term,
            max_ts=manifest.max_ts,
            from_snapshot=True,
            conf_state=metadata.conf_state,
            undated=manifest.undated,
        )

        # 1. Work out what becomes of the keys that the old replicas had beyond the snapshot's range.
        before = [as_outdated(old.applier) for old in (peer, *replaced) if old.applier.region is not None]
        outdated = self._storage.outdated.plan(added=before, given_up=key_ranges([manifest.region]))
        gap = self._storage.gaps.after_snapshot([old.region for old in before], manifest.region)

        # 2. Write the local records into a table, so that they are ingested together with the data. The table names the
        # promoted families, so ingesting it creates those that this store does not have yet.
        records = self._storage.meta.snapshot_records(manifest.region, applied, gap)
        records += self._merge_records(merged, replaced) + self._manifest_records(manifest)
        local_id = self._storage.meta.family.id
        rows = sorted([*((local_id, key, value) for key, value in records), *outdated.rows])
        meta_path = os.path.join(directory, "meta.sst")
        write_external(self._files, meta_path, rows, families=self._db._stored_families() | manifest.families)

        # 3. Ingest. A later group overrides an earlier one, and the rewritten tables hold the newer versions.
        linked = [table for table in staged.tables if table.linked]
        rewritten = [table for table in staged.tables if not table.linked]
        groups: list[Sequence[str | CheckedTable]] = [group for group in (linked, rewritten) if group]
        self._runtime.failpoint("snapshot-before-publish")
        server_api.replace_ranges(self._db, region_ranges(self._db, manifest.region), [*groups, [meta_path]])
        self._runtime.failpoint("snapshot-after-publish")

        # 4. Bring the state in memory up to date.
        if before or self._storage.outdated.overlapping(manifest.region):
            logger.info("a snapshot of region %d has replaced the older copy of its keys", peer.region_id)
        self._storage.outdated.commit(outdated)
        self._merges.installed(merged, replaced)
        if gap is not None:
            self._storage.gaps.add(gap)
        self.installs += 1
        self.installed_bytes += manifest.total_bytes
        self.folder.remove(directory)
        return manifest.region, applied

    def _merge_records(self, merged: Sequence[Frozen], replaced: Sequence[StorePeer]) -> Records:
        """Return the records of a snapshot's merges, which end the local replicas `replaced`."""
        tombstones = {peer.region_id: gone(peer.region) for peer in replaced}
        records: Records = []
        for frozen in merged:
            records += self._storage.meta.end_records(tombstones.get(frozen.merge.source_id), frozen)
        for region_id in tombstones:
            versions_key, _ = versions_record(region_id, counts=False)
            records += [*removed_records(self._db, region_id), (versions_key, None)]
        return records

    def _manifest_records(self, manifest: SnapshotManifest) -> Records:
        """Return the records that say how to read the snapshot's data: its safe points, versions and families."""
        region_id = manifest.region.region_id
        collected = RangeSafePoints(manifest.collected_ts, manifest.kept)
        records: Records = [
            *collected_records(region_id, collected, had_kept=has_kept(self._db, region_id)),
            versions_record(region_id, manifest.counts_versions),
        ]
        if promoted := manifest.families.keys() - set(MVCC_FAMILIES):
            records.append(promoted_record(promoted))
        return records

    def tick(self) -> None:
        for key, staged in list(self._staged.items()):
            staged.ticks_left -= 1
            if staged.ticks_left <= 0:
                del self._staged[key]
                self.folder.remove_later(staged.directory, staged.tables.clear)
