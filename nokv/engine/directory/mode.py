"""MODE.json, which records a directory's mode and thereby which programs may open it (docs/internals/formats/mode.md).

A directory without the file is standalone. The engine owns the file, and `migrate` and `serve` change it through this
module.
"""

import os
from typing import NamedTuple

from nokv.env.files import file_mode
from nokv.env.ownership import in_the_way
from nokv.env.paths import unused_path
from nokv.env.ports import Files
from nokv.env.whole import json_checksum, replace_file
from nokv.errors import Corruption, ModeError, NotSupported, PreconditionFailed

STANDALONE = "standalone"
PREPARING = "preparing"
SEEDED = "seeded"
CLUSTER = "cluster"
MODES = (STANDALONE, PREPARING, SEEDED, CLUSTER)
ROLES = ("store", "meta-root", "etcd")
MODE_FILE = "MODE.json"
FORMAT = 1
MODE_BYTES_MAX = 4096

_TRANSITIONS = {(STANDALONE, PREPARING), (PREPARING, SEEDED), (SEEDED, CLUSTER), (CLUSTER, CLUSTER)}
# For each mode, the command that a user runs next. It is the hint when another program is refused.
_NEXT_COMMAND = {
    PREPARING: "nokv migrate init --db {path}  # it was interrupted, and the same command finishes it",
    SEEDED: "nokv serve --workdir {path}",
    CLUSTER: "nokv serve --workdir {path}",
    STANDALONE: "`nokv migrate run --db {path} --keep` does every step; the first is: nokv migrate init --db {path}",
}
# For the mode that a program expects, the modes that it may open.
_ACCEPTS = {STANDALONE: (STANDALONE,), PREPARING: (PREPARING,), SEEDED: (SEEDED,), CLUSTER: (SEEDED, CLUSTER)}


class ModeRecord(NamedTuple):
    """The contents of the mode file. The defaults describe a directory that has none."""

    mode: str = STANDALONE
    store_id: int = 0
    region_id: int = 0
    peer_id: int = 0
    role: str = "store"


def read_mode(path: str, files: Files) -> ModeRecord:
    """Return the record of a directory. Raises Corruption, and NotSupported for a newer format."""
    name = f"{path}/{MODE_FILE}"
    if not files.exists(name):
        return ModeRecord()
    try:
        data = files.read_file(name)
    except IsADirectoryError, FileNotFoundError:  # a folder, or a broken link
        if not file_mode(files, name):  # a rollback has just removed it
            return ModeRecord()
        raise in_the_way(name) from None
    return _decode(data, name)


def _decode(data: bytes, name: str) -> ModeRecord:
    # 1. Parse the JSON.
    if len(data) > MODE_BYTES_MAX:
        raise Corruption(
            "mode file is too large", path=name, offset=0, expected=f"<= {MODE_BYTES_MAX}", found=len(data)
        )
    import json

    try:
        fields = json.loads(data)
    except ValueError as error:
        raise Corruption(f"mode file is not JSON: {error}", path=name, offset=getattr(error, "pos", 0)) from error
    if not isinstance(fields, dict):
        raise Corruption("mode file is not a JSON object", path=name, offset=0)

    # 2. Check the format and the checksum. A newer format comes first, because it may compute its checksum differently.
    checksum = fields.pop("crc32c", None)
    version = fields.get("format")
    if type(version) is int and version > FORMAT:
        raise NotSupported(f"{name}: format {version} is newer than this program reads ({FORMAT})", hint="upgrade nokv")
    expected = json_checksum(fields)
    if checksum != expected:
        raise Corruption("mode file's checksum is wrong", path=name, offset=0, expected=expected, found=checksum)
    if version != FORMAT:
        raise Corruption("mode file's format is unknown", path=name, offset=0, expected=FORMAT, found=version)

    # 3. Check the values.
    if fields.get("mode") not in MODES or fields.get("role") not in ROLES:
        raise Corruption("mode file names an unknown mode or role", path=name, offset=0, found=fields.get("mode"))
    ids = [fields.get(field) for field in ("store_id", "region_id", "peer_id")]
    if not all(type(value) is int and 0 <= value < 1 << 64 for value in ids):
        raise Corruption("mode file holds a bad id", path=name, offset=0, found=ids)
    return ModeRecord(fields["mode"], fields["store_id"], fields["region_id"], fields["peer_id"], fields["role"])


def write_mode(path: str, record: ModeRecord, files: Files) -> None:
    """Replace the mode file atomically and durably.

    The caller holds the directory lock and has checked the transition.
    """
    if record.mode not in MODES or record.role not in ROLES:
        raise PreconditionFailed(f"unknown mode {record.mode!r} or role {record.role!r}")
    fields: dict[str, object] = {
        "format": FORMAT,
        "mode": record.mode,
        "role": record.role,
        "store_id": record.store_id,
        "region_id": record.region_id,
        "peer_id": record.peer_id,
    }
    import json

    data = json.dumps({**fields, "crc32c": json_checksum(fields)}, indent=2).encode() + b"\n"
    replace_file(f"{path}/{MODE_FILE}", data, files)


def remove_mode(path: str, files: Files) -> None:
    """Durably make the directory standalone again. The caller holds the directory lock and has removed the cluster's
    files."""
    name = f"{path}/{MODE_FILE}"
    if files.exists(name):
        files.remove(name)
    files.sync_dir(path)


def check_transition(old: str, new: str) -> None:
    """Raise PreconditionFailed unless a directory may go from mode `old` to mode `new`."""
    if (old, new) not in _TRANSITIONS:
        raise PreconditionFailed(
            f"a {old} directory cannot become {new}",
            hint="standalone -> preparing -> seeded -> cluster, one step at a time",
        )


def check_open(path: str, claimed: str, record: ModeRecord) -> None:
    """Raise ModeError unless a program that expects the mode `claimed` may open a directory with this record."""
    if record.mode not in _ACCEPTS[claimed]:
        command = "nokv etcd --workdir {path}" if record.role == "etcd" else _NEXT_COMMAND[record.mode]
        import shlex

        hint = command.format(path=shlex.quote(path))
        if (record.mode, record.role) == (CLUSTER, "store"):
            hint += f"  # or, if its cluster is lost: {collapse_command(path)}"
        raise ModeError(f"{path} is in mode {record.mode}, not {claimed}", mode=record.mode, hint=hint)


def collapse_command(path: str) -> str:
    """Return the command that copies the data of a store's directory into a standalone one, without its cluster."""
    import shlex

    beside = os.path.abspath(path) + ".plain"
    plain = unused_path(beside if os.path.isabs(path) else os.path.relpath(beside))
    return shlex.join(["nokv", "migrate", "collapse", "--db", path, "--workdir", plain])
