"""The demo's input: every file of a directory, or the rows of a JSON Lines or CSV file, as keys and values.

For a directory the keys are relative paths, and for a file they are those that `nokv import` would store. A file
without keys and values, such as a table with other columns, gives one key per line: `line/0000000001`. A value larger
than 1 MiB is split over the keys `path#0000`, `path#0001` and so on. Unreadable files are counted, not silently
skipped.
"""

import os
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from nokv.backup.transfer.rows import ENDINGS, NotRows, kind_of, read_rows
from nokv.env.text import beginning, open_text, packed_errors
from nokv.errors import NotFound, UsageError

VALUE_MAX = 1 << 20
SKIPPED_DIRECTORIES = ("site-packages", "dist-packages")


@dataclass(slots=True)
class Counts:
    """The numbers of files that `read_entries` has read or skipped so far."""

    files: int = 0
    unreadable: int = 0
    not_regular: int = 0  # sockets, pipes, broken links
    chunked: int = 0  # files cut into several keys


def default_source() -> Path:
    """Return the directory of the running Python's standard library."""
    return Path(sysconfig.get_paths()["stdlib"])


def read_entries(source: Path, counts: Counts) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries of `source` one at a time, so that a large source needs little memory.

    Raise NotFound if it is missing, and UsageError with the file and line if it is malformed.
    """
    if source.is_dir():
        yield from _directory(source, counts)
    elif not source.exists():
        raise NotFound(f"no {source}", hint="DEMO_DATA names a directory, a .jsonl file or a .csv file")
    elif source.name.lower().removesuffix(".gz").endswith(ENDINGS):
        yield from _file(source, counts)
    else:
        raise UsageError(f"{source} is neither a directory nor .jsonl nor .csv")


def chunks(key: bytes, value: bytes, counts: Counts) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entry itself or, if its value exceeds VALUE_MAX, its pieces under numbered keys."""
    if len(value) <= VALUE_MAX:
        yield key, value
        return
    counts.chunked += 1
    for number, begin in enumerate(range(0, len(value), VALUE_MAX)):
        yield key + b"#%04d" % number, value[begin : begin + VALUE_MAX]


def _directory(source: Path, counts: Counts) -> Iterator[tuple[bytes, bytes]]:
    def cannot_list(_error: OSError) -> None:
        counts.unreadable += 1

    for folder, names, files in os.walk(source, onerror=cannot_list):
        # `os.walk` descends into the folders that are left in this list, in their order.
        names[:] = sorted(name for name in names if name not in SKIPPED_DIRECTORIES)
        for name in sorted(files):
            path = os.path.join(folder, name)
            if not os.path.isfile(path):
                counts.not_regular += 1
                continue
            try:
                with open(path, "rb") as file:
                    value = file.read()
            except OSError:
                counts.unreadable += 1
                continue
            counts.files += 1
            yield from chunks(os.fsencode(os.path.relpath(path, source)), value, counts)


def _file(source: Path, counts: Counts) -> Iterator[tuple[bytes, bytes]]:
    """Yield what `nokv import` would store. For a valid file without keys and values, yield each line by its number."""
    counts.files = 1
    name = str(source)
    try:
        with open(source, "rb") as raw, packed_errors(name):
            text = open_text(raw, name)
            for key, value, _ in read_rows(text, kind_of(name, beginning(text)), name):
                yield from chunks(key, value, counts)
            return
    except NotRows:
        pass  # It is raised before the first row, so nothing has been yielded and the file can be read again.
    with open(source, "rb") as raw, packed_errors(name):
        for number, line in enumerate(open_text(raw, name), 1):
            if line.strip():
                value = line.rstrip("\r\n").encode("utf-8", "surrogateescape")
                yield from chunks(b"line/%010d" % number, value, counts)
