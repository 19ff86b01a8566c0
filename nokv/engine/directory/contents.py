"""Finds out whether a directory holds a NoKV database or another store, and which of its files NoKV has made.

File names are not enough, because LevelDB and RocksDB also have a CURRENT, a MANIFEST-000004 and a 000009.sst. The
first or last bytes of the files decide. Nothing is changed, and no lock file is created.
"""

import operator
import os
import re
import stat
import struct
from typing import NamedTuple

from nokv.engine.compaction.values import value_number
from nokv.engine.directory.mode import MODE_FILE
from nokv.engine.manifest.leftovers import PROGRESS, PROGRESS_MAGIC
from nokv.engine.manifest.log import CURRENT, manifest_number
from nokv.engine.manifest.log import MAGIC as MANIFEST_MAGIC
from nokv.engine.sst.table import table_number
from nokv.engine.wal.recovery import MAGIC as SEGMENT_MAGIC
from nokv.engine.wal.recovery import segment_number
from nokv.env.files import absolute, file_mode
from nokv.env.ownership import PARTIAL, begins_with, in_the_way, is_file, is_socket, read_part
from nokv.env.ports import Files
from nokv.errors import NotFound, UsageError

WAL_DIRECTORY = "wal"
SHARED_DIRECTORY = "shared"  # exists while processes share the directory, and after they were killed
SHARED_FILES = ("board", "socket")  # the page that sharing processes map, and the socket of the one that compacts
SHARED_MAGIC = b"NoKVSHR\0"  # at the start of the control page
SHARED_MODES = (0o700, 0o770)  # a folder `shared/` with other permissions is not ours
SHARED_TABLE = r"[0-9a-f]{16}\.sst"  # a temporary table in `shared/` is named with 16 hexadecimal digits
CURRENT_MAGIC = b"nokv "
TABLE_MAGIC = b"NOKVSST\x01"  # at the end of a table
VALUE_MAGIC = b"NOKVVAL\x01"  # at the start of a value file
CACHE_LABEL = "NOKV-CACHE"  # docs/internals/formats/cache.md
CACHE_LABEL_MAGIC = b"NoKV cache label 1\n"
CACHE_ONLY = "NOKV-CACHE-ONLY"  # cache_only.py
CACHE_ONLY_MAGIC = b"NoKV caches only 1\n"
HISTORY_FILE = "NOKV-HISTORY"  # docs/internals/formats/history.md
HISTORY_MAGIC = b"NoKV history\n"
ANCESTRY_FILE = "NOKV-ANCESTRY"  # docs/internals/formats/ancestry.md
ANCESTRY_MAGIC = b"NoKV ancestry 1\n"
CLUSTER_DESCRIPTION, CLUSTER_LOCK = "cluster.json", "cluster.lock"  # the files that mark the folder of a cluster
DESCRIPTION_BYTES_MAX = 64 << 10  # only this much of a description is searched for its fields
DAMAGED_BYTES_MAX = 2  # a file still resembles one of ours if this many bytes of its magic differ
# The files with fixed names, and their first bytes.
FIXED_NAMES = {
    CURRENT: CURRENT_MAGIC,
    PROGRESS: PROGRESS_MAGIC,
    MODE_FILE: b'{\n  "format": ',
    CACHE_LABEL: CACHE_LABEL_MAGIC,
    CACHE_ONLY: CACHE_ONLY_MAGIC,
    HISTORY_FILE: HISTORY_MAGIC,
    ANCESTRY_FILE: ANCESTRY_MAGIC,
}
SINGLE_FILES = r"(?i).+\.(db|db3|sqlite|sqlite3|bolt|etcd)"  # the endings of stores that are one file, in any case
FILES_MAX = 100  # maximum number of such files that are examined
BOLT_MAGIC = struct.pack("<I", 0xED0CDAED)
BOLT_MAGIC_OFFSET = 16  # after the header of the first page
SEGMENT_MAGIC_OFFSET = 16  # after the header of the first record

