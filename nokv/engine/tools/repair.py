"""`check` and `repair` of a closed directory (docs/repair.md).

`repair` never deletes. Files that the repaired database does not use are moved to `lost/`. Its steps are ordered so
that a crash leaves a directory that either opens as repaired, or refuses to open and can be repaired again:

    new tables, new manifest     these are leftovers until CURRENT names them
    damaged files -> lost/       the old manifest now names missing tables, so an open is refused
    CURRENT                      the new manifest takes effect
    wal/ -> lost/, new wal/      only for a damaged log; an open is refused until the new one exists
"""

from __future__ import annotations

import os
import stat
import time
from dataclasses import dataclass

from nokv._ext.base.batch import decode_batch
from nokv._ext.base.merge import merge
from nokv._ext.base.ranges import Ranges
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv._ext.sst.valuefile import ValueSink, decode_reference, resolve_reference
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.checkpoint import FIRST_LOG_NUMBER, new_log, write_manifest
from nokv.engine.contents import WAL_DIRECTORY, resembles_own
from nokv.engine.directory import directory_name, typed_os_errors
from nokv.engine.keyversions import VERSIONS_FAMILY, write_origin
from nokv.engine.manifest.edit import FileMeta, ValueFileMeta
from nokv.engine.manifest.log import CURRENT, manifest_name, manifest_number, read_current
from nokv.engine.mode import STANDALONE, check_open, read_mode
from nokv.engine.opening import open_db
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import WrittenTable, open_table, table_name, table_number, write_table, write_tables
from nokv.engine.tools.damage import Findings, find_damage, read_batches, readable_segments
from nokv.engine.tools.destroy import destroy, is_ours, locked
from nokv.engine.values import value_name, value_number
from nokv.engine.versions import RESERVED_FAMILIES
from nokv.engine.wal.recovery import (
    recover,
)
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import in_the_way
from nokv.env.ports import Files
from nokv.errors import Corruption

__all__ = ["CheckReport", "RepairReport", "check", "destroy", "repair"]

LOST = "lost"
# kinds (docs/formats/sst.md)
DELETE, PUT, EXPIRING_PUT, RANGE_DELETE, REFERENCE, EXPIRING_REFERENCE = range(6)


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of `check`. `problems` has one line for each damage, and is empty for a healthy directory."""

    path: str
    tables: int
    entries: int
    size_bytes: int
    problems: tuple[str, ...]

    @property
    def healthy(self) -> bool:
        return not self.problems


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The result of `repair`. `lost` names the files that were moved to `lost/`, and `notes` explain the
    consequences."""

    path: str
    changed: bool
    problems: tuple[str, ...]
    tables_kept: int
    lost: tuple[str, ...]
    batches_recovered: int
    notes: tuple[str, ...]


def check(path: str | os.PathLike[str], *, files: Files | None = None) -> CheckReport:
    """Read every byte of a closed directory and report its damage. Nothing is changed.

    Raises NotFound (there is no database), UsageError (`path` is a file), Locked, and NotSupported (a newer format)."""
    path, files = directory_name(path), files or OsFiles()
    with typed_os_errors(path), locked(files, path, shared=True):
        found = find_damage(files, path)
    return CheckReport(
        path,
        len(found.healthy) + len(found.damaged),
        sum(meta.entries for meta, _ in found.healthy),
        sum(meta.size for meta, _ in found.healthy),
        tuple(found.problems),
    )


def repair(path: str | os.PathLike[str], *, files: Files | None = None) -> RepairReport:
    """Make a damaged standalone directory open again, with all data that can still be read.

    Damaged files are moved to `lost/` inside it, and nothing is deleted. A healthy directory is left unchanged. A key
    of a damaged table may be missing afterwards, or show an older value. Deleted keys may come back if the manifest is
    unreadable, because all readable tables are then used, or if it has lost its last edits, because the newer tables
    are then added. The report says so.

    Raises NotFound, Locked, ModeError (a cluster's store is replaced, not repaired), and NotSupported (a newer
    format)."""
    path, files = directory_name(path), files or OsFiles()
    with typed_os_errors(path), locked(files, path, shared=False):
        check_open(path, STANDALONE, read_mode(path, files))
        found = find_damage(files, path)
        if not found.problems:
            return RepairReport(path, False, (), len(found.healthy), (), 0, ())
        report = _Repair(files, path, found).run()
    open_db(path, read_only=True, files=files).close()  # verify that it opens
    return report


