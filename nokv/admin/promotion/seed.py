"""The seed snapshot of `migrate init`: hard links to every live table of the directory, and a manifest.

No data is copied or rewritten. The manifest (docs/internals/formats/migration_checkpoint.md) lists the tables, so that
one that disappears or changes during an interrupted promotion is noticed. A store removes the snapshot once it serves,
because the links would keep the disk space of tables that compaction has replaced.
"""

import json
import stat
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

import nokv
from nokv.engine.directory.contents import foreign_names, remove_copies
from nokv.env.files import file_mode
from nokv.env.ownership import in_the_way
from nokv.env.ports import Executor, Files
from nokv.env.whole import json_checksum, write_synced
from nokv.errors import Corruption

if TYPE_CHECKING:
    from nokv.engine.db import DB

SEED_DIRECTORY = "seed-snapshot"
SEED_MANIFEST = "SEED.json"
SEED_START = b'{\n  "format": 1,\n  "crc32c": '
"""The first bytes of every manifest, which tell it from a user's file with the same name."""
FORMAT = 1
SIZE_MAX = 64 << 20
"""A larger manifest counts as corrupt."""


@dataclass(slots=True, frozen=True)
class SeedFile:
    """One table of the snapshot. `smallest` and `largest` are its first and last key, in hexadecimal."""

    name: str
    size: int
    crc32c: int
    entries: int
    smallest: str
    largest: str


@dataclass(slots=True, frozen=True)
class SeedManifest:
    """The contents of SEED.json. The bounds are hexadecimal, and both are empty for the whole key space."""

    region_id: int
    peer_id: int
    start_key: str
    end_key: str
    files: tuple[SeedFile, ...]


def open_seed(workdir: str, mode: str, files: Files, executor: Executor | None = None) -> DB:
    """Open a directory for a step of its promotion. Compactions are left to the store, as the application is down."""
    # Without compactions level 0 only grows, so its size must never make a write wait.
    db = nokv.open(
        workdir, create=False, mode=mode, wal_retainers=("raft",), files=files, executor=executor, l0_files_slow=1 << 20
    )
    db._versions.runner.stop()
    return db


def export_seed(db: DB, workdir: str, region_id: int, peer_id: int, files: Files) -> SeedManifest:
    """Link all tables into a staging directory, write the manifest, and rename the directory. Safe to repeat."""
    final = f"{workdir}/{SEED_DIRECTORY}"
    staging = f"{final}.tmp"
    check_seed_names(workdir, files)
    remove_seed(workdir, files)
    files.makedirs(staging)

    exported = db._link_tables(staging)
    manifest = SeedManifest(
        region_id,
        peer_id,
        start_key="",
        end_key="",
        files=tuple(SeedFile(f.name, f.size, f.crc32c, f.entries, f.smallest.hex(), f.largest.hex()) for f in exported),
    )

    write_synced(f"{staging}/{SEED_MANIFEST}", encode_seed(manifest), files)
    files.sync_dir(staging)
    files.rename(staging, final)
    files.sync_dir(workdir)
    return manifest


def remove_seed(workdir: str, files: Files) -> None:
    """Remove the snapshot and the remains of an interrupted export. The caller syncs the directory."""
    for directory in _directories(workdir):
        remove_copies(files, directory, SEED_MANIFEST, SEED_START)


def check_seed_names(workdir: str, files: Files) -> None:
    """Raise UsageError if a user's files are where the snapshot has to go."""
    for directory in _directories(workdir):
        if (mode := file_mode(files, directory)) and not stat.S_ISDIR(mode):
            raise in_the_way(directory)
        if mode and (foreign := foreign_names(files, directory, SEED_MANIFEST, SEED_START)):
            raise in_the_way(directory, foreign[0])


def _directories(workdir: str) -> tuple[str, str]:
    """Return the paths of the staging directory and of the finished snapshot."""
    return f"{workdir}/{SEED_DIRECTORY}.tmp", f"{workdir}/{SEED_DIRECTORY}"


def encode_seed(manifest: SeedManifest) -> bytes:
    body = asdict(manifest)
    document = {"format": FORMAT, "crc32c": f"{json_checksum(body):08x}", "seed": body}
    return json.dumps(document, indent=2).encode() + b"\n"


def decode_seed(data: bytes, path: str) -> SeedManifest:
    """Decode a seed manifest. Raises Corruption, naming `path`, if it is malformed."""
    hint = "run `nokv migrate init` again: it exports the snapshot again"
    if len(data) > SIZE_MAX:
        raise Corruption("seed manifest is too large", path=path, expected=f"<= {SIZE_MAX}", found=len(data), hint=hint)
    try:
        document = json.loads(data)
        if document["format"] != FORMAT:
            raise Corruption("seed manifest format", path=path, expected=FORMAT, found=document["format"], hint=hint)
        body = document["seed"]
        expected = f"{json_checksum(body):08x}"
        if document["crc32c"] != expected:
            raise Corruption(
                "seed manifest checksum", path=path, expected=expected, found=document["crc32c"], hint=hint
            )
        return SeedManifest(**{**body, "files": tuple(SeedFile(**file) for file in body["files"])})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise Corruption(f"not a seed manifest: {error}", path=path, hint=hint) from None


def load_seed(workdir: str, files: Files) -> SeedManifest | None:
    """Return the manifest, or None if there is no snapshot. Raises Corruption."""
    path = f"{workdir}/{SEED_DIRECTORY}/{SEED_MANIFEST}"
    return decode_seed(files.read_file(path), path) if files.exists(path) else None


def verify_seed(workdir: str, manifest: SeedManifest, files: Files) -> None:
    """Raise Corruption unless every table in the manifest exists with its recorded size."""
    for file in manifest.files:
        path = f"{workdir}/{SEED_DIRECTORY}/{file.name}"
        if not files.exists(path):
            raise Corruption("a table of the seed snapshot is missing", path=path)
        if files.size(path) != file.size:
            raise Corruption(
                "a table of the seed snapshot changed", path=path, expected=file.size, found=files.size(path)
            )
