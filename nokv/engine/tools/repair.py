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
import struct
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from nokv._ext.base.batch import decode_batch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.merge import merge
from nokv._ext.base.ranges import Ranges
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import (
    FORMAT_VERSION,
    HEADER_SIZE,
    MAGIC,
    ValueFile,
    ValueSink,
    decode_reference,
    resolve_reference,
)
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.directory.checkpoint import FIRST_LOG_NUMBER, new_log, write_manifest
from nokv.engine.directory.checks import directory_name, typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY, resembles_own
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.keyversions import VERSIONS_FAMILY, write_origin
from nokv.engine.manifest.edit import FileMeta, ValueFileMeta
from nokv.engine.manifest.log import CURRENT, manifest_name, manifest_number, read_current
from nokv.engine.opening import open_db
from nokv.engine.sst.encoding import Encoding
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import WrittenTable, open_table, table_name, table_number, write_table, write_tables
from nokv.engine.tools.damage import Findings, find_damage, read_batches, readable_segments
from nokv.engine.tools.destroy import destroy, is_ours, locked
from nokv.engine.tools.salvage import Entry, Gap, Salvage
from nokv.engine.tree.values import value_name, value_number
from nokv.engine.tree.versions import RESERVED_FAMILIES
from nokv.engine.wal.recovery import (
    recover,
)
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import in_the_way
from nokv.env.ports import Files
from nokv.errors import Corruption
from nokv.literal import format_literal

__all__ = ["CheckReport", "LostRange", "RepairReport", "check", "destroy", "repair"]

