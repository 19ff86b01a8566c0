"""Examines a closed directory for readable data and for damage (docs/reference/backup.md). Nothing is changed.

The manifest says which tables are live, and how old each one is. If it is intact, the examination only verifies what it
names. If it is lost, or has lost its last edits, the tables themselves must tell their age, through the sequence
numbers in their properties, as in LevelDB's repair. Two kinds of tables cannot: an ingested table, whose sequence only
the manifest had, is set aside, and the output of a compaction to the bottom level is dated by `_place_settled`.
Such a table is *settled*: the compaction has set the sequences of all its entries to 0.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from nokv._ext.base.batch import decode_batch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile, check_references
from nokv._ext.wal.segment import DATA_START, TYPE_BATCH, SegmentReader
from nokv.engine.compaction.values import value_name, value_number
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.manifest.log import CURRENT, manifest_number, read_current, read_manifest
from nokv.engine.sst.table import open_table, table_name, table_number
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal.recovery import (
    RecoveredLog,
    SegmentInfo,
    check_age,
    missing_log,
    read_info,
    read_link,
    recover,
    segment_number,
)
from nokv.env.ports import Files
from nokv.errors import Corruption

RECORDS_PER_READ = 1024  # this bounds the memory for reading a segment
UNKNOWN = -1  # the predecessor of a segment whose header is damaged


@dataclass(slots=True)
class Findings:
    """The result of examining a directory. `problems` has one line for each damage."""

    problems: list[str] = field(default_factory=list)

    # The manifest
    current_ok: bool = True  # CURRENT is intact, and names a file that exists
    manifest: str | None = None  # the name of the one that was read, or None if none can be
    named: dict[int, FileMeta] = field(default_factory=dict)  # tables that the manifest names
    dropped: set[int] = field(default_factory=set)  # tables that the manifest has removed
    families: dict[str, int] = field(default_factory=dict)
    manifest_sequence: int = 0  # the manifest's last sequence
    log_number: int = 0  # the oldest segment that the manifest needs
    has_lost_edits: bool = False  # the end of the manifest is lost, so tables that it does not name are used
    ages_overlap: bool = False  # one of those tables has entries that are not newer than `manifest_sequence`

    # The tables and value files
    healthy: list[tuple[FileMeta, Table]] = field(default_factory=list)
    external: list[str] = field(default_factory=list)  # intact ingested tables of unknown sequence
    damaged: list[str] = field(default_factory=list)
    salvageable: list[FileMeta] = field(default_factory=list)  # the damaged tables whose keys and age are known
    last_sequence: int = 0  # the newest sequence in the manifest or in a table
    values: dict[int, ValueFile] = field(default_factory=dict)
    broken_values: set[int] = field(default_factory=set)  # numbers of value files that are damaged or missing

    # The log
    log_ok: bool = True  # all of its segments can be read
    log_gap: bool = False  # a segment that the manifest needs is missing before the oldest one
    first_segment: int = 0  # the number of its oldest segment
    first_logged_sequence: int = 0  # the sequence of its first write, or 0
    last_logged_sequence: int = 0  # the sequence of its last write, or 0


def find_damage(files: Files, path: str, progress: Callable[[int, int], None] | None = None) -> Findings:
    """Read every byte of the directory."""
    found = Findings()
    versions = _read_manifest(files, path, found)
    if versions is None:
        _inspect_all_files(files, path, found)
    else:
        _inspect_named(files, path, versions, found, progress or (lambda _done, _total: None))
    _inspect_log(files, path, found)
    if versions is not None:
        _inspect_unnamed(files, path, found)
    _inspect_references(found)
    return found


def _read_manifest(files: Files, path: str, found: Findings) -> VersionSet | None:
    """Put the contents of the best manifest into `found`, and return them. Return None if no manifest can be read."""
    names = files.listdir(path)
    try:
        current = read_current(files, f"{path}/{CURRENT}")
        if current not in names:
            raise Corruption(f"CURRENT names {current}, which is missing", path=f"{path}/{CURRENT}")
        candidates = [current]
    except (Corruption, FileNotFoundError) as error:
        found.current_ok = False
        found.problems.append(str(error) if isinstance(error, Corruption) else f"{path}/{CURRENT} is missing")
        # The newest readable manifest is sufficient, because the first edit of each one is a full state.
        candidates = sorted(
            (name for name in names if manifest_number(name) is not None), key=_number_or_zero, reverse=True
        )

    for name in candidates:
        versions = VersionSet(path, files, read_only=True)
        file = f"{path}/{name}"
        metas: dict[int, FileMeta] = {}
        try:
            edits, _torn = read_manifest(files.read_file(file), file, _number_or_zero(name))
            for edit in edits:
                versions.fold(edit, metas, file)
        except Corruption as error:
            found.problems.append(str(error))
            continue
        found.manifest = name
        found.families = dict(versions.families)
        found.log_number = versions.log_number
        found.last_sequence = found.manifest_sequence = versions.last_sequence
        found.named = metas
        found.dropped = {number for edit in edits for number in edit.removed} - metas.keys()
        return versions
    return None


def _inspect_named(
    files: Files, path: str, versions: VersionSet, found: Findings, progress: Callable[[int, int], None]
) -> None:
    """Verify the tables and value files that the manifest names."""
    tables, values = found.named.values(), versions.values.metas.values()
    total = sum(meta.size for meta in tables) + sum(value.size for value in values)
    done = 0
    for meta in tables:
        _inspect_table(files, f"{path}/{table_name(meta.number)}", meta, found)
        done += meta.size
        progress(done, total)
    for value in values:
        _inspect_values(files, f"{path}/{value_name(value.number)}", value.number, value.size, found)
        done += value.size
        progress(done, total)


def _inspect_all_files(files: Files, path: str, found: Findings) -> None:
    """Verify every table and value file of a directory that has no readable manifest."""
    found.families = {"plain": 0}
    for name in files.listdir(path):
        if table_number(name) is not None:
            _inspect_table(files, f"{path}/{name}", meta=None, found=found)
        elif (number := value_number(name)) is not None:
            _inspect_values(files, f"{path}/{name}", number, size=None, found=found)
    _place_settled(files, found)


def _inspect_unnamed(files: Files, path: str, found: Findings) -> None:
    """Find the tables that the manifest does not name because it has lost its last edits.

    Normally such tables are left over from an interrupted flush or compaction. Lost edits show in two ways: the log
    does not reach back to the manifest, or tables that the manifest names are gone, because compactions remove their
    inputs. If neither is the case, the manifest and the log hold everything.

    If all of the manifest's tables are sound, no data of its age is missing. Otherwise that data may be in a table with
    a greater number, which a compaction made from the lost ones."""
    names = files.listdir(path)
    missing = any(table_name(number) not in names for number in found.named)
    if not missing and not found.log_gap and found.log_ok:
        return

    # 1. Choose the unnamed tables that may have data which no named one has.
    unnamed = Findings()
    for name in names:
        number = table_number(name)
        if number is not None and number not in found.named and number not in found.dropped:
            _inspect_table(files, f"{path}/{name}", meta=None, found=unnamed)
    found.external = unnamed.external
    first_lost = min(found.named.keys() - {meta.number for meta, _ in found.healthy}, default=None)
    adopted = [
        (meta, table)
        for meta, table in unnamed.healthy
        if meta.max_sequence > found.manifest_sequence or (first_lost is not None and meta.number > first_lost)
    ]
    if not adopted:
        return

    # 2. Add them, and the value files that they may refer to.
    found.has_lost_edits = True
    found.problems.append(
        f"{path}/{found.manifest}: its last edits are lost: it does not name "
        + ", ".join(table_name(meta.number) for meta, _ in adopted)
    )
    found.problems += unnamed.problems
    found.damaged += unnamed.damaged
    found.ages_overlap = any(table.properties["min_sequence"] <= found.manifest_sequence for _, table in adopted)
    found.healthy += adopted
    if found.ages_overlap:
        _place_settled(files, found)
    found.last_sequence = max(found.last_sequence, *(meta.max_sequence for meta, _ in adopted))
    for name in names:
        number = value_number(name)
        if number is not None and number not in found.values and number not in found.broken_values:
            _inspect_values(files, f"{path}/{name}", number, size=None, found=found)


def _number_or_zero(name: str) -> int:
    """Return the number in the name of a manifest, or 0 for another name."""
    return manifest_number(name) or 0


def _inspect_table(files: Files, path: str, meta: FileMeta | None, found: Findings) -> None:
    """Verify a table, and add it to the findings. `meta` is None if no manifest names it."""
    name = path.rpartition("/")[2]
    table = None
    try:
        table = open_table(files, path, BlockCache(0), meta)
        table.verify()
        if meta is not None and crc32c(files.map_file(path)) != meta.crc32c:
            raise Corruption("the file's checksum differs from the manifest's", path=path, offset=0)
    except (Corruption, OSError) as error:
        found.problems.append(str(error))
        found.damaged.append(name)
        if meta is None and table is not None and not table.properties["external"]:
            meta = _describe(files, table, found)
        if meta is not None:
            found.salvageable.append(meta)
        return
    if meta is None and table.properties["external"]:
        found.external.append(name)
    else:
        found.healthy.append((meta or _describe(files, table, found), table))


def _describe(files: Files, table: Table, found: Findings) -> FileMeta:
    """Return what a manifest would say about a table that none names.

    This trusts the sequences in the table. They are wrong in a table that a region snapshot has renumbered, but only a
    cluster's store has such tables, and `repair` refuses its directory."""
    properties = table.properties
    found.last_sequence = max(found.last_sequence, properties["max_sequence"])
    return FileMeta(
        number=table_number(table.path.rpartition("/")[2]) or 0,
        level=1,
        size=files.size(table.path),
        crc32c=crc32c(files.map_file(table.path)),
        entries=properties["entries"],
        smallest=properties["smallest"],
        largest=properties["largest"],
        min_sequence=properties["min_sequence"],
        max_sequence=properties["max_sequence"],
    )


