"""Compresses and decompresses with zstd, through the system's libzstd or else the Python interface of `zstandard`.

The system's library is called from C, without the GIL. Only functions of the stable interface of libzstd 1.4 are used, and the
build needs no header. The Python interface needs the GIL for each call and then releases it. That is slow for groups of two
kilobytes, and makes a get wait behind every busy thread. A process chooses once, and both read what either has written.

The copy of libzstd inside `zstandard` is not meant to be called by others. If the process has loaded another version, that
copy's calls to itself go there, and corrupt the heap.
"""

cimport cython
from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy
from posix.dlfcn cimport RTLD_LOCAL, RTLD_NOW, dlopen, dlsym

from nokv._ext.base.cursor cimport CURSOR_CORRUPT, CURSOR_IO, CURSOR_NO_MEMORY, CURSOR_OK
from nokv._ext.runtime.lock cimport is_reading

import os
from importlib import import_module

from nokv.errors import NotSupported

cdef extern from "<dlfcn.h>":
    void* RTLD_DEFAULT

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_key_t:
        pass
    int pthread_key_create(pthread_key_t* key, void (*destructor)(void*) noexcept nogil)
    void* pthread_getspecific(pthread_key_t key)
    int pthread_setspecific(pthread_key_t key, const void* value)

cdef enum:
    PARAMETER_LEVEL = 100               # ZSTD_c_compressionLevel in zstd.h
    PARAMETER_DICTIONARY_ID = 202       # ZSTD_c_dictIDFlag; a table has only one dictionary, so its frames need not name it

cdef struct Functions:                  # in the order of NAMES
    unsigned (*is_error)(size_t result) noexcept nogil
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

cdef list NAMES = b"""ZSTD_isError ZSTD_createDCtx ZSTD_freeDCtx ZSTD_createDDict ZSTD_freeDDict
    ZSTD_decompress_usingDDict ZSTD_createCCtx ZSTD_freeCCtx ZSTD_CCtx_setParameter ZSTD_CCtx_loadDictionary ZSTD_compress2""".split()

cdef struct DictionaryCopy:             # a dictionary for the Python interface; its bytes follow
    size_t size
    void* idle                          # a list of decompressors that have loaded it, or NULL before its first use

cdef Functions zstd
cdef bint has_library = False
cdef object zstandard = None            # the module, if it is used in place of the library
cdef pthread_key_t decoders             # each thread has its own
cdef list idle_decompressors = []       # those without a dictionary; each serves one thread at a time


def libraries():
    """Return the names under which the system may have libzstd."""
    return ["libzstd.so.1", "libzstd.1.dylib", "/opt/homebrew/lib/libzstd.1.dylib"]


cpdef load_zstd():
    """Choose an implementation, unless that has been done. Raise NotSupported if there is none."""
    global zstandard
    if has_library or zstandard is not None:
        return
    if open_library([os.fsencode(name) for name in libraries()]):
        return
    try:
        zstandard = import_module("zstandard")
    except ImportError:
        raise NotSupported("zstd needs libzstd 1.4 or later, or the package zstandard, and neither was found",
                           hint="pip install zstandard") from None


cdef bint zstd_calls_python() noexcept nogil:
    return not has_library


cdef bint open_library(list names) except -1:
    """Return True if the library is in use now. This calls no Python code, so no other thread runs meanwhile."""
    global has_library
    cdef void* library
    if has_library or zstandard is not None:    # Another thread has chosen.
        return has_library
    for name in names:
        library = dlopen(<bytes>name, RTLD_NOW | RTLD_LOCAL)
        if library != NULL and find_functions(library):
            if pthread_key_create(&decoders, free_decoder) != 0:
                raise MemoryError
            has_library = True
            break
    return has_library


