"""Calls libzstd from C, for table format 4 with compression="zstd".

The Python interface of the package `zstandard` needs the GIL for each call and then releases it. That is too slow for groups of
two kilobytes, and makes a get wait behind every busy thread. But the package ships libzstd in a shared object, so the functions
are looked up there, or else in the system's library. Only functions of the stable interface of libzstd 1.4 are used, and the
build needs no header.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from posix.dlfcn cimport RTLD_LAZY, RTLD_LOCAL, dlopen, dlsym

from nokv._ext.base.cursor cimport CURSOR_CORRUPT, CURSOR_NO_MEMORY, CURSOR_OK

import os

from nokv.errors import NotSupported

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_key_t:
        pass
    int pthread_key_create(pthread_key_t* key, void (*destructor)(void*) noexcept nogil)
    void* pthread_getspecific(pthread_key_t key)
    int pthread_setspecific(pthread_key_t key, const void* value)

cdef enum:
    PARAMETER_LEVEL = 100
    PARAMETER_DICTIONARY_ID = 202

cdef struct Functions:                  # in the order of NAMES
    unsigned (*is_error)(size_t result) noexcept nogil
    unsigned long long (*content_size)(const void* frame, size_t size) noexcept nogil
    void* (*new_decoder)() noexcept nogil
    size_t (*free_decoder)(void* context) noexcept nogil
    void* (*new_dictionary)(const void* data, size_t size) noexcept nogil
    size_t (*free_dictionary)(void* dictionary) noexcept nogil
    size_t (*decompress)(void* context, void* out, size_t room, const void* frame, size_t size, const void* dictionary) noexcept nogil
    void* (*new_encoder)() noexcept nogil
    size_t (*free_encoder)(void* context) noexcept nogil
    size_t (*set_parameter)(void* context, int parameter, int value) noexcept nogil
    size_t (*load_dictionary)(void* context, const void* data, size_t size) noexcept nogil
    size_t (*compress)(void* context, void* out, size_t room, const void* data, size_t size) noexcept nogil

cdef list NAMES = b"""ZSTD_isError ZSTD_getFrameContentSize ZSTD_createDCtx ZSTD_freeDCtx ZSTD_createDDict ZSTD_freeDDict
    ZSTD_decompress_usingDDict ZSTD_createCCtx ZSTD_freeCCtx ZSTD_CCtx_setParameter ZSTD_CCtx_loadDictionary ZSTD_compress2""".split()

cdef Functions zstd
cdef bint loaded = False
cdef pthread_key_t decoders             # each thread has its own


def libraries():
    """Return the shared objects that may have libzstd, the preferred one first."""
    from importlib.util import find_spec

    specs = [find_spec(f"zstandard.{name}") for name in ("_cffi", "backend_c")]
    return [spec.origin for spec in specs if spec is not None and spec.origin] + ["libzstd.so.1", "libzstd.1.dylib"]


cpdef load_zstd():
    """Find libzstd, unless that has been done. Raise NotSupported if there is none."""
    global loaded
    cdef void* library
    cdef Py_ssize_t i
    if loaded:
        return
    paths = [os.fsencode(path) for path in libraries()]
    if loaded:                          # by another thread meanwhile; none can run from here on
        return
    for path in paths:
        library = dlopen(<bytes>path, RTLD_LAZY | RTLD_LOCAL)
        if library == NULL:
            continue
        for i in range(len(NAMES)):
            (<void**>&zstd)[i] = dlsym(library, <bytes>NAMES[i])
            if (<void**>&zstd)[i] == NULL:
                break
        else:
            if pthread_key_create(&decoders, free_decoder) != 0:
                raise MemoryError
            loaded = True
            return
    raise NotSupported("zstd in table format 4 needs libzstd 1.4 or later, which was not found",
                       hint="install the package zstandard from its wheel, or the system's libzstd")


cdef void free_decoder(void* context) noexcept nogil:
    zstd.free_decoder(context)


cdef uint64_t zstd_raw_size(const uint8_t* frame, size_t size) noexcept nogil:
    return zstd.content_size(frame, size)


cdef int zstd_decompress(const void* dictionary, const uint8_t* frame, size_t size, uint8_t* out, size_t raw_size) noexcept nogil:
    cdef void* context = pthread_getspecific(decoders)
    if context == NULL:
        context = zstd.new_decoder()
        if context == NULL or pthread_setspecific(decoders, context) != 0:
            zstd.free_decoder(context)
            return CURSOR_NO_MEMORY
    return CURSOR_OK if zstd.decompress(context, out, raw_size, frame, size, dictionary) == raw_size else CURSOR_CORRUPT


cdef void* zstd_dictionary_new(const uint8_t* data, size_t size) noexcept nogil:
    return zstd.new_dictionary(data, size)


cdef void zstd_dictionary_free(void* dictionary) noexcept nogil:
    if dictionary != NULL:
        zstd.free_dictionary(dictionary)


@cython.final
cdef class ZstdCompressor:
    """Makes frames that state their size. `dictionary` may be empty. Only one thread may use it at a time."""

    def __cinit__(self, int level, bytes dictionary not None=b""):
        load_zstd()
        self.context = zstd.new_encoder()
        if self.context == NULL or zstd.is_error(zstd.set_parameter(self.context, PARAMETER_LEVEL, level)) \
                or zstd.is_error(zstd.set_parameter(self.context, PARAMETER_DICTIONARY_ID, 0)) \
                or zstd.is_error(zstd.load_dictionary(self.context, <const char*>dictionary, len(dictionary))):
            raise MemoryError

    def __dealloc__(self):
        if self.context != NULL:
            zstd.free_encoder(self.context)

    cdef size_t compress(self, const uint8_t* data, size_t size, uint8_t* out, size_t room) noexcept nogil:
        cdef size_t result = zstd.compress(self.context, out, room, data, size)
        return 0 if zstd.is_error(result) else result
