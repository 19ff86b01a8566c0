"""Recognises the folder `member` that `etcdutl snapshot restore` makes in a data directory.

Its file `snap/db` holds all data only as long as etcd has not run on it. Until then, its log holds nothing but the
changes that add the members.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

__all__ = ["DATABASE", "fingerprint", "restored_members"]

DATABASE = "member/snap/db"
FIRST_LOG = "0000000000000000-0000000000000000.wal"
READ_BYTES = 1 << 20
_ENTRY_RECORD = 2  # the type of a log record that holds a Raft entry
_CONF_CHANGE = 1  # the type of an entry that changes the membership


def restored_members(workdir: str) -> list[tuple[str, str]]:
    """Return the name and peer URL of each member, or an empty list unless the folder is restored and unused."""
    log = Path(workdir, "member/wal", FIRST_LOG)
    if list(log.parent.glob("*.wal")) != [log] or not Path(workdir, DATABASE).is_file():
        return []
    members = []
    try:
        # These are the numbers of the protobuf fields that are read. A record has its type in 1 and its data in 3. An
        # entry has its type in 1, its term in 2 and its data in 4. A change has the member, as JSON, in 4.
        for record in _records(_beginning(log)):
            if record[1] == _ENTRY_RECORD:
                entry = _fields(record[3])
                if (entry[1], entry[2]) != (_CONF_CHANGE, 1):  # A restore writes only these, in term 1.
                    return []
                member = json.loads(_fields(entry[4])[4])
                members += [(str(member["name"]), str(url)) for url in member["peerURLs"]]
    except (DecodeError, KeyError, TypeError, ValueError):  # A restore writes no such log.
        return []
    return members


def fingerprint(workdir: str) -> bytes:
    """Return a digest that changes when the folder is replaced by another restore, or when etcd runs on it."""
    digest = hashlib.sha256()
    for path in (Path(workdir, DATABASE), Path(workdir, "member/wal", FIRST_LOG)):
        if path.is_file():
            digest.update(path.stat().st_size.to_bytes(8) + _beginning(path))
    return digest.digest()


def _beginning(path: Path) -> bytes:
    with open(path, "rb") as file:
        return file.read(READ_BYTES)


def _records(data: bytes) -> Iterator[dict[int, Any]]:
    """Yield the records of a log. Each follows its length (7 bytes) and that of its padding. Zeros end the log."""
    at = 0
    while size := int.from_bytes(data[at : at + 7], "little"):
        if at + 8 + size > len(data):
            raise ValueError("the log is cut off, or longer than a restore makes it")
        yield _fields(data[at + 8 : at + 8 + size])
        at += 8 + size + (data[at + 7] & 7)  # The low three bits of the eighth byte are the length of the padding.


def _fields(message: bytes) -> dict[int, Any]:
    """Return the fields of a protobuf message by their numbers. As `Empty` declares none, all are unknown ones."""
    fields: Any = UnknownFieldSet(Empty.FromString(message))
    return {field.field_number: field.data for field in fields}
