"""The format of a region snapshot: the region's data at an applied index, as external tables and a manifest.

Raft catch-up, expansion and the admin export use the same payload (docs/internals/formats/region_snapshot.md). Any
thread may call these functions.
"""

import hashlib
import json
import os
import re
from dataclasses import dataclass
from typing import Any

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.control import RangeHistory, RangeSafePoints
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.raft import ConfState
from nokv.cluster.raftstore.data.views import promoted_families, region_ranges
from nokv.cluster.raftstore.meta.collected import decode_kept, encode_kept, read_collected, read_kept
from nokv.cluster.raftstore.meta.localmeta import ApplyState, counts_versions
from nokv.cluster.raftstore.meta.undated import Spans, joined
from nokv.cluster.raftstore.plans.merge import Frozen, decode_frozen, encode_frozen
from nokv.engine import server_api
from nokv.env import Files
from nokv.errors import Corruption
from nokv.rpc.region import Boundary, Peer, PeerRole, Region, RegionEpoch

MANIFEST_NAME = "manifest.json"
MANIFEST_START = b'{\n "format": 1,\n "crc32c": '
"""The first bytes of a manifest of format 1, by which a folder is recognised as a snapshot."""
MANIFEST_BYTES_MAX = 4 << 20
FILES_MAX = 10_000
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,60}\.sst")
"""The name of a table: letters, digits, _ and -, and then .sst. It cannot lead out of its directory."""
_FORMAT_OF_FIELD = {"linked": 2, "ingested": 3, "move": 4, "boundary": 5}
"""The format of the manifest that introduced each of these optional fields."""
_FAMILY_NAME_BYTES_MAX = 255
_FAMILY_ID_MAX = 255
_RESERVED_FAMILY_IDS = 16
"""In a manifest, exactly the MVCC families have an id below this."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """One table of a snapshot."""

    name: str
    size: int
    crc32c: int
    entries: int = 0
    linked: bool = False
    """True if this is one of the sender's own tables, unchanged, and not a table that was written for the snapshot."""
    ingested: bool = False
    """True if it is a linked table that the sender had itself ingested as an external table."""


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    """The description of a snapshot: its region, its point in the Raft log, and its files."""

    region: Region
    applied_index: int
    applied_term: int
    max_ts: int  # the largest timestamp that the region has applied
    conf_state: ConfState
    families: dict[str, int]  # the ids of the MVCC families and of the promoted families
    files: tuple[SnapshotFile, ...]
    content_digest: str = ""  # a digest of the visible data; computed only for the seed snapshot
    keys: int = 0
    collected_ts: int = 0  # versions below this timestamp may be missing
    merged: tuple[Frozen, ...] = ()  # the merges into this region
    counts_versions: bool = False  # True if the region counts the writes of each key
    undated: Spans | None = None  # the timestamps of writes made without a coordinator; None if it records none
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
    """Encode a manifest as JSON, with its format and a checksum."""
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

    # The other fields are left out unless they are needed, because some of them raise the format.
    if region.destination or region.former_voters:
        body["move"] = {
            "destination": list(region.destination),
            "former_voters": list(region.former_voters),
            "voters_outgoing": list(conf.voters_outgoing),
            "learners_next": list(conf.learners_next),
        }
    if region.boundary:
        body["boundary"] = int(region.boundary)
    if manifest.collected_ts:
        body["collected_ts"] = manifest.collected_ts
    if manifest.kept:
        body["kept"] = encode_kept(RangeSafePoints(manifest.collected_ts, manifest.kept)).hex()
    if manifest.merged:
        body["merged"] = [encode_frozen(frozen).hex() for frozen in manifest.merged]
    if manifest.counts_versions:
        body["counts_versions"] = True
    if manifest.undated is not None:
        body["undated"] = [list(span) for span in manifest.undated]
    if manifest.linked:
        body["linked"] = manifest.linked
    if ingested := [file.name for file in manifest.files if file.ingested]:
        body["ingested"] = ingested

    # The checksum covers a canonical form of the body, so it does not depend on the layout of the file.
    text = json.dumps(body, sort_keys=True, separators=(",", ":"))
    outer = {"format": _format_of(body), "crc32c": crc32c(text.encode()), "manifest": body}
    return json.dumps(outer, indent=1).encode() + b"\n"


