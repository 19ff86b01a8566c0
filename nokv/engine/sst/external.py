"""External tables, which move data between directories: export, and the steps of ingest.

An external table holds one version of each key, all with sequence 0, and the names of the families its ids stand for.
The directory that takes it in gives it one sequence as a whole (`FileMeta.global_sequence`), so no byte of it is
rewritten. Exports use table format 2.

An export may also hard-link tables of the directory instead of rewriting them. Such a *linked* table keeps the
sequences of its entries. They cannot be compared with the receiver's sequences, so the receiver takes the table only if
it has no entry in the table's key range. In two cases a linked table gets one new sequence as a whole:

- The exporting directory had itself ingested it as an external table, so its entries have no sequences.
- It has only one version of each key, and the receiver asks for it to be *renumbered*. It may then replace entries of
  the receiver.
"""

import contextlib
import errno
import itertools
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.ranges import Ranges
from nokv._ext.read.version import Version
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueSink
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.manifest.edit import FAMILIES_MAX, FileMeta, touching
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import LOWEST_TRAILER, join, table_name, table_number
from nokv.engine.sst.writing import WrittenTable, write_table
from nokv.env.files import file_mode
from nokv.env.ownership import partial_path
from nokv.env.ports import Buffer, Files
from nokv.env.whole import write_all
from nokv.errors import Corruption, PreconditionFailed, Unavailable, UsageError

COPY_BYTES = 1 << 20  # a table that cannot be linked is copied in pieces of this size
LINKED_SEQUENCE_MAX = 1 << 55  # half of all sequences, which leaves the receiver enough for its own writes


@dataclass(frozen=True, slots=True)
class ExportedFile:
    """A table that an export has written. `smallest` and `largest` are family || user key."""

    name: str
    size: int
    crc32c: int
    entries: int
    smallest: bytes
    largest: bytes
    linked: bool = False  # True if it is a hard link to a table of the exporting directory
    ingested: bool = False  # True if it is linked, and the exporting directory has given it one sequence as a whole

    @classmethod
    def of(cls, name: str, meta: FileMeta, *, linked: bool = False) -> ExportedFile:
        ingested = linked and meta.global_sequence is not None
        return cls(
            name, meta.size, meta.crc32c, meta.entries, meta.smallest, meta.largest, linked=linked, ingested=ingested
        )


@dataclass(frozen=True, slots=True)
class CheckedTable:
    """An open table that is ready to be ingested. The file must not change any more."""

    table: Table
    size: int
    crc32c: int
    linked: bool = False
    synced: bool = False
    """True if the file's content is durable already."""
    renumbered: bool = False
    """True if the table is linked, but gets one sequence as a whole, as an external table does."""


def encode_families(families: Mapping[str, int]) -> bytes:
    """Return the property `families` of an external table: one line with the id and the name of each."""
    return "".join(f"{family} {name}\n" for name, family in families.items()).encode()


def decode_families(table: Table) -> dict[str, int]:
    """Return the id of each family of an external table, by name."""
    families: dict[str, int] = {}
    try:
        for line in table.properties["families"].decode().split("\n")[:-1]:
            number, name = line.split(" ", 1)
            families[name] = int(number)
    except ValueError:
        raise Corruption("the families of an external table cannot be read", path=table.path) from None
    if any(not name or not 0 <= family <= FAMILIES_MAX for name, family in families.items()):
        raise Corruption("an external table names an impossible family", path=table.path)
    return families


