"""The Bloom filter of a table, and the hash of keys (docs/internals/formats/sst.md).

It is a blocked Bloom filter, as in RocksDB: each key sets six bits in one line of 64 bytes, so a test costs one cache miss. The
high half of the hash chooses the line. A multiplication mixes the hash again, and its top 54 bits give six positions of nine
bits each. The hash and these rules are part of the table format, so their constants never change.

`(hash >> 32) * lines >> 32` scales the high half to a number below `lines` without a division. The long hexadecimal constants
are odd multipliers that spread each bit over the higher ones, and the right shifts after them fold the high bits back down.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.codec cimport get_fixed64

cdef enum:
    LINE = 64                           # bytes of one filter line
    PROBES = 6                          # bits that each key sets

cdef inline uint64_t _mix(uint64_t h, uint64_t word) noexcept nogil:
    h = (h ^ word) * <uint64_t>0xD6E8FEB86659FD93
    return h ^ (h >> 32)

cdef inline uint64_t _finish(uint64_t h, uint64_t last_word) noexcept nogil:
    h = _mix(h, last_word) * <uint64_t>0x9E3779B97F4A7C15
    return h ^ (h >> 29)

cdef inline uint64_t key_hash(uint8_t family, const uint8_t* key, size_t n) noexcept nogil:
    """Return the hash of family || key, which filters and all hash indexes use.

    The length is mixed in first, and then the bytes as little-endian words of eight, the last one padded with zeros.
    The two parts are separate arguments, because a processor that loads a word from bytes that it has just joined must
    first wait for all earlier stores.
    """
    cdef uint64_t h = <uint64_t>(n + 1) * <uint64_t>0x9E3779B97F4A7C15
    cdef uint64_t word = family
    cdef size_t at
    if n < 8:
        for at in range(n):
            word |= <uint64_t>key[at] << (8 * at + 8)
        # Seven bytes and the family make a full word, which is followed by an empty last one.
        return _finish(_mix(h, word), 0) if n == 7 else _finish(h, word)
    h = _mix(h, word | get_fixed64(key) << 8)
    at = 7                              # the family took the first byte of that word
    while n - at >= 8:
        h = _mix(h, get_fixed64(key + at))
        at += 8
    # Load the key's last eight bytes, and drop those that are hashed already.
    # Shift in two steps, because the total is 64 bits if no byte is left.
    return _finish(h, get_fixed64(key + (n - 8)) >> 8 >> (56 - 8 * (n - at)))

cdef inline uint64_t filter_hash(const uint8_t* p, size_t n) noexcept nogil:
    """Return the `key_hash` of family || key, given as one string."""
    return key_hash(p[0], p + 1, n - 1) if n else 0

cdef inline uint64_t filter_lines(size_t keys, int bits) noexcept nogil:
    """Return the number of lines that give `keys` keys `bits` bits each."""
    cdef uint64_t lines = (keys * bits + LINE * 8 - 1) // (LINE * 8)
    return lines if lines else 1

cdef inline uint32_t _probe(uint64_t mixed, int i) noexcept nogil:
    """Return the position of a key's i-th bit among the 512 of its line."""
    # Skip the low 10 bits, which are the least well mixed, and take the i-th field of 9 bits.
    return <uint32_t>(mixed >> (10 + 9 * i)) & 511

cdef inline void filter_enter(uint8_t* filter, uint64_t lines, const uint64_t* hashes, size_t n) noexcept nogil:
    """Add `n` keys, given by their hashes, to a filter that started as zeros."""
    cdef uint8_t* line
    cdef uint64_t mixed
    cdef size_t i
    cdef int k
    cdef uint32_t bit
    for i in range(n):
        line = filter + ((hashes[i] >> 32) * lines >> 32) * LINE
        mixed = hashes[i] * <uint64_t>0xC2B2AE3D27D4EB4F
        for k in range(PROBES):
            bit = _probe(mixed, k)
            line[bit >> 3] |= <uint8_t>(1 << (bit & 7))

cdef inline bint filter_may_hold(const uint8_t* filter, uint64_t lines, uint64_t hash) noexcept nogil:
    """Return False if the key with this hash is certainly absent. A table without a filter has no lines."""
    cdef const uint8_t* line
    cdef uint64_t mixed
    cdef int i
    cdef uint32_t bit
    if lines == 0:
        return True
    line = filter + ((hash >> 32) * lines >> 32) * LINE
    mixed = hash * <uint64_t>0xC2B2AE3D27D4EB4F
    for i in range(PROBES):
        bit = _probe(mixed, i)
        if not line[bit >> 3] & (1 << (bit & 7)):
            return False
    return True

cdef extern from *:
    """
    /* The empty statement keeps GCC from removing the calls (sst/records.pxd). */
    static inline void nokv_filter_ask_for(const uint8_t* filter, uint64_t lines, uint64_t hash) {
        if (lines) __builtin_prefetch(filter + ((hash >> 32) * lines >> 32) * 64, 0, 3);
        __asm__ volatile("");
    }
    """
    void filter_ask_for "nokv_filter_ask_for"(const uint8_t* filter, uint64_t lines, uint64_t hash) noexcept nogil
