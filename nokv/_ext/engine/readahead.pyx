"""Asks the disk for the blocks of several keys at once, without waiting for them.

A get whose block is not in memory waits for a page fault, for which the kernel reads far more than the block. After this
hint the blocks arrive side by side, and nothing else is read. Damage is left for the get to report.

With so much data each step of a search misses the processor's caches, too. So the searches take their steps together.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t, uintptr_t
from posix.uio cimport iovec

from nokv._ext.engine.block cimport BLOCK_TRAILER_SIZE, TableData
from nokv._ext.engine.blockcache cimport nokv_ask_for
from nokv._ext.engine.cursor cimport CURSOR_OK, TRAILER_SIZE, Slice, put_trailer
from nokv._ext.engine.fetcher cimport Fetcher
from nokv._ext.engine.filter cimport filter_ask_for, filter_hash, filter_may_hold
from nokv._ext.engine.tablecursor cimport find_block, head_of
from nokv._ext.engine.tableparts cimport PART_FILTER, PART_INDEX, need
from nokv._ext.engine.version cimport Level, Version, find_table
from nokv._ext.engine.view cimport Store

import mmap

cdef enum:
    SEARCHES_MAX = 128

cdef uintptr_t PAGE_BYTES = mmap.PAGESIZE

cdef struct Search:                     # for one key in one table
    TableData* table
    Slice key
    uint64_t hash
    uint64_t head
    uint32_t low, high                  # its block lies between these


def read_ahead(Store db not None, list keys not None, Fetcher fetcher not None):
    """For keys of the plain family."""
    db.check_open()
    cdef Version version = db.view.version
    cdef list prefixes = [b"\0" + <bytes?>key for key in keys]
    cdef bytes prefix
    cdef Search[SEARCHES_MAX] searches
    cdef Search one
    cdef Level* level
    cdef int depth, at, count = 0
    for prefix in prefixes:
        one.key.data, one.key.size = prefix, len(prefix)
        one.hash = filter_hash(one.key.data, one.key.size)
        for depth in range(version.level_count):
            level = &version.data[depth]
            at = find_table(level.largest, level.count, one.key.data, one.key.size) if depth else 0
            for at in range(at, min(at + 1, level.count) if depth else level.count):
                one.table = level.tables[at]
                filter_ask_for(one.table.filter, one.table.filter_lines, one.hash)
                searches[count] = one
                count += 1
                if count == SEARCHES_MAX:
                    ask(searches, count, db.sequence, fetcher)
                    count = 0
    ask(searches, count, db.sequence, fetcher)


cdef void ask(Search* searches, int count, uint64_t sequence, Fetcher fetcher) noexcept:
    cdef iovec[SEARCHES_MAX] ranges
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef TableData* t
    cdef uint32_t number
    cdef uintptr_t start
    cdef int i, asked = 0
    count = sift(searches, count)
    approach(searches, count)
    put_trailer(trailer, sequence, 255)
    for i in range(count):
        t = searches[i].table
        number = find_block(t, searches[i].key.data, searches[i].key.size, trailer)
        if number < t.blocks and t.homes[number].block == NULL:
            start = <uintptr_t>(t.base + t.index[number].offset)
            ranges[asked].iov_base = <void*>(start - start % PAGE_BYTES)
            ranges[asked].iov_len = start % PAGE_BYTES + t.index[number].stored_size + BLOCK_TRAILER_SIZE
            asked += 1
    fetcher.post(ranges, asked)


cdef int sift(Search* searches, int count) noexcept:
    """Keep those whose table may have the key. Returns their number."""
    cdef TableData* t
    cdef int i, kept = 0
    for i in range(count):
        t = searches[i].table
        if t.mapped and need(t, PART_FILTER) == CURSOR_OK and filter_may_hold(t.filter, t.filter_lines, searches[i].hash) \
                and need(t, PART_INDEX) == CURSOR_OK:
            nokv_ask_for(t.index)
            searches[kept] = searches[i]
            kept += 1
    return kept


cdef void approach(Search* searches, int count) noexcept:
    """Bring what `find_block` will look at into the processor's caches."""
    cdef Search* one
    cdef size_t common
    cdef uint32_t middle
    cdef bint going = True
    cdef int i
    for i in range(count):
        one = &searches[i]
        common = min(one.table.common, one.key.size)
        one.head = head_of(one.key.data + common, one.key.size - common)
        one.low, one.high = 0, one.table.blocks
        nokv_ask_for(one.table.index[0].key.data)
    while going:
        going = False
        for i in range(count):
            one = &searches[i]
            if one.low < one.high:
                going = True
                middle = one.low + (one.high - one.low) // 2
                if one.table.heads[middle] < one.head:
                    one.low = middle + 1
                else:
                    one.high = middle
                nokv_ask_for(&one.table.heads[one.low + (one.high - one.low) // 2])
    for i in range(count):
        one = &searches[i]
        nokv_ask_for(&one.table.index[one.low])
        nokv_ask_for(&one.table.homes[one.low])
        nokv_ask_for(&one.table.verified[one.low])
