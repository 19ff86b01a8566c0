"""SQLite as a careful programmer configures it for the same guarantees as NoKV's default."""

import contextlib
import sqlite3
from collections.abc import Iterator
from typing import Any

PRAGMAS = """
    pragma journal_mode = wal; pragma synchronous = normal; pragma foreign_keys = on;
    pragma cache_size = -131072; pragma mmap_size = 1073741824; pragma wal_autocheckpoint = 10000;
"""


class Sqlite:
    """A program on SQLite, with a write-ahead log, `synchronous=normal`, a cache of 128 MiB and a mapped file."""

    schema: str

    def __init__(self, path: str) -> None:
        self.path = path
        self.db = sqlite3.connect(path, isolation_level=None, timeout=60)
        self.db.executescript(PRAGMAS + self.schema)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        self.db.execute("begin immediate")
        with self.db:
            yield

    def column(self, query: str, *parameters: object) -> list[Any]:
        return [value for (value,) in self.db.execute(query, parameters)]

    def close(self) -> None:
        self.db.close()
