"""Finds the files of a table that is stored as a folder, and the columns that the names of its subfolders hold.

Spark, pandas, Polars and DuckDB write such folders: sales/year=2023/part-0.parquet.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import unquote

from nokv.errors import UsageError

__all__ = ["Part", "find_parts", "partition_of"]

_NULL = "__HIVE_DEFAULT_PARTITION__"
_WHOLE_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_LOGS = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}


@dataclass(slots=True)
class Part:
    path: str
    cells: dict[str, str | int | None]  # the same for all its rows


def find_parts(folder: str) -> list[Part]:
    """Return the files in the order of their names. A column is of numbers if all its values are whole numbers."""
    parts = [Part(path, {**partition_of(os.path.relpath(os.path.dirname(path), folder))}) for path in _files(folder)]
    cells = [item for part in parts for item in part.cells.items()]
    textual = {name for name, cell in cells if cell is not None and not _WHOLE_NUMBER.fullmatch(str(cell))}
    for part in parts:
        part.cells |= {name: int(cell) for name, cell in part.cells.items() if cell is not None and name not in textual}
    return parts


def partition_of(folder: str) -> dict[str, str | None]:
    """Return the columns and values that the parts NAME=VALUE of a path stand for."""
    pairs = [segment.partition("=") for segment in folder.split(os.sep)]
    return {unquote(name): None if text == _NULL else unquote(text) for name, equals, text in pairs if name and equals}


def _files(folder: str) -> Iterator[str]:
    for name in sorted(os.listdir(folder), key=_natural):
        path = os.path.join(folder, name)
        if name in _LOGS:
            raise UsageError(
                f"{folder} is a {_LOGS[name]} table, whose files may hold rows that were deleted",
                hint="write its rows to a plain Parquet folder, and import that",
            )
        if name.startswith(".") or (name.startswith("_") and "=" not in name):  # such as _SUCCESS
            continue
        yield from _files(path) if os.path.isdir(path) else [path]


def _natural(name: str) -> list[str]:
    """Sort part-2 before part-10."""
    return [piece.zfill(20) if at % 2 else piece for at, piece in enumerate(re.split(r"([0-9]+)", name))]
