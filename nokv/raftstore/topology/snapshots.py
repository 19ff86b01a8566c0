"""Region snapshots: one region's data at an applied index, as external tables and a manifest.

This module exports, stages and verifies snapshots, and publishes each with one atomic ingest
(docs/internals/formats/region_snapshot.md). Raft catch-up, expansion and the admin export use the same payload. A crash
before `publish` leaves only a staging directory, which the next start removes.

`RegionSnapshots` runs on the store's loop. `export_region` may run on a background thread.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, BinaryIO

from nokv._ext.base.crc32c import crc32c
from nokv.control import Horizon, RangeHistory
from nokv.coordinator.disks import Disk
from nokv.engine.directory.contents import remove_copies
from nokv.engine.sst.external import CheckedTable, check_table, open_linked, write_external
from nokv.env import Files
from nokv.env.files import disk_space, open_to_read
from nokv.env.ownership import PARTIAL
from nokv.env.ports import Buffer
from nokv.errors import Busy, Corruption, PreconditionFailed
from nokv.multiraft.ports import SnapshotOffer, SnapshotPayload, SnapshotStaging
from nokv.multiraft.snapshot_files import IncomingFiles
from nokv.mvcc import MVCC_FAMILIES
from nokv.raft import ConfState, Message, RaftSnapshot, SnapshotMetadata, SnapshotTemporarilyUnavailable
from nokv.raftstore.data.sizes import region_size
from nokv.raftstore.data.views import promoted_families, promoted_record, region_ranges
from nokv.raftstore.meta.collected import (
    collected_records,
    decode_kept,
    encode_kept,
    has_kept,
    read_collected,
    read_kept,
    removed_records,
)
from nokv.raftstore.meta.localmeta import ApplyState, counts_versions, versions_record
from nokv.raftstore.meta.undated import Spans, joined
from nokv.raftstore.plans.merge import Frozen, decode_frozen, encode_frozen, gone
from nokv.raftstore.runtime import Lane
from nokv.region import Peer, PeerRole, Region, RegionEpoch

if TYPE_CHECKING:
    from nokv.raftstore.garbage import GarbageCollector
    from nokv.raftstore.replica.peer import StorePeer
    from nokv.raftstore.runtime import StoreContext
    from nokv.raftstore.topology.children import Children
    from nokv.raftstore.topology.merges import Merges

__all__ = [
    "MANIFEST_NAME",
    "RegionSnapshots",
    "SnapshotFile",
    "SnapshotManifest",
    "Staging",
    "decode_manifest",
    "encode_manifest",
    "export_region",
]

logger = logging.getLogger("nokv.raftstore")

MANIFEST_NAME = "manifest.json"
MANIFEST_START = b'{\n "format": 1,\n "crc32c": '
MANIFEST_BYTES_MAX = 4 << 20
FILES_MAX = 10_000
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,60}\.sst")


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    name: str
    size: int
    crc32c: int
    entries: int = 0
    linked: bool = False  # a table of the sender as it is, which only a store without entries in the range can take
    ingested: bool = False  # a linked table that is an external one


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    region: Region
    applied_index: int
    applied_term: int
    max_ts: int
    conf_state: ConfState
    families: dict[str, int]  # the ids of the MVCC families and of the promoted families
    files: tuple[SnapshotFile, ...]
    content_digest: str = ""  # a digest of the visible data; computed only for the seed snapshot
    keys: int = 0
    collected_ts: int = 0  # versions below this timestamp may be missing
    merged: tuple[Frozen, ...] = ()  # the merges into this region
    counts_versions: bool = False
    undated: Spans | None = None
    kept: tuple[RangeHistory, ...] = ()  # the ranges that have older versions than `collected_ts` says

    @property
    def total_bytes(self) -> int:
        return sum(file.size for file in self.files)

    @property
    def linked(self) -> list[str]:
        return [file.name for file in self.files if file.linked]

    @property
    def files_digest(self) -> str:
        text = "\n".join(f"{file.name} {file.size} {file.crc32c}" for file in self.files)
        return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


def encode_manifest(manifest: SnapshotManifest) -> bytes:
    region, conf = manifest.region, manifest.conf_state
    body = {
        "region": {
            "id": region.region_id,
            "start_key": region.start_key.hex(),
            "end_key": region.end_key.hex(),
            "conf_version": region.epoch.conf_version,
            "version": region.epoch.version,
            "peers": [[p.peer_id, p.store_id, p.role.value] for p in region.peers],
        },
        "applied_index": manifest.applied_index,
        "applied_term": manifest.applied_term,
        "max_ts": manifest.max_ts,
        "conf_state": {"voters": list(conf.voters), "learners": list(conf.learners)},
        "families": manifest.families,
        "files": [[f.name, f.size, f.crc32c, f.entries] for f in manifest.files],
        "files_digest": manifest.files_digest,
        "content_digest": manifest.content_digest,
        "keys": manifest.keys,
    }
    if region.destination or region.former_voters:
        body["move"] = {
            "destination": list(region.destination),
            "former_voters": list(region.former_voters),
            "voters_outgoing": list(conf.voters_outgoing),
            "learners_next": list(conf.learners_next),
        }
    if manifest.collected_ts:
        body["collected_ts"] = manifest.collected_ts
    if manifest.kept:
        body["kept"] = encode_kept(Horizon(manifest.collected_ts, manifest.kept)).hex()
    if manifest.merged:
        body["merged"] = [encode_frozen(one).hex() for one in manifest.merged]
    if manifest.counts_versions:
        body["counts_versions"] = True
    if manifest.undated is not None:
        body["undated"] = [list(span) for span in manifest.undated]
    if manifest.linked:
        body["linked"] = manifest.linked
    if ingested := [file.name for file in manifest.files if file.ingested]:
        body["ingested"] = ingested
    text = json.dumps(body, sort_keys=True, separators=(",", ":"))
    outer = {"format": _format_of(body), "crc32c": crc32c(text.encode()), "manifest": body}
    return json.dumps(outer, indent=1).encode() + b"\n"


def _format_of(body: dict[str, Any]) -> int:
    if "move" in body:
        return 4
    return 3 if "ingested" in body else 2 if "linked" in body else 1


def decode_manifest(data: bytes, where: str = "region snapshot manifest") -> SnapshotManifest:
    """Decode a manifest, and check its file names before any file is opened. Raises Corruption."""
    if len(data) > MANIFEST_BYTES_MAX:
        raise Corruption(f"the manifest has {len(data)} bytes, more than {MANIFEST_BYTES_MAX}", path=where)
    try:
        outer = json.loads(data)
        body = outer["manifest"]
        text = json.dumps(body, sort_keys=True, separators=(",", ":"))
        if (found := outer["format"]) != (expected := _format_of(body)):
            raise Corruption("unknown format of a snapshot manifest", path=where, expected=expected, found=found)
        if outer["crc32c"] != crc32c(text.encode()):
            raise Corruption("wrong checksum of a snapshot manifest", path=where)
        manifest = _manifest(body)
        if manifest.files_digest != body["files_digest"]:
            raise Corruption("the file list does not match its digest", path=where)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError) as error:
        raise Corruption(f"malformed snapshot manifest: {type(error).__name__}: {error}", path=where) from error
    return manifest


def _manifest(body: dict[str, Any]) -> SnapshotManifest:
    region = body["region"]
    linked, ingested = set(body.get("linked", ())), set(body.get("ingested", ()))
    files = tuple(
        SnapshotFile(str(n), _natural(s), _natural(c), _natural(e), n in linked, n in ingested)
        for n, s, c, e in body["files"]
    )
    if not ingested <= linked <= {file.name for file in files}:
        raise ValueError("a linked table is not among the files")
    if len(files) > FILES_MAX or len({file.name for file in files}) != len(files):
        raise ValueError("too many files, or a name twice")
    for file in files:
        if not _NAME.fullmatch(file.name):
            raise ValueError(f"not a name of a snapshot file: {file.name[:80]!r}")
    conf = body["conf_state"]
    move = {name: tuple(map(_natural, ids)) for name, ids in body.get("move", {}).items()}
    return SnapshotManifest(
        region=Region(
            _natural(region["id"]),
            bytes.fromhex(region["start_key"]),
            bytes.fromhex(region["end_key"]),
            RegionEpoch(_natural(region["conf_version"]), _natural(region["version"])),
            tuple(Peer(_natural(p), _natural(s), PeerRole(role)) for p, s, role in region["peers"]),
            destination=move.get("destination", ()),
            former_voters=move.get("former_voters", ()),
        ),
        applied_index=_natural(body["applied_index"]),
        applied_term=_natural(body["applied_term"]),
        max_ts=_natural(body["max_ts"]),
        conf_state=ConfState(
            tuple(map(_natural, conf["voters"])),
            tuple(map(_natural, conf["learners"])),
            move.get("voters_outgoing", ()),
            move.get("learners_next", ()),
        ),
        families=_families(body["families"]),
        files=files,
        content_digest=str(body["content_digest"]),
        keys=_natural(body["keys"]),
        collected_ts=_natural(body.get("collected_ts", 0)),
        kept=decode_kept(bytes.fromhex(body["kept"])).kept if "kept" in body else (),
        merged=tuple(decode_frozen(bytes.fromhex(one)) for one in body.get("merged", ())),
        counts_versions=body.get("counts_versions", False) is True,
        undated=joined(tuple((_natural(a), _natural(b)) for a, b in body["undated"]), ())
        if "undated" in body
        else None,
    )


def _families(stated: dict[str, Any]) -> dict[str, int]:
    for name, number in stated.items():
        reserved = name in MVCC_FAMILIES
        if not 0 < len(name.encode()) <= 255 or "\n" in name or _natural(number) > 255 or reserved != (number < 16):
            raise ValueError(f"an impossible family: {name[:80]!r} with the id {number}")
    return dict(stated)


def _natural(value: object) -> int:
    if type(value) is not int or not 0 <= value < 1 << 64:
        raise ValueError(f"not a number of 64 bits: {value!r}")
    return value


def export_region(
    db: Any,
    files: Files,
    directory: str,
    view: Any,
    region: Region,
    applied: ApplyState,
    merged: tuple[Frozen, ...] = (),
    *,
    link: bool = False,
) -> SnapshotManifest:
    """Write the region's tables and manifest durably into the new `directory`. Any thread may call this."""
    files.makedirs(directory)
    ranges = region_ranges(view, region)
    exported = db._export_linked(directory, ranges, view) if link else db.export_sst(directory, ranges, snapshot=view)
    manifest = SnapshotManifest(
        region=region,
        applied_index=applied.index,
        applied_term=applied.term,
        max_ts=applied.max_ts,
        conf_state=applied.conf_state,
        families={name: db.family(name).id for name in (*MVCC_FAMILIES, *promoted_families(view))},
        files=tuple(SnapshotFile(f.name, f.size, f.crc32c, f.entries, f.linked, f.ingested) for f in exported),
        collected_ts=read_collected(view, region.region_id),
        kept=read_kept(view, region.region_id),
        merged=merged,
        counts_versions=counts_versions(view, region.region_id),
        undated=applied.undated,
    )
    write_file(files, os.path.join(directory, MANIFEST_NAME), encode_manifest(manifest))
    files.sync_dir(directory)
    return manifest


