"""The list of one backup, BACKUP.json, and its bytes (docs/internals/formats/backup.md).

A backup's *list* names its files. A *run* is the rows that one backup adds to those of its *parent*, the backup that it
builds on (runs.py). A restore needs the runs of all its ancestors.
"""

import calendar
import json
import re
import time
from dataclasses import asdict, dataclass, field
from typing import Any

from nokv.cluster.timestamps import physical_ms
from nokv.engine.directory.ancestry import Stretch
from nokv.engine.directory.history import check_fields
from nokv.env.whole import json_checksum
from nokv.errors import Corruption

BACKUP_FILE = "BACKUP.json"
FORMAT = 5
HISTORIES_FORMAT = 4
"""The first format that records the history of a backup."""
EARLIER = "earlier"
"""The history of all backups of a source in an earlier format."""
RUNS_FORMAT = 3
"""The first format that stores rows in runs, and commits with a marker."""
SIZE_MAX = 256 << 20
ID = re.compile(r"[0-9]{8}T[0-9]{9}Z-([0-9a-f]{4})?[0-9a-f]{4}", re.ASCII)
"""An id: the date and the time in UTC to the millisecond, a hash of the source's name, and four random digits.
The ids of format 1 have no hash."""
RUN_FILE = re.compile(r"run([0-9]{2})(-[0-9]{6,10}\.(sst|keys)|\.(blocks|digests|json))", re.ASCII)
"""A name that `run_file` returns. The first group is the number of the run."""
_SALT = re.compile(r"[0-9a-f]{32}", re.ASCII)
_NAME = re.compile(r"(wal/)?[A-Za-z0-9][A-Za-z0-9._-]{0,100}", re.ASCII)  # a file's name that cannot leave its folder
_SHA256 = re.compile(r"[0-9a-f]{64}", re.ASCII)


