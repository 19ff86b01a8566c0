"""libzstd for C loops. Call `load_zstd` first. The other functions then work on any thread, with or without the GIL."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

cpdef load_zstd()                       # raises NotSupported
cdef bint zstd_calls_python() noexcept nogil            # if so, other threads run while a frame is decoded

# Return the size that a frame states, or a number of at least 2^62 if it is malformed or states none.
cdef uint64_t zstd_raw_size(const uint8_t* frame, size_t size) noexcept nogil
# Return CURSOR_OK if the frame gives exactly `raw_size` bytes, otherwise another CursorStatus. `dictionary` may be NULL.
cdef int zstd_decompress(const void* dictionary, const uint8_t* frame, size_t size, uint8_t* out, size_t raw_size) noexcept nogil

cdef void* zstd_dictionary_new(const uint8_t* data, size_t size) noexcept nogil         # copies them; NULL if they are malformed
cdef void zstd_dictionary_free(void* dictionary) noexcept nogil                         # accepts NULL

@cython.final
cdef class ZstdCompressor:
    cdef void* context
    # Return the size of the frame, or 0 if it would exceed `room` or there is no memory.
    cdef size_t compress(self, const uint8_t* data, size_t size, uint8_t* out, size_t room) noexcept nogil