def key_bounds(ranges: Sequence[tuple[int, bytes | None, bytes | None]]) -> list[tuple[bytes, bytes | None]]:
    """Convert (family id, start, end) ranges to sorted bounds of family || user key. They must not overlap."""
    bounds = []
    for family, start, end in ranges:
        if start is not None and end is not None and start > end:
            raise UsageError(f"a reversed range: {start!r} > {end!r}", hint="a range is start <= key < end")
        first = bytes([family]) + (start or b"")
        last: bytes | None = None  # no upper bound
        if end is not None:
            last = bytes([family]) + end
        elif family < FAMILIES_MAX:
            last = bytes([family + 1])
        bounds.append((first, last))
    bounds.sort(key=itemgetter(0))
    for (_, end_before), (start_after, _) in itertools.pairwise(bounds):
        if end_before is None or end_before > start_after:
            raise UsageError("the ranges of an export overlap", hint="give each key once")
    return bounds


def touches(version: Version, first: bytes, last: bytes | None) -> bool:
    """Return True if a table has a value, a delete or a range delete in first <= family || user key < last."""
    cursor = version.cursor()
    cursor.seek(first + LOWEST_TRAILER)
    if cursor.valid:
        key, *_ = cursor.entry
        if last is None or key < last:
            return True
    return any(ranges.cut(first, last) for ranges in version.ranges())


def _linkable(version: Version, bounds: Sequence[tuple[bytes, bytes | None]], sequence: int) -> list[Table]:
    """Return disjoint tables that lie wholly within `bounds`, hold the oldest versions of their keys, and need no other
    file. Whatever else a reader at `sequence` sees of these keys can be written into tables above them."""
    deleted = version.ranges()
    chosen: list[Table] = []

    def qualifies(table: Table) -> bool:
        meta = table.meta
        end = meta.largest + b"\0"  # the first key after the table
        return (
            any(first <= meta.smallest and (last is None or meta.largest < last) for first, last in bounds)
            and (not table.properties["external"] or meta.global_sequence is not None)
            and meta.max_sequence <= sequence  # nothing in it is newer than the snapshot
            and not table.properties["value_files"]
            # Range deletes are not exported, so the receiver would see what they hide.
            and not any(ranges.cut(meta.smallest, end) for ranges in deleted)
            # It overlaps neither a table that is chosen already, nor any older data.
            and not touching([other.meta for other in chosen], meta.smallest, end)
            and not touches(_below(version, table), meta.smallest, end)
        )

    for level in reversed(version.levels):
        for table in level:
            if qualifies(table):
                chosen.append(table)
    return chosen


def _below(version: Version, table: Table) -> Version:
    """Return the tables that a read searches after `table`, because they hold older data."""
    level0 = version.levels[0]  # newest first
    level = table.meta.level
    older_in_level0 = level0[level0.index(table) + 1 :] if level == 0 else ()
    return Version([older_in_level0, *version.levels[level + 1 :]])