def id_time(ms: int) -> str:
    """Return the part of an id that stands for this Unix time in milliseconds."""
    return time.strftime("%Y%m%dT%H%M%S", time.gmtime(ms // 1000)) + f"{ms % 1000:03d}Z"


def id_ms(backup_id: str) -> int:
    """Return the Unix time in milliseconds that an id begins with, or 0 if that is no time before the year 9000."""
    try:
        to_the_second, milliseconds = backup_id[:15], backup_id[15:18]
        ms = calendar.timegm(time.strptime(to_the_second, "%Y%m%dT%H%M%S")) * 1000 + int(milliseconds)
    except ValueError:
        return 0
    return ms if backup_id < "9000" else 0


def run_file(run: int, kind: str, number: int = 0) -> str:
    """Return the name of a run's file. `kind` is its extension, and `number` is 0 for a kind with a single file."""
    return f"run{run:02d}-{number:06d}.{kind}" if number else f"run{run:02d}.{kind}"


@dataclass(slots=True, frozen=True)
class BackupFile:
    """One file in a backup's list."""

    name: str  # its role in a run, or else its name in the restored directory
    path: str  # in the repository: in the folder of this backup or of an earlier one
    size: int
    sha256: str
    etag: str = ""  # the checksum that the bucket reported when the file was stored

    @property
    def run(self) -> int | None:
        """The number of the run that the file belongs to."""
        match = RUN_FILE.fullmatch(self.name)
        return None if match is None else int(match[1])


@dataclass(slots=True, frozen=True)
class Fork:
    """The point at which a history has left its parent (history.py)."""

    reason: str
    parent: str  # the id of that history
    database: int  # the id of its database
    position: int  # the last position of the parent that the new history includes
    start: int  # the position of the new history before its first own write
    ends_ms: int  # from this time on, the parent's states no longer count
    known: dict[str, int]  # the positions up to which it has knowingly left other histories behind
    replaced: list[str]  # the histories whose database has given its place to the new one
    is_proven: bool = False  # unlike in format 4, `position` is not inferred
    # The parent's writes between these times, by its own clock, were made before a restore that could not know them.
    unstored_since_ms: int = 0
    unstored_until_ms: int = 0


@dataclass(slots=True, frozen=True)
class Lineage:
    """The history that a backup belongs to, and its place in it."""

    id: str
    database: int = 0  # this and the next two are those of the source's `Identity`
    location: str = ""
    incarnation: int = 0
    position: int = 0  # of the last write
    written_ms: int = 0  # the last write was not later than this
    after_ms: int = 0  # the last time that the repository had of this history or its parent before, or 0
    era: int = 0  # rises when the source's clock is found to have gone back
    forks: tuple[Fork, ...] = ()  # oldest first
    checksum: int = 0  # of all rows of a directory in which none expires, or 0
    stretches: tuple[Stretch, ...] = ()  # some of a directory's, in order. This and the following are new in format 5
    dated_ms: int = 0  # about the time of the last write, or 0 if that is unknown
    clock_ahead_ms: int = 0  # how far its clock is ahead of the repository's, which may be negative


@dataclass(slots=True, frozen=True)
class Backup:
    """Describes one backup.

    A list on disk names only the backup's own files, and the list of its parent. In a backup that a catalog or a
    function returns, `files` also has the runs of all its ancestors.
    """

    id: str
    created_ms: int
    source: str  # the kind: directory, cluster or etcd
    files: tuple[BackupFile, ...]
    timestamp: int = 0  # for a cluster: the timestamp of the data
    digest: str = ""  # for a cluster: the digest of its data (docs/internals/formats/region_digest.md)
    keys: int = 0
    name: str = ""  # the name of the source; format 1 has none
    epoch: int = 0  # a backup with a higher one has newer data than the others of its source
    sequence: int = 0  # the sequence of the source's last write
    private: bool = True  # True unless every user could read the source
    format: int = FORMAT
    families: dict[str, int] = field(default_factory=dict, hash=False)  # this and the following are new in format 3
    salt: str = "0" * 32  # of the fingerprints in its runs
    live_bytes: int = 0  # the size of the source's keys and values
    row_bytes: int = 0  # the size of the keys and values in its runs
    history: Lineage | None = field(default=None, hash=False)  # new in format 4

    @property
    def history_id(self) -> str:
        return self.history.id if self.history else EARLIER

    @property
    def position(self) -> int:
        """The sequence, the timestamp or the revision of its last write, or a later one."""
        return self.history.position if self.history else self.timestamp or self.sequence

    @property
    def data_ms(self) -> int:
        """The Unix time of the data, which for a cluster may be earlier than `created_ms`."""
        return physical_ms(self.timestamp) or self.created_ms

    @property
    def order(self) -> tuple[int, int, int, str]:
        """Sorts the backups of one history by the age of their data, even if a clock was set back."""
        return self.epoch, self.timestamp or self.sequence, self.created_ms, self.id

    @property
    def new_bytes(self) -> int:
        """The size of the files that this backup has stored itself."""
        return sum(file.size for file in self.files if file.path.startswith(self.id))

    @property
    def bytes(self) -> int:
        return sum(file.size for file in self.files)

    @property
    def table_bytes(self) -> int:
        return sum(file.size for file in self.files if file.name.endswith(".sst"))

    @property
    def runs(self) -> int:
        """The number of runs, each of which has one file of digests."""
        return sum(file.name.endswith(".digests") for file in self.files)

    @property
    def links(self) -> list[BackupFile]:
        """The lists of its ancestors, oldest first."""
        return [file for file in self.files if file.name.endswith(".json") and file.run is not None]


def encode_backup(backup: Backup) -> bytes:
    body = asdict(backup)
    if backup.history is None:
        del body["history"]
    return json.dumps({"format": body.pop("format"), "crc32c": f"{json_checksum(body):08x}", "backup": body}).encode()


def decode_backup(data: bytes, path: str) -> Backup:
    """Decode a backup's list. Raises Corruption, naming `path`, if it is malformed or incomplete."""
    # 1. Check the envelope: the format, and the checksum of the body.
    if len(data) > SIZE_MAX:
        raise Corruption("the list of a backup is too large", path=path, expected=f"<= {SIZE_MAX}", found=len(data))
    try:
        document = json.loads(data)
        version, body, found = document["format"], document["backup"], document["crc32c"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise Corruption(f"not the list of a backup: {error}", path=path) from None
    if type(version) is not int or version not in range(1, FORMAT + 1):
        raise Corruption("unknown format of a backup", path=path, expected=FORMAT, found=version, hint="upgrade nokv")
    if not isinstance(body, dict) or found != f"{json_checksum(body):08x}":
        raise Corruption("the checksum of a backup's list is wrong", path=path, found=found)

    # 2. Make the objects.
    try:
        files = tuple(_file(entry) for entry in body["files"])
        history = _lineage(body["history"]) if "history" in body else None
        backup = Backup(**{**body, "files": files, "history": history}, format=version)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise Corruption(f"not the list of a backup: {error}", path=path) from None

    # 3. A dataclass checks no types, so check them here.
    numbers: tuple[int, ...] = (backup.created_ms, backup.timestamp, backup.keys, backup.epoch, backup.sequence)
    numbers += (backup.live_bytes, backup.row_bytes)
    texts = (backup.id, backup.source, backup.digest, backup.name, backup.salt)
    if not all(type(n) is int and 0 <= n < 1 << 64 for n in numbers) or not all(type(t) is str for t in texts):
        raise Corruption("a field of a backup's list has another type", path=path)
    if type(backup.families) is not dict or not all(type(n) is int and 0 <= n < 256 for n in backup.families.values()):
        raise Corruption("the families of a backup's list are malformed", path=path)
    # "name" is new in format 2, "salt" in format 3, and "history" in format 4.
    has_its_fields = ("name" in body, "salt" in body, "history" in body) == (version > 1, version > 2, version > 3)
    if type(backup.private) is not bool or not has_its_fields or not _SALT.fullmatch(backup.salt):
        raise Corruption(f"the fields of a backup's list are not those of format {version}", path=path)
    return backup


def _lineage(entry: dict[str, Any]) -> Lineage:
    """Raise TypeError, KeyError or AttributeError if the record is malformed."""
    forks = tuple(Fork(**fork) for fork in entry["forks"])
    stretches = tuple(Stretch(*fields) for fields in entry.get("stretches", ()))
    one = Lineage(**{**entry, "forks": forks, "stretches": stretches})
    numbers = [one.database, one.incarnation, one.position, one.written_ms, one.after_ms, one.era, one.checksum]
    numbers += [one.dated_ms, abs(one.clock_ahead_ms), *(number for stretch in stretches for number in stretch[:4])]
    check_fields(numbers=numbers, texts=[one.id, one.location])
    for fork in one.forks:
        numbers = [fork.database, fork.position, fork.start, fork.ends_ms, *fork.known.values()]
        numbers += [fork.unstored_since_ms, fork.unstored_until_ms]
        check_fields(numbers=numbers, texts=[fork.reason, fork.parent, *fork.replaced])
    return one


def _file(entry: dict[str, Any]) -> BackupFile:
    """Raise ValueError or TypeError if a name or path would lead out of the repository or the new directory."""
    file = BackupFile(**entry)
    if type(file.path) is not str or type(file.etag) is not str:
        raise TypeError(f"path {file.path!r} and ETag {file.etag!r}")
    folder, _, name = file.path.partition("/")
    if not ID.fullmatch(folder) or not all(_NAME.fullmatch(text) for text in (name, file.name)):
        raise ValueError(f"file {file.name!r} at {file.path!r}")
    if not _SHA256.fullmatch(file.sha256):
        raise ValueError(f"SHA-256 {file.sha256!r} of {file.name}")
    if type(file.size) is not int or file.size < 0:
        raise ValueError(f"size {file.size!r} of {file.name}")
    return file