def write_file(files: Files, path: str, data: bytes) -> None:
    """Write and sync a new file. The caller syncs the directory."""
    handle = files.create(path)
    try:
        handle.write(data)
        handle.sync()
    finally:
        handle.close()


class Staging:
    """Receives one snapshot into its own directory. A mistake of the sender raises Corruption."""

    def __init__(self, snapshots: RegionSnapshots, manifest: SnapshotManifest, directory: str, files: Files) -> None:
        self._snapshots = snapshots
        self._manifest = manifest
        self._directory = directory
        self._files = files
        self._expected = {file.name for file in manifest.files}
        self._incoming = IncomingFiles(files, directory)
        self._tables: list[CheckedTable] | None = None

    def write(self, file: str, data: Buffer, /) -> None:
        if file not in self._expected:
            raise Corruption(f"{file[:80]!r} is not a file of this snapshot")
        self._incoming.write(file, data)

    def verify(self, done: Callable[[BaseException | None], None], /) -> None:
        self._incoming.close()
        self._snapshots.prepare(self._open_tables, done)

    def finish(self) -> None:
        self._incoming.close()
        self._snapshots.staged(self._directory, self._manifest, self._open_tables())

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
        self._snapshots.discard(self._directory)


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
EXPORT_TICKS_MAX = 3_000
"""An unused export, or a staged snapshot that Raft did not accept, is deleted after this many ticks."""
SECOND_LEARNER_TICKS, SECOND_LEARNER_BYTES = 8, 32 << 20
"""A larger region of two replicas waits this many ticks, so that one export also serves a second learner."""


