"""Writes the output file of a command, so that it either appears complete or not at all.

The rows go to a temporary file beside the destination, which is renamed when all of them are on disk. A symbolic link
is followed. A named pipe, a device or a descriptor (`/dev/stdout`, `/dev/fd/3`, a shell's `>(...)`) is written to
directly instead of being replaced.
"""

import codecs
import gzip
import io
import os
import re
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from nokv._ext.base.disk import may_chown
from nokv.env.whole import replacing
from nokv.errors import PreconditionFailed, UsageError

# The format that each ending of a file name stands for.
_FORMATS = {
    ending: name
    for name, endings in {
        "gzip": "gz",
        "JSON Lines": "jsonl ndjson",
        "JSON": "json",
        "CSV": "csv",
        "TSV": "tsv tab",
        "a Redis dump": "rdb",
        "a Redis log": "aof",
        "a database file": "db",
        "an SQLite or DuckDB database": "sqlite sqlite3 db3 duckdb",
        "a table of a storage engine": "sst ldb mdb",
        "Parquet": "parquet pq parq",
        "Arrow": "arrow arrows feather ipc",
        "Avro": "avro",
        "ORC": "orc",
        "HDF5": "h5 hdf5 hdf",
        "a spreadsheet": "xlsx xlsm xlsb xls ods numbers",
        "an archive": "zip tar tgz tbz tbz2 txz tzst 7z rar",
        "a compression other than gzip": "zst zstd xz lzma lz lz4 lzo bz2 bzip2 br snappy sz z gzip",
        "an encrypted file": "gpg pgp age",
        "a serialization format": "pkl pickle npy npz msgpack bson cbor rds dta sav mat dbf",
        "XML": "xml",
        "YAML": "yaml yml",
        "TOML": "toml",
        "SQL": "sql",
        "a document": "html htm pdf docx",
    }.items()
    for ending in endings.split()
}

_DESCRIPTORS = {"-": 1, "/dev/stdout": 1, "/dev/stderr": 2}
_DESCRIPTOR = re.compile(r"/(?:dev|proc/self)/fd/([0-9]+)")
"""Matches /dev/fd/N and /proc/self/fd/N, and captures the number."""


def promised_format(path: str) -> str | None:
    """Return the format that other programs expect of a file with this name, or None if the name promises none."""
    _, ending = os.path.splitext(path)
    return _FORMATS.get(ending.removeprefix(".").lower())


def check_format(path: str, formats: Collection[str], *, hint: str) -> None:
    """Raise UsageError if the name promises a format other than `formats`. With "gzip", .gz may follow any of them."""
    packed = "gzip" in formats and promised_format(path) == "gzip"
    promised = promised_format(path[: -len(".gz")] if packed else path)
    # If the name still promises gzip here, it ends in .gz.gz, or the command does not compress.
    if promised is not None and (promised not in formats or promised == "gzip"):
        raise UsageError(f"the name {path} stands for {promised}, which this command does not write", hint=hint)


@contextmanager
def writing(path: str, *, force: bool, private: bool = False) -> Iterator[codecs.StreamWriter]:
    """Open `path` for writing UTF-8 text, with gzip if it ends in .gz. The path "-" is standard output.

    A `private` file gets mode 0600. Raises PreconditionFailed if the file exists and is not empty, unless `force` is
    true. If the `with` block fails, an existing file is left unchanged.
    """
    try:
        existing = None if path in _DESCRIPTORS else os.stat(path)
    except FileNotFoundError:
        existing = None

    descriptor = _own_descriptor(path, existing)
    if descriptor == 1:  # standard output
        yield _text(sys.stdout.buffer)
        sys.stdout.buffer.flush()
    elif descriptor is not None:  # another open descriptor
        with open(os.dup(descriptor), "wb") as stream:
            yield _text(stream)
    elif existing is not None and not stat.S_ISREG(existing.st_mode):  # such as a pipe or a device
        if stat.S_ISDIR(existing.st_mode):
            raise UsageError(f"{path} is a directory", hint="name a file in it")
        with open(os.open(path, os.O_WRONLY), "wb") as stream, _packed(stream, path) as packed:
            yield _text(packed)
    else:  # a regular file, which is replaced as a whole
        if existing is not None and existing.st_size and not force:
            raise PreconditionFailed(f"{path} already exists", hint="--force overwrites it")
        with _whole(os.path.realpath(path), existing, private=private) as whole, _packed(whole, path) as packed:
            yield _text(packed)


def _text(stream: BinaryIO) -> codecs.StreamWriter:
    """Return a UTF-8 writer for `stream`. It has no buffer, so nothing needs to be flushed after an error."""
    return codecs.getwriter("utf-8")(stream)


def _own_descriptor(path: str, existing: os.stat_result | None) -> int | None:
    """Return the open descriptor that `path` stands for, or None. Its earlier output must not be replaced."""
    if path in _DESCRIPTORS:
        return _DESCRIPTORS[path]
    if match := _DESCRIPTOR.fullmatch(path):
        return int(match[1])
    with suppress(OSError):  # no standard output
        if existing is not None and os.path.samestat(existing, os.fstat(1)):
            return 1
    return None


@contextmanager
def _packed(stream: BinaryIO, path: str) -> Iterator[BinaryIO]:
    """Compress what is written if the path ends in .gz. Without a name and a time, equal rows give equal files."""
    if not path.lower().endswith(".gz"):
        yield stream
        return
    with gzip.GzipFile(filename="", mode="wb", compresslevel=6, fileobj=stream, mtime=0) as packed:
        try:
            yield packed  # type: ignore[misc]
        except BaseException:
            packed.fileobj = io.BytesIO()  # with a trailer, the reader of a pipe would take the rows for complete
            raise


@contextmanager
def _whole(path: str, old: os.stat_result | None, *, private: bool) -> Iterator[BinaryIO]:
    """Replace `path` by a file that is no more readable than the old one, or than the umask allows."""
    mode = 0o666 if old is None else old.st_mode & 0o666
    if private:
        mode &= 0o600
    with replacing(path, mode) as stream:
        new = os.fstat(stream.fileno())
        # If the new file has another group which may read or write it, give it the old group, or else take that access
        # away.
        if old is not None and old.st_gid != new.st_gid and new.st_mode & 0o060:
            if may_chown():
                with suppress(OSError):
                    os.fchown(stream.fileno(), -1, old.st_gid)  # -1 keeps the owner.
            if os.fstat(stream.fileno()).st_gid != old.st_gid:  # our group must not gain the access of the old one
                os.fchmod(stream.fileno(), new.st_mode & 0o606)
        yield stream