def _place_settled(files: Files, found: Findings) -> None:
    """Assign a sequence to the output of the last compaction to the bottom level.

    Such a compaction sets all sequences to 0, so only the level tells the age of its tables. Here no level is known,
    and any other sequence counts as newer. That is wrong for the inputs of the very last compaction, which may still
    exist and would hide its output. The output therefore gets the sequence of the newest input."""
    settled = [meta for meta, table in found.healthy if _is_settled(meta, table)]
    if not settled:
        return
    latest = max(settled, key=lambda meta: meta.number)
    if any(meta.number > latest.number and meta.min_sequence <= latest.max_sequence for meta, _ in found.healthy):
        return  # that table is not from a flush, so another compaction came later
    for index, (meta, table) in enumerate(found.healthy):
        if meta in settled and meta.max_sequence == latest.max_sequence:
            meta = meta._replace(min_sequence=meta.max_sequence, global_sequence=meta.max_sequence)
            found.healthy[index] = meta, open_table(files, table.path, BlockCache(0), meta)


def _is_settled(meta: FileMeta, table: Table) -> bool:
    """Return True if a compaction has set all sequences of the table to 0."""
    if meta.min_sequence or not meta.max_sequence or meta.global_sequence is not None:
        return False
    cursor = table.cursor()
    cursor.seek_first()
    while cursor.valid:
        _, sequence, _, _ = cursor.entry
        if sequence:
            return False
        cursor.next()
    return True


