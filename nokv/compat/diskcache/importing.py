"""Reads a directory that diskcache has written. Its data is not changed, and nothing is unpickled."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from nokv.cache.diskcache_files import databases, query
from nokv.compat.diskcache.disk import MODE_TEXT
from nokv.errors import NotFound


class Row(NamedTuple):
    """One entry in diskcache's table."""

    key: Any
    raw: bool  # False if the key is a pickle
    expires_at: float | None
    tag: Any
    mode: int  # how the value is stored: a MODE_ constant of disk.py, or a number of the program's own Disk
    value: Any


def read_settings(directory: str) -> dict[str, Any]:
    """Return the settings. The size limit is that of all shards together."""
    files = _databases(directory)
    settings = dict(query(files[0], "SELECT key, value FROM Settings"))  # the first shard stands for all
    if isinstance(settings.get("size_limit"), (int, float)):
        settings["size_limit"] *= len(files)
    return settings


def read_rows(directory: str) -> Iterator[Row | None]:
    """Yield the entries of each shard in the order of their insertion, and None for one whose file cannot be read."""
    statement = "SELECT key, raw, expire_time, tag, mode, value, filename FROM Cache ORDER BY rowid"
    for file in _databases(directory):
        for *fields, filename in query(file, statement):
            row = Row(*fields)
            yield row if filename is None else _with_file(row, file.parent.resolve(), filename)


def _with_file(row: Row, folder: Path, filename: str) -> Row | None:
    """Return the row with the value from its file. Return None if that is unreadable or outside the cache."""
    if not (path := (folder / filename).resolve()).is_relative_to(folder):
        return None
    try:
        return row._replace(value=path.read_bytes().decode() if row.mode == MODE_TEXT else path.read_bytes())
    except FileNotFoundError, UnicodeDecodeError:  # a miss in diskcache too
        return None


def _databases(directory: str) -> list[Path]:
    """Return the SQLite file of a Cache, or those of the shards of a FanoutCache. Raises NotFound."""
    if not (files := databases(directory)):
        raise NotFound(f"{os.path.abspath(directory)} holds no cache of diskcache", hint="check the path")
    return files
