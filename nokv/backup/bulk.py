"""Writes a new database from sorted rows. It needs no log, memtable or compaction, and writes each table once."""

import struct
import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import count

from nokv._ext.sst.tablebuilder import TableBuilder
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.engine.directory.checkpoint import FIRST_LOG_NUMBER, new_log, write_manifest
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.table import table_name
from nokv.engine.sst.writing import WrittenTable, write_table
from nokv.engine.tree.versions import FIRST_FREE_FAMILY, RESERVED_FAMILIES
from nokv.env.ports import Files

FamilyRow = tuple[int, bytes, bytes, int | None]
"""(family id, key, value, expires_at_ms)"""

TABLE_BYTES = 32 << 20
SEQUENCE = 1  # all entries share it, because each key occurs once
PUT, EXPIRING_PUT = 1, 2  # the kinds of a table's entries
_EXPIRY = struct.Struct("<Q")


def write_database(files: Files, directory: str, families: Mapping[str, int], rows: Iterable[FamilyRow]) -> int:
    """Fill the empty `directory` with `rows`, which are sorted by family and key, and return its sequence.

    The directory becomes a database only at the end, and is durable then.
    """
    new_log(files, f"{directory}/{WAL_DIRECTORY}")
    tables = list(_write_tables(files, directory, rows))
    level = level_for(sum(table.properties["size"] for table in tables))
    metas = [table.meta(level) for table in tables]
    manifest_number = len(tables) + 1  # the tables have the numbers from 1
    sequence = new_history_sequence(SEQUENCE)
    write_manifest(files, directory, manifest_number, metas, dict(families), sequence, FIRST_LOG_NUMBER)
    return sequence


def directory_ids(cluster_ids: Mapping[str, int]) -> dict[str, int]:
    """Return the ids that a cluster's families get in a directory, in ascending order.

    Older families get lower ids, so that a new family does not change the tables of the others from one backup to the
    next.
    """
    free = count(FIRST_FREE_FAMILY)
    ids = {name: RESERVED_FAMILIES.get(name) or next(free) for name in sorted(cluster_ids, key=cluster_ids.__getitem__)}
    ids = {PLAIN_NAME: 0, **ids}
    return {name: ids[name] for name in sorted(ids, key=ids.__getitem__)}


def new_history_sequence(source_sequence: int) -> int:
    """Return the sequence at which a restored directory begins. Its source has not reached it, even after the backup.

    The position of a watcher of the source is therefore never taken for one of the new directory. The clock in
    microseconds is ahead of any count of writes.
    """
    return max(source_sequence + 1, time.time_ns() // 1000)


def _write_tables(files: Files, directory: str, rows: Iterable[FamilyRow]) -> Iterator[WrittenTable]:
    """Write the rows into tables of about TABLE_BYTES, numbered from 1, and yield each when it is finished."""
    options = LsmOptions()
    unread = iter(rows)
    row = next(unread, None)
    number = 0
    while row is not None:
        number += 1
        path = f"{directory}/{table_name(number)}"
        with write_table(files, number, path, options, compression=options.compression, created_ms=0) as table:
            builder, written = table
            row = _fill(builder, row, unread)
        yield written


def _fill(builder: TableBuilder, row: FamilyRow | None, unread: Iterator[FamilyRow]) -> FamilyRow | None:
    """Add rows to the table until it ends, and return the first row of the next table."""
    size = 0
    while row is not None and size < TABLE_BYTES:
        family, key, value, expires_at_ms = row
        stored_key = bytes((family,)) + key
        if expires_at_ms is None:
            builder.add(stored_key, value, SEQUENCE, PUT)
        else:
            builder.add(stored_key, _EXPIRY.pack(expires_at_ms) + value, SEQUENCE, EXPIRING_PUT)
        size += len(stored_key) + len(value)
        row = next(unread, None)
    return row


def level_for(size: int) -> int:
    """Return the first level that can hold `size` bytes, so that no compaction has to move them."""
    options = LsmOptions()
    level, room = 1, options.level_base_bytes
    while size > room and level < options.levels_max - 1:
        level, room = level + 1, room * options.level_growth
    return level
