"""Lets any thread free an object at once in a free-threaded Python. With a GIL, these functions do nothing.

Without the GIL, the thread that has made an object owns it, and counts its references separately (PEP 703). If another
thread drops the last reference, the object stays until its owner runs again, and an idle flush thread may never do that.
The engine removes a file when the last reference to its table is gone. So every object between a view and a mapped
file has no owner, which makes counting its references an atomic operation for all threads.
"""

from libc.stdint cimport uint8_t

cdef extern from *:
    """
    #if defined(Py_GIL_DISABLED) && PY_VERSION_HEX < 0x03100000
    /* CPython gives an object up when its owner's count reaches zero, so move that count to the shared one. */
    static inline void nokv_disown(PyObject* item) {
        if (item == NULL || !_Py_IsOwnedByCurrentThread(item)) return;
        _Py_atomic_add_ssize(&item->ob_ref_shared, _Py_REF_SHARED((Py_ssize_t)item->ob_ref_local, 0));
        _Py_atomic_store_uint32_relaxed(&item->ob_ref_local, 0);
        _Py_MergeZeroLocalRefcount(item);
    }

    static inline void nokv_disown_buffer(PyObject* buffer) {
        nokv_disown(buffer);
        if (!PyMemoryView_Check(buffer)) return;
        nokv_disown((PyObject*)((PyMemoryViewObject*)buffer)->mbuf);
        nokv_disown(PyMemoryView_GET_BASE(buffer));
    }
    #else
    #define nokv_disown(item) ((void)0)
    #define nokv_disown_buffer(buffer) ((void)0)
    #endif
    #define nokv_disown_slice(slice) nokv_disown((PyObject*)(slice).memview)
    """
    # Each has an effect only on the thread that has made the object.
    void disown "nokv_disown"(object item) noexcept
    void disown_buffer "nokv_disown_buffer"(object buffer) noexcept             # also the exporter of a memoryview
    void disown_slice "nokv_disown_slice"(const uint8_t[::1] data) noexcept     # the object behind a typed memoryview
