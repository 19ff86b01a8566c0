"""Describes the files of a directory as dicts of numbers, text and bytes. Nothing is changed.

There are functions for each kind of file: the write-ahead log, the manifest, tables and value files. They work on a
stopped or a running database, and raise Corruption with the position of damaged bytes. `directory/contents.py` decides
whether a directory is a database.
"""

import shlex
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile, decode_reference
from nokv._ext.wal.segment import DATA_START, TYPE_BATCH, SegmentReader
from nokv.engine.directory.contents import require_directory
from nokv.engine.manifest.log import CURRENT, manifest_number, read_current, read_manifest
from nokv.engine.tools.reports import (
    EntryRow,
    ManifestReport,
    RecordCounts,
    RecordDetails,
    RecordRow,
    TableReport,
    TypeCount,
    ValueRow,
)
from nokv.engine.wal.recovery import RecoveredLog, recover, segment_number
from nokv.errors import Corruption, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.engine.manifest.edit import FileMeta, ValueFileMeta
    from nokv.env.ports import Buffer, Files

OWN_TYPES_END = 16  # record types from here on belong to other users of the log, such as Raft
RECORD_NAMES = {1: "batch", 2: "segment-header", 3: "synced", 4: "link", 5: "filler", 6: "witness"}
KIND_NAMES = {0: "delete", 1: "put", 2: "expiring-put", 3: "range-delete", 4: "reference", 5: "expiring-reference"}
EXPIRING_KINDS = ("expiring-put", "expiring-reference")
REFERENCE_KINDS = ("reference", "expiring-reference")
EXPIRY_BYTES = 8  # an expiring value or reference begins with its expiry time
BATCH_HEADER = struct.Struct("<QI")  # the first sequence and the number of operations
CHUNK = 256  # the number of records that are read at a time

Describe = Callable[[int, bytes], RecordDetails]
"""Takes a record's type and payload, and returns its `name` and other descriptive fields."""


# -- the write-ahead log ----------------------------------------------------------------------------------------------
def log_records(
    files: Files, directory: str, *, describe: Describe = lambda _type, _payload: {}, payload: bool = False
) -> tuple[Iterator[RecordRow], Corruption | None]:
    """Return an iterator over all records of the log, oldest first, and the log's damage or None.

    A record has a segment, offset, type, name, size and descriptive fields. A live log is read up to its current end.
    For a damaged log, the readable part of every segment is listed. Each unreadable stretch appears as a record with
    the type None and a reason. Its size is the distance to the next readable record, or None if the segment has none.

    `describe` is called for the records of other users of the log. `payload` adds each record's bytes."""
    log = f"{directory}/wal"
    if not files.exists(log):
        raise NotFound(f"{directory} has no wal directory", hint="check the path")

    def record(segment: int, offset: int, kind: int, data: bytes) -> RecordRow:
        name = RECORD_NAMES.get(kind, "unknown")
        row: RecordRow = {"segment": segment, "offset": offset, "type": kind, "name": name, "size": len(data)}
        if kind == TYPE_BATCH and len(data) >= BATCH_HEADER.size:
            row["sequence"], row["operations"] = BATCH_HEADER.unpack_from(data)
        elif kind >= OWN_TYPES_END:
            row = {**row, **describe(kind, data)}
        return {**row, "payload": data} if payload else row

    try:
        return _recovered(files, recover(files, log), record), None
    except Corruption as damage:
        return _survey(files, log, record), damage


def _recovered(files: Files, log: RecoveredLog, record: Callable[..., RecordRow]) -> Iterator[RecordRow]:
    """Yield the records that recovery would replay, in order, without the segment headers."""
    for info in log.segments:
        reader = SegmentReader(files.map_file(info.path), info.number, DATA_START)
        while reader.offset < info.end:
            found = reader.records(None, info.end, CHUNK)  # None accepts every type
            for offset, kind, data in found:
                yield record(info.number, offset, kind, data)
            if len(found) < CHUNK:
                break


def _survey(files: Files, log: str, record: Callable[..., RecordRow]) -> Iterator[RecordRow]:
    """Yield the contents of a log that recovery refuses, segment by segment."""
    for name in sorted(files.listdir(log)):
        number = segment_number(name)
        if number is None:
            continue
        data = files.map_file(f"{log}/{name}")
        size = memoryview(data).nbytes
        reader = SegmentReader(data, number)
        while reader.offset < size:
            for offset, kind, payload in reader.records(None, size, CHUNK):
                if offset >= DATA_START:  # the segment's header is left out
                    yield record(number, offset, kind, payload)
            stopped_at, state = reader.offset, reader.state()
            if state == "record" or stopped_at >= size:  # only the chunk or the segment has ended
                continue

            # The reader has met damage, or unwritten space. The latter is listed only if a record follows it.
            is_damaged = state != "end"
            row: RecordRow = {"segment": number, "offset": stopped_at, "type": None}
            row |= {"name": "damaged" if is_damaged else "unwritten", "reason": state}
            if is_damaged:
                row["expected"], row["found"] = reader.checksums()
            has_more = reader.resync()  # moves to the next valid record, if there is one
            if has_more or is_damaged:
                yield {**row, "size": reader.offset - stopped_at if has_more else None}


