"""Turns a failed access to a mapped file into an error instead of a crash.

The kernel reads the pages of a mapping when they are touched, and allocates disk space when they are stored to. That can fail because
of a bad sector, a truncated file, or a full copy-on-write file system. The kernel then sends SIGBUS, which ends the process. The handler
here checks whether the page belongs to one of our mappings. If so, it records the page as lost and maps an empty page there, and the
access continues. The code that made the access calls `is_lost` afterwards:

    reading     after a checksum mismatch, or after using bytes without a checksum; it raises Unreadable with the file and offset
    storing     before a record counts as written; it writes the record elsewhere, or raises the disk's error

A writable mapping loses its later pages with the refused one. A page stays lost as long as its file is mapped.

Any other SIGBUS goes to the handler that was installed before ours. If a handler is
installed after ours, for example by `faulthandler.enable()`, ours moves in front of it when the next file is mapped.

Any thread may call these functions. The handler takes a lock, so no thread may touch a guarded page while it holds that lock.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport int64_t, uintptr_t

import os

from nokv.errors import Unreadable

cdef extern from "guard.h":
    int nokv_lost_maps
    void nokv_guard_start() noexcept nogil
    void nokv_guard_install() noexcept nogil
    Guarded* nokv_guard(void* base, size_t size, bint writable, const char* path) noexcept nogil
    void nokv_unguard(Guarded* map) noexcept nogil
    bint nokv_replace_page(uintptr_t address) noexcept nogil
    int64_t nokv_find_lost(const void* data, size_t size, char* path, size_t room) noexcept nogil

cdef enum:
    PATH_ROOM = 4096

lost_maps = &nokv_lost_maps
nokv_guard_start()


cdef Guarded* guard(void* base, size_t size, bint writable, const char* path) noexcept:
    nokv_guard_install()
    return nokv_guard(base, size, writable, path)


cdef void unguard(Guarded* map) noexcept nogil:
    nokv_unguard(map)


cdef int64_t find_lost(const void* data, size_t size) noexcept nogil:
    return nokv_find_lost(data, size, NULL, 0)


cdef int raise_lost(const void* data, size_t size) except -1:
    cdef char[PATH_ROOM] path
    cdef int64_t offset
    offset = nokv_find_lost(data, size, path, PATH_ROOM)
    if offset >= 0:
        raise Unreadable("the disk cannot read this, or the file was cut short", path=os.fsdecode(<bytes>path), offset=offset,
                         hint="restore the file from a backup")
    return 0


def lose(data, size_t offset):
    """Simulate that the disk can no longer read the page at `offset` of a mapped file. Tests use this."""
    cdef Py_buffer view
    cdef bint done
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    done = offset < <size_t>view.len and nokv_replace_page(<uintptr_t>view.buf + offset)
    PyBuffer_Release(&view)
    if not done:
        raise ValueError("no page of a mapped file")


def check(data):
    """Raise Unreadable if the disk could not read some of these bytes. Call this after reading them."""
    cdef Py_buffer view
    if lost_maps[0] == 0:
        return
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        check_read(view.buf, <size_t>view.len)
    finally:
        PyBuffer_Release(&view)
