"""The snapshot list: a sorted, reference-counted set of the sequences that readers use, or of the times at which they evaluate
expiry.

Adding the newest value and removing any value cost an amortized binary search. The GIL is the lock.
"""

from libc.stdint cimport uint32_t, uint64_t

cdef struct SnapshotList:
    int references                  # of the list itself, which a store shares with its memtables
    uint64_t* values                # `capacity` elements; `count` of them from `first` on are in use, ascending and distinct
    uint32_t* pins                  # the reference count of each value, which may be 0
    Py_ssize_t first, count, capacity
    Py_ssize_t unheld               # elements in use whose reference count is 0
    uint64_t moved                  # entries that were ever moved in memory; tests bound the cost with it

cdef SnapshotList* snapshots_new() noexcept nogil                       # returns NULL if memory runs out
cdef SnapshotList* snapshots_retain(SnapshotList* snapshots) noexcept nogil
cdef void snapshots_release(SnapshotList* snapshots) noexcept nogil
cdef bint snapshots_add(SnapshotList* snapshots, uint64_t value) noexcept nogil  # returns False if memory runs out
cdef void snapshots_remove(SnapshotList* snapshots, uint64_t value) noexcept nogil
cdef bint snapshots_between(const SnapshotList* snapshots, uint64_t low, uint64_t high) noexcept nogil  # low <= value < high

cdef inline uint64_t snapshots_oldest(const SnapshotList* snapshots) noexcept nogil:
    """Return the smallest value, or 0 if the list is empty."""
    return snapshots.values[snapshots.first] if snapshots.count else 0

cdef inline uint64_t snapshots_newest(const SnapshotList* snapshots) noexcept nogil:
    """Return the largest value, or 0 if the list is empty."""
    return snapshots.values[snapshots.first + snapshots.count - 1] if snapshots.count else 0
