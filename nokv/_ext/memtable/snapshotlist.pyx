"""The snapshot list (see snapshotlist.pxd), as an array with room at both ends.

A released value near an end is removed at once. Others stay, counted in `unheld`, until they make up half of the array. Releasing
in any order therefore costs only an occasional pass over the array.

The first and the last element are always held, so the oldest and the newest value can be read without a search.
"""

from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memmove

cdef Py_ssize_t NEAR = 64   # maximum number of elements that a release moves
_KNOBS = {"NEAR": <size_t>&NEAR}


cdef SnapshotList* snapshots_new() noexcept nogil:
    cdef SnapshotList* s = <SnapshotList*>calloc(1, sizeof(SnapshotList))
    if s != NULL:
        s.references = 1
    return s


cdef SnapshotList* snapshots_retain(SnapshotList* s) noexcept nogil:
    if s != NULL:
        s.references += 1
    return s


cdef void snapshots_release(SnapshotList* s) noexcept nogil:
    if s == NULL:
        return
    s.references -= 1
    if s.references == 0:
        free(s.values)
        free(s.pins)
        free(s)


cdef Py_ssize_t find(const SnapshotList* s, uint64_t value) noexcept nogil:
    """Return the index of the first element >= `value`, or the end."""
    cdef Py_ssize_t low = s.first, high = s.first + s.count, middle
    while low < high:
        middle = low + (high - low) // 2
        if s.values[middle] < value:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline void move(SnapshotList* s, Py_ssize_t target, Py_ssize_t source, Py_ssize_t count) noexcept nogil:
    """Move `count` elements within the array. The two ranges may overlap."""
    s.moved += count
    memmove(s.values + target, s.values + source, count * sizeof(uint64_t))
    memmove(s.pins + target, s.pins + source, count * sizeof(uint32_t))


cdef void drop_unheld(SnapshotList* s) noexcept nogil:
    """Remove all elements that no reader holds, and close the gaps."""
    cdef Py_ssize_t i, kept = s.first
    s.moved += s.count
    for i in range(s.first, s.first + s.count):
        if s.pins[i]:
            s.values[kept] = s.values[i]
            s.pins[kept] = s.pins[i]
            kept += 1
    s.count = kept - s.first
    s.unheld = 0


cdef bint make_room(SnapshotList* s) noexcept nogil:
    """Make room at both ends of the array. Return False if memory runs out."""
    # Keep the array if it is at least as large as a new one would be. Most values are added at the end, which therefore gets
    # three quarters of the free room.
    cdef Py_ssize_t capacity = max(s.count * 2 + 16, s.capacity)
    cdef Py_ssize_t first = (capacity - s.count) // 4
    cdef uint64_t* values
    cdef uint32_t* pins
    if capacity == s.capacity:
        move(s, first, s.first, s.count)
        s.first = first
        return True
    values = <uint64_t*>malloc(capacity * sizeof(uint64_t))
    pins = <uint32_t*>malloc(capacity * sizeof(uint32_t))
    if values == NULL or pins == NULL:
        free(values)
        free(pins)
        return False
    s.moved += s.count
    if s.count:
        memcpy(values + first, s.values + s.first, s.count * sizeof(uint64_t))
        memcpy(pins + first, s.pins + s.first, s.count * sizeof(uint32_t))
    free(s.values)
    free(s.pins)
    s.values = values
    s.pins = pins
    s.first = first
    s.capacity = capacity
    return True


cdef bint snapshots_add(SnapshotList* s, uint64_t value) noexcept nogil:
    """Hold `value` once more. Return False if memory runs out."""
    cdef Py_ssize_t end = s.first + s.count
    cdef Py_ssize_t index = end
    # A value above all others is simply appended. Any other may be in the list already.
    if s.count and s.values[end - 1] >= value:
        index = end - 1 if s.values[end - 1] == value else find(s, value)
        if s.values[index] == value:
            if s.pins[index] == 0:
                s.unheld -= 1
            s.pins[index] += 1
            return True

    # Either end may have to move, so both need a free element.
    if s.first == 0 or end == s.capacity:
        index -= s.first            # `make_room` moves the elements, so count from the first one meanwhile
        if not make_room(s):
            return False
        index += s.first
        end = s.first + s.count

    # Open a gap by moving the shorter side.
    if index < end and index - s.first < end - index:
        move(s, s.first - 1, s.first, index - s.first)
        s.first -= 1
        index -= 1
    elif index < end:
        move(s, index + 1, index, end - index)
    s.values[index] = value
    s.pins[index] = 1
    s.count += 1
    return True


cdef void snapshots_remove(SnapshotList* s, uint64_t value) noexcept nogil:
    """Release one hold of `value`. Do nothing if it is not held."""
    cdef Py_ssize_t end = s.first + s.count
    cdef Py_ssize_t index = end - 1
    if s.count == 0 or s.values[index] != value:
        index = find(s, value)
    if index == end or s.values[index] != value or s.pins[index] == 0:
        return
    s.pins[index] -= 1
    if s.pins[index]:
        return

    # That was the last hold. Close the gap if few elements have to move for it, and otherwise leave the element in place.
    if end - index <= NEAR:
        if index + 1 < end:
            move(s, index, index + 1, end - index - 1)
        s.count -= 1
    elif index - s.first <= NEAR:
        move(s, s.first + 1, s.first, index - s.first)
        s.first += 1
        s.count -= 1
    else:
        s.unheld += 1

    # Restore the invariant that both ends are held.
    while s.count and s.pins[s.first] == 0:
        s.first += 1
        s.count -= 1
        s.unheld -= 1
    while s.count and s.pins[s.first + s.count - 1] == 0:
        s.count -= 1
        s.unheld -= 1
    if s.unheld * 2 > s.count:
        drop_unheld(s)


cdef bint snapshots_between(const SnapshotList* s, uint64_t low, uint64_t high) noexcept nogil:
    """Return True if a reader holds a value with low <= value < high."""
    cdef Py_ssize_t index = find(s, low), end = s.first + s.count
    while index < end and s.values[index] < high:
        if s.pins[index]:
            return True
        index += 1
    return False