# A name that is typical of another store's directory, and that store.
MARKS = {
    "data.mdb": "an LMDB environment",
    "member/snap": "an etcd data directory",
    "PG_VERSION": "a PostgreSQL data directory",
    "ibdata1": "a MySQL data directory",
    "WiredTiger": "a WiredTiger (MongoDB) directory",
    "KEYREGISTRY": "a Badger directory",
}


class OtherStore(NamedTuple):
    """Another program's store. `what` includes the article, as in "a LevelDB directory". `whole` is true if the store
    is the whole directory, and false if it is one file."""

    what: str
    whole: bool = True
    hint: str = "give the NoKV database a directory of its own"


def holds_database(files: Files, path: str) -> bool:
    """Return True if the directory has at least one file of a NoKV database."""
    for name in files.listdir(path):
        file = f"{path}/{name}"
        if name == CURRENT:
            is_ours = _has_bytes(files, file, CURRENT_MAGIC)
        elif manifest_number(name) is not None:
            is_ours = _has_bytes(files, file, MANIFEST_MAGIC)
        elif value_number(name) is not None:
            is_ours = _has_bytes(files, file, VALUE_MAGIC)
        elif table_number(name) is not None:
            is_ours = _has_bytes(files, file, TABLE_MAGIC, -len(TABLE_MAGIC))
        else:
            is_ours = name == WAL_DIRECTORY and _holds_log(files, file)
        if is_ours:
            return True
    return False


def is_own(files: Files, path: str) -> bool:
    """Return True if `path` has a name that the engine uses in its directory, and its content shows that we made it."""
    _, _, name = path.rpartition("/")
    if name.startswith(PARTIAL):  # only our unfinished files have this prefix, so their content does not matter
        return is_file(files, path)
    if table_number(name) is not None or re.fullmatch(SHARED_TABLE, name):
        # A table has its magic at the end. An empty file is one that a crash has left before its first write.
        return read_part(files, path, -len(TABLE_MAGIC), len(TABLE_MAGIC)) in (TABLE_MAGIC, b"")
    magic = _magic(name)
    return magic is not None and begins_with(files, path, magic)


def resembles_own(files: Files, path: str) -> bool:
    """Like `is_own`, but tolerate damage to two bytes of the magic. That is enough to set a file aside."""
    _, _, name = path.rpartition("/")
    is_table = table_number(name) is not None
    magic = TABLE_MAGIC if is_table else _magic(name) or b""
    start = -len(magic) if is_table else 0  # a table has its magic at the end
    found = read_part(files, path, start, len(magic)) or b""
    equal_bytes = sum(map(operator.eq, found, magic, strict=False))
    return is_own(files, path) or equal_bytes >= max(len(magic) - DAMAGED_BYTES_MAX, 1)


def _magic(name: str) -> bytes | None:
    """Return the first bytes of the engine's file of this name, or None if it has no such file."""
    if value_number(name) is not None:
        return VALUE_MAGIC
    if manifest_number(name) is not None:
        return MANIFEST_MAGIC
    return FIXED_NAMES.get(name.removesuffix(".tmp"))


def refuse_foreign_files(files: Files, path: str) -> None:
    """Raise UsageError if a new database in the directory `path` would take a user's file for one of its own."""
    for name in files.listdir(path):
        needed = name in (CURRENT, MODE_FILE) or value_number(name) is not None or manifest_number(name) is not None
        file = f"{path}/{name}"
        if needed and not is_own(files, file) and file_mode(files, file):  # the mode is 0 if it has just gone
            raise in_the_way(file)


def remove_copies(files: Files, folder: str, listing: str = "", magic: bytes = b"") -> None:
    """Remove a folder of copied or exported tables, whose file `listing` begins with `magic`.

    Anything in it that NoKV has not made stays, and so does the folder then. The caller syncs the parent."""
    if not stat.S_ISDIR(file_mode(files, folder)):
        return
    foreign = foreign_names(files, folder, listing, magic)
    for name in files.listdir(folder):
        if name not in foreign:
            files.remove(f"{folder}/{name}")
    if not foreign:
        files.rmdir(folder)


