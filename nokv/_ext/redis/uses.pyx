# cython: boundscheck=True, wraparound=True
"""Estimates when and how often each Redis key was used, for choosing the keys to evict."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport log2
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free

from nokv._ext.base.filter cimport key_hash

cdef enum:                              # a slot of a UseTable has a time in ms above a count of USES_BITS
    USES_BITS = 8
    USES_MASK = 0xFF
    RANK_MAX = 255
    NEW_USES = 1                        # the count of a key that has just been created
    USES_LOG_FACTOR = 10                # Redis's default of lfu-log-factor
    USES_MAX = 31                       # a rank has five bits for the count
    USE_DECAY_MS = 60000                # Redis's default of lfu-decay-time


cdef inline uint64_t new_slot(int64_t used_ms, uint64_t uses) noexcept nogil:
    """Return a slot of a UseTable. The time is in the high bits, so an older slot is a smaller number."""
    return <uint64_t>used_ms << USES_BITS | uses


cdef inline int64_t idle_ms(uint64_t slot, int64_t now_ms) noexcept nogil:
    cdef int64_t used_ms = slot >> USES_BITS
    return max(now_ms - used_ms, 0)


cdef inline uint64_t decayed_uses(uint64_t slot, int64_t now_ms) noexcept nogil:
    """Return the slot's count, less one for each USE_DECAY_MS since its last use."""
    cdef int64_t uses = slot & USES_MASK
    cdef int64_t decay = idle_ms(slot, now_ms) // USE_DECAY_MS
    return max(uses - decay, 0)


cdef inline uint64_t first_index(uint64_t digest, uint64_t mask) noexcept nogil:
    return digest & mask


cdef inline uint64_t second_index(uint64_t digest, uint64_t mask) noexcept nogil:
    return (digest >> 32) & mask


cdef inline void record_use(uint64_t* slot, int64_t now_ms, uint64_t uses) noexcept nogil:
    """Set the slot's time and count. It keeps a higher count, which belongs to another key."""
    uses = max(uses, decayed_uses(slot[0], now_ms))
    slot[0] = new_slot(now_ms, uses)


cdef inline void record_key_use(UseTable table, uint64_t digest, int64_t now_ms, uint64_t uses) noexcept:
    record_use(&table.slots[first_index(digest, table.mask)], now_ms, uses)
    record_use(&table.slots[second_index(digest, table.mask)], now_ms, uses)


cdef inline uint64_t digest_of(bytes head_row) except? 0:
    """Return a hash that is the same in every process."""
    return key_hash(0, <const uint8_t*>PyBytes_AS_STRING(head_row), len(head_row))


cdef inline int duration_rank(int64_t ms) noexcept nogil:
    """Return a number up to RANK_MAX that grows by 7 when a duration doubles. It reaches that after about three years."""
    return <int>min(7 * log2(1.0 + max(ms, 0)), <double>RANK_MAX)


cdef inline int slot_rank(uint64_t slot, int64_t now_ms, bint by_count) noexcept nogil:
    """Return a number up to RANK_MAX that is higher for a more recent use, or with `by_count` for more uses."""
    if not slot:
        return 0
    cdef int recency = RANK_MAX - duration_rank(idle_ms(slot, now_ms))
    if by_count:                        # five bits of the count, and three of the recency to break ties
        return decayed_uses(slot, now_ms) * 8 + recency // 32
    return recency


cdef inline int peer_rank(bytes slot_ranks, uint64_t digest) except -1:
    """Return a key's rank in a result of `UseTable.ranks`."""
    cdef uint64_t mask = len(slot_ranks) - 1
    cdef uint8_t first = slot_ranks[first_index(digest, mask)]
    cdef uint8_t second = slot_ranks[second_index(digest, mask)]
    return min(first, second)


@cython.final
cdef class UseTable:
    """When and how often keys were used, in a fixed amount of memory. Reads therefore write nothing to the disk.

    A key has two slots, each with a time and a logarithmic count. Keys share slots, so the older slot is the better
    estimate: a key can look more recently used than it is, but never less. This is a count-min sketch of times."""

    def __cinit__(self, unsigned int bits):
        self.mask = (<uint64_t>1 << min(bits, 30u)) - 1
        self.random = 0x9E3779B97F4A7C15        # any seed will do
        self.slots = <uint64_t*>calloc(self.mask + 1, sizeof(uint64_t))
        if self.slots == NULL:
            raise MemoryError()

    def __dealloc__(self):
        free(self.slots)

    def __len__(self):
        return self.mask + 1

    cdef uint64_t last_use(self, uint64_t digest) noexcept:
        cdef uint64_t first = self.slots[first_index(digest, self.mask)]
        cdef uint64_t second = self.slots[second_index(digest, self.mask)]
        return min(first, second)

    cdef int touch(self, bytes head_row, int64_t now_ms) except -1:
        """Record a use of a key. As in Redis, the first one after its creation counts, and later ones ever more rarely."""
        cdef uint64_t digest = digest_of(head_row)
        cdef uint64_t uses = max(decayed_uses(self.last_use(digest), now_ms), <uint64_t>NEW_USES)
        cdef uint64_t one_in = 1 + USES_LOG_FACTOR * (uses - NEW_USES)
        # This is Knuth's linear congruential generator. Its high half, which is the more random one, is scaled to `one_in`.
        self.random = self.random * 6364136223846793005ULL + 1442695040888963407ULL
        cdef uint64_t draw = ((self.random >> 32) * one_in) >> 32
        if draw == 0 and uses < USES_MAX:
            uses += 1
        record_key_use(self, digest, now_ms, uses)
        return 0

    cdef int note_creation(self, bytes head_row, int64_t now_ms) except -1:
        record_key_use(self, digest_of(head_row), now_ms, NEW_USES)
        return 0

    def forget_count(self, bytes head_row not None):
        """Let an evicted key begin as a new one, unless another key has used one of its slots since."""
        cdef uint64_t digest = digest_of(head_row)
        cdef uint64_t* first = &self.slots[first_index(digest, self.mask)]
        cdef uint64_t* second = &self.slots[second_index(digest, self.mask)]
        if first[0] == second[0]:
            first[0] = second[0] = new_slot(first[0] >> USES_BITS, 0)

    def key_ranks(self, list head_rows not None, int64_t now_ms, bint by_count, peer_ranks):
        """Return the rank of each key. It is a number from 0 to 255, and lower ones are evicted first.

        `peer_ranks` are results of `ranks` at other gateways."""
        cdef list ranks = []
        cdef bytes row, theirs
        cdef uint64_t digest
        cdef int rank
        for row in head_rows:
            digest = digest_of(row)
            rank = slot_rank(self.last_use(digest), now_ms, by_count)
            for theirs in peer_ranks:
                rank = max(rank, peer_rank(theirs, digest))
            ranks.append(rank)
        return ranks

    def ranks(self, int64_t now_ms, bint by_count):
        """Return the rank of every slot, in one byte each. Another gateway passes them to `key_ranks`.

        This releases the GIL. A slot that is used meanwhile gets its old or its new rank."""
        cdef bytes ranks = PyBytes_FromStringAndSize(NULL, self.mask + 1)
        cdef uint64_t at
        cdef char* out = PyBytes_AS_STRING(ranks)
        with nogil:
            for at in range(self.mask + 1):
                out[at] = <char>slot_rank(self.slots[at], now_ms, by_count)
        return ranks