cdef bint find_functions(void* library) except -1:
    """Fill in `zstd`. Return False if a function is missing, or if the process exports one of its own under that name.

    The dynamic linker could send the library's calls to itself to such a copy, which may be of another version."""
    cdef void* function
    cdef void* exported
    cdef Py_ssize_t i
    for i in range(len(NAMES)):
        function, exported = dlsym(library, <bytes>NAMES[i]), dlsym(RTLD_DEFAULT, <bytes>NAMES[i])
        if function == NULL or (exported != NULL and exported != function):
            return False
        # Functions consists only of pointers, in the order of NAMES.
        (<void**>&zstd)[i] = function
    return True


cdef void free_decoder(void* context) noexcept nogil:
    zstd.free_decoder(context)


cdef uint64_t zstd_raw_size(const uint8_t* frame, size_t size) noexcept nogil:
    """Read the field Frame_Content_Size of the header (RFC 8878, section 3.1.1.1)."""
    if size < 5 or memcmp(frame, b"\x28\xb5\x2f\xfd", 4) != 0:
        return UINT64_MAX
    # The header is: magic (4) | descriptor (1) | window (1, unless single segment) | dictionary id | content size. Bits 0-1 of
    # the descriptor give the id 0, 1, 2 or 4 bytes. Bits 6-7 give the size 2, 4 or 8 bytes, or, if they are 0, one byte in a
    # single segment and none otherwise.
    cdef uint8_t descriptor = frame[4]
    cdef bint is_single_segment = descriptor >> 5 & 1
    cdef size_t dictionary_id_bytes = 1 << (descriptor & 3) >> 1
    cdef size_t width = 1 << (descriptor >> 6) if descriptor >> 6 else is_single_segment
    cdef size_t i, start = (5 if is_single_segment else 6) + dictionary_id_bytes
    cdef uint64_t stated = 0
    if width == 0 or size < start + width:
        return UINT64_MAX
    for i in range(width):
        stated |= <uint64_t>frame[start + i] << 8 * i
    return stated + 256 if width == 2 else stated  # a size of two bytes is stored minus 256


cdef int zstd_decompress(const void* dictionary, const uint8_t* frame, size_t size, uint8_t* out, size_t raw_size) noexcept nogil:
    if not has_library:
        return decompress_in_python(<DictionaryCopy*>dictionary, frame, size, out, raw_size)
    cdef void* context = pthread_getspecific(decoders)
    if context == NULL:
        context = zstd.new_decoder()
        if context == NULL or pthread_setspecific(decoders, context) != 0:
            zstd.free_decoder(context)
            return CURSOR_NO_MEMORY
    return CURSOR_OK if zstd.decompress(context, out, raw_size, frame, size, dictionary) == raw_size else CURSOR_CORRUPT


cdef int decompress_in_python(DictionaryCopy* dictionary, const uint8_t* frame, size_t size, uint8_t* out,
                              size_t raw_size) noexcept with gil:
    """Do the work of `zstd_decompress` with the package `zstandard`. Return a CursorStatus."""
    cdef list idle
    cdef bytes raw
    if is_reading():                    # A reader must not call Python code. This gives it the engine lock.
        with nogil:
            pass
    if zstd_raw_size(frame, size) != raw_size:      # `decompress` would allocate what the frame states
        return CURSOR_CORRUPT
    try:
        load_zstd()                     # Salvage and a mislabelled table get here without it.
        if has_library:
            return zstd_decompress(dictionary, frame, size, out, raw_size)
        idle = idle_decompressors if dictionary == NULL else decompressors_of(dictionary)
        try:
            decompressor = idle.pop() if idle else new_decompressor(dictionary)
            raw = decompressor.decompress(PyMemoryView_FromMemory(<char*>frame, <Py_ssize_t>size, PyBUF_READ))
        except zstandard.ZstdError:
            return CURSOR_CORRUPT
        idle.append(decompressor)
    except MemoryError:
        return CURSOR_NO_MEMORY
    except BaseException:               # no Python caller can receive it; the status keeps the result from being used
        return CURSOR_IO
    if <size_t>len(raw) != raw_size:
        return CURSOR_CORRUPT
    memcpy(out, <const char*>raw, raw_size)
    return CURSOR_OK


