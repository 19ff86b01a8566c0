"""What a place for backups holds, and which of them are whole. Format: docs/formats/backup.md.

    PLACE/20261222T203000123Z-9f2c/000002.sst, ...    what no earlier whole backup holds
    PLACE/20261222T203000123Z-9f2c/BACKUP.json        written last: every file of the backup, wherever it lies

The place may be a mounted bucket. So files are written once, from front to back, and read in pieces: nothing is
renamed, linked, mapped, locked or overwritten there.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields
from typing import Any

from nokv.env.whole import json_checksum
from nokv.errors import Corruption, NotFound

__all__ = [
    "BACKUP_FILE",
    "Backup",
    "BackupFile",
    "choose",
    "copy_file",
    "decode_backup",
    "encode_backup",
    "hash_file",
    "read_place",
    "write_new",
]

BACKUP_FILE = "BACKUP.json"
FORMAT = 1
SIZE_MAX = 256 << 20
PIECE_BYTES = 4 << 20
_ID = re.compile(r"[0-9]{8}T[0-9]{9}Z-[0-9a-f]{4}", re.ASCII)
_NAME = re.compile(r"(wal/)?[A-Za-z0-9][A-Za-z0-9._-]{0,100}", re.ASCII)
_SHA256 = re.compile(r"[0-9a-f]{64}", re.ASCII)
_CANNOT_SYNC = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)


@dataclass(slots=True, frozen=True)
class BackupFile:
    name: str  # in the restored directory
    path: str  # in the place: in the folder of this backup or of an earlier one
    size: int
    sha256: str


@dataclass(slots=True, frozen=True)
class Backup:
    id: str
    created_ms: int
    source: str  # directory, cluster
    files: tuple[BackupFile, ...]
    timestamp: int = 0  # of a cluster: the moment that the backup shows
    digest: str = ""  # of a cluster: of its keys and values (docs/formats/region_digest.md)
    keys: int = 0

    @property
    def bytes(self) -> int:
        return sum(file.size for file in self.files)


def encode_backup(backup: Backup) -> bytes:
    body = asdict(backup)
    return json.dumps({"format": FORMAT, "crc32c": f"{json_checksum(body):08x}", "backup": body}, indent=1).encode()


def decode_backup(data: bytes, path: str) -> Backup:
    """Corruption naming `path` for anything that `encode_backup` did not write, a part of it too."""
    if len(data) > SIZE_MAX:
        raise Corruption("the list of a backup is too large", path=path, expected=f"<= {SIZE_MAX}", found=len(data))
    try:
        document = json.loads(data)
        version, body, found = document["format"], document["backup"], document["crc32c"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise Corruption(f"not the list of a backup: {error}", path=path) from None
    if version != FORMAT:
        raise Corruption("unknown format of a backup", path=path, expected=FORMAT, found=version, hint="upgrade nokv")
    if not isinstance(body, dict) or found != f"{json_checksum(body):08x}":
        raise Corruption("the checksum of a backup's list is wrong", path=path, found=found)
    try:
        files = tuple(_file(entry) for entry in body["files"])
        backup = Backup(**{**body, "files": files})
    except (KeyError, TypeError, ValueError) as error:
        raise Corruption(f"not the list of a backup: {error}", path=path) from None
    numbers = (backup.created_ms, backup.timestamp, backup.keys)
    texts = (backup.id, backup.source, backup.digest)
    if not all(type(n) is int and n >= 0 for n in numbers) or not all(type(t) is str for t in texts):
        raise Corruption("a field of a backup's list has another type", path=path)
    return backup


def _file(entry: dict[str, Any]) -> BackupFile:
    """ValueError or TypeError for what would lead out of the place or out of the new directory."""
    if set(entry) != {field.name for field in fields(BackupFile)}:
        raise ValueError(f"fields of a file: {sorted(entry)}")
    file = BackupFile(**entry)
    folder, _, name = file.path.partition("/")
    if not _ID.fullmatch(folder) or not all(_NAME.fullmatch(text) for text in (name, file.name)):
        raise ValueError(f"file {file.name!r} at {file.path!r}")
    if not _SHA256.fullmatch(file.sha256):
        raise ValueError(f"SHA-256 {file.sha256!r} of {file.name}")
    if type(file.size) is not int or file.size < 0:
        raise ValueError(f"size {file.size!r} of {file.name}")
    return file


def read_place(place: str) -> tuple[list[Backup], dict[str, str]]:
    """The whole backups, the oldest first; and those that are not, each with the reason. NotFound if there is no
    place."""
    try:
        names = sorted(name for name in os.listdir(place) if _ID.fullmatch(name))
    except FileNotFoundError:
        raise NotFound(f"{place} does not exist", hint="is it mounted?") from None
    whole: list[Backup] = []
    others: dict[str, str] = {}
    for name in names:
        path = f"{place}/{name}/{BACKUP_FILE}"
        try:
            with open(path, "rb") as file:
                backup = decode_backup(file.read(SIZE_MAX + 1), path)
        except FileNotFoundError:
            others[name] = "it was cut off, or is being made"
        except Corruption as error:
            others[name] = str(error)
        else:
            if backup.id == name:
                whole.append(backup)
            else:
                others[name] = f"its list is that of {backup.id}"
    return whole, others


def choose(place: str, backup_id: str | None) -> Backup:
    """The newest whole backup, or the one with this id. NotFound, or Corruption if that one is not whole."""
    whole, others = read_place(place)
    if backup_id is None:
        if not whole:
            hint = f"these are not whole: {', '.join(others)}" if others else "check the path"
            raise NotFound(f"{place} holds no whole backup", hint=hint)
        return whole[-1]
    for backup in whole:
        if backup.id == backup_id:
            return backup
    if backup_id in others:
        raise Corruption(f"backup {backup_id} is not whole: {others[backup_id]}", path=f"{place}/{backup_id}")
    raise NotFound(f"{place} holds no backup {backup_id}", hint=f"nokv backup list {shlex.quote(str(place))}")


def pieces(path: str) -> Iterator[bytes]:
    with open(path, "rb", buffering=0) as file:
        while piece := file.read(PIECE_BYTES):
            yield piece


def hash_file(path: str) -> tuple[int, str]:
    """(size, SHA-256)"""
    state, size = hashlib.sha256(), 0
    for piece in pieces(path):
        state.update(piece)
        size += len(piece)
    return size, state.hexdigest()


def copy_file(source: str, target: str, file: BackupFile) -> None:
    """`target` is new, and on disk when this returns. Corruption if `source` is not what `file` says."""
    state, size = hashlib.sha256(), 0

    def seen() -> Iterator[bytes]:
        nonlocal size
        for piece in pieces(source):
            state.update(piece)
            size += len(piece)
            yield piece

    write_new(target, seen())
    if (size, state.hexdigest()) != (file.size, file.sha256):
        raise Corruption(
            f"{file.name} of a backup has changed", path=source, expected=file.sha256, found=f"{size} bytes"
        )


def write_new(path: str, data: Iterator[bytes]) -> None:
    """FileExistsError if the name is taken. Durable when it returns, as far as its file system can tell."""
    with open(path, "xb", buffering=0) as file:
        for piece in data:
            view = memoryview(piece)
            while view:
                view = view[file.write(view) :]
        _sync(file.fileno())
    with contextlib.suppress(PermissionError):
        folder = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
        try:
            _sync(folder)
        finally:
            os.close(folder)


def _sync(descriptor: int) -> None:
    """A mounted bucket may have no such call: it keeps a file when that is closed."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise
