/* The engine lock, which takes the place of the GIL in a free-threaded Python. Builds with a GIL do not use this file.
 *
 * Compiled code relies on the GIL: no other thread runs compiled code until this one releases the GIL or calls Python. A
 * critical section on one mutex gives the same guarantee, because CPython releases it wherever it would release the GIL,
 * and takes it again afterwards. There is one mutex for the process, because databases share buffers and counters.
 * setup.py puts NOKV_LOCKED at the start of each function that Python can call, so that none can be forgotten.
 *
 * Python code in other threads does run meanwhile. Compiled code must therefore not keep a borrowed reference into a list
 * or a dict that its caller can reach. */
#ifndef NOKV_LOCK_H
#define NOKV_LOCK_H
#include <Python.h>
#include <pthread.h>

static PyMutex* nokv_lock;

#define NOKV_LOCKED \
    PyCriticalSection nokv_section __attribute__((cleanup(PyCriticalSection_End))); \
    PyCriticalSection_BeginMutex(&nokv_section, nokv_lock);

/* A fork stops all other threads, which releases their sections. But the mutex may have been handed to one that was waiting
 * for it, and the child does not have that thread. The lowest bit of a link marks a section that has been released. */
static void nokv_lock_in_child(void) {
    PyThreadState* thread = PyThreadState_GetUnchecked();
    uintptr_t link = thread == NULL ? 0 : thread->critical_section;
    for (; link != 0 && !(link & 1); link = ((PyCriticalSection*)(link & ~(uintptr_t)3))->_cs_prev)
        if (((PyCriticalSection*)(link & ~(uintptr_t)3))->_cs_mutex == nokv_lock) return;
    *nokv_lock = (PyMutex){0};
}

/* Find the mutex, which belongs to the module that was loaded first. Return -1 with an exception on failure. */
static int nokv_find_lock(void) {
    static union { PyMutex mutex; char cache_line[128]; } own __attribute__((aligned(128)));
    PyObject *package = PyImport_ImportModule("nokv._ext.runtime"), *name = NULL, *ours = NULL, *found = NULL;
    if (package != NULL && (name = PyUnicode_FromString("lock")) != NULL && (ours = PyCapsule_New(&own, NULL, NULL)) != NULL &&
            PyDict_SetDefaultRef(PyModule_GetDict(package), name, ours, &found) >= 0)
        nokv_lock = PyCapsule_GetPointer(found, NULL);
    if (nokv_lock == &own.mutex) (void)pthread_atfork(NULL, NULL, nokv_lock_in_child);
    Py_XDECREF(package);
    Py_XDECREF(name);
    Py_XDECREF(ours);
    Py_XDECREF(found);
    return nokv_lock == NULL ? -1 : 0;
}
#endif