def _inspect_values(files: Files, path: str, number: int, size: int | None, found: Findings) -> None:
    """Check a value file. A damaged one stays in the findings, because some of its values may be readable."""
    try:
        file = found.values[number] = ValueFile(files.map_file(path), path, number)
        if size is not None and file.size != size:
            raise Corruption("the value file has another size", path=path, expected=size, found=file.size)
        file.verify()
    except FileNotFoundError:
        found.broken_values.add(number)
        found.problems.append(f"{path}: a value file that the manifest names is missing")
    except (Corruption, OSError) as error:
        found.broken_values.add(number)
        found.problems.append(str(error))


def _inspect_references(found: Findings) -> None:
    """Check that each reference of a table leads to a value. A value file for which one does not is broken."""
    for _, table in found.healthy:
        numbers = table.properties["value_files"].keys()
        if not numbers or numbers & found.broken_values:  # a repair rewrites such a table anyway
            continue
        try:
            check_references(table.cursor(), found.values)
        except Corruption as error:
            found.problems.append(str(error))
            for number in numbers:
                if number not in found.values or found.values[number].path == error.path:
                    found.broken_values.add(number)


def _inspect_log(files: Files, path: str, found: Findings) -> None:
    """Check that the log can be replayed, and that it reaches back to the manifest."""
    directory = f"{path}/{WAL_DIRECTORY}"
    try:
        log = recover(files, directory) if files.exists(directory) else RecoveredLog()
        segments = log.segments
        if not segments:
            raise missing_log(files, directory)
        if found.manifest is not None:
            check_age(directory, log.highest_number, found.log_number)
        for payload in read_batches(files, segments):
            first, operations = decode_batch(payload)
            found.first_logged_sequence = found.first_logged_sequence or first
            found.last_logged_sequence = first + len(operations) - 1
    except Corruption as error:
        found.log_ok = False
        found.problems.append(str(error))
        return
    found.first_segment = segments[0].number
    needed = found.log_number or segments[0].previous  # a log number of 0 needs all segments
    if found.manifest is not None and 0 < needed < found.first_segment:
        found.log_gap = True
        found.problems.append(f"{directory}: segment {needed} is missing, the log begins at {found.first_segment}")