def foreign_names(files: Files, folder: str, listing: str = "", magic: bytes = b"") -> list[str]:
    """Return the names in a folder of tables that `remove_copies` leaves."""
    _, _, folder_name = folder.rpartition("/")
    if folder_name.startswith(PARTIAL):  # all files in one of our unfinished folders are ours
        return [name for name in files.listdir(folder) if not is_file(files, f"{folder}/{name}")]

    def is_ours(name: str) -> bool:
        path = f"{folder}/{name}"
        return begins_with(files, path, magic) if name == listing else is_own(files, path)

    return [name for name in files.listdir(folder) if not is_ours(name)]


def own_shared_files(files: Files, directory: str) -> list[str]:
    """Return the names in the folder `shared/` that NoKV has made."""
    _, socket = SHARED_FILES

    def is_ours(name: str) -> bool:
        path = f"{directory}/{name}"
        if name in SHARED_FILES:
            return is_socket(files, path) if name == socket else begins_with(files, path, SHARED_MAGIC)
        return bool(re.fullmatch(SHARED_TABLE, name.removeprefix(PARTIAL))) and is_own(files, path)

    return [name for name in files.listdir(directory) if is_ours(name)]


def _holds_log(files: Files, directory: str) -> bool:
    """Return True if the folder has a segment of NoKV's write-ahead log."""
    try:
        names = files.listdir(directory)
    except NotADirectoryError:
        return False
    for name in names:
        if segment_number(name) is not None and len(name) == len("0000000001.wal"):
            head = _part(files, f"{directory}/{name}", 0, SEGMENT_MAGIC_OFFSET + len(SEGMENT_MAGIC))
            if head[SEGMENT_MAGIC_OFFSET:] == SEGMENT_MAGIC or not any(head):  # zeros if its process died at once
                return True
    return False


def _has_bytes(files: Files, path: str, expected: bytes, start: int = 0) -> bool:
    return _part(files, path, start, len(expected)) == expected


def _part(files: Files, path: str, start: int, size: int) -> bytes:
    """Return some bytes of a file, counted from its end if `start` is negative. Return b"" if the file cannot be
    read."""
    try:
        data = memoryview(files.map_file(path))
    except OSError:
        return b""
    if start < 0:
        start = max(0, len(data) + start)
    return bytes(data[start : start + size])


def find_other_store(files: Files, path: str) -> OtherStore | None:
    """Return the other program's store in a directory that has no NoKV database, or None."""
    names = files.listdir(path)

    # 1. LevelDB and RocksDB, which can be imported. Their CURRENT has just the name of the manifest.
    tables = any(name.endswith(".ldb") for name in names)
    if tables or (CURRENT in names and _has_bytes(files, f"{path}/{CURRENT}", b"MANIFEST-")):
        rocksdb = "IDENTITY" in names or any(name.startswith("OPTIONS-") for name in names)
        what, option = ("a RocksDB directory", "rocksdb") if rocksdb else ("a LevelDB directory", "leveldb")
        import shlex

        copy = f"nokv import --from-{option} {shlex.quote(path)} --db NEW  # copies what it holds"
        return OtherStore(what, hint=copy)

    # 2. Other stores that take a whole directory.
    for mark, what in MARKS.items():
        is_imported = mark == "member/snap" and MODE_FILE in names  # nokv etcd leaves a restored folder in place
        if files.exists(f"{path}/{mark}") and not is_imported:
            return OtherStore(what)

    # 3. Stores that are one file.
    for name in [name for name in names if re.fullmatch(SINGLE_FILES, name)][:FILES_MAX]:
        what = name_file(files, f"{path}/{name}")
        if what:
            return OtherStore(f"{what} ({name})", whole=False)
    return None