# -- repairing --------------------------------------------------------------------------------------------------------
class _Repair:
    def __init__(self, files: Files, path: str, found: Findings) -> None:
        self.files = files
        self.path = path
        self.found = found
        self.options = LsmOptions()
        names = files.listdir(path)
        numbers = [table_number(n) or value_number(n) or manifest_number(n) or 0 for n in names]
        self.next_number = 1 + max([0, *numbers, *(meta.number for meta, _ in found.healthy)])
        self.lost: list[str] = []
        self.notes: list[str] = []
        self.recovered = 0

    def run(self) -> RepairReport:
        found, log = self.found, f"{self.path}/{WAL_DIRECTORY}"
        if not found.log_ok and stat.S_ISDIR(file_mode(self.files, log)):  # the whole folder will move to lost/
            for name in self.files.listdir(log):
                if not name[:10].isdigit():
                    raise in_the_way(log, name)
        if found.broken:
            self._inline_broken_values()
        if found.manifest is not None:
            metas = [meta for meta, _ in found.healthy]
            if found.damaged:
                self.notes.append("keys of the damaged tables may be missing, or show an older value")
            if found.incomplete:
                self.notes.append(
                    "the manifest had lost its last edits: tables that it did not name are used again, so deleted "
                    "keys may have come back"
                )
                metas = self._take_back()
        else:
            self.notes.append(
                "no manifest could be read: all readable tables are used, so deleted keys may have come back"
            )
            metas = self._rewrite(found.healthy, 1)
        if found.external:
            self.notes.append("ingested tables of unknown age were moved to lost/; ingest them again")
        if not found.log_ok:
            metas += self._salvage_log()
        if found.log_gap and not 0 < found.log_sequence <= found.last_sequence + 1:
            self.notes.append("writes that only the missing part of the log held are lost")
        number = self._take_number()
        values = self._used_values(metas)
        keep = {table_name(meta.number) for meta in metas} | {manifest_name(number)}
        keep |= {value_name(meta.number) for meta in values}
        # The module docstring explains the order. CURRENT is replaced in place, and a damaged one is kept in lost/.
        if not found.current_ok and self.files.exists(f"{self.path}/{CURRENT}"):
            self.files.makedirs(f"{self.path}/{LOST}")
            self.files.link(f"{self.path}/{CURRENT}", self._free_name(CURRENT))
            self.files.sync_dir(f"{self.path}/{LOST}")
        log_number = max(found.log_number, found.log_first) if found.log_ok else FIRST_LOG_NUMBER
        if VERSIONS_FAMILY in found.families:  # the sequence numbers of lost writes recur
            write_origin(self.files, self.path, time.time_ns() // 1000)
        self._move_away(keep)
        write_manifest(self.files, self.path, number, metas, found.families, found.last_sequence, log_number, values)
        if found.manifest is not None and self.files.exists(f"{self.path}/{found.manifest}"):
            self._lose(found.manifest)
        if not found.log_ok:
            if self.files.exists(f"{self.path}/{WAL_DIRECTORY}"):
                self._lose(WAL_DIRECTORY)
                self.files.sync_dir(f"{self.path}/{LOST}")  # make the new name durable before the old one goes
                self.files.sync_dir(self.path)
            new_log(self.files, f"{self.path}/{WAL_DIRECTORY}")
        if self.lost:
            self.files.sync_dir(f"{self.path}/{LOST}")
        self.files.sync_dir(self.path)
        return RepairReport(
            self.path,
            True,
            tuple(found.problems),
            len(metas),
            tuple(self.lost),
            self.recovered,
            tuple(self.notes),
        )

    def _take_number(self) -> int:
        number = self.next_number
        self.next_number += 1
        return number

    def _next_file(self) -> tuple[int, str]:
        number = self._take_number()
        return number, f"{self.path}/{table_name(number)}"

    def _inline_broken_values(self) -> None:
        """Rewrite the tables that refer to damaged value files, and move the readable values into the tables."""
        found = self.found
        healthy: list[tuple[FileMeta, Table]] = []
        lost = 0
        for meta, table in found.healthy:
            if not found.broken & table.properties["value_files"].keys():
                healthy.append((meta, table))
                continue
            number, path = self._next_file()
            with write_table(self.files, number, path, self.options, compression="none", created_ms=0) as (
                builder,
                written,
            ):
                lost += self._copy_readable(table, builder)
                if (ranges := table.ranges()) is not None:
                    builder.set_ranges(ranges)
            if written.properties:
                rewritten = written.meta(meta.level)
                healthy.append((rewritten, open_table(self.files, path, BlockCache(0), rewritten)))
        self.files.sync_dir(self.path)
        found.healthy = healthy
        self.notes.append(f"{lost} large values are lost: their keys are missing, or show an older value")

    def _copy_readable(self, table: Table, builder: TableBuilder) -> int:
        """Copy a table's entries, and return the number that were skipped because their values cannot be read."""
        cursor = table.cursor()
        cursor.seek_first()
        lost = 0
        while cursor.valid:
            prefix, sequence, kind, value = cursor.entry
            cursor.next()
            if kind in (REFERENCE, EXPIRING_REFERENCE):
                head = value[:8] if kind == EXPIRING_REFERENCE else b""
                reference = value[len(head) :]
                if decode_reference(reference)[0] in self.found.broken:
                    try:
                        value = head + resolve_reference(self.found.values, reference)
                    except Corruption:
                        lost += 1
                        continue
                    kind = PUT if kind == REFERENCE else EXPIRING_PUT
            builder.add(prefix, None if kind == DELETE else value, sequence, PUT if kind == DELETE else kind)
        return lost

    def _used_values(self, metas: list[FileMeta]) -> list[ValueFileMeta]:
        """Return the value files that these tables refer to, with their dead bytes recounted."""
        live: dict[int, int] = {}
        for meta in metas:
            table = open_table(self.files, f"{self.path}/{table_name(meta.number)}", BlockCache(0), meta)
            for number, size in table.properties["value_files"].items():
                live[number] = live.get(number, 0) + size
        found = []
        for number, size in live.items():
            sizes = [record[3] for record in self.found.values[number].records()]
            found.append(
                ValueFileMeta(
                    number=number,
                    size=self.found.values[number].size,
                    records=len(sizes),
                    value_bytes=sum(sizes),
                    dead_bytes=sum(sizes) - size,
                )
            )
        return found

    def _take_back(self) -> list[FileMeta]:
        """Return the manifest's tables, with newer tables above them. If one table has both old and new data, merge all
        by sequence."""
        found = self.found
        if found.mixed:
            return self._rewrite(found.healthy, 1)
        newer = [(meta, table) for meta, table in found.healthy if meta.min_sequence > found.flushed]
        return [meta for meta, _ in found.healthy if meta.min_sequence <= found.flushed] + self._rewrite(newer, 0)

    def _rewrite(self, tables: list[tuple[FileMeta, Table]], level: int) -> list[FileMeta]:
        """Merge tables whose levels are unknown, by sequence, into new ones that do not overlap."""
        found = self.found
        self._name_families()
        if not tables:
            return []
        # A leftover and its compaction output may have equal sequences of 0. The later table's entry comes first.
        source = merge([table.cursor() for _, table in sorted(tables, key=lambda t: t[0].number, reverse=True)])
        source.seek_first()
        ranges = Ranges.merged(r for _, table in tables if (r := table.ranges()) is not None)
        written = write_tables(
            self.files,
            source,
            VersionFilter((), ranges=ranges),
            self.options,
            next_file=self._next_file,
            compression=self.options.compression,
            created_ms=0,
            table_bytes=self.options.table_bytes,
            sink=ValueSink({n: file for n, file in found.values.items() if n not in found.broken}),
            ranges=ranges,
        )
        self.files.sync_dir(self.path)
        return [table.meta(level) for table in written]

    def _name_families(self) -> None:
        """Name the families whose names were lost with the manifest. Reserved ids get their usual names, and others
        family-<id>."""
        found = self.found
        reserved = {number: name for name, number in RESERVED_FAMILIES.items()}
        for _, table in found.healthy:
            cursor = table.cursor()
            at = 0
            while at <= 255:
                cursor.seek(bytes((at,)) + bytes(8))
                if not cursor.valid:
                    break
                at = cursor.entry[0][0]
                self._name_family(at, reserved)
                at += 1
            ranges = table.ranges()
            for start, _, _ in [] if ranges is None else ranges.fragments():
                self._name_family(start[0], reserved)
        if found.log_ok:
            for payload in read_batches(self.files, recover(self.files, f"{self.path}/{WAL_DIRECTORY}").segments):
                for _, family, _, _ in decode_batch(payload)[1]:
                    self._name_family(family, reserved)

    def _name_family(self, number: int, reserved: dict[int, str]) -> None:
        if number not in self.found.families.values():
            name = reserved.get(number, f"family-{number}")
            self.found.families[name] = number
            if number not in reserved:
                self.notes.append(f"the family with id {number} has lost its name: it is called {name}")

    def _salvage_log(self) -> list[FileMeta]:
        """Write the readable records of the log that are newer than the tables as a level-0 table."""
        found = self.found
        newest: dict[bytes, tuple[int, int, bytes | None]] = {}
        deleted: list[tuple[bytes, bytes, int]] = []
        flushed = found.last_sequence
        reserved = {number: name for name, number in RESERVED_FAMILIES.items()}
        try:
            for payload in read_batches(self.files, readable_segments(self.files, f"{self.path}/{WAL_DIRECTORY}")):
                first, operations = decode_batch(payload)
                if first + len(operations) - 1 <= flushed:
                    continue
                self.recovered += 1
                for offset, (kind, family, key, value) in enumerate(operations):
                    self._name_family(family, reserved)
                    if kind == RANGE_DELETE:
                        assert value is not None
                        deleted.append((bytes((family,)) + key, value, first + offset))
                    else:
                        newest[bytes((family,)) + key] = (first + offset, kind, value)
        except Corruption as error:  # a record with a valid checksum and invalid content
            found.problems.append(str(error))
        self.notes.append("writes after the damage in the log are lost; the log was moved to lost/")
        if not newest and not deleted:
            return []
        ranges = Ranges.of(deleted)
        number, path = self._next_file()
        written: WrittenTable
        with write_table(self.files, number, path, self.options, compression="none", created_ms=0) as (
            builder,
            written,
        ):
            for prefix in sorted(newest):
                sequence, kind, value = newest[prefix]
                if ranges.cover(prefix) > sequence:
                    continue
                if kind == DELETE:
                    builder.add(prefix, None, sequence)
                else:
                    builder.add(prefix, value, sequence, kind)
            builder.set_ranges(ranges)
        meta = written.meta(0)
        found.last_sequence = max(found.last_sequence, meta.max_sequence)
        return [meta]

    def _move_away(self, keep: set[str]) -> None:
        """Move unused files to lost/. Leftovers go first, because they would count as live once a table of the manifest
        is missing."""
        named = set(map(table_name, self.found.named))
        ours = named | self._named_by_current() | set(map(value_name, self.found.broken))
        for turn in (False, True):
            for name in self.files.listdir(self.path):
                if name in keep or name == self.found.manifest or (name in named) is not turn:
                    continue
                if name in ours or (is_ours(name) and resembles_own(self.files, f"{self.path}/{name}")):
                    self._lose(name)
            if self.lost:
                self.files.sync_dir(f"{self.path}/{LOST}")
                self.files.sync_dir(self.path)

    def _named_by_current(self) -> set[str]:
        try:
            return {read_current(self.files, f"{self.path}/{CURRENT}")}
        except (FileNotFoundError, Corruption):
            return set()

    def _lose(self, name: str) -> None:
        self.files.makedirs(f"{self.path}/{LOST}")
        target = self._free_name(name)
        self.files.rename(f"{self.path}/{name}", target)
        self.lost.append(target.removeprefix(f"{self.path}/"))

    def _free_name(self, name: str) -> str:
        target, turn = f"{self.path}/{LOST}/{name}", 1
        while file_mode(self.files, target):
            target, turn = f"{self.path}/{LOST}/{name}.{turn}", turn + 1
        return target
