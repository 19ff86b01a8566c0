"""Finds the files that the manifest does not name, which an interrupted flush or compaction has left."""

import re
from collections.abc import Container, Iterable

from nokv.engine.manifest.log import CURRENT
from nokv.env.ownership import PARTIAL

PROGRESS = "COMPACTION"  # see compaction/progress.py
PROGRESS_MAGIC = b"NOKVCMP\x01"
PROGRESS_FILES = (PROGRESS, PROGRESS + ".tmp")
# The names that table_name, value_name and manifest_name make.
NUMBERED = re.compile(r"(?P<file>\d{6,})\.(?P<suffix>sst|val)|MANIFEST-(?P<manifest>\d{6,})", re.ASCII)


def find_leftovers(names: Iterable[str], manifest: str, tables: Container[int], values: Container[int]) -> list[str]:
    """Return the names that can be removed if NoKV has made their files. Call this only if the manifest ends cleanly,
    so that no file is removed on a guess."""
    leftovers = []
    for name in names:
        match = NUMBERED.fullmatch(name)
        if match is None:
            orphan = name in (CURRENT + ".tmp", *PROGRESS_FILES) or name.startswith(PARTIAL)
        elif match["file"] is None:
            orphan = name != manifest
        else:
            orphan = int(match["file"]) not in (tables if match["suffix"] == "sst" else values)
        if orphan:
            leftovers.append(name)
    return leftovers


def file_numbers(names: Iterable[str]) -> list[int]:
    """Return the numbers in the names of tables, value files and manifests."""
    return [int(match["file"] or match["manifest"]) for match in map(NUMBERED.fullmatch, names) if match is not None]
