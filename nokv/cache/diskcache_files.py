"""The SQLite files that the package diskcache has written. They are only read.

A cache cannot use them, and would look empty in their folder. So it refuses that folder until they have been imported.
"""

import contextlib
import os
from collections.abc import Iterator
from time import time
from typing import TYPE_CHECKING, Any

from nokv.errors import Corruption, UsageError

if TYPE_CHECKING:
    from pathlib import Path

DATABASE_FILE = "cache.db"


class NotImported(UsageError):
    """A folder has entries of diskcache, which the cache would hide."""


def require_no_entries(directory: str) -> None:
    """Raise NotImported if diskcache has stored an entry in `directory` that has not expired."""
    if not any(os.path.isfile(f"{directory}/{name}") for name in (DATABASE_FILE, f"000/{DATABASE_FILE}")):
        return
    for file in databases(directory):
        if _may_have_entries(file):
            raise NotImported(
                f"{directory} holds entries of diskcache, which NoKV does not read",
                hint=f"to copy them, call nokv.compat.diskcache.Cache({directory!r}).import_diskcache() once, or that "
                f"method of an Index or a Deque. To do without them, use another folder, or remove diskcache's "
                f"{DATABASE_FILE} files",
            )


def _may_have_entries(file: Path) -> bool:
    """Return False if a file is not diskcache's, or has no live entry."""
    try:
        if not list(query(file, "SELECT 1 FROM pragma_table_info('Cache') WHERE name = 'expire_time'")):
            return False
        live = "SELECT 1 FROM Cache WHERE expire_time IS NULL OR expire_time > ? LIMIT 1"
        return bool(list(query(file, live, time())))
    except Corruption as error:  # A database that cannot be read now may still have entries.
        return getattr(error.__cause__, "sqlite_errorname", None) != "SQLITE_NOTADB"


def databases(directory: str) -> list[Path]:
    """Return the SQLite file of a Cache, or those of the shards of a FanoutCache."""
    from pathlib import Path

    top = Path(directory).absolute()
    # The folders of the shards are called 000, 001 and so on.
    return [*top.glob(DATABASE_FILE), *sorted(top.glob(f"[0-9][0-9][0-9]/{DATABASE_FILE}"))]


def query(file: Path, statement: str, *parameters: object) -> Iterator[Any]:
    """Yield the rows of a query on a read-only connection. Raises Corruption."""
    import sqlite3

    # Without `immutable`, even a reader creates files. With it, SQLite would ignore a log that holds newer rows.
    mode = "mode=ro" if os.path.exists(f"{file}-wal") else "immutable=1"
    try:
        with contextlib.closing(sqlite3.connect(f"{file.as_uri()}?{mode}", uri=True)) as source:
            yield from source.execute(statement, parameters)
    except sqlite3.Error as error:
        raise Corruption(f"diskcache's database cannot be read: {error}", path=str(file)) from error
