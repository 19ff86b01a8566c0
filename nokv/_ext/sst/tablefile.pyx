"""Writes the bytes of a table to its file, computes the checksum of the whole file, and starts writeback early.

A file of the operating system is written through its descriptor without the GIL. Any other file gets a Python call.

Writes end at multiples of their size. Linux caches a write in blocks of memory (folios) that are as large as its alignment allows,
and a large block costs about as much to write back, to map and to free as a small one. But the largest blocks are made of memory
that has long been free, which a virtual machine may first have to get back from its host. That makes writes of 1 MiB slower than
those of 256 KiB.
"""

from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memmove

from nokv._ext.sst.block cimport CODEC_NONE
from nokv._ext.base.buffer cimport append
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_IO, CURSOR_OK
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.scheduling cimport nokv_pass

import os
import struct

cdef extern from "pages.h":
    void nokv_start_writing(int fd, int64_t offset, int64_t size) noexcept nogil

cdef extern from *:
    """
    #include <errno.h>
    #include <stdint.h>
    #include <unistd.h>
    """
    ssize_t posix_write "write"(int fd, const void* data, size_t size) noexcept nogil
    int errno
    int EINTR, EIO

cdef enum:
    WRITE_BEHIND = 1 << 20              # writeback is started after this many bytes


cdef class TableFile:
    def __cinit__(self, file, uint64_t sync_bytes=0):
        self.file = file
        self.sync_bytes = sync_bytes
        self.fd = getattr(file, "descriptor", -1)

    def __dealloc__(self):
        free(self.gathered.data)        # This takes much less time than getting the GIL back from a busy thread.

    cdef bint needs_gil(self) noexcept nogil:
        return self.fd < 0 or 0 < self.sync_bytes <= self.written - self.synced

    cdef int write_gathered(self, size_t alignment) noexcept nogil:
        cdef size_t kept = min((self.written + self.gathered.size) % alignment, self.gathered.size)
        cdef size_t size = self.gathered.size - kept, done = 0
        cdef ssize_t n
        self.crc = crc32c(self.crc, self.gathered.data, size)
        while done < size:
            n = posix_write(self.fd, self.gathered.data + done, size - done)
            if n > 0:
                done += <size_t>n
            elif n == 0 or errno != EINTR:
                self.failed = EIO if n == 0 else errno
                return CURSOR_IO
        self.written += size
        memmove(self.gathered.data, self.gathered.data + size, kept)
        self.gathered.size = kept
        nokv_pass()
        if self.written - self.started >= WRITE_BEHIND:     # otherwise the final sync would have to write everything
            nokv_start_writing(self.fd, <int64_t>self.started, <int64_t>(self.written - self.started))
            self.started = self.written
        return CURSOR_OK

    cdef write_out(self):
        if self.gathered.size == 0:
            return
        if 0 < self.sync_bytes <= self.written - self.synced:
            self.file.sync()
            self.synced = self.written
        if self.fd >= 0:
            with nogil:
                gil_away()
                self.write_gathered(1)
                gil_back()
            self.check()
            return
        with nogil:
            self.crc = crc32c(self.crc, self.gathered.data, self.gathered.size)
        self.write_all(PyMemoryView_FromMemory(<char*>self.gathered.data, <Py_ssize_t>self.gathered.size, PyBUF_READ))
        self.gathered.size = 0

    cdef gather(self, bytes data):
        """Add bytes for the next `write_out`. Beside a busy thread, each write would wait 5 ms to get the GIL back."""
        if not append(&self.gathered, <const uint8_t*><const char*>data, len(data)):
            raise MemoryError

    cdef write_all(self, data):
        cdef Py_ssize_t size = len(data)
        view = memoryview(data)
        while view:
            done = self.file.write(view)
            if done <= 0:
                raise OSError(5, "nothing was written")
            view = view[done:]
        self.written += size

    cdef gather_block(self, bytes payload):
        """Add an uncompressed block and its trailer."""
        tail = struct.pack("<BI", CODEC_NONE, len(payload))
        covered = payload + tail
        self.gather(covered + struct.pack("<I", crc32c(0, <const uint8_t*><const char*>covered, len(covered))))

    cdef check(self):
        if self.failed:
            raise OSError(self.failed, os.strerror(self.failed), getattr(self.file, "path", None))