class RegionSnapshots:
    """A store's outgoing snapshots, in `<workdir>/raft/export`, and incoming ones, in `<workdir>/raft/staging`."""

    def __init__(
        self, store: StoreContext, children: Children, merges: Merges, garbage: GarbageCollector, files: Files
    ) -> None:
        self._store = store
        self._children = children
        self._merges = merges
        self._garbage = garbage
        self._files = files
        self._export_root = os.path.join(store.db.path, "raft", "export")
        self._staging_root = os.path.join(store.db.path, "raft", "staging")
        self._ready: dict[int, _Export] = {}
        self._running: dict[int, int] = {}  # region id -> the applied index of the export that is being made
        self._staged: dict[tuple[int, int, int], _Staged] = {}
        self._arriving: dict[str, int] = {}  # staging directory -> the size of the snapshot that it is receiving
        self._rewrite: set[int] = set()  # the regions whose next export links no tables
        self._waited: dict[int, int] = {}  # region id -> the ticks since a snapshot was first asked for
        self._sequence = 0
        self.exports = 0
        self.installs = 0
        self.last_error = ""

    def open(self) -> None:
        """Create the two directories, and remove what an earlier process left unpublished in them."""
        for root in (self._export_root, self._staging_root):
            self._files.makedirs(root)
            for name in self._files.listdir(root):
                self._remove_directory(os.path.join(root, name))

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
        waits = len(peer.region.peers) == 2 and self._waited.setdefault(peer.region_id, 0) < SECOND_LEARNER_TICKS
        due = not waits or region_size(self._store.db, peer.region, quick=True).used_bytes < SECOND_LEARNER_BYTES
        if due and peer.applier.frozen is None:  # a frozen region sends no snapshot; a lagging replica blocks its merge
            self.start_export(peer)
        raise SnapshotTemporarilyUnavailable

    def exported(self, region_id: int) -> int | None:
        """Return the applied index of the region's newest export, which may still be running, or None."""
        ready = self._ready.get(region_id)
        return self._running.get(region_id, None if ready is None else ready.manifest.applied_index)

    def export_directory(self, peer: StorePeer) -> str:
        """Return a new path for an export that the caller creates and removes."""
        return self._next_directory(self._export_root, peer.region_id, peer.applied.index)

    def start_export(self, peer: StorePeer) -> None:
        region_id = peer.region_id
        if region_id in self._running or not peer.hosted:
            return
        self._running[region_id] = peer.applied.index
        directory = self._next_directory(self._export_root, region_id, peer.applied.index)
        view = self._store.db.snapshot()  # at exactly the applied index: apply runs on this thread
        region, applied, merged = peer.region, peer.applied, self._merges.into(region_id)
        learns = any(member.role is PeerRole.LEARNER for member in region.peers)
        link = learns and region_id not in self._rewrite
        self._rewrite.discard(region_id)

        def work() -> SnapshotManifest:
            try:
                return export_region(self._store.db, self._files, directory, view, region, applied, merged, link=link)
            finally:
                view.close()

        def done(manifest: SnapshotManifest | None, error: BaseException | None) -> None:
            del self._running[region_id]
            if manifest is None:
                self.last_error = f"export of region {region_id}: {error}"
                self._remove_directory(directory)
                return
            self.exports += 1
            linked = sum(file.size for file in manifest.files if file.linked)
            logger.info("region %d: a snapshot of %d bytes, %d of them linked", region_id, manifest.total_bytes, linked)
            self._retire(region_id)
            metadata = SnapshotMetadata(manifest.applied_index, manifest.applied_term, manifest.conf_state)
            snapshot = RaftSnapshot(metadata, encode_manifest(manifest))
            self._ready[region_id] = _Export(directory, snapshot, manifest, EXPORT_TICKS_MAX)

        self._store.background(work, done, Lane.EXPORTS)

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
            self._remove_directory(directory)

        def done(_result: object, error: BaseException | None) -> None:
            if error is not None:
                logger.warning("%s keeps its disk space until the next start: %s", directory, error)

        self._store.background(remove, done)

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
        directory = self.staging_directory(offer.group_id)
        self._arriving[directory] = manifest.total_bytes
        return Staging(self, manifest, directory, self._files)

    def _check_room(self, manifest: SnapshotManifest) -> None:
        """Raise PreconditionFailed if the snapshot would leave too little of the disk for the store to work.

        A replica that only lags behind may use the working room too, because the snapshot replaces its old data.
        """
        disk = Disk(*disk_space(self._files, self._store.db.path))
        needed = manifest.total_bytes + sum(self._arriving.values())
        peer = self._store.router.find(manifest.region.region_id)
        lags = peer is not None and peer.hosted
        if disk.holds(needed) or (lags and needed < disk.free_bytes):
            return
        raise PreconditionFailed(
            f"store {self._store.store_id} has no room for region {manifest.region.region_id}: it needs "
            f"{(needed + disk.working_bytes) / 1e6:,.0f} MB, and its disk has {disk.free_bytes / 1e6:,.0f} MB free"
        )

    def staging_directory(self, region_id: int) -> str:
        """Create and return an empty directory for incoming files."""
        directory = self._next_directory(self._staging_root, region_id, 0)
        self._files.makedirs(directory)
        return directory

    def prepare(self, verify: Callable[[], list[CheckedTable]], done: Callable[[BaseException | None], None]) -> None:
        """Run `verify` and make room for its tables in the background, so that little is left to do in `publish`."""

        def work() -> None:
            self._store.db._prepare_ingest(len(verify()))

        self._store.background(work, lambda _, error: done(error), Lane.INSTALLS)

    def _check_blank(self, manifest: SnapshotManifest) -> None:
        """Raise PreconditionFailed if the snapshot has linked tables, and this store has entries in their range."""
        region, db = manifest.region, self._store.db
        peer = self._store.router.find(region.region_id)
        if manifest.linked and ((peer is not None and peer.hosted) or db._has_entries(region_ranges(db, region))):
            raise PreconditionFailed(f"this store has had data of region {region.region_id}: it takes no linked tables")

    def staged(self, directory: str, manifest: SnapshotManifest, tables: list[CheckedTable]) -> None:
        """Register the verified snapshot in `directory`, so that Raft may be told about it."""
        self._arriving.pop(directory, None)
        if manifest.linked:
            self._check_blank(manifest)
        key = (manifest.region.region_id, manifest.applied_index, manifest.applied_term)
        old = self._staged.pop(key, None)
        if old is not None:
            self._remove_later(old.directory, old.tables)
        self._staged[key] = _Staged(directory, manifest, tables, EXPORT_TICKS_MAX)

    def discard(self, directory: str) -> None:
        self._arriving.pop(directory, None)
        self._remove_directory(directory)

    def check(self, manifest: SnapshotManifest, peer_id: int) -> None:
        """Raise PreconditionFailed unless this snapshot may become peer `peer_id` on this store."""
        region = manifest.region
        if region.peer(peer_id) is None or region.peer_on(self._store.store_id) is None:
            raise PreconditionFailed(f"the snapshot of region {region.region_id} has no peer {peer_id} on this store")
        ended = {one.merge.source_id for one in manifest.merged if self._merges.stands(one)}
        for other in self._store.router.overlapping(region):
            if other.region_id in ended:
                continue  # installing this snapshot ends that region
            raise PreconditionFailed(f"region {other.region_id} on this store overlaps region {region.region_id}")
        mine = self._store.db.families()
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
        merged = tuple(filter(self._merges.stands, manifest.merged))
        replaced = self._merges.replaced_by(merged)
        self.check(manifest, peer.peer_id)
        applied = ApplyState(
            metadata.index, metadata.term, manifest.max_ts, True, metadata.conf_state, manifest.undated
        )
        groups: list[Sequence[str | CheckedTable]] = []
        for linked in (True, False):  # the rewritten tables hold the newer versions
            if tables := [table for table in staged.tables if table.linked is linked]:
                groups.append(tables)
        local_id = self._store.meta.family.id
        meta_path = os.path.join(directory, "meta.sst")
        before = [one.applier.region for one in (peer, *replaced) if one.applier.region is not None]
        gap = self._children.gap_after(before, manifest.region)
        records = self._store.meta.snapshot_records(manifest.region, applied, gap)
        here = {one.region_id: gone(one.region) for one in replaced}
        for one in merged:
            records += self._store.meta.end_records(here.get(one.merge.source_id), one)
        for region_id in here:
            records += removed_records(self._store.db, region_id)
        records += [(versions_record(region_id, False)[0], None) for region_id in here]
        collected = Horizon(manifest.collected_ts, manifest.kept)
        had_kept = has_kept(self._store.db, manifest.region.region_id)
        records += collected_records(manifest.region.region_id, collected, had_kept=had_kept)
        records.append(versions_record(manifest.region.region_id, manifest.counts_versions))
        if promoted := manifest.families.keys() - set(MVCC_FAMILIES):
            records.append(promoted_record(promoted))
        rows = [(local_id, key, value) for key, value in sorted(records)]
        # The table names the promoted families, so ingesting it creates those that this store does not have yet.
        write_external(self._files, meta_path, rows, families=self._store.db.families() | manifest.families)
        groups.append([meta_path])
        self._store.failpoint("snapshot-before-publish")
        self._store.db._replace_ranges(region_ranges(self._store.db, manifest.region), groups)
        self._store.failpoint("snapshot-after-publish")
        self._merges.installed(merged, replaced)
        if gap is not None:
            self._children.gap_made(gap)
        self._garbage.opened(peer)
        self.installs += 1
        self._remove_directory(directory)
        return manifest.region, applied

    # -- housekeeping -------------------------------------------------------------------------------------------------
    def tick(self) -> None:
        self._waited = {region_id: ticks + 1 for region_id, ticks in self._waited.items() if ticks < EXPORT_TICKS_MAX}
        for region_id, ready in list(self._ready.items()):
            ready.ticks_left -= 1
            peer = self._store.router.find(region_id)
            if peer is None or not ready.is_useful(peer) or (ready.ticks_left <= 0 and ready.sending == 0):
                self._retire(region_id)
        for key, staged in list(self._staged.items()):
            staged.ticks_left -= 1
            if staged.ticks_left <= 0:
                del self._staged[key]
                self._remove_later(staged.directory, staged.tables)

    def _next_directory(self, root: str, region_id: int, index: int) -> str:
        self._sequence += 1
        return os.path.join(root, f"{PARTIAL}region-{region_id}-{index}-{self._sequence}")

    def _remove_directory(self, directory: str) -> None:
        try:
            remove_copies(self._files, directory, MANIFEST_NAME, MANIFEST_START)
        except FileNotFoundError:
            return
