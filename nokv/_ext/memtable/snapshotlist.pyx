"""The snapshot list (see snapshotlist.pxd), as an array with room at both ends.

A released value near an end is removed at once. Others stay, counted in `unheld`, until they make up half of the array. Releasing
in any order therefore costs only an occasional pass over the array.
"""

from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memmove

cdef Py_ssize_t NEAR = 64   # maximum number of elements that a release moves
_KNOBS = {"NEAR": <size_t>&NEAR}


cdef SnapshotList* snapshots_new() noexcept nogil:
    cdef SnapshotList* h = <SnapshotList*>calloc(1, sizeof(SnapshotList))
    if h != NULL:
        h.references = 1
    return h


cdef SnapshotList* snapshots_retain(SnapshotList* h) noexcept nogil:
    if h != NULL:
        h.references += 1
    return h


cdef void snapshots_release(SnapshotList* h) noexcept nogil:
    if h == NULL:
        return
    h.references -= 1
    if h.references == 0:
        free(h.values)
        free(h.holders)
        free(h)


cdef Py_ssize_t find(const SnapshotList* h, uint64_t value) noexcept nogil:
    """Return the index of the first element >= `value`, or the end."""
    cdef Py_ssize_t low = h.first, high = h.first + h.count, middle
    while low < high:
        middle = low + (high - low) // 2
        if h.values[middle] < value:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline void move(SnapshotList* h, Py_ssize_t to, Py_ssize_t at, Py_ssize_t count) noexcept nogil:
    h.moved += count
    memmove(h.values + to, h.values + at, count * sizeof(uint64_t))
    memmove(h.holders + to, h.holders + at, count * sizeof(uint32_t))


cdef void tidy(SnapshotList* h) noexcept nogil:
    cdef Py_ssize_t i, kept = h.first
    h.moved += h.count
    for i in range(h.first, h.first + h.count):
        if h.holders[i]:
            h.values[kept] = h.values[i]
            h.holders[kept] = h.holders[i]
            kept += 1
    h.count = kept - h.first
    h.unheld = 0


cdef bint make_room(SnapshotList* h) noexcept nogil:
    """Make room at both ends of the array. Return False if memory runs out."""
    cdef Py_ssize_t capacity = max(h.count * 2 + 16, h.capacity if h.count * 2 <= h.capacity else 0)
    cdef Py_ssize_t first = (capacity - h.count) // 4
    cdef uint64_t* values
    cdef uint32_t* holders
    if capacity == h.capacity:
        move(h, first, h.first, h.count)
        h.first = first
        return True
    values = <uint64_t*>malloc(capacity * sizeof(uint64_t))
    holders = <uint32_t*>malloc(capacity * sizeof(uint32_t))
    if values == NULL or holders == NULL:
        free(values)
        free(holders)
        return False
    h.moved += h.count
    if h.count:
        memcpy(values + first, h.values + h.first, h.count * sizeof(uint64_t))
        memcpy(holders + first, h.holders + h.first, h.count * sizeof(uint32_t))
    free(h.values)
    free(h.holders)
    h.values = values
    h.holders = holders
    h.first = first
    h.capacity = capacity
    return True


cdef bint snapshots_add(SnapshotList* h, uint64_t value) noexcept nogil:
    cdef Py_ssize_t end = h.first + h.count
    cdef Py_ssize_t at = end
    if h.count and h.values[end - 1] >= value:
        at = end - 1 if h.values[end - 1] == value else find(h, value)
        if h.values[at] == value:
            h.unheld -= h.holders[at] == 0
            h.holders[at] += 1
            return True
    if h.first == 0 or end == h.capacity:
        at -= h.first
        if not make_room(h):
            return False
        at += h.first
        end = h.first + h.count
    if at < end and at - h.first < end - at:
        move(h, h.first - 1, h.first, at - h.first)
        h.first -= 1
        at -= 1
    elif at < end:
        move(h, at + 1, at, end - at)
    h.values[at] = value
    h.holders[at] = 1
    h.count += 1
    return True


cdef void snapshots_remove(SnapshotList* h, uint64_t value) noexcept nogil:
    cdef Py_ssize_t end = h.first + h.count
    cdef Py_ssize_t at = end - 1
    if h.count == 0 or h.values[at] != value:
        at = find(h, value)
    if at == end or h.values[at] != value or h.holders[at] == 0:
        return
    h.holders[at] -= 1
    if h.holders[at]:
        return
    if end - at <= NEAR:
        if at + 1 < end:
            move(h, at, at + 1, end - at - 1)
        h.count -= 1
    elif at - h.first <= NEAR:
        move(h, h.first + 1, h.first, at - h.first)
        h.first += 1
        h.count -= 1
    else:
        h.unheld += 1
    while h.count and h.holders[h.first] == 0:
        h.first += 1
        h.count -= 1
        h.unheld -= 1
    while h.count and h.holders[h.first + h.count - 1] == 0:
        h.count -= 1
        h.unheld -= 1
    if h.unheld * 2 > h.count:
        tidy(h)


cdef bint snapshots_between(const SnapshotList* h, uint64_t low, uint64_t high) noexcept nogil:
    cdef Py_ssize_t at = find(h, low), end = h.first + h.count
    while at < end and h.values[at] < high:
        if h.holders[at]:
            return True
        at += 1
    return False
