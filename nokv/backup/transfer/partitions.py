"""Finds the files of a table that is stored as a folder, and the columns that the names of its subfolders hold.

Spark, pandas, Polars and DuckDB write such folders: sales/year=2023/part-0.parquet.
"""

import contextlib
import glob
import math
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from urllib.parse import unquote

from nokv.backup.transfer.bad_rows import shown
from nokv.errors import UsageError

PARQUET_MAGIC = b"PAR1"
_NULL = "__HIVE_DEFAULT_PARTITION__"  # stands for a missing value in the name of a subfolder
_WHOLE_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""Matches an integer without leading zeros, and with few enough digits to fit into 64 bits."""
_LOGS = {"_delta_log": "a Delta Lake table", ".hoodie": "a Hudi table"}
"""The subfolders in which table formats keep their *log*, which says which of the files are live."""
_ICEBERG_VERSION = re.compile(r"(?:v[0-9]+|[0-9]+-[0-9a-f-]{36})(?:\.gz)?\.metadata\.json(?:\.gz)?")
"""Matches names such as v3.metadata.json and 00003-UUID.metadata.json, with or without compression."""
_METADATA_BYTES_MAX = 1 << 20
_NAMED_LIKE_ROWS = re.compile(r"\.(?:parquet|parq|pq|csv|tsv|jsonl|ndjson|orc)(?:\.gz|\.gzip)?\Z", re.IGNORECASE)
"""Matches the ending of a file that holds rows in some format."""


@dataclass(slots=True)
class Part:
    """One file of a table. `cells` has the values that the names of its subfolders give to columns."""

    path: str
    cells: dict[str, str | None]  # the same for all its rows


@dataclass(slots=True)
class Folder:
    """The files that were found in the folder of a table."""

    path: str
    parts: list[Part]  # in the order of their names
    skipped: list[str]  # the paths of empty files, and of others that are no part of the table, such as a README


def list_folder(path: str, *, ignore_log: bool = False) -> Folder:
    """Find the files of a table. Unless `ignore_log` is set, raise UsageError if a log says which of them are live."""
    if not ignore_log:
        refuse_part_of_logged_table(path)
    folder = Folder(path, parts=[], skipped=[])
    for file in _files(path, ignore_log=ignore_log):
        # A damaged file, or rows in another format, must stop the import, so they count as parts.
        if is_parquet(file) or (_NAMED_LIKE_ROWS.search(file) and os.path.getsize(file)):
            folder.parts.append(Part(file, _partition_of(os.path.relpath(os.path.dirname(file), path))))
        else:
            folder.skipped.append(file)
    return folder


def is_parquet(path: str) -> bool:
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read(len(PARQUET_MAGIC)) == PARQUET_MAGIC


def refuse_part_of_logged_table(path: str) -> None:
    """Raise UsageError if a folder above `path` is a Delta Lake, Hudi or Iceberg table."""
    for parent in Path(os.path.realpath(path)).parents:
        if kind := _table_kind(str(parent)):
            raise _logged_table_error(f"{path} is a part of {kind} ({parent})")


def enclosing_partitions(path: str) -> tuple[str, list[str]]:
    """Return the folder of the table to which a file or a subfolder belongs, and the columns that only its path holds.

    These are the folders NAME=VALUE at the end of the path. If there are none, the list is empty."""
    folder = os.path.abspath(path) if os.path.isdir(path) else os.path.dirname(os.path.abspath(path))
    names: list[str] = []
    while cells := _partition_of(os.path.basename(folder)):
        names[:0] = cells
        folder = os.path.dirname(folder)
    return folder, names


def _partition_of(folder: str) -> dict[str, str | None]:
    """Return the columns and values that the parts NAME=VALUE of a path stand for."""
    pairs = [segment.partition("=") for segment in folder.split(os.sep)]
    return {unquote(name): None if text == _NULL else unquote(text) for name, equals, text in pairs if name and equals}


def _table_kind(folder: str) -> str | None:
    """Return the kind of table whose log this folder holds, or None."""
    if any(map(_is_iceberg_metadata, glob.iglob(f"{glob.escape(folder)}/metadata/*.metadata.json*"))):
        return "an Iceberg table"
    return next((kind for log, kind in _LOGS.items() if os.path.exists(os.path.join(folder, log))), None)


def _is_iceberg_metadata(path: str) -> bool:
    """Return True if a file is named as Iceberg names its versions, or has the field that identifies a table."""
    if _ICEBERG_VERSION.fullmatch(os.path.basename(path)):
        return True
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return False
    with open(path, "rb") as file:
        return b'"table-uuid"' in file.read(_METADATA_BYTES_MAX)


def _logged_table_error(what: str) -> UsageError:
    return UsageError(
        f"{what}, whose files may hold rows that were deleted",
        hint="write its rows to plain Parquet, and import that; if no file was ever replaced: --ignore-table-log",
    )


def _files(folder: str, *, ignore_log: bool) -> Iterator[str]:
    """Yield the files below a folder in natural order, without hidden ones and markers."""
    if not ignore_log and (kind := _table_kind(folder)):
        raise _logged_table_error(f"{folder} is {kind}")
    for name in sorted(os.listdir(folder), key=_natural):
        path = os.path.join(folder, name)
        if name.startswith(".") or (name.startswith("_") and "=" not in name):  # such as _SUCCESS
            continue
        yield from _files(path, ignore_log=ignore_log) if os.path.isdir(path) else [path]


def _natural(name: str) -> list[str]:
    """Sort part-2 before part-10."""
    # The pieces at odd positions are the numbers. Padded with zeros, they compare correctly as text.
    return [piece.zfill(20) if at % 2 else piece for at, piece in enumerate(re.split(r"([0-9]+)", name))]


# -- the types of partition columns -----------------------------------------------------------------------------------
def _flag(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError(f"{text!r} is neither true nor false")
    return text.lower() == "true"


def _float(text: str) -> float | str:
    number = float(text)
    return number if math.isfinite(number) else str(number)


def _datetime(text: str) -> str:
    """Return a time as ISO 8601. A datetime drops nanoseconds, so they are copied from the text."""
    parsed = datetime.fromisoformat(text)
    # Find a fraction of nine digits whose last three are not all zero.
    if nanoseconds := re.search(r"\.[0-9]{6}(?!000)[0-9]{3}", text):
        return re.sub(r"\.[0-9]{6}", nanoseconds[0], parsed.isoformat(timespec="microseconds"))
    return parsed.isoformat()


TYPES: dict[str, Callable[[str], object]] = {
    "str": str,
    "int": int,
    "float": _float,
    "bool": _flag,
    "datetime": _datetime,
}
"""For each type, the function that turns the text in a path into a JSON value."""


def partition_values(
    column: str, texts: set[str], chosen: str | None, recorded: str | None, warn: Callable[[str], None]
) -> dict[str, object]:
    """Return the JSON value of each text of a column, by the type that the user has chosen or the files record.

    Without either, the column is of numbers if all its values are whole numbers, and of text otherwise."""
    # 1. Find the types that fit all values.
    readings: dict[str, dict[str, object]] = {}
    for kind, convert in TYPES.items():
        with contextlib.suppress(ValueError):  # the column is not of this type
            readings[kind] = {text: convert(text) for text in texts}

    # 2. Use the chosen type, which must fit, or else the recorded one if it fits.
    if chosen is not None and chosen not in readings:
        hint = "--partition-type can give it one of: " + ", ".join(readings)
        raise UsageError(f"the column {shown(column)} is not of the type {chosen}", hint=hint)
    if (known := chosen or recorded) in readings:
        return readings[known]

    # 3. Guess, and warn if another type would fit too.
    kind = "int" if all(map(_WHOLE_NUMBER.fullmatch, texts)) else "str"
    if texts and ("float" in readings or "bool" in readings):
        warn(f"the column {shown(column)} has no recorded type, and is stored as {kind}; --partition-type sets another")
    return readings[kind]
