"""CRC-32C of bytes in memory. Any thread may call these functions, with or without the GIL.

Pass 0 as `crc` to start a checksum, or an earlier result to continue one.
"""

from libc.stdint cimport uint8_t, uint32_t

cdef uint32_t (*crc32c)(uint32_t crc, const uint8_t* p, size_t n) noexcept nogil       # the fastest method that this CPU has
# Copy the bytes to `out`, and return the checksum of the copy. For long buffers that takes hardly longer than the copy alone.
cdef uint32_t (*crc32c_copy)(uint32_t crc, uint8_t* out, const uint8_t* p, size_t n) noexcept nogil
