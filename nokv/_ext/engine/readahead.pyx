"""Asks the disk for the blocks of several keys at once, without waiting for them.

A get whose block is not in memory waits for a page fault, for which the kernel reads far more than the block. After this
hint the blocks arrive side by side, and nothing else is read. Damage is left for the get to report.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t, uintptr_t
from posix.mman cimport MADV_WILLNEED, madvise

from nokv._ext.engine.block cimport BLOCK_TRAILER_SIZE, TableData
from nokv._ext.engine.cursor cimport CURSOR_OK, TRAILER_SIZE, Slice, compare_slices, put_trailer
from nokv._ext.engine.filter cimport filter_hash, filter_may_hold
from nokv._ext.engine.tablecursor cimport find_block
from nokv._ext.engine.tableparts cimport PART_FILTER, PART_INDEX, need
from nokv._ext.engine.version cimport Level, Version
from nokv._ext.engine.view cimport Store

import mmap

cdef uintptr_t PAGE_BYTES = mmap.PAGESIZE


def read_ahead(Store db not None, list keys not None):
    """For keys of the plain family. Returns the number of blocks that were asked for."""
    db.check_open()
    cdef Version version = db.view.version
    cdef bytes prefix
    cdef Slice key
    cdef uint64_t hash
    cdef Level* level
    cdef int depth, at, asked = 0
    for user_key in keys:
        prefix = b"\0" + <bytes?>user_key
        key.data, key.size = prefix, len(prefix)
        hash = filter_hash(key.data, key.size)
        for depth in range(version.level_count):
            level = &version.data[depth]
            at = first_reaching(level, key) if depth else 0
            for at in range(at, min(at + 1, level.count) if depth else level.count):
                asked += ask(level.tables[at], key, hash, db.sequence)
    return asked


cdef int first_reaching(const Level* level, Slice key) noexcept:
    cdef int low = 0, high = level.count
    while low < high:
        if compare_slices(level.tables[(low + high) // 2].largest, key) < 0:
            low = (low + high) // 2 + 1
        else:
            high = (low + high) // 2
    return low


cdef bint ask(TableData* t, Slice key, uint64_t hash, uint64_t sequence) noexcept:
    cdef uint8_t[TRAILER_SIZE] trailer
    if not t.mapped or need(t, PART_FILTER) != CURSOR_OK or not filter_may_hold(t.filter, t.filter_lines, hash):
        return False
    if need(t, PART_INDEX) != CURSOR_OK:
        return False
    put_trailer(trailer, sequence, 255)
    cdef uint32_t number = find_block(t, key.data, key.size, trailer)
    if number == t.blocks or t.homes[number].block != NULL:
        return False
    cdef uintptr_t start = <uintptr_t>(t.base + t.index[number].offset)
    cdef size_t size = start % PAGE_BYTES + t.index[number].stored_size + BLOCK_TRAILER_SIZE
    return madvise(<void*>(start - start % PAGE_BYTES), size, MADV_WILLNEED) == 0
