"""`check` and `repair` of a closed directory (docs/guide/backup.md).

`repair` never deletes. Files that the repaired database does not use are moved to `lost/`. Its steps are ordered so
that a crash leaves a directory that either opens as repaired, or refuses to open and can be repaired again:

    new tables, new manifest     these are leftovers until CURRENT names them
    damaged files -> lost/       the old manifest now names missing tables, so an open is refused
    CURRENT                      the new manifest takes effect
    wal/ -> lost/, new wal/      only for a damaged log; an open is refused until the new one exists

`damage.py` finds out what is damaged, and `salvage.py` reads what is left of a damaged table. In tables, and so in
this file, a key begins with one byte that holds the id of its family.
"""

import os
import stat
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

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
from nokv.api.hidden import RECORDS_FAMILY
from nokv.api.literal import format_literal
from nokv.engine.compaction.values import value_name, value_number
from nokv.engine.directory.checkpoint import FIRST_LOG_NUMBER, new_log, write_manifest
from nokv.engine.directory.checks import check_locks, directory_name, typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY, resembles_own
from nokv.engine.directory.history import begin_history
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.directory.privacy import files_for_repair
from nokv.engine.keyversions import VERSIONS_FAMILY, write_origin
from nokv.engine.manifest.edit import FileMeta, ValueFileMeta
from nokv.engine.manifest.log import CURRENT, manifest_name, manifest_number, read_current
from nokv.engine.opening import open_db
from nokv.engine.sst.encoding import Encoding
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import open_table, table_name, table_number
from nokv.engine.sst.writing import write_table, write_tables
from nokv.engine.tools.damage import Findings, find_damage, read_batches, readable_segments
from nokv.engine.tools.destroy import destroy, is_ours, locked
from nokv.engine.tools.salvage import Entry, Gap, Salvage
from nokv.engine.tree.versions import RESERVED_FAMILIES
from nokv.engine.wal.recovery import recover
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import in_the_way
from nokv.env.ports import Files
from nokv.errors import Corruption

__all__ = ["CheckReport", "LostRange", "RepairReport", "check", "destroy", "repair"]

LOST = "lost"
NOTED_RANGES_MAX = 20  # maximum number of lost ranges in a report's `notes`; its `lost_ranges` has all of them
SEGMENT_NUMBER_DIGITS = 10  # the name of a segment of the log begins with this many digits
KEY_TRAILER_BYTES = 8  # in a table, each key is followed by its sequence and its kind
# The kinds of entries (docs/internals/formats/sst.md)
DELETE, PUT, EXPIRING_PUT, RANGE_DELETE, REFERENCE, EXPIRING_REFERENCE = range(6)
EXPIRY_BYTES = 8  # an expiring value or reference begins with its expiry time
FAMILY_ID_MAX = 255

OpenTable = tuple[FileMeta, Table]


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


