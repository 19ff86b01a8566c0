"""A k-way merge of cursors, and a Python handle that owns a cursor."""

from libc.stdint cimport uint64_t

from nokv._ext.base.cursor cimport Cursor, Slice

# Return one cursor over all `children` in key order. Equal keys come in the order of the children, and n == 0 gives an
# empty cursor. The new cursor owns the children and destroys them. Return NULL if there is no memory; the children then
# still belong to the caller.
cdef Cursor* merge_cursors(Cursor** children, int n) noexcept nogil

# Return the only child of `c` that has entries left, if there is just one, and otherwise `c`. The caller may move the
# result only in the direction of the last move.
cdef Cursor* merge_alone(Cursor* c) noexcept nogil

# Return the child that is on the current entry, or `c` itself if it is not a merge. Set `rival` to the internal key that comes
# next in the other children, or to an empty slice. The caller may move the child onward, and must then call merge_resume.
cdef Cursor* merge_leader(Cursor* c, Slice* rival) noexcept nogil
cdef void merge_resume(Cursor* c) noexcept nogil

# Move onward to the first entry that is not below `target`, or going backward to the last one below it. Unlike a seek, this
# leaves alone the children that are beyond it already. Return False, and do nothing, unless `c` is a merge that is on an entry
# and has last moved in this direction.
cdef bint merge_advance(Cursor* c, Slice target, bint backward) noexcept nogil

# Until its next `reset`, the merge leaves values packed, and its user calls load_value for those that it needs. That also
# holds for the result of merge_alone. This does nothing if `c` is not a merge.
cdef void merge_defer_values(Cursor* c) noexcept nogil

# Return True if `c` is a merge that is going backward, and will come to a newer version of the current key with at most
# this sequence. It only looks at the next entries of the other children, so it may miss one.
cdef bint merge_has_newer(const Cursor* c, uint64_t sequence) noexcept nogil

# Skip unwanted entries between `low` and `high`. Each child of `c` (or `c` itself, if it is not a merge) that has
# nothing newer than `below` in that range is moved out of it, in the direction of the walk. `target` is `low` or `high`
# as an internal key with a trailer of zeros.
cdef void cursor_skip(Cursor* c, Slice low, Slice high, Slice target, uint64_t below, bint backward) noexcept nogil

cdef class OwnedCursor:
    """A Cursor and the object that keeps its data alive. Only one thread may use it at a time."""
    cdef Cursor* c
    cdef object owner

    @staticmethod
    cdef OwnedCursor make(Cursor* c, object owner)          # raises MemoryError if `c` is NULL
    # Raise the error for the cursor's status, through owner.raise_status.
    cdef int check(self) except -1