def name_file(files: Files, path: str) -> str:
    """Return a description of a single-file store, or "" if the file is not one."""
    if _has_bytes(files, path, b"SQLite format 3\0"):
        return "an SQLite database"
    return "a bbolt database" if _has_bytes(files, path, BOLT_MAGIC, BOLT_MAGIC_OFFSET) else ""


def refuse_other_store(files: Files, path: str) -> None:
    """Raise UsageError if a new database would be created in a cluster's folder, or among another store's files.

    A single-file store may stay beside it."""
    if _describes_cluster(files, path):
        hint = "nokv.connect opens the cluster by this path; give a new database a directory of its own"
        raise UsageError(f"{path} is the folder of a cluster, not a database: nothing was changed", hint=hint)
    other = find_other_store(files, path)
    if other is not None and other.whole:
        raise UsageError(f"{path} is {other.what}, not a database of NoKV: nothing was changed", hint=other.hint)


def refuse_inside_cluster(files: Files, path: str) -> None:
    """Raise UsageError if the directory of a database is missing, and would be created inside a cluster's folder.

    The caller probably means the cluster's data, or a store whose disk is not mounted. A directory that exists is
    accepted, because a machine may keep the directories of other servers in that folder."""
    if files.exists(path):
        return
    folder = os.path.normpath(absolute(files, path))
    while (parent := os.path.dirname(folder)) not in (folder, ""):
        folder = parent
        if _describes_cluster(files, folder):
            raise UsageError(
                f"{path} does not exist, and {folder} is the folder of a cluster: nothing was changed",
                hint="nokv.connect opens a cluster by its folder; for a separate database, create the directory first",
            )


def _describes_cluster(files: Files, path: str) -> bool:
    """Return True if the directory has the description of a cluster, and not just a user's file of that name."""
    description = f"{path}/{CLUSTER_DESCRIPTION}"
    if not files.exists(description):
        return False
    if files.exists(f"{path}/{CLUSTER_LOCK}"):  # the description may be damaged, or half edited
        return True
    text = _part(files, description, 0, DESCRIPTION_BYTES_MAX)
    return b'"format"' in text and (b'"processes"' in text or b'"outside"' in text)


def require_database(files: Files, path: str) -> None:
    """Raise NotFound, saying what is there instead, unless `path` holds a NoKV database. Raise UsageError for a
    file."""
    if not files.exists(path):
        raise NotFound(f"{path} does not exist", hint="check the path")
    try:
        names = files.listdir(path)
    except NotADirectoryError:
        what = name_file(files, path)
        detail = f", {what}" if what else ""
        raise UsageError(f"{path} is a file{detail}, not a directory", hint="a database is a directory") from None
    if holds_database(files, path):
        return

    # Say what is there instead: another program's store, or a database one level down.
    other = find_other_store(files, path)
    if other is not None:
        raise NotFound(f"{path} holds no database of NoKV, but is {other.what}: nothing was changed", hint=other.hint)
    inside = [name for name in names if _has_bytes(files, f"{path}/{name}/{CURRENT}", CURRENT_MAGIC)]
    hint = f"there is one in {path}/{inside[0]}" if inside else "check the path"
    raise NotFound(f"{path} holds no database: nothing was changed", hint=hint)


def require_directory(files: Files, path: str) -> None:
    """Raise NotFound unless `path` is a directory that can be opened or promoted, and OSError if it cannot be read."""
    if not files.exists(path):
        raise NotFound(f"no directory {path}", hint="check the path; nokv.open and nokv import create a database")
    try:
        names = files.listdir(path)
    except NotADirectoryError:
        raise UsageError(f"{path} is a file, not a directory", hint="check the path") from None
    if not holds_database(files, path):
        other = find_other_store(files, path)
        if other is not None and other.whole:
            raise NotFound(f"{path} is {other.what}, not one of NoKV", hint=other.hint)
    if CURRENT not in names and MODE_FILE not in names:
        raise NotFound(f"{path} is not a NoKV directory: it has no CURRENT file", hint="check the path")