def _format_of(body: dict[str, Any]) -> int:
    """Return the lowest format that has all these fields, so that an older store refuses only what it would misread."""
    return max((number for name, number in _FORMAT_OF_FIELD.items() if name in body), default=1)


def decode_manifest(data: bytes, where: str = "region snapshot manifest") -> SnapshotManifest:
    """Decode a manifest, and check its file names before any file is opened. Raises Corruption."""
    if len(data) > MANIFEST_BYTES_MAX:
        raise Corruption(f"the manifest has {len(data)} bytes, more than {MANIFEST_BYTES_MAX}", path=where)
    try:
        outer = json.loads(data)
        body = outer["manifest"]
        text = json.dumps(body, sort_keys=True, separators=(",", ":"))
        found, expected = outer["format"], _format_of(body)
        if found != expected:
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
    """Convert untrusted JSON. `decode_manifest` turns the errors of a wrong shape or value into Corruption."""
    # 1. Check the files. Every ingested table is a linked one.
    linked, ingested = set(body.get("linked", ())), set(body.get("ingested", ()))
    files = tuple(
        SnapshotFile(str(name), _natural(size), _natural(checksum), _natural(entries), name in linked, name in ingested)
        for name, size, checksum, entries in body["files"]
    )
    if not ingested <= linked <= {file.name for file in files}:
        raise ValueError("a linked table is not among the files")
    if len(files) > FILES_MAX or len({file.name for file in files}) != len(files):
        raise ValueError("too many files, or a name twice")
    for file in files:
        if not _NAME.fullmatch(file.name):
            raise ValueError(f"not a name of a snapshot file: {file.name[:80]!r}")

    # 2. Convert the other fields.
    region = body["region"]
    conf = body["conf_state"]
    move = {name: tuple(map(_natural, ids)) for name, ids in body.get("move", {}).items()}
    spans = tuple((_natural(low), _natural(high)) for low, high in body.get("undated", ()))
    return SnapshotManifest(
        region=Region(
            _natural(region["id"]),
            bytes.fromhex(region["start_key"]),
            bytes.fromhex(region["end_key"]),
            RegionEpoch(_natural(region["conf_version"]), _natural(region["version"])),
            tuple(Peer(_natural(peer), _natural(store), PeerRole(role)) for peer, store, role in region["peers"]),
            destination=move.get("destination", ()),
            former_voters=move.get("former_voters", ()),
            boundary=Boundary(_natural(body.get("boundary", 0))),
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
        merged=tuple(decode_frozen(bytes.fromhex(frozen)) for frozen in body.get("merged", ())),
        counts_versions=body.get("counts_versions", False) is True,
        undated=joined(spans, ()) if "undated" in body else None,  # `joined` sorts the spans, and limits their number.
    )


def _families(stated: dict[str, Any]) -> dict[str, int]:
    """Return the ids of the families by name. Raises ValueError for a name or id that no store can have."""
    for name, number in stated.items():
        is_valid_name = 0 < len(name.encode()) <= _FAMILY_NAME_BYTES_MAX and "\n" not in name
        is_reserved = name in MVCC_FAMILIES
        if not is_valid_name or _natural(number) > _FAMILY_ID_MAX or is_reserved != (number < _RESERVED_FAMILY_IDS):
            raise ValueError(f"an impossible family: {name[:80]!r} with the id {number}")
    return dict(stated)


def _natural(value: object) -> int:
    """Return `value` if it is an unsigned integer of 64 bits, and otherwise raise ValueError."""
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
    """Write the region's tables and manifest durably into the new `directory`. Any thread may call this.

    `view` is a snapshot of `db` in the state `applied`, and `merged` lists the merges into the region. With `link`, the
    engine's own tables are linked where possible, instead of being written again.
    """
    files.makedirs(directory)
    ranges = region_ranges(view, region)
    if link:
        exported = server_api.export_linked(db, directory, ranges, view)
    else:
        exported = db.export_sst(directory, ranges, snapshot=view)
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
