"""Serves the few SQL statements that programs send to diskcache's private `_sql` and `_con`, for example dvc-data.

There is no SQLite here. A statement that looks up raw keys, stores raw values or asks whether the cache is empty is
translated into calls of the cache. Any other raises NotSupported.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from nokv.cache.cache import Cache, entries_of
from nokv.cache.codec import MISSING, Record
from nokv.errors import NotSupported, UsageError

Row = tuple[Any, ...]

# The patterns match a statement in lower case and without white space.
ANY_ROW = "selectexists(select1fromcache)"
LOOK_UP = re.compile(r"select((?:key|value)(?:,(?:key|value))*)fromcachewherekey(?:=\?|in\(\?(?:,\?)*\))andraw=1")
STORE = re.compile(
    r"insert(orreplace)?intocache\(key,raw,store_time,expire_time,access_time,tag,mode,filename,value\)"
    r"values\(\?,1,0,null,0,null,1,null,\?\)(?(1)|onconflict\(key,raw\)doupdatesetvalue=excluded\.value)"
)
COLUMN_TYPES = (str, bytes, int, float)


class Cursor:
    def __init__(self, rows: Iterable[Row]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[Row]:
        return self._rows

    def fetchone(self) -> Row | None:
        return next(self._rows, None)

    def fetchall(self) -> list[Row]:
        return list(self._rows)


class Connection:
    """Stands in for a `sqlite3.Connection`. `current` returns the cache, or the view of the thread's transaction."""

    def __init__(self, current: Callable[[], Cache]) -> None:
        self._current = current

    def execute(self, statement: str, parameters: Sequence[Any] = ()) -> Cursor:
        cache, text = self._current(), "".join(statement.lower().split())
        if len(parameters) != text.count("?") or not all(type(each) in COLUMN_TYPES for each in parameters):
            raise UsageError(f"{statement!r} needs one text, bytes or number for each ?")
        if text == ANY_ROW:
            return Cursor([(int(next(iter(cache), MISSING) is not MISSING),)])
        if match := LOOK_UP.fullmatch(text):
            found = {key: _column(value) for key in parameters if (value := cache.get(key, MISSING)) is not MISSING}
            return Cursor(tuple(pair[name == "value"] for name in match[1].split(",")) for pair in found.items())
        if match := STORE.fullmatch(text):
            key, value = parameters
            if match[1]:
                cache.set(key, value)
            else:  # an update keeps the expiry and the tag
                entries_of(cache).change(key, lambda _: value)
            return Cursor([])
        raise NotSupported(f"this cache is not in SQLite, and cannot run {statement!r}", hint="use its methods")

    def executemany(self, statement: str, rows: Iterable[Sequence[Any]]) -> Cursor:
        for parameters in rows:
            self.execute(statement, parameters)
        return Cursor([])


def _column(stored: Any) -> Any:
    value = stored.value if type(stored) is Record else stored
    if type(value) not in COLUMN_TYPES:
        raise NotSupported(f"a {type(value).__name__} has no form in SQL", hint="read it with get")
    return value