def export(
    files: Files,
    version: Version,
    directory: str,
    ranges: Sequence[tuple[int, bytes | None, bytes | None]],
    sequence: int,
    options: LsmOptions,
    *,
    families: Mapping[str, int],
    created_ms: int,
    expired_ms: int = 0,
    tombstones: bool = False,
    link: bool = False,
) -> list[ExportedFile]:
    """Write the external tables for `export_tables` in tree/ingest.py.

    `ranges` has (family id, start, end), and the data is read at `sequence`. Values that have expired by `expired_ms`
    are left out. With `tombstones`, the tables delete the keys. With `link`, tables are linked where that is possible.

    The files and their names are synced when this returns. If it raises, no file is left.
    """
    bounds = key_bounds(ranges)
    exported_ids = {family for family, _, _ in ranges}
    exported_families = {name: family for name, family in families.items() if family in exported_ids}
    files.makedirs(directory)
    if any(table_number(name) is not None for name in files.listdir(directory)):
        raise PreconditionFailed(f"{directory} holds tables already", hint="give a new or an empty directory")

    # 1. Choose the tables that travel as they are, and read only the others.
    linkable = _linkable(version, bounds, sequence) if link else []
    linked = {f"linked-{table_name(table.meta.number)}": table for table in linkable}
    if linked:
        version = Version([[t for t in level if t not in linkable] for level in version.levels], version.values)
    source = version.cursor()
    deletes_by_table = version.ranges()
    range_deletes = Ranges.merged(deletes_by_table, [sequence]) if deletes_by_table else None
    made: list[WrittenTable] = []
    # An exported table holds its large values itself.
    sink = ValueSink(version.values, inlines=True) if version.values else None
    placed: list[str] = []

    # 2. Link the chosen tables, and write what a reader at `sequence` sees of the others, range by range.
    try:
        for name, table in linked.items():
            place(files, table.path, join(directory, name), synced=True)
            placed.append(join(directory, name))
        for first, last in bounds:
            source.seek(first + LOWEST_TRAILER)
            version_filter = VersionFilter(
                [sequence],
                export=True,
                tombstones=tombstones,
                on_top=bool(linked),
                ranges=range_deletes,
                now_ms=expired_ms,
            )
            more = source.valid
            while more:
                number = len(made) + 1
                with write_table(
                    files,
                    number,
                    join(directory, table_name(number)),
                    options,
                    # Beside linked tables, the receiver may keep these as they are, so they must be quick to read.
                    compression=options.upper_compression if linked else options.compression,
                    created_ms=created_ms,
                    external=True,
                    families=encode_families(exported_families),
                    sink=sink,
                ) as (builder, written):
                    more = builder.fill(source, version_filter, options.table_bytes, last)
                if written.properties:  # an empty table has left no file
                    made.append(written)
        files.sync_dir(directory)
    except Exception:
        with contextlib.suppress(OSError):
            for path in (*placed, *(written.path for written in made)):
                files.remove(path)
        raise
    linked_files = [ExportedFile.of(name, table.meta, linked=True) for name, table in linked.items()]
    written_files = [ExportedFile.of(table_name(written.number), written.meta(level=0)) for written in made]
    return linked_files + written_files


def write_external(
    files: Files, path: str, entries: Sequence[tuple[int, bytes, bytes | None]], *, families: Mapping[str, int]
) -> ExportedFile | None:
    """Write and sync one external table from sorted (family id, user key, value or None for a delete) entries.

    The caller syncs the directory. Return None if there are no entries."""
    options = LsmOptions()
    with write_table(
        files,
        number=0,  # the directory that ingests the table gives it a number
        path=path,
        options=options,
        compression=options.compression,
        created_ms=0,
        external=True,
        families=encode_families(families),
    ) as (builder, written):
        for family, key, value in entries:
            builder.add(bytes([family]) + key, value)
    return ExportedFile.of(path.rsplit("/", 1)[-1], written.meta(level=0)) if written.properties else None


def check_table(files: Files, path: str) -> CheckedTable:
    """Open an external table and verify every byte. Any thread may call this."""
    if not files.exists(path):
        raise UsageError(f"{path}: there is no such file to ingest", hint="check the path")
    data = _content(files, path)
    table = Table(data, path, BlockCache(0))
    table.verify()
    properties = table.properties
    if not properties["external"] or properties["min_sequence"] or properties["max_sequence"]:
        raise UsageError(f"{path}: not an external table", hint="make it with export_sst")
    if properties["value_files"]:
        raise UsageError(f"{path}: its values are stored in separate value files", hint="make it with export_sst")
    # The check has touched every page of the mapping, and unmapping so many pages takes time. Return a fresh mapping,
    # so that this thread spends that time, and not the thread that ingests the table.
    untouched = Table(_content(files, path), path, BlockCache(0))
    return CheckedTable(untouched, size=memoryview(data).nbytes, crc32c=crc32c(data))


