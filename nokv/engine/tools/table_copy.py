"""Copies whole tables into an empty directory, which is several times faster than writing their rows again.

Only a table that holds nothing but live rows is taken. The target therefore never has a row that the source does not
show, not even after an interrupt, and no deleted or overwritten value reaches it. The caller copies the other rows.
The files are real copies, so damage to one directory does not affect the other.
"""

from collections.abc import Callable

from nokv._ext.base.crc32c import crc32c
from nokv._ext.read.version import Version
from nokv._ext.sst.table import Table
from nokv.api.hidden import RECORDS_FAMILY
from nokv.engine.db import DB
from nokv.engine.directory.lock_owner import is_shared
from nokv.engine.server_api import has_entries, has_key_versions, prepare_ingest, replace_ranges
from nokv.engine.sst.external import LINKED_SEQUENCE_MAX, open_linked, place, touches
from nokv.engine.sst.table import LOWEST_TRAILER, join, table_name
from nokv.env.ownership import partial_path
from nokv.errors import PreconditionFailed

_NOT_ONLY_LIVE_ROWS = ("deletes", "range_deletes", "expiring", "value_files")  # properties of a table


def copy_tables(source: DB, target: DB, progress: Callable[[int, int], None]) -> int:
    """Copy the suitable tables of the read-only `source` durably, and return their number.

    Nothing is copied unless `target` is empty and not shared, and its families have the ids of those of
    `source`. `progress(done_bytes, total_bytes)` is called after each table."""
    families = source.families()
    if source.mode != "standalone" or families != target.families() or any(map(has_key_versions, (source, target))):
        return 0
    if is_shared(target.path) or has_entries(target, [(name, None, None) for name in families]):
        return 0
    if any(RECORDS_FAMILY in db._stored_families() for db in (source, target)):
        return 0  # A table may have entries of the source's indexes, and would bypass those of the target.

    ids = set(families.values())
    tables = [
        table
        for level in source._view.version.levels
        for table in level
        if {table.meta.smallest[0], table.meta.largest[0]} <= ids and _has_only_live_rows(source, table)
    ]
    total_bytes = sum(table.meta.size for table in tables)
    copied = done_bytes = 0
    for table in tables:
        copied += _copy_table(table, target)
        done_bytes += table.meta.size
        progress(done_bytes, total_bytes)
    return copied


def _has_only_live_rows(db: DB, table: Table) -> bool:
    """Return True if the table has only lasting values, and nothing else in the database is within its range."""
    if any(table.properties[name] for name in _NOT_ONLY_LIVE_ROWS) or table.meta.max_sequence > LINKED_SEQUENCE_MAX:
        return False
    view = db._view
    first, end = table.meta.smallest, table.meta.largest + b"\0"
    others = [[other for other in level if other is not table] for level in view.version.levels]
    if touches(Version(others, view.version.values), first, end):
        return False
    for memtable in (view.mem, *view.immutables):
        cursor = memtable.owned_cursor()
        cursor.seek(first + LOWEST_TRAILER)
        if (cursor.valid and cursor.entry[0] < end) or any(deletes.cut(first, end) for deletes in memtable.ranges()):
            return False
    return True


def _copy_table(table: Table, target: DB) -> bool:
    """Add a copy of the table to `target`. Return False if its rows have to be read instead."""
    files = target._versions.files
    path = partial_path(join(target.path, table_name(table.meta.number)))  # The next open removes it after a crash.
    try:
        place(files, table.path, path, link=False)
    except FileNotFoundError:  # The source's writer has compacted it away. The reader still has it mapped.
        return False
    try:
        if crc32c(files.map_file(path)) != table.meta.crc32c:  # Reading the rows reports the damage.
            return False
        try:
            checked = open_linked(files, path, table.meta.crc32c, renumber=True)
        except PreconditionFailed:  # It has overwritten values, which a snapshot has kept.
            return False
        prepare_ingest(target, 1)
        replace_ranges(target, (), [[checked]])
        return True
    finally:
        files.remove(path)