LOST = "lost"
NOTED_RANGES_MAX = 20  # the notes name no more; `lost_ranges` has all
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
class LostRange:
    """The keys start <= key < end of a family, some of which may have lost their last write. `end` may be None.

    If `stale` is true, such a key may show an older value, even if it was deleted. Otherwise it is missing."""

    family: str
    start: bytes
    end: bytes | None
    stale: bool

    def __str__(self) -> str:
        end = "the end" if self.end is None else f"before {format_literal(self.end, limit=80)}"
        effect = "may be missing, show an older value, or be back after a delete" if self.stale else "may be missing"
        return f"keys of {self.family} from {format_literal(self.start, limit=80)} to {end} {effect}"


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The result of `repair`. `lost` names the files that were moved to `lost/`, and `notes` explain the
    consequences. Damage of tables and value files has changed no key outside `lost_ranges`. `lost_elsewhere` is True
    if other damage, for example of the log or the manifest, may have cost any key its last write."""

    path: str
    changed: bool
    problems: tuple[str, ...]
    tables_kept: int
    lost: tuple[str, ...]
    batches_recovered: int
    notes: tuple[str, ...]
    lost_ranges: tuple[LostRange, ...] = ()
    lost_elsewhere: bool = False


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

    Damaged files are moved to `lost/` inside it, and nothing is deleted. A healthy directory is left unchanged. The
    readable records of a damaged table are copied to a new one, and the report lists the ranges of keys that may have
    lost a write. Deleted keys may also come back if the manifest is unreadable, because all readable tables are then
    used, or if it has lost its last edits, because the newer tables are then added. The report says so.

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
        self.next_number = 1 + max([0, *numbers, *found.named])
        self.lost: list[str] = []
        self.notes: list[str] = []
        self.recovered = 0
        self.gaps: list[Gap] = []
        self._followed: set[int] = set()  # the damaged value files that damaged tables refer to
        self._headless: dict[tuple[int, int], ValueFile] = {}  # value files with a new header, by number and form

    def run(self) -> RepairReport:
        found, log = self.found, f"{self.path}/{WAL_DIRECTORY}"
        if not found.log_ok and stat.S_ISDIR(file_mode(self.files, log)):  # the whole folder will move to lost/
            for name in self.files.listdir(log):
                if not name[:10].isdigit():
                    raise in_the_way(log, name)
        self._salvage_tables()
        self._inline_broken_values()
        if found.manifest is not None:
            metas = [meta for meta, _ in found.healthy]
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
        lost_elsewhere = bool(self.notes)  # each note so far is about a loss without known bounds
        lost_ranges = self._note_lost_ranges()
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
            lost_ranges,
            lost_elsewhere,
        )

    def _take_number(self) -> int:
        number = self.next_number
        self.next_number += 1
        return number

    def _next_file(self) -> tuple[int, str]:
        number = self._take_number()
        return number, f"{self.path}/{table_name(number)}"

    def _salvage_tables(self) -> None:
        """Copy what can be read of each damaged table to a new one, which takes its place."""
        found = self.found
        if len(found.remains) < len(found.damaged):
            self.notes.append("the keys of some damaged tables are unknown: any key may be missing, or be older")
        if not found.remains:
            return
        packed = (table.dictionary() for _, table in found.healthy)
        dictionaries = {dictionary.digest: dictionary for dictionary in packed if dictionary is not None}
        gaps: list[tuple[FileMeta, Gap]] = []
        others = list(found.healthy)
        for meta in found.remains:
            salvage = Salvage(self._readable_bytes(table_name(meta.number)), meta, dictionaries)
            whole = Gap(meta.smallest, meta.largest + b"\0")
            if salvage.is_another_table:
                gaps.append((meta, whole))
                continue
            found.healthy += self._copy(meta, salvage.entries(), salvage.ranges, salvage.encoding)
            gaps += [(meta, gap) for gap in salvage.gaps]
            if salvage.may_have_lost_ranges and (salvage.has_sequences or self._has_older(meta, whole, others)):
                gaps.append((meta, Gap(whole.start, whole.end, stale=True)))
        self.gaps += [Gap(gap.start, gap.end, gap.stale or self._has_older(meta, gap, others)) for meta, gap in gaps]

    def _readable_bytes(self, name: str) -> bytes:
        """Return a file with zeros for the pages that the disk cannot read, or no bytes if it cannot be opened."""
        try:
            return bytes(self.files.map_file(f"{self.path}/{name}"))
        except OSError:  # this is among the problems already
            return b""

    def _has_older(self, meta: FileMeta, gap: Gap, healthy: list[tuple[FileMeta, Table]]) -> bool:
        """Return True if another table may have an older entry for a key in a gap of this one."""

        def may_be_older(other: FileMeta) -> bool:
            if other is meta or other.largest < gap.start or other.smallest >= gap.end:
                return False
            if self.found.manifest is None or self.found.incomplete:  # the levels are unknown
                return True
            return (other.level, -other.max_sequence) > (meta.level, -meta.max_sequence)

        for other, table in healthy:
            if may_be_older(other):
                cursor = table.cursor()
                cursor.seek(gap.start + bytes(8))
                if cursor.valid and cursor.entry[0] < gap.end:
                    return True
        return any(map(may_be_older, self.found.remains))

    def _inline_broken_values(self) -> None:
        """Rewrite the tables that refer to damaged value files, and move the readable values into the tables."""
        found = self.found
        found.broken &= self._followed.union(*(table.properties["value_files"] for _, table in found.healthy))
        healthy: list[tuple[FileMeta, Table]] = []
        for meta, table in found.healthy:
            if found.broken & table.properties["value_files"].keys():
                healthy += self._copy(meta, _entries(table), table.ranges(), None)
            else:
                healthy.append((meta, table))
        found.healthy = healthy

    def _copy(
        self, meta: FileMeta, entries: Iterable[Entry], ranges: Ranges | None, encoding: Encoding | None
    ) -> list[tuple[FileMeta, Table]]:
        """Write a table in place of `meta`, and return it unless it is empty.

        An entry whose value is lost becomes a delete, so that no older value shows."""
        number, path = self._next_file()
        lost_from: bytes | None = None  # the first key of the current run of lost values
        with write_table(
            self.files, number, path, self.options, compression="lz4", created_ms=0, encoding=encoding
        ) as (builder, written):
            for key, sequence, kind, value in entries:
                if kind in (REFERENCE, EXPIRING_REFERENCE) and value is not None:
                    kind, value = self._follow(kind, value)
                if value is None and lost_from is not None:
                    self.gaps.pop()
                lost_from = None if value is not None else lost_from or key
                if lost_from is not None:
                    self.gaps.append(Gap(lost_from, key + b"\0"))
                if kind == DELETE or value is None:
                    builder.add(key, None, sequence)
                else:
                    builder.add(key, value, sequence, kind)
            if ranges is not None:
                builder.set_ranges(ranges)
        if not written.properties:
            return []
        self.files.sync_dir(self.path)
        made = written.meta(meta.level)
        return [(made, open_table(self.files, path, BlockCache(0), made))]

    def _follow(self, kind: int, stored: bytes) -> tuple[int, bytes | None]:
        """Return the kind and the value for a reference. One into a damaged file becomes its value, or None."""
        head = stored[:8] if kind == EXPIRING_REFERENCE else b""
        reference = stored[len(head) :]
        try:
            number = decode_reference(reference)[0]
            if number in self.found.values and number not in self.found.broken:
                return kind, stored
            self._followed.add(number)
            value = resolve_reference({number: self._value_file(number, reference[0])}, reference)
        except Corruption:
            return kind, None
        return PUT if kind == REFERENCE else EXPIRING_PUT, head + value

    def _value_file(self, number: int, form: int) -> ValueFile:
        """Return a damaged value file. If its header is damaged, a copy gets a new one for values of this form."""
        if number in self.found.values:
            return self.found.values[number]
        if (number, form) not in self._headless:
            header = MAGIC + struct.pack("<IQQ", FORMAT_VERSION, number, form)
            data = header + struct.pack("<I", crc32c(header)) + self._readable_bytes(value_name(number))[HEADER_SIZE:]
            self._headless[number, form] = ValueFile(data, value_name(number))
        return self._headless[number, form]

    def _note_lost_ranges(self) -> tuple[LostRange, ...]:
        """Split the gaps by family, add them to the notes, and return them in order."""
        lost = tuple(
            LostRange(name, max(gap.start, head)[1:], gap.end[1:] if gap.end[0] == number else None, gap.stale)
            for name, number in sorted(self.found.families.items(), key=lambda item: item[1])
            for head in [bytes((number,))]
            for gap in sorted(set(self.gaps), key=lambda gap: (gap.start, gap.end, gap.stale))
            if gap.start[0] <= number and head < gap.end
        )
        self.notes += map(str, lost[:NOTED_RANGES_MAX])
        if len(lost) > NOTED_RANGES_MAX:
            more = lost[NOTED_RANGES_MAX:]
            stale = sum(part.stale for part in more)
            self.notes.append(f"{len(more)} more ranges have lost keys, and {stale} of them may show older values")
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


def _entries(table: Table) -> Iterator[Entry]:
    cursor = table.cursor()
    cursor.seek_first()
    while cursor.valid:
        yield cursor.entry
        cursor.next()