def open_linked(files: Files, path: str, checksum: int, *, renumber: bool = False) -> CheckedTable:
    """Open a table that an export has linked. The caller has verified that the file has its writer's `checksum`.

    With `renumber`, this reads the table, and raises PreconditionFailed if it has several versions of a key."""
    data = _content(files, path)
    table = Table(data, path, BlockCache(0))
    properties = table.properties
    sequence_max = 0 if properties["external"] else LINKED_SEQUENCE_MAX
    if properties["value_files"] or properties["range_deletes"] or properties["max_sequence"] > sequence_max:
        raise Corruption("a table that no export would link", path=path)
    if renumber and not properties["external"]:
        try:  # With one sequence for all entries, two versions of a key are out of order.
            Table(_content(files, path), path, BlockCache(0), global_sequence=1).verify()
        except Corruption as error:
            raise PreconditionFailed(f"a linked table cannot get a single sequence: {error}") from error
    return CheckedTable(table, size=memoryview(data).nbytes, crc32c=checksum, linked=True, renumbered=renumber)


def check_group(files: Files, group: Sequence[str | CheckedTable]) -> list[CheckedTable]:
    """Check the tables that are given as paths, and refuse tables that overlap each other."""
    tables = [check_table(files, item) if isinstance(item, str) else item for item in group]
    tables.sort(key=lambda checked: checked.table.properties["smallest"])
    for before, after in itertools.pairwise(checked.table for checked in tables):
        if before.properties["largest"] >= after.properties["smallest"]:
            raise UsageError(f"{before.path} and {after.path} overlap", hint="put them into different groups")
    return tables


def _content(files: Files, path: str) -> Buffer:
    """Map a file that the user has named, and turn failures into typed errors."""
    try:
        return files.map_file(path)
    except IsADirectoryError:
        raise UsageError(f"{path} is a directory, not a table", hint="name the files in it") from None
    except PermissionError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}", hint="check its permissions") from error
    except OSError as error:
        raise Unavailable(f"{path} cannot be read: {error.strerror or error}", hint="check the disk") from error


def place(files: Files, source: str, target: str, *, link: bool = True, synced: bool = False) -> None:
    """Hard-link `source` to `target`, or copy it if that is not possible.

    This syncs the content, unless `source` is known to be `synced`. The caller syncs the directory.
    An existing `target` raises FileExistsError. An error leaves no new file."""
    try:
        if link:
            files.link(source, target)
    except OSError as error:
        # These mean another file system, no permission to link, too many links, or no support for links.
        if error.errno not in (errno.EXDEV, errno.EPERM, errno.EMLINK, errno.EOPNOTSUPP):
            raise
        link = False
    if not link:
        _copy(files, source, target)
    elif not synced:
        with _removed_after_error(files, target):
            files.sync_file(target)


def _copy(files: Files, source: str, target: str) -> None:
    """Copy and sync a file under a temporary name, so that `target` is never seen incomplete."""
    if file_mode(files, target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target)
    data = memoryview(files.map_file(source))
    partial = partial_path(target)
    with _removed_after_error(files, partial):
        with contextlib.closing(files.create(partial)) as file:
            for start in range(0, len(data), COPY_BYTES):
                write_all(file, data[start : start + COPY_BYTES])
            file.sync()
        files.rename(partial, target)


@contextlib.contextmanager
def _removed_after_error(files: Files, path: str) -> Iterator[None]:
    try:
        yield
    except Exception:
        with contextlib.suppress(OSError):  # the first error is the one to report
            files.remove(path)
        raise


def ingested_meta(checked: CheckedTable, number: int, sequence: int) -> FileMeta:
    """Return the manifest's entry for an ingested table. Only a linked one may keep its own sequences."""
    properties = checked.table.properties
    has_one_sequence = properties["external"] or checked.renumbered
    return FileMeta(
        number=number,
        level=0,
        size=checked.size,
        crc32c=checked.crc32c,
        entries=properties["entries"],
        smallest=properties["smallest"],
        largest=properties["largest"],
        min_sequence=sequence if has_one_sequence else properties["min_sequence"],
        max_sequence=sequence if has_one_sequence else properties["max_sequence"],
        global_sequence=sequence if has_one_sequence else None,
    )