def read_batches(files: Files, segments: list[SegmentInfo]) -> Iterator[bytes]:
    """Yield the write batches of these segments in order."""
    for info in segments:
        reader = SegmentReader(files.map_file(info.path), info.number, DATA_START)
        while True:
            records = reader.records({TYPE_BATCH}, info.end, RECORDS_PER_READ)
            yield from (payload for _, _, payload in records)
            if len(records) < RECORDS_PER_READ:
                break


def readable_segments(files: Files, directory: str) -> list[SegmentInfo]:
    """Return the log's segments up to the first damage, each with the end of its readable part."""
    # 1. Read the header of each segment.
    infos: dict[int, SegmentInfo] = {}
    for name in files.listdir(directory) if files.exists(directory) else []:
        number = segment_number(name)
        if number is None:
            continue
        path = f"{directory}/{name}"
        data = files.map_file(path)
        size = memoryview(data).nbytes
        try:
            info = read_info(number, path, data)
        except Corruption:
            info = SegmentInfo(number, path, size, UNKNOWN)  # its records carry checksums of their own
        if info is not None and size > DATA_START:
            infos[number] = info

    # 2. Follow the predecessors back from the newest segment. Any other segment is not part of the log.
    chain: list[SegmentInfo] = []
    number = max(infos, default=0)
    while number in infos:
        chain.append(infos[number])
        number = _number_before(infos, infos[number])
    chain.reverse()

    # 3. Go forwards while each segment is intact up to the end that its successor has recorded. Writes behind a hole
    # are left out, so that the result is a state that the database once had.
    readable: list[SegmentInfo] = []
    for info in chain:
        data = files.map_file(info.path)
        if readable:
            try:
                stop = read_link(info, data, readable[-1].number)
            except Corruption:
                break
            if stop is None or stop != _readable_end(files, readable[-1], stop):
                break  # the previous segment does not reach the end that this one has recorded for it
            readable[-1].end = stop  # records behind that end are not part of the log
        info.end = _readable_end(files, info, info.capacity)
        readable.append(info)
    return readable


def _number_before(infos: dict[int, SegmentInfo], info: SegmentInfo) -> int:
    """Return the number of the segment's predecessor, or 0 if it is unknown."""
    if info.previous == UNKNOWN:
        return max((number for number in infos if number < info.number), default=0)
    return info.previous if info.previous < info.number else 0


def _readable_end(files: Files, info: SegmentInfo, stop: int) -> int:
    """Return the end of the segment's valid records, or the start of the first one at or after `stop`."""
    reader = SegmentReader(files.map_file(info.path), info.number, DATA_START)
    reader.skip_valid(stop)
    return reader.offset
