"""Limits the work of an *inline* call, which an event loop makes on its own thread (db/inline.pyx).

Such a call has a budget of bytes. Code whose time grows with the data spends from it first, and code that may wait for a lock, a
file or another thread calls `refuse_inline` first. Both raise WouldWait, so both belong where the call has changed nothing yet and
can be repeated on another thread. Outside an inline call they do nothing.

The program's own code may run in the middle of an inline call: a signal handler, a finalizer, a codec or a logging handler. Its
calls are not inline. WouldWait would cut that code short, and the interrupted call would be repeated although it may have written.
So the limits hold only while every Python frame since the beginning of the inline call is one of NoKV's.
"""

from libc.stdint cimport int64_t

cdef extern from *:
    """
    static __thread int64_t nokv_budget = -1;
    static __thread void* nokv_caller;      /* the frame that has begun the inline call */

    #if PY_VERSION_HEX < 0x03100000 && !defined(NOKV_PORTABLE)
    /* This needs no GIL and creates no object. The field is private, so it is read only in versions that were tested. */
    static inline void* nokv_frame(void) { return PyGILState_GetThisThreadState()->current_frame; }
    #define nokv_code_of(frame) PyUnstable_InterpreterFrame_GetCode((struct _PyInterpreterFrame*)(frame))
    #else
    static void* nokv_frame(void) {
        PyGILState_STATE state = PyGILState_Ensure();
        PyFrameObject* frame = PyEval_GetFrame();       /* It lives at least as long as its function runs. */
        PyGILState_Release(state);
        return frame;
    }
    #define nokv_code_of(frame) ((PyObject*)PyFrame_GetCode((PyFrameObject*)(frame)))
    #endif

    static int nokv_is_own_frame(PyFrameObject* frame) {
        PyObject* globals = PyFrame_GetGlobals(frame);
        PyObject* name = PyDict_GetItemString(globals, "__name__");
        const char* text = name != NULL && PyUnicode_Check(name) && PyUnicode_IS_ASCII(name) ? PyUnicode_DATA(name) : "";
        int is_own = strncmp(text, "nokv.", 5) == 0;
        Py_DECREF(globals);
        return is_own;
    }

    /* Return 1 if only NoKV's frames lie between the running one and the caller's. The GIL must be held. */
    static int nokv_has_only_own_frames(void) {
        if (nokv_caller == NULL) return 0;
        PyObject* caller = nokv_code_of(nokv_caller);
        PyFrameObject* frame = PyThreadState_GetFrame(PyThreadState_Get());
        int has_arrived = 0;
        while (frame != NULL && !has_arrived) {
            PyObject* code = (PyObject*)PyFrame_GetCode(frame);
            has_arrived = code == caller;
            Py_DECREF(code);
            Py_SETREF(frame, !has_arrived && nokv_is_own_frame(frame) ? PyFrame_GetBack(frame) : NULL);
        }
        Py_DECREF(caller);
        return has_arrived;
    }
    """
    int64_t nokv_budget
    void* nokv_caller
    void* nokv_frame() noexcept nogil
    bint nokv_has_only_own_frames() noexcept


class WouldWait(Exception):
    """An inline call would have to wait, or would take too long. It has had no effect."""


cdef int64_t set_budget(int64_t size) noexcept nogil:
    global nokv_budget, nokv_caller
    cdef int64_t before = nokv_budget
    if before == UNLIMITED:
        nokv_caller = nokv_frame()
    nokv_budget = size
    return before


cdef bint is_inline() noexcept nogil:
    return nokv_budget != UNLIMITED and (nokv_frame() == nokv_caller or has_only_own_frames())


cdef bint has_only_own_frames() noexcept with gil:
    return nokv_has_only_own_frames()


cdef int spend(size_t size) except -1:
    global nokv_budget
    if nokv_budget != UNLIMITED:
        if size <= <size_t>nokv_budget:
            nokv_budget -= size
        elif is_inline():
            raise WouldWait
    return 0


cpdef int refuse_inline() except -1:
    """Raise WouldWait if this thread is in an inline call."""
    if is_inline():
        raise WouldWait
    return 0
