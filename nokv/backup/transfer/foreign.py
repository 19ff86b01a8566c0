"""Reads the keys and values of a LevelDB or RocksDB directory through that engine's own binding.

The directory is not changed. LevelDB writes when it opens a database: it turns the log into tables and starts a new
manifest. It is therefore given a view in a temporary directory, with links to the tables, which never change, and
copies of the log and the manifest. The database's lock is held meanwhile, so no process can begin to write. If another
process has the database open, the error says so.
"""

import fcntl
import importlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from nokv.errors import Corruption, Locked, NotFound, NotSupported, UsageError

KINDS = {"leveldb": "LevelDB", "rocksdb": "RocksDB"}
_PACKAGES = {"leveldb": "plyvel", "rocksdb": "rocksdict"}
_TABLES = (".ldb", ".sst", ".blob")
_MANIFEST = re.compile(rb"MANIFEST-[0-9]+\n")
"""The whole content of the file CURRENT in both engines."""
_COMPARATOR = re.compile(r"(?:Invalid argument: )?([^\s:]+):? does not match existing comparator")
"""Matches an engine's complaint about a custom order of keys, and captures the name of a comparator."""


def foreign_kind(directory: str) -> str | None:
    """Return "leveldb" or "rocksdb" if `directory` holds such a database, and None otherwise."""
    try:
        with open(os.path.join(directory, "CURRENT"), "rb") as file:
            if not _MANIFEST.fullmatch(file.read(100)):
                return None
    except FileNotFoundError, NotADirectoryError:
        return None
    rocks = any(name == "IDENTITY" or name.startswith("OPTIONS-") for name in os.listdir(directory))
    return "rocksdb" if rocks else "leveldb"


@contextmanager
def open_foreign(
    kind: str, directory: str, scratch: str | None, column_family: str | None = None
) -> Iterator[Iterator[tuple[bytes, bytes]]]:
    """Open the database, and provide an iterator over all its pairs in key order.

    The temporary directory is created in `scratch`, and the engine may compact tables there. Raises NotFound, Locked,
    Corruption, UsageError for another kind of directory, and NotSupported if the keys are not ordered by their bytes.
    """
    _check_kind(kind, directory)
    binding = _binding(kind)
    with (
        _locked(directory),
        tempfile.TemporaryDirectory(prefix=f"nokv-{kind}-", dir=scratch) as view,
    ):
        _make_view(directory, view)
        try:
            opened = (
                _leveldb_pairs(binding, view) if kind == "leveldb" else _rocksdb_pairs(binding, view, column_family)
            )
            with opened as pairs:
                yield pairs
        except Exception as error:
            # plyvel has its own exception classes, and rocksdict raises plain `Exception`.
            if not type(error).__module__.startswith("plyvel") and type(error) is not Exception:
                raise
            typed = _typed(error, kind, directory, view)
            for note in getattr(error, "__notes__", ()):  # the notes say how far the import got
                typed.add_note(note)
            raise typed from None


def _check_kind(kind: str, directory: str) -> None:
    """Raise NotFound or UsageError unless `directory` is a database of this kind."""
    if not os.path.isdir(directory):
        if os.path.exists(directory):
            raise UsageError(f"{directory} is a file, not a directory", hint=f"--from-{kind} takes the whole directory")
        raise NotFound(f"no directory {directory}", hint="check the path")
    found = foreign_kind(directory)
    if found == kind:
        return
    if found is not None:
        raise UsageError(f"{directory} is a {KINDS[found]} database", hint=f"--from-{found} {directory}")
    raise UsageError(
        f"{directory} is not a {KINDS[kind]} database: its CURRENT names no manifest", hint="check the path"
    )


def _binding(kind: str) -> Any:
    """Import the Python package that reads this kind of database."""
    package = _PACKAGES[kind]
    try:
        return importlib.import_module(package)
    except ModuleNotFoundError as error:
        if error.name != package:
            raise
        hint = f"pip install {package}"
        raise UsageError(f"reading {KINDS[kind]} needs the package {package}", hint=hint) from None


@contextmanager
def _locked(directory: str) -> Iterator[None]:
    """Keep writers out with a shared file lock, which also works in a read-only directory."""
    path = os.path.join(directory, "LOCK")
    if not os.path.exists(path):
        yield  # a copy without a LOCK file has not been opened yet
        return
    with open(path, "rb") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            raise Locked(
                f"{directory} is open in another process", hint="stop that process, or import a copy"
            ) from None
        yield


def _make_view(directory: str, view: str) -> None:
    """Fill `view` with links to the tables, and with copies of the files that the engine may change."""
    for name in os.listdir(directory):
        source = os.path.join(os.path.abspath(directory), name)
        if name.endswith(_TABLES):
            os.symlink(source, os.path.join(view, name))
        elif name.endswith(".log") or name == "CURRENT" or name.startswith(("MANIFEST-", "OPTIONS-")):
            shutil.copyfile(source, os.path.join(view, name))


@contextmanager
def _leveldb_pairs(plyvel: Any, view: str) -> Iterator[Iterator[tuple[bytes, bytes]]]:
    with plyvel.DB(view, create_if_missing=False) as db, db.iterator(verify_checksums=True, fill_cache=False) as pairs:
        yield pairs


@contextmanager
def _rocksdb_pairs(rocksdict: Any, view: str, column_family: str | None) -> Iterator[Iterator[tuple[bytes, bytes]]]:
    """Provide the pairs of one column family, which must be named if there are several."""
    options = rocksdict.Options(raw_mode=True)
    names = rocksdict.Rdict.list_cf(view, options)
    if column_family is None and len(names) > 1:
        raise UsageError(
            f"this database has the column families {', '.join(names)}", hint="--column-family NAME takes in one"
        )
    wanted = column_family or names[0]
    if wanted not in names:
        raise NotFound(f"no column family {wanted}", hint=f"there are: {', '.join(names)}")

    db = rocksdict.Rdict(view, options, dict.fromkeys(names, options), rocksdict.AccessType.read_only())
    try:
        yield iter(db.get_column_family(wanted).items())
    finally:
        db.close()


def _typed(error: Exception, kind: str, directory: str, view: str) -> Exception:
    """Translate an error of the binding. Its message names the user's directory instead of the temporary one."""
    first = error.args[0] if error.args else error
    message = first.decode("utf-8", "replace") if isinstance(first, bytes) else str(first)
    message = message.replace(view, directory)
    if match := _COMPARATOR.search(message):
        return NotSupported(
            f"{directory} orders its keys by the comparator {match[1]}; NoKV orders keys by their bytes",
            hint="read it with the program that wrote it",
        )
    return Corruption(
        f"{KINDS[kind]} cannot read {directory}: {message}", hint="repair a copy of it with its own tools"
    )
