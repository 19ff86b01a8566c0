"""Recognises the folder `member` that `etcdutl snapshot restore` makes in a data directory.

Its file `snap/db` holds all data only as long as etcd has not run on it. Until then, its log holds nothing but the
changes that add the members.
"""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

DATABASE = "member/snap/db"
FIRST_LOG = "0000000000000000-0000000000000000.wal"
READ_BYTES = 1 << 20
_ENTRY_RECORD = 2  # the type of a log record that holds a Raft entry
_CONF_CHANGE = 1  # the type of an entry that changes the membership
_RESTORE_TERM = 1  # the term of all entries that a restore writes

# The numbers of the protobuf fields that are read: of a log record, of a Raft entry, and of a membership change.
_RECORD_TYPE, _RECORD_DATA = 1, 3
_ENTRY_TYPE, _ENTRY_TERM, _ENTRY_DATA = 1, 2, 4
_CHANGE_MEMBER = 4  # the member, as JSON


def restored_members(workdir: str) -> list[tuple[str, str]]:
    """Return the name and peer URL of each member, or an empty list unless the folder is restored and unused."""
    log = Path(workdir, "member/wal", FIRST_LOG)
    if list(log.parent.glob("*.wal")) != [log] or not Path(workdir, DATABASE).is_file():
        return []
    members = []
    try:
        for record in _records(_beginning(log)):
            if record[_RECORD_TYPE] == _ENTRY_RECORD:
                entry = _fields(record[_RECORD_DATA])
                if (entry[_ENTRY_TYPE], entry[_ENTRY_TERM]) != (_CONF_CHANGE, _RESTORE_TERM):
                    return []  # A restore writes no other entries, so etcd has run here.
                change = _fields(entry[_ENTRY_DATA])
                member = json.loads(change[_CHANGE_MEMBER])
                members += [(str(member["name"]), str(url)) for url in member["peerURLs"]]
    except DecodeError, KeyError, TypeError, ValueError:  # A restore writes no such log.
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
    """Yield the fields of each record of a log.

    A record follows a header of 8 bytes: 7 for its length, and one for that of the padding after it. Zeros end the
    log."""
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
