"""Exports, links and ingests tables (see "external tables" in docs/internals/formats/sst.md).

sst/external.py defines external tables, and versions.py keeps the directory's own set of tables.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv.engine.compaction.values import value_name
from nokv.engine.manifest.edit import FileMeta, VersionEdit
from nokv.engine.sst import external
from nokv.engine.sst.external import CheckedTable, ExportedFile
from nokv.engine.sst.table import join, table_name
from nokv.engine.sst.writing import write_table
from nokv.engine.tree.versions import VersionSet
from nokv.env.files import may_link
from nokv.errors import InvariantError, NotFound, PreconditionFailed, UsageError

__all__ = ["check_groups", "export_tables", "first_sequence", "has_entries", "ingest_tables", "link_tables"]

SINKING_SHARE = 16
"""A table that comes with linked ones skips the merges of the upper levels if it has this share of `table_bytes`."""
AFTER_ALL_KEYS = b"\xff" * (KEY_BYTES_LIMIT + 1) + b"\0"


def export_tables(
    versions: VersionSet,
    directory: str,
    ranges: Sequence[tuple[str, bytes | None, bytes | None]],
    sequence: int,
    *,
    version: Version | None = None,
    tombstones: bool = False,
    link: bool = False,
) -> list[ExportedFile]:
    """Write the data that is visible at `sequence` in the (family, start, end) ranges as external tables in
    `directory`.

    The caller holds a snapshot at `sequence` and has flushed. With `tombstones`, the tables delete these keys
    instead. With `link`, the tables that allow it are hard-linked, and only the rest is written."""
    now_ms = versions.now_ms()
    return external.export(
        versions.files,
        version or versions.current,
        directory,
        [(_family(versions, name), start, end) for name, start, end in ranges],
        sequence,
        versions.options,
        families=versions.families,
        created_ms=now_ms,
        expired_ms=now_ms,  # a value that has expired by now would be absent in the copy anyway
        tombstones=tombstones,
        link=link,
    )


def _family(versions: VersionSet, name: str) -> int:
    if name not in versions.families:
        raise NotFound(f"there is no family {name!r}", hint=f"there are: {', '.join(versions.families)}")
    return versions.families[name]


def link_tables(versions: VersionSet, directory: str) -> list[ExportedFile]:
    """Hard-link every live table into `directory` under its own name. Nothing is read."""
    version = versions.current
    versions.files.makedirs(directory)
    linked = []
    for tables in version.levels:
        for table in tables:
            name = table_name(table.meta.number)
            external.place(versions.files, table.path, join(directory, name))
            linked.append(ExportedFile.of(name, table.meta))
    for value in version.values.values():
        external.place(versions.files, value.path, join(directory, value_name(value.number)))
    versions.files.sync_dir(directory)
    return linked


def has_entries(
    versions: VersionSet, unflushed: Sequence[Ranges], ranges: Sequence[tuple[str, bytes | None, bytes | None]]
) -> bool:
    """Return True if a table or one of the `unflushed` range deletes touches one of the (family, start, end) ranges."""
    return any(
        external.touches(versions.current, first, last) or any(part.cut(first, last) for part in unflushed)
        for first, last in _bounds(versions, ranges)
    )


def _bounds(
    versions: VersionSet, ranges: Sequence[tuple[str, bytes | None, bytes | None]]
) -> list[tuple[bytes, bytes | None]]:
    return external.key_bounds([(_family(versions, name), start, end) for name, start, end in ranges])


def check_groups(versions: VersionSet, groups: Sequence[Sequence[str | CheckedTable]]) -> list[list[CheckedTable]]:
    """Open and verify the tables of an ingest, and raise if this directory cannot take them. Nothing is changed."""
    checked = [external.check_group(versions.files, group) for group in groups]
    for group in checked:
        for one in group:
            _new_families(versions, one.table.path, external.decode_families(one.table))
    return checked


def first_sequence(groups: Sequence[Sequence[str | CheckedTable]], newest: int) -> int:
    """Return the sequence for the first group, which lies above `newest` and above every entry of a linked table."""
    checked = (one for group in groups for one in group if isinstance(one, CheckedTable))
    return 1 + max([newest, *(int(one.table.properties["max_sequence"]) for one in checked)])


def ingest_tables(
    versions: VersionSet,
    groups: Sequence[Sequence[str | CheckedTable]],
    sequences: Sequence[int],
    cleared: Sequence[tuple[str, bytes | None, bytes | None]] = (),
) -> list[FileMeta]:
    """Add groups of external tables, each group at its own sequence. Later groups override earlier ones.

    This is one manifest edit, so it is atomic, and durable on return. The caller has flushed all older data, and passes
    sequences above all existing ones. The source files stay in place. They are hard-linked, or copied if they are on
    another file system. Linked tables keep their sequences, and are refused where the directory has any entry, unless
    they are renumbered.

    The same edit deletes the older contents of the (family, start, end) ranges `cleared`. That takes the first
    sequence, so the first group must then be empty.
    """
    if len(groups) != len(sequences) or list(sequences) != sorted(set(sequences)):
        raise UsageError("ingest needs one rising sequence per group")
    if sequences and sequences[0] <= versions.last_sequence:
        raise InvariantError(f"ingest at sequence {sequences[0]}, but {versions.last_sequence} is already in a table")
    families: dict[str, int] = {}
    checked = [
        (one, sequence)
        for group, sequence in zip(groups, sequences, strict=True)
        for one in external.check_group(versions.files, group)
    ]
    deletes = Ranges.of(
        [
            (first, last or AFTER_ALL_KEYS, sequences[0])
            for first, last in _bounds(versions, cleared)
            if external.touches(versions.current, first, last)
        ]
    )
    replacing: set[str] = set()  # the paths of the linked tables that have older entries in their range
    for one, _ in checked:
        path, p = one.table.path, one.table.properties
        span = p["smallest"], p["largest"] + b"\0"
        families.update(_new_families(versions, path, external.decode_families(one.table)))
        if one.linked and (external.touches(versions.current, *span) or deletes.cut(*span)):
            if not one.renumbered:
                raise PreconditionFailed(f"{path} is a linked table, and this directory has entries in its range")
            replacing.add(path)
    placed: list[str] = []
    any_linked = any(one.linked for one, _ in checked)
    try:
        added, waiting = [], []
        if deletes:
            added.append(_write_deletes(versions, deletes))
            placed.append(join(versions.path, table_name(added[0].number)))
        for one, sequence in checked:
            path, (number, target) = one.table.path, versions.new_file()
            external.place(versions.files, path, target, link=may_link(versions.files, path, target), synced=one.synced)
            placed.append(target)
            added.append(external.ingested_meta(one, number, sequence))
            if one.linked or (any_linked and one.size >= versions.options.table_bytes // SINKING_SHARE):
                versions.sinking[number] = one.linked and path not in replacing
            if path in replacing:
                waiting.append(number)
        if added:
            edit = VersionEdit(added=added, families=families, last_sequence=max(sequences))
            versions.apply(edit, removes_files=False)
        if deletes and waiting:
            versions.replacements.append((added[0].number, waiting))
    except Exception:
        if not versions.failure:  # otherwise the edit may be on disk, and would need these tables
            for target in placed:
                with contextlib.suppress(OSError):  # it stays as a leftover, which the next open removes
                    versions.files.remove(target)
        raise
    return added


def _write_deletes(versions: VersionSet, deletes: Ranges) -> FileMeta:
    """Write and sync a table of level 0 that holds only these range deletes."""
    number, path = versions.new_file()
    files, options = versions.files, versions.options
    with write_table(files, number, path, options, compression="none", created_ms=versions.now_ms()) as (
        builder,
        table,
    ):
        builder.set_ranges(deletes)
    return table.meta(0)


def _new_families(versions: VersionSet, path: str, stated: dict[str, int]) -> dict[str, int]:
    new = {}
    names = {family: name for name, family in versions.families.items()}
    for name, family in stated.items():
        if versions.families.get(name, family) != family or names.get(family, name) != name:
            raise PreconditionFailed(
                f"{path}: its family {name!r} has the id {family}, which means something else here",
                hint="export again from a directory whose families were made in the same order",
            )
        if name not in versions.families:
            new[name] = family
    return new
