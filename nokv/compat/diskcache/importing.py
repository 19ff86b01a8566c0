"""Reads a directory that diskcache has written. Its data is not changed, and nothing is unpickled."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from nokv.cache.directory import DISKCACHE_FILE
from nokv.compat.diskcache.disk import MODE_TEXT
from nokv.errors import Corruption, NotFound

__all__ = ["Row", "read_rows", "read_settings"]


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
    settings = dict(_query(files[0], "SELECT key, value FROM Settings"))  # the first shard stands for all
    if isinstance(settings.get("size_limit"), (int, float)):
        settings["size_limit"] *= len(files)
    return settings


def read_rows(directory: str) -> Iterator[Row | None]:
    """Yield the entries of each shard in the order of their insertion, and None for one whose file cannot be read."""
    query = "SELECT key, raw, expire_time, tag, mode, value, filename FROM Cache ORDER BY rowid"
    for file in _databases(directory):
        for *fields, filename in _query(file, query):
            row = Row(*fields)
            yield row if filename is None else _with_file(row, file.parent.resolve(), filename)


def _with_file(row: Row, folder: Path, filename: str) -> Row | None:
    """Return the row with the value from its file. Return None if that is unreadable or outside the cache."""
    if not (path := (folder / filename).resolve()).is_relative_to(folder):
        return None
    try:
        return row._replace(value=path.read_bytes().decode() if row.mode == MODE_TEXT else path.read_bytes())
    except (FileNotFoundError, UnicodeDecodeError):  # a miss in diskcache too
        return None


def _databases(directory: str) -> list[Path]:
    """Return the SQLite file of a Cache, or those of the shards of a FanoutCache. Raises NotFound."""
    top = Path(directory).absolute()
    # The folders of the shards are called 000, 001 and so on.
    files = [*top.glob(DISKCACHE_FILE), *sorted(top.glob(f"[0-9][0-9][0-9]/{DISKCACHE_FILE}"))]
    if not files:
        raise NotFound(f"{top} holds no cache of diskcache", hint="check the path")
    return files


def _query(file: Path, query: str) -> Iterator[Any]:
    """Yield the rows of a query on a read-only connection. Raises Corruption."""
    # Without `immutable`, even a reader creates files. With it, SQLite would ignore a log that holds newer rows.
    mode = "mode=ro" if os.path.exists(f"{file}-wal") else "immutable=1"
    try:
        with contextlib.closing(sqlite3.connect(f"{file.as_uri()}?{mode}", uri=True)) as source:
            yield from source.execute(query)
    except sqlite3.Error as error:
        raise Corruption(f"diskcache's database cannot be read: {error}", path=str(file)) from error