def count_records(found: Iterable[RecordRow]) -> RecordCounts:
    """Count the records of `log_records` and their bytes, by type and Raft group."""
    counts: Counter[tuple[int, int, str]] = Counter()
    sizes: Counter[tuple[int, int, str]] = Counter()
    types: Counter[str] = Counter()
    unreadable = 0
    for record in found:
        if record["type"] is None:
            unreadable += 1
            continue
        key = (record["type"], record.get("group", 0), record["name"])
        counts[key] += 1
        sizes[key] += record["size"] or 0
    rows: list[TypeCount] = []
    for key, count in sorted(counts.items()):
        kind, group, name = key
        types[name] += count
        rows.append({"type": kind, "name": name, "group": group, "records": count, "bytes": sizes[key]})
    return {"types": dict(types), "records": counts.total(), "unreadable": unreadable, "rows": rows}


# -- the manifest -----------------------------------------------------------------------------------------------------
def manifest_values(files: Files, directory: str) -> ManifestReport:
    """Return the levels, tables, value files and families that the manifest names."""
    require_directory(files, directory)
    name = read_current(files, f"{directory}/{CURRENT}")
    path = f"{directory}/{name}"
    edits, torn_at = read_manifest(files.read_file(path), path, manifest_number(name) or 0)

    # Replay the edits in order.
    families: dict[str, int] = {}
    tables: dict[int, FileMeta] = {}
    values: dict[int, ValueFileMeta] = {}
    dead: dict[int, int] = {}  # the dead bytes of each value file
    numbers: dict[str, int] = {"log_number": 0, "last_sequence": 0, "next_file_number": 0}
    for edit in edits:
        families = {name: family for name, family in families.items() if family not in edit.families_dropped}
        families.update(edit.families)
        for number in edit.removed:
            tables.pop(number, None)
        tables.update({meta.number: meta for meta in edit.added})
        values.update({meta.number: meta for meta in edit.values_added})
        dead.update({meta.number: meta.dead_bytes for meta in edit.values_added})
        dead.update(edit.values_dead)
        for number in edit.values_removed:
            values.pop(number, None)
        for field in numbers:
            if (value := getattr(edit, field)) is not None:
                numbers[field] = value

    return {
        "path": path,
        "edits": len(edits),
        "torn_at": torn_at,
        "log_number": numbers["log_number"],
        "last_sequence": numbers["last_sequence"],
        "next_file_number": numbers["next_file_number"],
        "families": families,
        "tables": [
            {
                "level": meta.level,
                "number": meta.number,
                "size": meta.size,
                "entries": meta.entries,
                "max_sequence": meta.max_sequence,
                "smallest": meta.smallest,
                "largest": meta.largest,
            }
            for meta in sorted(tables.values(), key=lambda meta: (meta.level, meta.number))
        ],
        "value_files": [
            {
                "number": meta.number,
                "size": meta.size,
                "records": meta.records,
                "value_bytes": meta.value_bytes,
                "dead_bytes": dead[number],
            }
            for number, meta in sorted(values.items())
        ],
    }


# -- tables and value files -------------------------------------------------------------------------------------------
def _map(files: Files, path: str) -> Buffer:
    """Map a file. Raise NotFound if it is missing, and UsageError if it is a directory."""
    if not files.exists(path):
        raise NotFound(f"{path} does not exist", hint="check the path")
    try:
        files.listdir(path)
    except NotADirectoryError:
        return files.map_file(path)
    raise UsageError(f"{path} is a directory, not a file", hint=f"nokv manifest show {shlex.quote(path)}")


def table_properties(files: Files, path: str, *, check: bool = False) -> TableReport:
    """Return a table's properties. With `check`, read and verify every byte."""
    data = _map(files, path)
    table = Table(data, path, BlockCache(0))
    if check:
        table.verify()
    properties, size = table.properties, memoryview(data).nbytes
    report = {
        "path": path,
        "format_version": table.version,
        "size": size,
        "ratio": round(properties["raw_bytes"] / size, 3),
        **{key: value for key, value in properties.items() if key not in ("families", "value_files")},
        "dictionary": properties["dictionary"].hex(),
        "families": properties["families"].decode("utf-8", "replace").splitlines(),
        "value_files": {str(number): count for number, count in properties["value_files"].items()},
        "checked": check,
    }
    return cast(TableReport, report)


def table_entries(files: Files, path: str, *, check: bool = False) -> Iterator[EntryRow]:
    """Yield a table's entries in order: family, key, sequence, kind, value size, and the position of a separated
    value."""
    table = Table(_map(files, path), path, BlockCache(0))
    if check:
        table.verify()
    return _entries(table)


def _entries(table: Table) -> Iterator[EntryRow]:
    cursor = table.cursor()
    cursor.seek_first()
    while cursor.valid:
        key, sequence, kind, value = cursor.entry  # the key begins with the id of its family
        name = KIND_NAMES.get(kind, str(kind))
        row = EntryRow(family=key[0], key=key[1:], sequence=sequence, kind=name, size=len(value))
        if name in EXPIRING_KINDS:
            row["expires_at_ms"] = int.from_bytes(value[:EXPIRY_BYTES], "little")
            value = value[EXPIRY_BYTES:]
            row["size"] = len(value)
        if name in REFERENCE_KINDS:
            number, offset, size, crc = decode_reference(value)
            row |= {"value_file": number, "offset": offset, "size": size, "crc32c": crc}
        yield row
        cursor.next()


def value_records(files: Files, path: str, *, check: bool = False) -> Iterator[ValueRow]:
    """Yield the records of a value file: offset, family, key, sequence and size. With `check`, verify every value
    too."""
    return _values(ValueFile(_map(files, path), path), check)


def _values(opened: ValueFile, check: bool) -> Iterator[ValueRow]:
    for offset, prefix, sequence, size, crc in opened.records(check=check):
        family, key = prefix[0], prefix[1:]
        yield ValueRow(
            file=opened.number, offset=offset, family=family, key=key, sequence=sequence, size=size, crc32c=crc
        )
