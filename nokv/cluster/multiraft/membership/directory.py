"""The files that identify a member's directory (docs/internals/formats/root_member.md).

    root/MEMBER.json         the random id of the directory, and the member that it belongs to
    root/INCARNATIONS.json   how often this member has started, and what it remembers of the other members' starts

decide.py explains how they reveal a copy. Owners, modes, times and inode numbers play no part.
"""

import json
from dataclasses import dataclass, field, replace
from typing import Any

from nokv.env.ports import Files
from nokv.env.whole import json_checksum, replace_file
from nokv.errors import Corruption, NotSupported

MEMBER_FILE = "root/MEMBER.json"
HOME_FILE = "root/HOME.json"
"""A file that directories of releases up to 0.3.0 have. It is not read."""
INCARNATIONS_FILE = "root/INCARNATIONS.json"
FORMAT = 1
MEMBER_BYTES_MAX = 16 << 10
"""A larger file counts as corrupt, and is not read."""
_MALFORMED = (ValueError, KeyError, TypeError, AttributeError)
"""The errors that JSON of the wrong shape causes."""


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """The contents of MEMBER.json.

    `peer_id` is 0 if the directory has never been a member. `founders` maps the node ids of the cluster's founders to
    their directory ids. `stamp` counts the writes. `copied` is not stored here: see `Incarnations.behind`.
    """

    directory: str
    peer_id: int = 0
    founders: dict[int, str] = field(default_factory=dict)
    cluster_id: str = ""
    stamp: int = 0
    copied: bool = False


@dataclass(frozen=True, slots=True)
class Incarnations:
    """The contents of INCARNATIONS.json.

    `own` rises at each start, and from time to time while the member runs. `behind` means that the directory is an
    old copy that has not caught up yet, or that its log is being discarded. `others` maps the node id of each other
    member to its directory id and its newest known incarnation.
    """

    own: int = 0
    behind: bool = False
    others: dict[int, tuple[str, int]] = field(default_factory=dict)


def _read(path: str, files: Files) -> dict[str, Any]:
    """Return the fields of either file. Raises Corruption, or NotSupported if a newer release has written it."""
    if files.size(path) > MEMBER_BYTES_MAX:
        raise Corruption("the file is too large", path=path, expected=f"<= {MEMBER_BYTES_MAX}", found=files.size(path))
    try:
        fields = json.loads(files.read_file(path))
        checksum, version = fields.pop("crc32c"), fields["format"]
    except _MALFORMED as error:
        raise Corruption(f"not a member file: {type(error).__name__}: {error}", path=path) from error
    # The version comes first, because a newer format may compute its checksum differently.
    if isinstance(version, int) and version > FORMAT:
        raise NotSupported(f"{path}: format {version} is newer than this program reads", hint="upgrade nokv")
    if checksum != json_checksum(fields):
        raise Corruption("wrong checksum", path=path, expected=json_checksum(fields), found=checksum)
    return dict(fields)


def _write(path: str, fields: dict[str, Any], files: Files) -> None:
    """Replace the file atomically and durably."""
    fields = {"format": FORMAT, **fields}
    data = json.dumps({**fields, "crc32c": json_checksum(fields)}, indent=2).encode() + b"\n"
    replace_file(path, data, files)


def read_member(workdir: str, files: Files) -> MemberRecord | None:
    """Read the member record. Returns None for a new directory or one from release 0.1.0. Raises Corruption."""
    path = f"{workdir}/{MEMBER_FILE}"
    if not files.exists(path):
        return None
    fields = _read(path, files)
    try:
        founders = {int(node_id): str(directory) for node_id, directory in fields["founders"].items()}
        cluster_id = str(fields.get("cluster_id", ""))
        return MemberRecord(str(fields["directory"]), int(fields["peer_id"]), founders, cluster_id, fields["stamp"])
    except _MALFORMED as error:
        raise Corruption(f"not a member file: {type(error).__name__}: {error}", path=path) from error


def write_member(workdir: str, record: MemberRecord, files: Files) -> MemberRecord:
    """Durably write `record` and return it as stored. From then on the directory no longer counts as a copy."""
    record = replace(record, stamp=record.stamp + 1, copied=False)
    founders = {str(node_id): directory for node_id, directory in sorted(record.founders.items())}
    fields = {
        "directory": record.directory,
        "peer_id": record.peer_id,
        "founders": founders,
        "cluster_id": record.cluster_id,
        "stamp": record.stamp,
    }
    _write(f"{workdir}/{MEMBER_FILE}", fields, files)
    return record


def read_incarnations(workdir: str, files: Files) -> Incarnations:
    """Read the incarnations, which a directory of release 0.3.0 does not have yet. Raises Corruption."""
    path = f"{workdir}/{INCARNATIONS_FILE}"
    if not files.exists(path):
        return Incarnations()
    fields = _read(path, files)
    try:
        others = {int(node_id): (str(name), int(number)) for node_id, (name, number) in fields["others"].items()}
        return Incarnations(int(fields["own"]), bool(fields["behind"]), others)
    except _MALFORMED as error:
        raise Corruption(f"not a member file: {type(error).__name__}: {error}", path=path) from error


def write_incarnations(workdir: str, known: Incarnations, files: Files) -> None:
    """Durably replace the incarnations."""
    others = {str(node_id): list(entry) for node_id, entry in sorted(known.others.items())}
    fields = {"own": known.own, "behind": known.behind, "others": others}
    _write(f"{workdir}/{INCARNATIONS_FILE}", fields, files)