def check(
    path: str | os.PathLike[str],
    *,
    indexes: bool = True,
    files: Files | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> CheckReport:
    """Read every byte of a closed directory and report its damage. Nothing is changed.

    If its files are healthy, the declared families are then compared with their indexes, unless `indexes` is false.
    `progress` gets the bytes that have been read, and their total.
    Raises NotFound (there is no database), UsageError (`path` is a file), Locked, and NotSupported (a newer format)."""
    path = directory_name(path)
    files = files or OsFiles()
    with typed_os_errors(path), locked(files, path, shared=True):
        found = find_damage(files, path, progress)
        has_declarations = RECORDS_FAMILY in found.families and not found.problems
        if indexes and has_declarations and read_mode(path, files).mode == STANDALONE:
            found.problems += _index_faults(path, files)
    return CheckReport(
        path,
        tables=len(found.healthy) + len(found.damaged),
        entries=sum(meta.entries for meta, _ in found.healthy),
        size_bytes=sum(meta.size for meta, _ in found.healthy),
        problems=tuple(found.problems),
    )


def _index_faults(path: str, files: Files) -> list[str]:
    from nokv.api.schema.checking import check_indexes
    from nokv.api.schema.driving import finish

    with open_db(path, read_only=True, files=files) as db:
        return [str(fault) for name in db.families() for fault in finish(check_indexes(db, name))]


def repair(
    path: str | os.PathLike[str],
    *,
    single_machine: bool = False,
    files: Files | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> RepairReport:
    """Make a damaged standalone directory open again, with all data that can still be read.

    Damaged files are moved to `lost/` inside it, and nothing is deleted. A healthy directory is left unchanged. The
    readable records of a damaged table are copied to a new one, and the report lists the ranges of keys that may have
    lost a write. Deleted keys may also come back if the manifest is unreadable, because all readable tables are then
    used, or if it has lost its last edits, because the newer tables are then added. The report says so. The
    indexes of declared families that a loss may concern are built again.

    `progress` follows the search for damage, as in `check`. `single_machine` is that of `nokv.open`.
    Raises NotFound, Locked, ModeError (a cluster's store is replaced, not repaired), and NotSupported (a newer
    format)."""
    path = directory_name(path)
    files = files or OsFiles()
    report, distrusted = repair_files(path, files, progress, single_machine=single_machine)
    if not distrusted:
        return report
    from nokv.api.schema.driving import finish
    from nokv.api.schema.losses import build_again

    notes = list(report.notes)
    with open_db(path, create=False, files=files, single_machine=single_machine) as db:
        for family in distrusted:
            finish(build_again(db, family, notes.append))
    return replace(report, notes=tuple(notes))


def repair_files(
    path: str, files: Files, progress: Callable[[int, int], None] | None, *, single_machine: bool
) -> tuple[RepairReport, list[str]]:
    """Do all of `repair` except for building indexes. Return its report, and the families that need that."""
    check_locks(files, path, single_machine=single_machine)
    with typed_os_errors(path), locked(files, path, shared=False):
        # A store has copies on other replicas. It may also have tables from region snapshots, whose age only the
        # manifest knows, and which look like any other table without it.
        check_open(path, STANDALONE, read_mode(path, files))
        found = find_damage(files, path, progress)
        if not found.problems:
            kept = len(found.healthy)
            healthy = RepairReport(
                path, changed=False, problems=(), tables_kept=kept, lost=(), batches_recovered=0, notes=()
            )
            return healthy, []
        work = _Repair(files_for_repair(files, path), path, found)
        report = work.run()
    open_db(path, read_only=True, files=files).close()  # verify that it opens
    return report, work.distrusted


# -- repairing --------------------------------------------------------------------------------------------------------
class _LoggedWrite(NamedTuple):
    """The newest write of one key in the log."""

    sequence: int
    kind: int
    value: bytes | None


class _Repair:
    """One repair of a locked directory. Start reading at `run`.

    The steps update `found` as they replace files, so `found.healthy` always lists tables that can be read in full.
    `next_number` is above the number of every file that exists or that the old manifest names, so no new file
    overwrites an old one.
    """

    def __init__(self, files: Files, path: str, found: Findings) -> None:
        self.files = files
        self.path = path
        self.log_path = f"{path}/{WAL_DIRECTORY}"
        self.lost_path = f"{path}/{LOST}"
        self.found = found
        self.options = LsmOptions()
        numbers = [_file_number(name) for name in files.listdir(path)]
        self.next_number = 1 + max([0, *numbers, *found.named])
        self.lost: list[str] = []
        """The files that have been moved to `lost/`."""
        self.notes: list[str] = []
        self.batches_recovered = 0
        self.distrusted: list[str] = []
        """The declared families whose indexes have to be built again."""
        self._nameless: list[int] = []
        """The ids of the families that have lost their names."""
        self.gaps: list[Gap] = []
        """The ranges of keys in which a table or a value file has lost entries."""
        self._followed: set[int] = set()
        """The numbers of the damaged value files into which a copied table had references."""
        self._with_new_header: dict[tuple[int, int], ValueFile] = {}
        """Copies of the value files whose header is damaged, by the arguments of `_value_file`."""

    def run(self) -> RepairReport:
        """Repair the directory, and return what was done."""
        self._refuse_foreign_files_in_log()

        # 1. Write new tables with everything that can be read. So far, nothing that existed is changed.
        self._salvage_tables()
        self._inline_broken_values()
        tables = self._arrange_tables()
        if self.found.external:
            self.notes.append("ingested tables of unknown age were moved to lost/; ingest them again")
        if not self.found.log_ok:
            tables += self._salvage_log()
        self._note_missing_log()
        lost_elsewhere = bool(self.notes)  # each note so far is about a loss without known bounds
        if self._nameless or (RECORDS_FAMILY in self.found.families and (lost_elsewhere or self.gaps)):
            tables += self._distrust_indexes(tables, lost_elsewhere=lost_elsewhere)
        lost_ranges = self._note_lost_ranges()

        # 2. Switch over to them, in the order that the module's docstring explains.
        self.files.sync_dir(self.path)  # the names of the new tables must be durable before an old one is moved
        self._replace_manifest(tables)
        if not self.found.log_ok:
            self._replace_log()
        if self.lost:
            self.files.sync_dir(self.lost_path)
        self.files.sync_dir(self.path)

        return RepairReport(
            self.path,
            changed=True,
            problems=tuple(self.found.problems),
            tables_kept=len(tables),
            lost=tuple(self.lost),
            batches_recovered=self.batches_recovered,
            notes=tuple(self.notes),
            lost_ranges=lost_ranges,
            lost_elsewhere=lost_elsewhere,
        )

    def _refuse_foreign_files_in_log(self) -> None:
        """Raise if the folder of a damaged log holds a file that is no segment, because the whole folder will move."""
        if self.found.log_ok or not stat.S_ISDIR(file_mode(self.files, self.log_path)):
            return
        for name in self.files.listdir(self.log_path):
            if not name[:SEGMENT_NUMBER_DIGITS].isdigit():
                raise in_the_way(self.log_path, name)

    def _take_number(self) -> int:
        number = self.next_number
        self.next_number += 1
        return number

    def _next_file(self) -> tuple[int, str]:
        """Return the number and the path for a new table."""
        number = self._take_number()
        return number, f"{self.path}/{table_name(number)}"

    # -- damaged tables and value files -------------------------------------------------------------------------------
    def _salvage_tables(self) -> None:
        """Copy what can be read of each damaged table to a new one, which takes its place."""
        found = self.found
        if len(found.salvageable) < len(found.damaged):
            self.notes.append("the keys of some damaged tables are unknown: any key may be missing, or be older")
        if not found.salvageable:
            return
        undamaged = list(found.healthy)
        dictionaries = {}  # a healthy table may have the dictionary that a damaged one has lost
        for _, table in undamaged:
            if (dictionary := table.dictionary()) is not None:
                dictionaries[dictionary.digest] = dictionary

        gaps: list[tuple[FileMeta, Gap]] = []
        for meta in found.salvageable:
            salvage = Salvage(self._readable_bytes(table_name(meta.number)), meta, dictionaries)
            whole = Gap(meta.smallest, meta.largest + b"\0")
            if salvage.is_another_table:
                gaps.append((meta, whole))
                continue
            found.healthy += self._copy(meta, salvage.entries(), salvage.ranges, salvage.encoding)
            gaps += [(meta, gap) for gap in salvage.gaps]
            # A lost range delete lets older entries show again, be they in this table or in another.
            if salvage.may_have_lost_ranges and (salvage.has_sequences or self._has_older(meta, whole, undamaged)):
                gaps.append((meta, Gap(whole.start, whole.end, stale=True)))
        for meta, gap in gaps:
            stale = gap.stale or self._has_older(meta, gap, undamaged)
            self.gaps.append(Gap(gap.start, gap.end, stale))

    def _readable_bytes(self, name: str) -> bytes:
        """Return a file with zeros for the pages that the disk cannot read, or no bytes if it cannot be opened."""
        try:
            return bytes(self.files.map_file(f"{self.path}/{name}"))
        except OSError:  # this is among the problems already
            return b""

    def _has_older(self, meta: FileMeta, gap: Gap, healthy: list[OpenTable]) -> bool:
        """Return True if another table may have an older entry for a key in a gap of this one."""
        levels_are_known = self.found.manifest is not None and not self.found.has_lost_edits

        def may_be_older(other: FileMeta) -> bool:
            if other is meta or other.largest < gap.start or other.smallest >= gap.end:
                return False
            if not levels_are_known:
                return True
            if other.level != meta.level:
                return other.level > meta.level
            return other.max_sequence < meta.max_sequence

        for other, table in healthy:
            if may_be_older(other):
                key = _first_key_from(table, gap.start)
                if key is not None and key < gap.end:
                    return True
        return any(may_be_older(other) for other in self.found.salvageable)  # a damaged table cannot be searched

    def _inline_broken_values(self) -> None:
        """Rewrite the tables that refer to damaged value files, and move the readable values into the tables."""
        found = self.found
        referred_to = set(self._followed)
        for _, table in found.healthy:
            referred_to.update(table.properties["value_files"])
        found.broken_values &= referred_to

        healthy: list[OpenTable] = []
        for meta, table in found.healthy:
            if found.broken_values.isdisjoint(table.properties["value_files"]):
                healthy.append((meta, table))
            else:
                healthy += self._copy(meta, _entries(table), table.ranges(), encoding=None)
        found.healthy = healthy

    def _copy(
        self, meta: FileMeta, entries: Iterable[Entry], ranges: Ranges | None, encoding: Encoding | None
    ) -> list[OpenTable]:
        """Write a table in place of `meta`, and return it unless it is empty.

        An entry whose value is lost becomes a delete, so that no older value shows. Consecutive lost values are noted
        as one gap."""
        number, path = self._next_file()
        writing = write_table(
            self.files, number, path, self.options, compression="lz4", created_ms=0, encoding=encoding
        )
        previous_is_lost = False
        with writing as (builder, written):
            for key, sequence, kind, value in entries:
                if kind in (REFERENCE, EXPIRING_REFERENCE) and value is not None:
                    kind, value = self._follow(kind, value)
                if value is None and previous_is_lost:  # extend the gap that the previous entry has added
                    self.gaps[-1] = Gap(self.gaps[-1].start, key + b"\0")
                elif value is None:
                    self.gaps.append(Gap(key, key + b"\0"))
                previous_is_lost = value is None
                if kind == DELETE or value is None:
                    builder.add(key, None, sequence)
                else:
                    builder.add(key, value, sequence, kind)
            if ranges is not None:
                builder.set_ranges(ranges)
        if not written.properties:
            return []
        new_meta = written.meta(meta.level)
        return [(new_meta, open_table(self.files, path, BlockCache(0), new_meta))]

    def _follow(self, kind: int, stored: bytes) -> tuple[int, bytes | None]:
        """Return the kind and the value to store for a reference to a value file.

        A reference into a healthy file stays as it is. One into a damaged file becomes its value, or None if that
        cannot be read."""
        expiry = stored[:EXPIRY_BYTES] if kind == EXPIRING_REFERENCE else b""
        reference = stored[len(expiry) :]
        try:
            number, *_ = decode_reference(reference)
            if number in self.found.values and number not in self.found.broken_values:
                return kind, stored
            self._followed.add(number)
            value_file = self._value_file(number, form=reference[0])
            value = resolve_reference({number: value_file}, reference)
        except Corruption:
            return kind, None
        inline_kind = PUT if kind == REFERENCE else EXPIRING_PUT
        return inline_kind, expiry + value

    def _value_file(self, number: int, form: int) -> ValueFile:
        """Return a damaged value file. If its header is damaged, a copy gets a new one.

        The header has to state the `form` in which the values are stored. Each reference begins with that too."""
        if number in self.found.values:
            return self.found.values[number]
        if (number, form) not in self._with_new_header:
            header = MAGIC + struct.pack("<IQQ", FORMAT_VERSION, number, form)
            checksum = struct.pack("<I", crc32c(header))
            records = self._readable_bytes(value_name(number))[HEADER_SIZE:]
            self._with_new_header[number, form] = ValueFile(header + checksum + records, value_name(number))
        return self._with_new_header[number, form]

    def _lost_ranges(self) -> list[LostRange]:
        """Split the gaps by family, and return them in order."""
        families = self.found.families
        gaps = sorted(set(self.gaps), key=lambda gap: (gap.start, gap.end, gap.stale))
        lost: list[LostRange] = []
        for name in sorted(families, key=families.__getitem__):
            for gap in gaps:
                if (part := _part_in_family(gap, name, families[name])) is not None:
                    lost.append(part)
        return lost

    def _note_lost_ranges(self) -> tuple[LostRange, ...]:
        """Add the lost ranges of the user's families to the notes, and return them."""
        lost = [part for part in self._lost_ranges() if part.family != RECORDS_FAMILY]
        self.notes += map(str, lost[:NOTED_RANGES_MAX])
        if more := lost[NOTED_RANGES_MAX:]:
            stale = sum(part.stale for part in more)
            self.notes.append(f"{len(more)} more ranges have lost keys, and {stale} of them may show older values")
        return tuple(lost)

    # -- a damaged manifest -------------------------------------------------------------------------------------------
    def _arrange_tables(self) -> list[FileMeta]:
        """Return the tables for the new manifest, with their levels. Those whose level is unknown are merged."""
        found = self.found
        if found.manifest is None:
            self.notes.append(
                "no manifest could be read: all readable tables are used, so deleted keys may have come back"
            )
            return self._rewrite(found.healthy, level=1)
        if not found.has_lost_edits:
            return [meta for meta, _ in found.healthy]
        self.notes.append(
            "the manifest had lost its last edits: tables that it did not name are used again, so deleted "
            "keys may have come back"
        )
        if found.ages_overlap:  # a table has data from before and after the last edit, so no level is right for it
            return self._rewrite(found.healthy, level=1)
        older = [meta for meta, _ in found.healthy if meta.min_sequence <= found.manifest_sequence]
        newer = [(meta, table) for meta, table in found.healthy if meta.min_sequence > found.manifest_sequence]
        return older + self._rewrite(newer, level=0)

    def _rewrite(self, tables: list[OpenTable], level: int) -> list[FileMeta]:
        """Merge tables whose levels are unknown, by sequence, into new ones that do not overlap."""
        found = self.found
        self._name_families()
        if not tables:
            return []
        # A leftover and its compaction output may have equal sequences of 0. The later table's entry comes first.
        by_number = {meta.number: table for meta, table in tables}
        source = merge([by_number[number].cursor() for number in sorted(by_number, reverse=True)])
        source.seek_first()
        range_deletes = [table.ranges() for _, table in tables]
        ranges = Ranges.merged(deletes for deletes in range_deletes if deletes is not None)
        healthy_values = {number: file for number, file in found.values.items() if number not in found.broken_values}
        written = write_tables(
            self.files,
            source,
            VersionFilter((), ranges=ranges),
            self.options,
            next_file=self._next_file,
            compression=self.options.compression,
            created_ms=0,
            table_bytes=self.options.table_bytes,
            sink=ValueSink(healthy_values),
            ranges=ranges,
        )
        return [table.meta(level) for table in written]

    def _name_families(self) -> None:
        """Give a name to each family that has data, and whose name was lost with the manifest."""
        for _, table in self.found.healthy:
            for family_id in _family_ids(table):
                self._name_family(family_id)
        if self.found.log_ok:
            segments = recover(self.files, self.log_path).segments
            for payload in read_batches(self.files, segments):
                _, operations = decode_batch(payload)
                for _, family_id, _, _ in operations:
                    self._name_family(family_id)

    def _name_family(self, family_id: int) -> None:
        """Name a family unless it has a name. A reserved id gets its usual name, and any other `family-<id>`."""
        families = self.found.families
        if family_id in families.values():
            return
        reserved_names = {number: name for name, number in RESERVED_FAMILIES.items()}
        name = reserved_names.get(family_id, f"family-{family_id}")
        families[name] = family_id
        if family_id not in reserved_names:
            self._nameless.append(family_id)
            self.notes.append(_nameless_note(family_id))

    # -- a damaged log ------------------------------------------------------------------------------------------------
    def _salvage_log(self) -> list[FileMeta]:
        """Write the readable records of the log that are newer than the tables as a level-0 table."""
        tables = self._write_table(*self._read_log())
        self.notes.append("writes after the damage in the log are lost; the log was moved to lost/")
        self.found.last_sequence = max([self.found.last_sequence, *(meta.max_sequence for meta in tables)])
        return tables

    def _write_table(
        self, writes: dict[bytes, _LoggedWrite], range_deletes: list[tuple[bytes, bytes, int]]
    ) -> list[FileMeta]:
        """Write a level-0 table, and return it unless it is empty."""
        if not writes and not range_deletes:
            return []
        ranges = Ranges.of(range_deletes)
        number, path = self._next_file()
        writing = write_table(self.files, number, path, self.options, compression="none", created_ms=0)
        with writing as (builder, written):
            for key in sorted(writes):
                write = writes[key]
                if ranges.cover(key) > write.sequence:
                    continue  # a later range delete has removed it
                if write.kind == DELETE:
                    builder.add(key, None, write.sequence)
                else:
                    builder.add(key, write.value, write.sequence, write.kind)
            builder.set_ranges(ranges)
        return [written.meta(level=0)]

    def _read_log(self) -> tuple[dict[bytes, _LoggedWrite], list[tuple[bytes, bytes, int]]]:
        """Return the newest write of each key, and the range deletes for `Ranges.of`, that no table has yet."""
        writes: dict[bytes, _LoggedWrite] = {}
        range_deletes: list[tuple[bytes, bytes, int]] = []
        try:
            for payload in read_batches(self.files, readable_segments(self.files, self.log_path)):
                first_sequence, operations = decode_batch(payload)
                last_sequence = first_sequence + len(operations) - 1
                if last_sequence <= self.found.last_sequence:
                    continue
                self.batches_recovered += not self.found.log_ok
                for sequence, (kind, family_id, user_key, value) in enumerate(operations, first_sequence):
                    self._name_family(family_id)
                    key = bytes((family_id,)) + user_key
                    if kind == RANGE_DELETE:
                        assert value is not None  # it is the end of the range
                        range_deletes.append((key, value, sequence))
                    else:
                        writes[key] = _LoggedWrite(sequence, kind, value)
        except Corruption as error:  # a record with a valid checksum and invalid content
            self.found.problems.append(str(error))
        return writes, range_deletes

    def _note_missing_log(self) -> None:
        """Add a note if a part of the log is missing, unless the tables have all writes that it held."""
        found = self.found
        log_follows_tables = 0 < found.first_logged_sequence <= found.last_sequence + 1
        if found.log_gap and not log_follows_tables:
            self.notes.append("writes that only the missing part of the log held are lost")

    # -- declared families --------------------------------------------------------------------------------------------
    def _distrust_indexes(self, tables: list[FileMeta], *, lost_elsewhere: bool) -> list[FileMeta]:
        """Return further tables, which stop the indexes that the losses concern (lost_indexes.py)."""
        from nokv.engine.tools.lost_indexes import Declarations

        # 1. The changes must be newer than the writes in the log, so these need a table too.
        found = self.found
        logged = self._write_table(*self._read_log()) if found.log_ok else []
        paths = {meta.number: f"{self.path}/{table_name(meta.number)}" for meta in (*tables, *logged)}
        opened = [open_table(self.files, paths[meta.number], BlockCache(0), meta) for meta in (*tables, *logged)]
        declarations = Declarations(opened, found.values)

        # 2. Find the hidden family, and decide about its declarations.
        hidden = found.families.get(RECORDS_FAMILY) or next(filter(declarations.are_in, self._nameless), None)
        if hidden in self._nameless:
            found.families[RECORDS_FAMILY] = found.families.pop(f"family-{hidden}")
            self.notes.remove(_nameless_note(hidden))
        distrust = hidden and declarations.distrust(hidden, self._lost_ranges(), lost_elsewhere=lost_elsewhere)
        self.notes += distrust.notes if distrust else []
        if not hidden or not distrust or not distrust.writes:
            for meta in logged:
                self.files.remove(paths[meta.number])
            return []

        # 3. Write the changes. An open skips the records of the log that are not newer than the manifest's sequence.
        self.distrusted = distrust.families
        sequence = found.last_sequence = max([found.last_sequence, *(meta.max_sequence for meta in logged)]) + 1
        prefix = bytes((hidden,))
        writes = {
            prefix + key: _LoggedWrite(sequence, DELETE if value is None else PUT, value)
            for key, value in distrust.writes.items()
        }
        range_deletes = [(prefix + start, prefix + end, sequence) for start, end in distrust.deleted_ranges]
        return logged + self._write_table(writes, range_deletes)

    # -- switching over -----------------------------------------------------------------------------------------------
    def _replace_manifest(self, tables: list[FileMeta]) -> None:
        """Move the files that are no longer used to lost/, and make a new manifest with these tables current."""
        found = self.found
        number = self._take_number()
        values = self._used_values(tables)
        keep = {manifest_name(number)}
        keep.update(table_name(meta.number) for meta in tables)
        keep.update(value_name(meta.number) for meta in values)
        log_number = max(found.log_number, found.first_segment) if found.log_ok else FIRST_LOG_NUMBER

        sequence = max(found.last_sequence, found.last_logged_sequence if found.log_ok else 0)
        begin_history(self.files, self.path, "repair", sequence, found.manifest)
        if not found.current_ok:
            self._keep_damaged_current()
        if VERSIONS_FAMILY in found.families:  # the sequence numbers of lost writes recur
            write_origin(self.files, self.path, time.time_ns() // 1000)
        self._move_away(keep)
        write_manifest(self.files, self.path, number, tables, found.families, found.last_sequence, log_number, values)
        if found.manifest is not None and self.files.exists(f"{self.path}/{found.manifest}"):
            self._move_to_lost(found.manifest)

    def _replace_log(self) -> None:
        """Move the damaged log to lost/, and start an empty one."""
        if self.files.exists(self.log_path):
            self._move_to_lost(WAL_DIRECTORY)
            self.files.sync_dir(self.lost_path)  # make the new name durable before the old one goes
            self.files.sync_dir(self.path)
        new_log(self.files, self.log_path)

    def _used_values(self, tables: list[FileMeta]) -> list[ValueFileMeta]:
        """Return the value files that these tables refer to, with their dead bytes recounted."""
        live_bytes: dict[int, int] = {}  # by the number of the value file
        for meta in tables:
            table = open_table(self.files, f"{self.path}/{table_name(meta.number)}", BlockCache(0), meta)
            for number, size in table.properties["value_files"].items():
                live_bytes[number] = live_bytes.get(number, 0) + size
        used = []
        for number, live in live_bytes.items():
            file = self.found.values[number]
            sizes = [size for _, _, _, size, _ in file.records()]
            total = sum(sizes)
            used.append(
                ValueFileMeta(
                    number=number, size=file.size, records=len(sizes), value_bytes=total, dead_bytes=total - live
                )
            )
        return used

    def _keep_damaged_current(self) -> None:
        """Link CURRENT into lost/. It is not moved, because the new one replaces it atomically."""
        current = f"{self.path}/{CURRENT}"
        if self.files.exists(current):
            self.files.makedirs(self.lost_path)
            self.files.link(current, self._free_name(CURRENT))
            self.files.sync_dir(self.lost_path)

    def _move_away(self, keep: set[str]) -> None:
        """Move our files to lost/, except those in `keep` and the old manifest.

        Leftovers go first, because they would count as live once a table of the old manifest is missing."""
        old_tables = {table_name(number) for number in self.found.named}
        broken_values = {value_name(number) for number in self.found.broken_values}
        known = old_tables | broken_values | self._named_by_current()
        unused = [name for name in self.files.listdir(self.path) if name not in keep and name != self.found.manifest]
        leftovers = [name for name in unused if name not in old_tables]
        replaced = [name for name in unused if name in old_tables]
        for names in (leftovers, replaced):
            for name in names:
                if name in known or (is_ours(name) and resembles_own(self.files, f"{self.path}/{name}")):
                    self._move_to_lost(name)
            if self.lost:
                self.files.sync_dir(self.lost_path)
                self.files.sync_dir(self.path)

    def _named_by_current(self) -> set[str]:
        """Return the name of the manifest that CURRENT names, or no name if it cannot be read."""
        try:
            return {read_current(self.files, f"{self.path}/{CURRENT}")}
        except FileNotFoundError, Corruption:
            return set()

    def _move_to_lost(self, name: str) -> None:
        """Move a file or folder to lost/."""
        self.files.makedirs(self.lost_path)
        target = self._free_name(name)
        self.files.rename(f"{self.path}/{name}", target)
        self.lost.append(target.removeprefix(f"{self.path}/"))

    def _free_name(self, name: str) -> str:
        """Return a path in lost/ for this name that an earlier repair has not used."""
        target = f"{self.lost_path}/{name}"
        suffix = 0
        while file_mode(self.files, target):
            suffix += 1
            target = f"{self.lost_path}/{name}.{suffix}"
        return target


def _nameless_note(family_id: int) -> str:
    return f"the family with id {family_id} has lost its name: it is called family-{family_id}"


def _file_number(name: str) -> int:
    """Return the number of a table, a value file or a manifest, and 0 for any other name."""
    return table_number(name) or value_number(name) or manifest_number(name) or 0


def _part_in_family(gap: Gap, name: str, family_id: int) -> LostRange | None:
    """Return the part of a gap that is in this family, with the user's keys, or None if there is no such part."""
    prefix = bytes((family_id,))
    first_family_id = gap.start[0]
    if first_family_id > family_id or gap.end <= prefix:
        return None
    start = max(gap.start, prefix).removeprefix(prefix)
    end = gap.end.removeprefix(prefix) if gap.end.startswith(prefix) else None
    return LostRange(name, start, end, gap.stale)


def _first_key_from(table: Table, start: bytes) -> bytes | None:
    """Return the first key of a table that is not below `start`, or None."""
    cursor = table.cursor()
    cursor.seek(start + bytes(KEY_TRAILER_BYTES))
    if not cursor.valid:
        return None
    key, _, _, _ = cursor.entry
    return key


def _family_ids(table: Table) -> Iterator[int]:
    """Yield the ids of the families that have entries or range deletes in a table. An id may come more than once."""
    family_id = 0
    while family_id <= FAMILY_ID_MAX:
        key = _first_key_from(table, bytes((family_id,)))
        if key is None:
            break
        found_id = key[0]
        yield found_id
        family_id = found_id + 1
    if (ranges := table.ranges()) is not None:
        for start, _, _ in ranges.fragments():
            yield start[0]


def _entries(table: Table) -> Iterator[Entry]:
    cursor = table.cursor()
    cursor.seek_first()
    while cursor.valid:
        yield cursor.entry
        cursor.next()
