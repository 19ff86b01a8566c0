"""The file that a table is written to. It belongs to the table's builder and is not thread-safe."""

from libc.stdint cimport uint32_t, uint64_t

from nokv._ext.base.buffer cimport Buffer

cdef class TableFile:
    cdef object file                    # a WritableFile
    cdef int fd                         # the descriptor of `file`, or -1 if it has none
    cdef Buffer gathered                # finished blocks that have not been written yet
    cdef uint64_t written
    cdef uint64_t started               # writeback has been started up to this offset
    cdef uint64_t sync_bytes, synced    # the distance between two syncs, or 0 for none, and the offset of the last one
    cdef int failed                     # errno of a write without the GIL
    cdef uint32_t crc                   # of everything that was written
    cdef bint needs_gil(self) noexcept nogil            # the gathered blocks must go through `write_out`
    # Write the gathered bytes up to a multiple of `alignment` in the file. This needs `fd`, and sets `failed` if it returns CURSOR_IO.
    cdef int write_gathered(self, size_t alignment) noexcept nogil
    cdef write_out(self)                                # writes all of them to any file, with the GIL; raises
    cdef gather(self, bytes data)
    cdef write_all(self, data)                          # without the checksum
    cdef gather_block(self, bytes payload)
    cdef check(self)                                    # raises the error of `write_gathered`, if any
