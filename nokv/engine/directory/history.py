"""Says which database a directory holds, and from which other one it has branched (docs/internals/formats/history.md).

A database gets a random id when it is created, which the header of each manifest repeats. A restore, a collapse, a
repair and a rollback give it a new id, and write that to HISTORY_FILE together with the point at which it has left its
parent. A promotion hands the record on to the cluster. Only backups read it (nokv/backup/history.py).

A *position* orders the states of a database. It is the sequence of a directory, the timestamp of a cluster, or the
revision of etcd. Timestamps are above all sequences, so positions also rise across a promotion.
"""

import contextlib
import os
from typing import Any, NamedTuple

from nokv.engine.directory.contents import HISTORY_FILE, HISTORY_MAGIC, WAL_DIRECTORY, resembles_own
from nokv.engine.manifest.log import CURRENT, new_database_id, read_current, read_database_id
from nokv.env.files import file_mode
from nokv.env.ownership import in_the_way
from nokv.env.ports import Files
from nokv.env.whole import json_checksum, replace_file
from nokv.errors import Corruption

__all__ = [
    "HISTORY_FILE",
    "RESTORED_MS",
    "Branch",
    "Identity",
    "begin_history",
    "check_fields",
    "decode_identity",
    "encode_identity",
    "location_of",
    "read_identity",
    "write_identity",
]

FORMAT = 1
RECORD_BYTES_MAX = 1 << 20
RESTORED_MS = "time_ms"  # in `Branch.known`, the Unix time at which a restore has read the repository
BRANCHES_MAX = 16  # beyond this, the oldest branch is forgotten


class Branch(NamedTuple):
    """The point at which a database has left its parent."""

    reason: str  # restore, collapse, recovery, repair or rollback
    database: int  # the id of the parent, or 0 if it has none
    position: int  # the last position of the parent that this database includes
    start: int  # the position of this database before its first own write
    parent: str  # the parent's history in a repository, the name of a cluster, or ""
    known: dict[str, int]  # for a restore, the newest position of each history in the repository
    digest: str = ""  # of the data at `start`, if it is known


class Identity(NamedTuple):
    """A database, and the place and position at which it was seen. A directory's own file leaves out the last two."""

    database: int = 0  # 0 if release 0.9.0 or an earlier one has written its manifest
    branches: tuple[Branch, ...] = ()  # oldest first
    location: str = ""
    incarnation: int = 0
    """The inode of a directory's log, or about the number of a cluster's recoveries."""
    position: int = 0

    def branched(self, branch: Branch) -> Identity:
        """Return the identity of a new database that has left this one."""
        return Identity(new_database_id(), (*self.branches, branch)[-BRANCHES_MAX:])


def location_of(path: str) -> str:
    """Return HOST:PATH for a directory. Unprintable characters are escaped."""
    import socket

    name = f"{socket.gethostname()}:{os.path.realpath(path)}"
    return name if name.isprintable() else ascii(name)[1:-1]  # without the quotes


def read_identity(files: Files, path: str, position: int) -> Identity:
    """Return the identity of the directory at `path`, which a program may have open. Raises Corruption."""
    incarnation = 0
    with contextlib.suppress(FileNotFoundError, IsADirectoryError):  # Not every port identifies folders.
        _, incarnation, *_ = files.identity(f"{path}/{WAL_DIRECTORY}")  # its inode
    return _read(files, path)._replace(location=location_of(path), incarnation=incarnation, position=position)


def _read(files: Files, path: str, manifest: str | None = None) -> Identity:
    if files.exists(file := f"{path}/{HISTORY_FILE}") and resembles_own(files, file):
        return decode_identity(files.read_file(file), file)
    name = manifest or read_current(files, f"{path}/{CURRENT}")
    while True:
        try:
            return Identity(read_database_id(files.read_file(f"{path}/{name}"), f"{path}/{name}"))
        except FileNotFoundError:
            missing, name = name, read_current(files, f"{path}/{CURRENT}")  # The writer may have begun a new manifest.
            if name == missing:
                raise


def write_identity(files: Files, path: str, identity: Identity) -> None:
    """Durably record the identity of a directory that no other process writes to. A user's file of that name stays."""
    if file_mode(files, file := f"{path}/{HISTORY_FILE}") and not resembles_own(files, file):
        raise in_the_way(file)
    replace_file(file, encode_identity(identity), files)


def begin_history(files: Files, path: str, reason: str, sequence: int, manifest: str | None = None) -> None:
    """Record that a directory at this sequence no longer continues its past. A damaged record is replaced.

    `manifest` is the name of its manifest, if CURRENT may be damaged."""
    parent = Identity()
    with contextlib.suppress(Corruption, FileNotFoundError):  # A repair may be unable to tell the parent.
        parent = _read(files, path, manifest)
    write_identity(files, path, parent.branched(Branch(reason, parent.database, sequence, sequence, "", {})))


def encode_identity(identity: Identity) -> bytes:
    import json

    fields = {"format": FORMAT, **identity._asdict(), "branches": [branch._asdict() for branch in identity.branches]}
    return HISTORY_MAGIC + json.dumps({**fields, "crc32c": json_checksum(fields)}).encode() + b"\n"


def decode_identity(data: bytes, path: str) -> Identity:
    """Raise Corruption unless `encode_identity` could have written these bytes."""
    import json

    try:
        if len(data) > RECORD_BYTES_MAX or not data.startswith(HISTORY_MAGIC):
            raise ValueError("it is too large, or has another beginning")
        fields = json.loads(data[len(HISTORY_MAGIC) :])
        if fields.pop("crc32c") != json_checksum(fields):
            raise ValueError("its checksum is wrong")
        if (version := fields.pop("format")) != FORMAT:
            raise Corruption("unknown format of a history", path=path, found=version, hint="upgrade nokv")
        identity = Identity(**fields | {"branches": tuple(Branch(**branch) for branch in fields["branches"])})
        check_fields(numbers=[identity.database, identity.incarnation, identity.position], texts=[identity.location])
        for branch in identity.branches:
            numbers = [branch.database, branch.position, branch.start, *branch.known.values()]
            check_fields(numbers=numbers, texts=[branch.reason, branch.parent, branch.digest])
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        hint = "without this file, backups take the directory for the database that its manifest names"
        raise Corruption(f"the record of a history is damaged: {error}", path=path, hint=hint) from None
    return identity


def check_fields(*, numbers: list[Any], texts: list[Any]) -> None:
    """Raise TypeError unless these values from JSON are unsigned 64-bit numbers and strings."""
    if not all(type(n) is int and 0 <= n < 1 << 64 for n in numbers) or not all(type(text) is str for text in texts):
        raise TypeError("a field has another type")
