"""Finds the files that the manifest does not name, which an interrupted flush or compaction has left."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable

from nokv.engine.manifest.log import CURRENT
from nokv.env.ownership import PARTIAL

__all__ = ["PROGRESS", "PROGRESS_FILES", "PROGRESS_MAGIC", "file_numbers", "find_leftovers"]

PROGRESS = "COMPACTION"  # see compaction/progress.py
PROGRESS_MAGIC = b"NOKVCMP\x01"
PROGRESS_FILES = (PROGRESS, PROGRESS + ".tmp")
NUMBERED = re.compile(r"(\d{6,})\.(sst|val)|MANIFEST-(\d{6,})", re.ASCII)  # as table_name and so on write them


def find_leftovers(names: Iterable[str], manifest: str, tables: Container[int], values: Container[int]) -> list[str]:
    """Return the names that can be removed if NoKV has made their files. Call this only if the manifest ends cleanly,
    so that no file is removed on a guess."""
    leftovers = []
    for name in names:
        found = NUMBERED.fullmatch(name)
        if found is None:
            orphan = name in (CURRENT + ".tmp", *PROGRESS_FILES) or name.startswith(PARTIAL)
        elif found[1] is None:
            orphan = name != manifest
        else:
            orphan = int(found[1]) not in (tables if found[2] == "sst" else values)
        if orphan:
            leftovers.append(name)
    return leftovers


def file_numbers(names: Iterable[str]) -> list[int]:
    """Return the numbers in the names of tables, value files and manifests."""
    return [int(found[1] or found[3]) for found in map(NUMBERED.fullmatch, names) if found is not None]
