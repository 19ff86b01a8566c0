"""The point read that runs side by side with others in a free-threaded Python. runtime/lock.pxd has the rules."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_Clear
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT, Slice
from nokv._ext.base.filter cimport key_hash
from nokv._ext.base.guard cimport is_lost
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.read.view cimport STATE_OPEN, Store
from nokv._ext.runtime.lock cimport Reading, begin_reading, count_read, end_reading
from nokv._ext.sst.blockcache cimport CachedBlock
from nokv._ext.sst.residency cimport allow_waits

cdef extern from "Python.h" nogil:
    PyObject* item_at "PyTuple_GET_ITEM"(PyObject* items, Py_ssize_t at)
    Py_ssize_t item_count "PyTuple_GET_SIZE"(PyObject* items)
    PyObject* new_bytes "PyBytes_FromStringAndSize"(const char* data, Py_ssize_t size)

cdef extern from *:
    """static inline PyObject* nokv_adopt(PyObject* item) { return item; }"""
    object adopt "nokv_adopt"(PyObject* item)   # takes over the reference

cdef enum:
    UNLOCKED_KEY_MAX = 263              # the key is copied to the stack; a longer one takes the locked path

cdef inline int find_unlocked(Store core, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence, Slice* value,
                              int* kind) noexcept nogil:
    """Search like Version.get, beginning with the memtables.

    `nogil` ensures that this takes no reference, for which threads would compete. So the view is safe only as long as
    this does not wait for the disk."""
    cdef CachedBlock* pin
    cdef Py_ssize_t i
    if core._view.mem.get(prefix, size, hash, sequence, value, kind):
        return 1
    for i in range(item_count(<PyObject*>core._view.immutables)):
        if (<MemTable>item_at(<PyObject*>core._view.immutables, i)).get(prefix, size, hash, sequence, value, kind):
            return 1
    cdef bint waits = allow_waits(False)
    cdef int found = core._view.version.get(prefix, size, hash, sequence, value, kind, &pin)
    allow_waits(waits)
    return found

cdef inline object get_unlocked(PyObject* store, uint8_t family, object key, const uint64_t* sequence):
    """Return the value of `key`, None if it is missing, or False if the caller has to read it with the engine lock.

    `store` is a Store. It is a pointer so that callers take no reference to it."""
    cdef uint8_t[UNLOCKED_KEY_MAX + 1] prefix
    cdef Reading reading
    cdef Slice value
    cdef PyObject* copy = NULL
    cdef int kind = KIND_DELETE, found = -1
    if type(key) is not bytes or PyBytes_GET_SIZE(key) > UNLOCKED_KEY_MAX:
        return False
    cdef size_t size = <size_t>PyBytes_GET_SIZE(key)
    cdef uint64_t hash = key_hash(family, <const uint8_t*>PyBytes_AS_STRING(key), size)
    prefix[0] = family
    memcpy(prefix + 1, PyBytes_AS_STRING(key), size)
    if not begin_reading(&reading):
        return False
    if (<Store>store)._state == STATE_OPEN and not (family and (<Store>store)._view.frozen):      # see Family.check
        found = find_unlocked(<Store>store, prefix, size + 1, hash, sequence[0], &value, &kind)
    # A negative `found` sends the caller to the locked path. That path raises errors, judges expiry and reads value files.
    if found == 1 and kind == KIND_PUT:
        copy = new_bytes(<const char*>value.data, <Py_ssize_t>value.size)
        if copy == NULL:
            PyErr_Clear()
        if copy == NULL or is_lost(value.data, value.size):
            found = -1
    elif found == 1 and kind != KIND_DELETE:
        found = -1
    if found >= 0:
        count_read(&reading, &(<Store>store)._gets)
    end_reading(&reading)
    result = None if copy == NULL else adopt(copy)
    return result if found >= 0 else False
