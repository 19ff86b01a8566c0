"""A Cursor over one table of any format."""

from libc.stdint cimport uint8_t, uint32_t

from nokv._ext.base.cursor cimport Cursor
from nokv._ext.sst.block cimport TableData

# Return NULL if there is no memory. A `cached` cursor uses the block cache, and its user must hold the GIL, which it releases
# while it waits for the disk. It leaves values packed until load_value is called. Any other cursor is meant for reading everything
# once: it works without the GIL, reads ahead, and unmaps the pages behind it.
cdef Cursor* table_cursor(TableData* t, bint cached) noexcept nogil
cdef void table_cursor_reset(Cursor* c, TableData* t) noexcept nogil    # reuse the cursor for another table

# Make the cursor return values as they are stored if a table of this format and with this dictionary packs them in the same way,
# and if they have at most `size_max` bytes when unpacked. It adds KIND_PACKED to their kind. Only the builder of such a table may
# consume them.
cdef void table_cursor_keep_packed(Cursor* c, const uint8_t* digest, size_t size_max) noexcept nogil

cdef inline bint may_be_long(const Cursor* c) noexcept nogil:
    """Return False if `long_value` would return None for the entry of a cursor or merge. This is much cheaper than that call.

    A packed value is empty, but points at its stored bytes. Those begin with its size as a varint, which is tested for 4,096.
    A long plain value is presented in the same way, with a larger varint."""
    return c.packed_in != NULL and c.value.data[0] >= 128 and c.value.data[1] >= 4096 >> 7

# Return the value of a table cursor's entry without a copy: the walk's object, the block cache's, or one that it is unpacked into.
# Return None if there is no such object or the value is damaged, which load_value then handles. No block may be borrowed.
cdef bytes long_value(Cursor* c)

# Record damage at the cursor's entry and invalidate the cursor.
cdef void bad_entry(Cursor* c, const char* reason) noexcept nogil

# Return the block that holds the first entry >= prefix || trailer, or t.blocks. The entry may also be the first of the next block.
cdef uint32_t find_block(const TableData* t, const uint8_t* prefix, size_t size, const uint8_t* trailer) noexcept nogil
cdef uint32_t current_block(const Cursor* c) noexcept nogil
