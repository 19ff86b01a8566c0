"""Exports, links and ingests tables (see "external tables" in docs/internals/formats/sst.md).

sst/external.py defines external tables, and versions.py keeps the directory's own set of tables.

An *external* table is one that is written for another directory, and all its entries get one sequence there. A
*linked* table is a live table of its source that was hard-linked as it is, so its entries have their own sequences.
A *sinking* table later moves from level 0 to a deep level without a merge.
"""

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
from nokv.env.ports import Files
from nokv.errors import InvariantError, NotFound, PreconditionFailed, UsageError

SINKING_SHARE = 16
"""A table that comes with linked ones skips the merges of the upper levels if it has at least `table_bytes`
divided by this."""
AFTER_ALL_KEYS = b"\xff" * (KEY_BYTES_LIMIT + 1) + b"\0"  # a stored range delete needs an upper bound

FamilyRanges = Sequence[tuple[str, bytes | None, bytes | None]]
"""Key ranges as (family name, start, end), where None means no bound."""


def export_tables(
    versions: VersionSet,
    directory: str,
    ranges: FamilyRanges,
    sequence: int,
    *,
    files: Files | None = None,
    version: Version | None = None,
    tombstones: bool = False,
    link: bool = False,
) -> list[ExportedFile]:
    """Write the data that is visible at `sequence` in the (family, start, end) ranges as external tables in
    `directory`.

    The caller holds a snapshot at `sequence` and has flushed. With `tombstones`, the tables delete these keys
    instead. With `link`, the tables that allow it are hard-linked, and only the rest is written. `files` writes
    the tables in place of the database's own port."""
    now_ms = versions.now_ms()
    return external.export(
        files or versions.files,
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


def has_entries(versions: VersionSet, unflushed: Sequence[Ranges], ranges: FamilyRanges) -> bool:
    """Return True if a table or one of the `unflushed` range deletes touches one of the (family, start, end) ranges."""
    return any(
        external.touches(versions.current, first, last) or any(part.cut(first, last) for part in unflushed)
        for first, last in _bounds(versions, ranges)
    )


def _bounds(versions: VersionSet, ranges: FamilyRanges) -> list[tuple[bytes, bytes | None]]:
    return external.key_bounds([(_family(versions, name), start, end) for name, start, end in ranges])


def check_groups(versions: VersionSet, groups: Sequence[Sequence[str | CheckedTable]]) -> list[list[CheckedTable]]:
    """Open and verify the tables of an ingest, and raise if this directory cannot take them. Nothing is changed."""
    checked = [external.check_group(versions.files, group) for group in groups]
    for group in checked:
        for incoming in group:
            _new_families(versions, incoming.table.path, external.decode_families(incoming.table))
    return checked


def first_sequence(groups: Sequence[Sequence[CheckedTable]], newest: int) -> int:
    """Return the sequence for the first group, which lies above `newest` and above every entry of a linked table."""
    sequences = (int(incoming.table.properties["max_sequence"]) for group in groups for incoming in group)
    return 1 + max([newest, *sequences])


def ingest_tables(
    versions: VersionSet,
    groups: Sequence[Sequence[str | CheckedTable]],
    sequences: Sequence[int],
    cleared: FamilyRanges = (),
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

    # 1. Check the tables against this directory. Nothing is changed yet.
    families: dict[str, int] = {}
    checked = [
        (incoming, sequence)
        for group, sequence in zip(groups, sequences, strict=True)
        for incoming in external.check_group(versions.files, group)
    ]
    # Only the cleared ranges that have entries need a range delete.
    deletes = Ranges.of(
        [
            (first, last or AFTER_ALL_KEYS, sequences[0])
            for first, last in _bounds(versions, cleared)
            if external.touches(versions.current, first, last)
        ]
    )
    replacing: set[str] = set()  # the paths of the linked tables that have older entries in their range
    for incoming, _ in checked:
        path, properties = incoming.table.path, incoming.table.properties
        span = properties["smallest"], properties["largest"] + b"\0"
        families.update(_new_families(versions, path, external.decode_families(incoming.table)))
        if incoming.linked and (external.touches(versions.current, *span) or deletes.cut(*span)):
            if not incoming.renumbered:
                raise PreconditionFailed(f"{path} is a linked table, and this directory has entries in its range")
            replacing.add(path)

    # 2. Put the files into the directory, and name them all in one edit.
    placed: list[str] = []
    any_linked = any(incoming.linked for incoming, _ in checked)
    try:
        added = []
        waiting = []  # the numbers of the tables that cannot move down until the replaced data is gone
        if deletes:
            deletes_table = _write_deletes(versions, deletes)
            added.append(deletes_table)
            placed.append(join(versions.path, table_name(deletes_table.number)))
        for incoming, sequence in checked:
            path = incoming.table.path
            number, target = versions.new_file()
            link = may_link(versions.files, path, target)
            external.place(versions.files, path, target, link=link, synced=incoming.synced)
            placed.append(target)
            added.append(external.ingested_meta(incoming, number, sequence))

            # Mark the table as sinking (`pick_sinking` in compaction/picker.py). True lets it pass older tables, which
            # is safe only if they have none of its keys.
            is_large = incoming.size >= versions.options.table_bytes // SINKING_SHARE
            if incoming.linked or (any_linked and is_large):
                versions.sinking[number] = incoming.linked and path not in replacing
            if path in replacing:
                waiting.append(number)
        if added:
            edit = VersionEdit(added=added, families=families, last_sequence=max(sequences))
            versions.apply(edit, removes_files=False)
        # replaced.py later removes the old data, and then lets the waiting tables sink.
        if deletes and waiting:
            versions.replacements.append((deletes_table.number, waiting))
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
    files, options, now_ms = versions.files, versions.options, versions.now_ms()
    with write_table(files, number, path, options, compression="none", created_ms=now_ms) as (builder, table):
        builder.set_ranges(deletes)
    return table.meta(level=0)


def _new_families(versions: VersionSet, path: str, stated: dict[str, int]) -> dict[str, int]:
    """Return the `stated` families that the directory lacks. Raise if it uses one of their names or ids differently."""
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
