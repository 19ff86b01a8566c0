"""The form in which the block cache holds a decompressed group of zstd.

    cached group = CachedGroup | restart ... | payload | GROUP_SLACK zeros
    restart      = size of the key (1) | bytes of data since the restart before (2) | key

Such a group has up to 255 deltas, and each key depends on the one before it. A restart holds the whole key of the last of
RESTART_DELTAS deltas, so that a search can pass them all with one comparison.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from nokv._ext.base.codec cimport Reader, left, reader
from nokv._ext.base.cursor cimport Slice
from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.blockcache cimport CachedBlock, add_decoded, find_decoded
from nokv._ext.sst.groups cimport DELTAS_MAX, GROUP_SLACK, SMALL_MAX, Group, Record, copy_short, key_tail, read_first, read_next
from nokv._ext.sst.records cimport common_prefix, prefetch_lines

cdef enum:
    RESTART_DELTAS = 32                 # a multiple of 8, so that their fields take whole bytes
    RESTART_HEADER = 3                  # the two sizes before the key
    RESTARTS_ROOM = (DELTAS_MAX // RESTART_DELTAS) * (RESTART_HEADER + SMALL_MAX)
    CACHED_LINES = 12                   # cache lines to prefetch

cdef struct CachedGroup:
    int flags
    uint32_t restarts_size

cdef inline void cache_group(TableData* t, const Group* g) noexcept nogil:
    """Copy a group that has just been decompressed into the cache, if there is memory for it."""
    cdef uint8_t[RESTARTS_ROOM] restarts
    cdef size_t restarts_size = write_restarts(g[0], restarts), size = left(&g.rest)
    cdef uint8_t* out = add_decoded(t.cache, &t.decoded, g.offset, sizeof(CachedGroup) + restarts_size + size + GROUP_SLACK)
    if out == NULL:
        return
    (<CachedGroup*>out)[0] = CachedGroup(g.flags, <uint32_t>restarts_size)
    out += sizeof(CachedGroup)
    memcpy(out, restarts, restarts_size)
    memcpy(out + restarts_size, g.rest.pos, size)
    memset(out + restarts_size + size, 0, GROUP_SLACK)

cdef inline size_t write_restarts(Group g, uint8_t* out) noexcept nogil:
    """Write the restarts of a group, up to its first malformed delta. Return their size.

    `g` is passed by value, so the caller's position in the group does not move."""
    cdef uint8_t[SMALL_MAX + GROUP_SLACK] key
    cdef Record record
    cdef const uint8_t* start
    cdef size_t i, passed, size = 0
    if not read_first(&g) or g.deltas_left == 0:
        return 0
    cdef size_t key_size = g.first.suffix.size
    copy_short(key, g.first.suffix.data, key_size)
    while g.deltas_left > RESTART_DELTAS:
        # Assemble the keys of the next RESTART_DELTAS deltas in turn, which leaves the last one in `key`.
        start = g.rest.pos
        for i in range(<size_t>RESTART_DELTAS):
            if not read_next(&g, &record) or record.shared > key_size:
                return size
            key_size = record.shared + record.suffix.size + record.key_tail
            if key_size > SMALL_MAX:
                return size
            copy_short(&key[record.shared], record.suffix.data, record.suffix.size)
            if record.key_tail:
                copy_short(&key[key_size - record.key_tail], key_tail(&g, &record).data, record.key_tail)
        passed = <size_t>(g.rest.pos - start)           # This fits into two bytes, because no field exceeds 510.
        out[size], out[size + 1], out[size + 2] = <uint8_t>key_size, <uint8_t>passed, <uint8_t>(passed >> 8)
        memcpy(out + size + RESTART_HEADER, key, key_size)
        size += RESTART_HEADER + key_size
    return size

cdef inline bint find_cached_group(TableData* t, uint64_t offset, Group* g, Reader* restarts, CachedBlock** block) noexcept nogil:
    """Return True if the group at `offset` is in the cache. If so, prepare `g` for `read_first`, and lend the block."""
    cdef Slice cached
    block[0] = find_decoded(t.cache, &t.decoded, offset, &cached)
    if block[0] == NULL:
        return False
    prefetch_lines(cached.data, CACHED_LINES)
    cdef const CachedGroup* header = <const CachedGroup*>cached.data
    restarts[0] = reader(cached.data + sizeof(CachedGroup), header.restarts_size)
    g.offset, g.flags = offset, header.flags
    g.rest = Reader(restarts.end, cached.data + cached.size - <size_t>GROUP_SLACK)
    return True

cdef inline void skip_deltas(Group* g, Reader restarts, Slice key, size_t* matched) noexcept nogil:
    """After `read_first`, drop the deltas up to the last restart that is below `key`, if there is one.

    `matched` then becomes the length of the prefix that the restart's key has in common with `key`."""
    cdef Slice last
    cdef size_t common
    while left(&restarts):
        last = Slice(restarts.pos + <size_t>RESTART_HEADER, restarts.pos[0])
        common = common_prefix(last, key.data, key.size)
        # Stop at a restart that is not below `key`, because the deltas before it may have the key.
        if common == key.size or (common < last.size and last.data[common] > key.data[common]):
            break
        g.rest.pos += restarts.pos[1] | <size_t>restarts.pos[2] << 8
        g.bits += g.width * RESTART_DELTAS // 8
        g.deltas_left -= RESTART_DELTAS
        restarts.pos = last.data + last.size
        matched[0] = common
