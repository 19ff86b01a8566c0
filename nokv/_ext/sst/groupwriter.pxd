"""The classes that pack values and lay out the groups of a table, for recordwriter.pyx. groupwriter.pyx explains them."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.cursor cimport EXPIRY_SIZE, KIND_EXPIRING_PUT, KIND_PUT, Slice
from nokv._ext.base.symbols cimport Packer
from nokv._ext.sst.block cimport PACKED_SIZE_MAX, PACKED_SIZE_MIN
from nokv._ext.sst.dictionary cimport Dictionary
from nokv._ext.sst.groups cimport DELTAS_MAX, FIELDS, SMALL_MAX

cdef enum:
    GROUP_IS_FULL = 1                   # a result of `offer`, beside the CursorStatus values

cdef inline size_t expiry_size(int kind) noexcept nogil:
    """Return the number of bytes before the user's bytes in a value of this kind. Packing leaves them as they are."""
    return EXPIRY_SIZE if kind == KIND_EXPIRING_PUT else 0

cdef inline bint is_packable(int kind, size_t size) noexcept nogil:
    """Return True if a value of this kind and size may be packed."""
    if kind != KIND_PUT and kind != KIND_EXPIRING_PUT:
        return False
    return PACKED_SIZE_MIN <= size - expiry_size(kind) <= PACKED_SIZE_MAX

@cython.final
cdef class ValuePacker:
    cdef Dictionary dictionary
    cdef Packer* packer
    cdef Buffer padded                  # a copy of the value with room after it, because the packer reads past its end
    cdef Buffer packed
    cdef uint64_t misses                # consecutive values that packing did not shrink

    # Set `result` to the packed form of `value`, which is valid until the next call, or to an empty slice if the value
    # is stored as it is. Its first `plain` bytes stay as they are. Return False if there is no memory.
    cdef bint pack(self, size_t plain, Slice value, Slice* result) noexcept nogil

@cython.final
cdef class GroupWriter:
    cdef ValuePacker packer             # None if values are stored as they are
    cdef bint writes_deltas
    cdef bint for_zstd
    cdef size_t group_bytes             # the size at which a group ends, not counting its first key
    cdef int records_max
    cdef Slice stored                   # the value of a record that did not fit, as it will be stored
    cdef bint stored_is_ready, stored_is_packed
    cdef Buffer payload                 # of the open group; `finish` completes it
    cdef int records                    # in the open group, including its deltas
    cdef size_t payload_max             # the size at which the open group ends
    cdef bint has_deltas                # the open group's further records are deltas
    cdef Buffer delta_data
    cdef Slice first_key, first_value   # of a group with deltas; they point into `first_bytes`
    cdef uint8_t[2 * SMALL_MAX] first_bytes
    cdef uint8_t[DELTAS_MAX][FIELDS] fields     # of each delta, one byte each until `finish` turns them into bits
    cdef uint64_t value_bytes           # of all values before packing
    cdef uint64_t stored_value_bytes
    cdef uint64_t packed_values

    # Append a record to the open group and return CURSOR_OK, or return CURSOR_NO_MEMORY. After GROUP_IS_FULL, the caller
    # finishes the group and offers the same record again. `key` has `shared` bytes in common with the key before it, and
    # `is_packed` says that the value is already packed.
    cdef int offer(self, Slice key, size_t shared, uint64_t version, Slice value, bint is_packed) noexcept nogil
    # End the group. Its `payload` is valid until the next offer. Return its flags, or CURSOR_NO_MEMORY.
    cdef int finish(self) noexcept nogil

    cdef bint prepare(self, int kind, Slice value, bint is_packed) noexcept nogil
    cdef bint has_room_for_delta(self) noexcept nogil
    cdef bint add_delta(self, Slice key, size_t shared, uint64_t version, Slice value) noexcept nogil
