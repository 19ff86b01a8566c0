"""The steps of a point read as single calls, so that `nokv.engine.tools.explain` can time each. Ordinary reads do not
use this module.

`prefix` is family || user key. The caller holds the GIL throughout.
"""

from libc.stdint cimport uint8_t, uint32_t

from nokv._ext.sst.block cimport TableData
from nokv._ext.base.cursor cimport CURSOR_OK, TRAILER_SIZE, Cursor, Slice, kind_of, load_value, read_trailer
from nokv._ext.base.filter cimport filter_hash, filter_may_hold
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.sst.table cimport Table
from nokv._ext.sst.tablecursor cimport find_block, table_cursor
from nokv._ext.sst.tableparts cimport PART_FILTER, PART_INDEX, need

cdef bytes NEWEST = bytes(<int>TRAILER_SIZE)        # this trailer sorts before every other one


def may_hold(Table table not None, bytes prefix not None):
    """Return False if the table's filter excludes the key."""
    cdef TableData* t = &table.t
    cdef int status
    with nogil:
        status = need(t, PART_FILTER)
    table.raise_status(status)
    return filter_may_hold(t.filter, t.filter_lines, filter_hash(<const uint8_t*><const char*>prefix, len(prefix)))


def block_of(Table table not None, bytes prefix not None):
    """Return (block number, number of blocks, bytes that a get reads, whether they are in the block cache), or None.

    For formats 3 and 4 the bytes are the average size of a group. None means that the key is above the table's last block."""
    cdef TableData* t = &table.t
    cdef int status
    with nogil:
        status = need(t, PART_INDEX)
    table.raise_status(status)
    if t.blocks == 0:
        return None
    cdef uint32_t number = find_block(t, <const uint8_t*><const char*>prefix, len(prefix), <const uint8_t*><const char*>NEWEST)
    if number >= t.blocks:
        return None
    if t.has_records:
        return number, t.blocks, t.group_bytes, False
    return number, t.blocks, t.index[number].stored_size, t.homes[number].block != NULL


def first_in_table(Table table not None, bytes prefix not None):
    """Return (prefix, kind, value) of the first entry at or after `prefix`, or None."""
    cdef bytes target = prefix + NEWEST
    return first_entry(table_cursor(&table.t, True), target, table)


def first_in_memtable(MemTable mem not None, bytes prefix not None):
    """Return (prefix, kind, value) of the memtable's first entry at or after `prefix`, or None."""
    cdef bytes target = prefix + NEWEST
    mem.settle()
    return first_entry(mem.cursor(), target, None)


cdef object first_entry(Cursor* c, bytes target, Table table):
    """Seek to `target`, return that entry, and destroy the cursor."""
    cdef Slice key
    cdef size_t size
    if c == NULL:
        raise MemoryError
    try:
        key.data = <const uint8_t*><const char*>target
        key.size = len(target)
        c.ops.seek(c, key)
        if c.valid:
            load_value(c)
        if c.status != CURSOR_OK and table is not None:
            table.raise_status(c.status)
        if not c.valid:
            return None
        size = c.key.size - TRAILER_SIZE
        value = (<const char*>c.value.data)[:c.value.size] if c.value.size else b""
        return (<const char*>c.key.data)[:size], kind_of(read_trailer(c.key.data + size)), value
    finally:
        c.ops.destroy(c)
