"""Asks the disk for the data of several keys at once, without waiting for it.

A get whose data is not in memory waits for a page fault, for which the kernel may read far more than the get needs. After
this hint the pages arrive in parallel, and nothing else is read. Damage is left for the get to report.
"""

from libc.stdint cimport uint64_t, uintptr_t
from posix.uio cimport iovec

from nokv._ext.base.cursor cimport CURSOR_OK, Slice
from nokv._ext.base.filter cimport LINE, filter_ask_for, filter_hash, filter_may_hold
from nokv._ext.read.fetcher cimport Fetcher
from nokv._ext.read.version cimport Level, Version, find_table
from nokv._ext.read.view cimport Store
from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.pointread cimport bytes_to_read, prefetch_slots
from nokv._ext.sst.tableparts cimport PART_FILTER, need, preload

import mmap

cdef enum:
    SEARCHES_MAX = 128                  # searches that take their steps together, so that their cache misses overlap
    SURE_BITS = 20                      # a filter with this many bits per key is so rarely wrong that older tables are skipped

cdef uintptr_t PAGE_BYTES = mmap.PAGESIZE

cdef struct Search:                     # for one key in one table; the searches for a key go from the newest table to the oldest
    TableData* table
    Slice key
    uint64_t hash


def read_ahead(Store db not None, list keys not None, Fetcher fetcher not None):
    """Post to `fetcher` the pages that gets of these keys of the plain family will read."""
    db.check_open()
    cdef Version version = db.view.version
    cdef list prefixes = [b"\0" + <bytes?>key for key in keys]
    cdef bytes prefix
    cdef Search[SEARCHES_MAX] searches
    cdef Search one
    cdef Level* level
    cdef int depth, at, count = 0
    cdef const void* located = NULL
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
                    post(searches, apply_filters(searches, count, &located), fetcher)
                    count = 0
    post(searches, apply_filters(searches, count, &located), fetcher)


cdef int apply_filters(Search* searches, int count, const void** located) noexcept:
    """Keep the searches whose table may hold the key, and return their number.

    `located` is the last key that a table almost surely holds."""
    cdef Search* one
    cdef TableData* t
    cdef int i, kept = 0
    for i in range(count):
        one, t = &searches[i], searches[i].table
        preload(t, PART_FILTER)
        if one.key.data == located[0] or need(t, PART_FILTER) != CURSOR_OK or not filter_may_hold(t.filter, t.filter_lines, one.hash):
            continue
        if t.filter_lines * LINE * 8 >= t.entries * SURE_BITS:
            located[0] = one.key.data
        if t.mapped:
            prefetch_slots(t, one.hash)
            searches[kept] = one[0]
            kept += 1
    return kept


cdef void post(Search* searches, int count, Fetcher fetcher) noexcept:
    cdef iovec[SEARCHES_MAX] ranges
    cdef Slice wanted
    cdef uintptr_t start
    cdef int i, posted = 0
    for i in range(count):
        wanted = bytes_to_read(searches[i].table, searches[i].key.data, searches[i].key.size, searches[i].hash)
        if wanted.size:
            start = <uintptr_t>wanted.data
            ranges[posted].iov_base = <void*>(start - start % PAGE_BYTES)
            ranges[posted].iov_len = start % PAGE_BYTES + wanted.size
            posted += 1
    fetcher.post(ranges, posted)