cdef list decompressors_of(DictionaryCopy* dictionary):
    """Return the list of idle decompressors that have loaded this dictionary."""
    cdef list idle = []                 # made first, because an allocation may run a collection, and so another thread
    if dictionary.idle == NULL:
        Py_INCREF(idle)
        dictionary.idle = <void*>idle
    return <list>dictionary.idle


cdef object new_decompressor(const DictionaryCopy* dictionary):
    if dictionary == NULL:
        return zstandard.ZstdDecompressor()
    return zstandard.ZstdDecompressor(dict_data=zstandard.ZstdCompressionDict((<const char*>(dictionary + 1))[:dictionary.size]))


cdef void* zstd_dictionary_new(const uint8_t* data, size_t size) noexcept nogil:
    """Load a dictionary for `zstd_decompress`, or return NULL.

    The Python interface finds a malformed dictionary only at its first use, which then reports damage."""
    if has_library:
        return zstd.new_dictionary(data, size)
    cdef DictionaryCopy* copy = <DictionaryCopy*>malloc(sizeof(DictionaryCopy) + size)
    if copy != NULL:
        copy.size, copy.idle = size, NULL
        memcpy(copy + 1, data, size)
    return copy


cdef void zstd_dictionary_free(void* dictionary) noexcept nogil:
    if dictionary == NULL:
        return
    if has_library:
        zstd.free_dictionary(dictionary)
        return
    if (<DictionaryCopy*>dictionary).idle != NULL:
        release_object((<DictionaryCopy*>dictionary).idle)
    free(dictionary)


cdef void release_object(void* reference) noexcept with gil:
    Py_DECREF(<object>reference)


@cython.final
cdef class ZstdCompressor:
    """Makes frames that state their size. `dictionary` may be empty. Only one thread may use it at a time.

    `context` is that of the library, or else a reference to a compressor of `zstandard`."""

    def __cinit__(self, int level, bytes dictionary not None=b""):
        load_zstd()
        if not has_library:
            data = zstandard.ZstdCompressionDict(dictionary) if dictionary else None
            compressor = zstandard.ZstdCompressor(level=level, dict_data=data, write_content_size=True, write_dict_id=False)
            Py_INCREF(compressor)
            self.context = <void*>compressor
            return
        self.context = zstd.new_encoder()
        if self.context == NULL or zstd.is_error(zstd.set_parameter(self.context, PARAMETER_LEVEL, level)) \
                or zstd.is_error(zstd.set_parameter(self.context, PARAMETER_DICTIONARY_ID, 0)) \
                or zstd.is_error(zstd.load_dictionary(self.context, <const char*>dictionary, len(dictionary))):
            raise MemoryError

    def __dealloc__(self):
        if self.context != NULL and has_library:
            zstd.free_encoder(self.context)
        elif self.context != NULL:
            Py_DECREF(<object>self.context)

    cdef size_t compress(self, const uint8_t* data, size_t size, uint8_t* out, size_t room) noexcept nogil:
        if not has_library:
            return compress_in_python(self.context, data, size, out, room)
        cdef size_t result = zstd.compress(self.context, out, room, data, size)
        return 0 if zstd.is_error(result) else result


cdef size_t compress_in_python(void* compressor, const uint8_t* data, size_t size, uint8_t* out, size_t room) noexcept with gil:
    """Compress with the package `zstandard`. Return the size of the frame, or 0 if that fails or needs more than `room`."""
    cdef bytes frame
    try:
        frame = (<object>compressor).compress(PyMemoryView_FromMemory(<char*>data, <Py_ssize_t>size, PyBUF_READ))
    except (MemoryError, zstandard.ZstdError):      # The caller stores the data plain, as after an error of the library.
        return 0
    if <size_t>len(frame) > room:
        return 0
    memcpy(out, <const char*>frame, len(frame))
    return len(frame)
