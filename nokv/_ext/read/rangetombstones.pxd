from libc.stdint cimport uint64_t

from nokv._ext.base.cursor cimport Cursor
from nokv._ext.base.skipcache cimport Passage
from nokv._ext.base.ranges cimport RangeSource

# Return a cursor over `inner` that skips the entries which the range deletes in `sources` hide from a reader at
# `sequence`. It takes ownership of `inner` and takes references to the lists (not to the arrays), so the owner of the
# lists may be freed. Return NULL if there is no memory; nothing has been taken then.
cdef Cursor* range_tombstone_cursor(Cursor* inner, RangeSource* sources, int count, uint64_t sequence) noexcept nogil

# If `c` came from range_tombstone_cursor, let it use the skip cache on behalf of `reader`, to jump over hidden entries and to
# record them. `reader` must live as long as the cursor.
cdef void use_skip_cache(Cursor* c, Passage* reader) noexcept nogil

# Destroy a cursor that came from range_tombstone_cursor, but not its inner one, which is returned.
cdef Cursor* unwrap(Cursor* c) noexcept nogil
