/* The engine lock, which takes the place of the GIL in a free-threaded Python. With a GIL, all of this compiles to nothing.
 *
 * Compiled code relies on the GIL: no other thread runs compiled code until this one releases the GIL or calls Python. A
 * critical section on one mutex gives the same guarantee, because CPython releases it wherever it would release the GIL,
 * and takes it again afterwards. There is one mutex for the process, because databases share buffers and counters.
 * setup.py puts NOKV_LOCKED at the start of each function that Python can call, so that none can be forgotten.
 *
 * Python code in other threads does run meanwhile. Compiled code must therefore not keep a borrowed reference into a list
 * or a dict that its caller can reach.
 *
 * Readers may run side by side instead of taking the lock (lock.pxd has their rules). A reader claims a slot, and then
 * checks that no thread is inside the lock. A thread that enters the lock counts itself, and then waits until all slots are
 * free. So one of the two always sees the other. CPython does not say when it takes a section again, so a thread stays
 * counted while it calls Python. It is not counted during `with nogil`, so flushes and compactions keep no reader out. */
#ifndef NOKV_LOCK_H
#define NOKV_LOCK_H
#include <Python.h>
#include <stdint.h>

#ifndef NOKV_ENGINE_LOCK
enum { NOKV_SIDE_BY_SIDE = 0, NOKV_READERS = 1 };
typedef int nokv_reading;
#define nokv_lock_now() ((void)0)
#define nokv_begin_reading(reading) ((void)(reading), 0)
#define nokv_end_reading(reading) ((void)0)
#define nokv_count_read(reading, counter) ((void)0)
#define nokv_reader_number() 0
#define nokv_is_reading() 0
#define nokv_own_buffer(shared) (shared)
#else
#include <pthread.h>
#include <sched.h>

/* There are NOKV_READERS slots. A thread checks a busy one NOKV_SPINS times before it yields the processor. */
enum { NOKV_SIDE_BY_SIDE = 1, NOKV_READERS = 32, NOKV_SPINS = 20000 };

/* One call's hold on the lock, on that call's stack. `section` is in use only if `locked` is set. */
typedef struct nokv_entry {
    int locked;
    PyCriticalSection section;
} nokv_entry;

/* The place of one reader, chosen by its thread's id. The alignment keeps two readers off the same cache line. */
typedef struct nokv_slot {
    PyThreadState* owner;               /* the reader, or NULL */
    nokv_entry* entry;                  /* with which the reader takes the lock if it has to wait for the disk */
    void* buffer;                       /* the reader's substitute for a shared buffer; see nokv_own_buffer */
    uint64_t *counter, count;           /* reads that are added to `counter` when a thread enters the lock */
} __attribute__((aligned(128))) nokv_slot;

typedef struct nokv_reading {
    nokv_slot* slot;
    nokv_entry entry;
} nokv_reading;

typedef struct nokv_engine_lock {
    PyMutex mutex;
    int inside;                         /* the counted calls; only the holder of the mutex changes this and `alone` */
    int alone;                          /* all slots have been seen free since `inside` was last 0 */
    uint32_t used;                      /* a bit for each slot that has ever been claimed */
    nokv_slot slots[NOKV_READERS];
} nokv_engine_lock;

static nokv_engine_lock* nokv_lock;

/* -- the lock ------------------------------------------------------------------------------------------------------ */
/* Add the reads that a slot has collected to their shared counter. */
static inline void nokv_add_count(nokv_slot* slot) {
    if (slot->counter != NULL) (void)__atomic_add_fetch(slot->counter, slot->count, __ATOMIC_RELAXED);
    slot->counter = NULL;
    slot->count = 0;
}

/* Wait until each slot has been seen free. The loop visits the set bits of `used`, and clears the lowest each time. */
static void nokv_wait_for_readers(void) {
    for (uint32_t used = __atomic_load_n(&nokv_lock->used, __ATOMIC_SEQ_CST); used != 0; used &= used - 1) {
        nokv_slot* slot = &nokv_lock->slots[__builtin_ctz(used)];
        for (int spins = 0; __atomic_load_n(&slot->owner, __ATOMIC_SEQ_CST) != NULL;) {
            if (spins++ < NOKV_SPINS) continue;
            spins = 0;
            Py_BEGIN_ALLOW_THREADS      /* the reader may have been stopped for a collection, which then waits for this thread */
            sched_yield();
            Py_END_ALLOW_THREADS
        }
        if (slot->counter != NULL) nokv_add_count(slot);
    }
    nokv_lock->alone = 1;
}

/* These two count a call into and out of `inside`, which keeps new readers out while it is not 0. The caller holds
 * the mutex. */
static inline void nokv_count_in(void) {
    __atomic_store_n(&nokv_lock->inside, nokv_lock->inside + 1, __ATOMIC_SEQ_CST);
    if (!nokv_lock->alone) nokv_wait_for_readers();
}

static inline void nokv_count_out(void) {
    if (nokv_lock->inside == 1) nokv_lock->alone = 0;
    __atomic_store_n(&nokv_lock->inside, nokv_lock->inside - 1, __ATOMIC_RELEASE);
}

static __attribute__((noinline)) void nokv_enter(nokv_entry* entry) {
    PyCriticalSection_BeginMutex(&entry->section, &nokv_lock->mutex);
    entry->locked = 1;
    nokv_count_in();
}

static __attribute__((noinline)) void nokv_exit(nokv_entry* entry) {
    nokv_count_out();
    PyCriticalSection_End(&entry->section);
}

static inline void nokv_leave(nokv_entry* entry) { if (entry->locked) nokv_exit(entry); }

/* NOKV_LOCKED holds the lock until the function returns. NOKV_LOCKED_LATER only prepares for that, in a function
 * that may call nokv_lock_now further on. The `cleanup` attribute releases the lock on every way out. */
#define NOKV_LOCKED_LATER nokv_entry nokv_own_entry __attribute__((cleanup(nokv_leave))); nokv_own_entry.locked = 0;
#define nokv_lock_now() nokv_enter(&nokv_own_entry)
#define NOKV_LOCKED NOKV_LOCKED_LATER nokv_lock_now();

/* -- readers ------------------------------------------------------------------------------------------------------- */
static inline int nokv_reader_number(void) { return (int)(PyThreadState_GetUnchecked()->id % NOKV_READERS); }

/* Claim this thread's slot and return 1. Return 0 if the caller must take the lock instead: another reader has the
 * slot, or a thread is still inside the lock after one wait. */
static inline int nokv_begin_reading(nokv_reading* reading) {
    PyThreadState* thread = PyThreadState_GetUnchecked();
    const uint32_t bit = (uint32_t)1 << thread->id % NOKV_READERS;
    nokv_slot* slot = &nokv_lock->slots[thread->id % NOKV_READERS];
    if (!(__atomic_load_n(&nokv_lock->used, __ATOMIC_SEQ_CST) & bit)) (void)__atomic_or_fetch(&nokv_lock->used, bit, __ATOMIC_SEQ_CST);
    for (int waited = 0;; waited = 1) {
        PyThreadState* nobody = NULL;
        if (!__atomic_compare_exchange_n(&slot->owner, &nobody, thread, 0, __ATOMIC_SEQ_CST, __ATOMIC_RELAXED)) return 0;
        if (__atomic_load_n(&nokv_lock->inside, __ATOMIC_SEQ_CST) == 0) break;
        __atomic_store_n(&slot->owner, NULL, __ATOMIC_RELEASE);
        if (waited) return 0;
        /* Wait without being counted. Otherwise, readers that have met the lock once would keep each other out forever. */
        PyCriticalSection_BeginMutex(&reading->entry.section, &nokv_lock->mutex);
        PyCriticalSection_End(&reading->entry.section);
    }
    reading->slot = slot;
    reading->entry.locked = 0;
    slot->entry = &reading->entry;
    return 1;
}

/* Release the slot, or the lock if the reader has exchanged its slot for it (see nokv_save_thread). */
static inline void nokv_end_reading(nokv_reading* reading) {
    if (reading->entry.locked) nokv_exit(&reading->entry);
    else __atomic_store_n(&reading->slot->owner, NULL, __ATOMIC_RELEASE);
}

/* Count a read in the slot, so that readers do not compete for the cache line of `counter`. */
static inline void nokv_count_read(nokv_reading* reading, uint64_t* counter) {
    if (reading->slot->counter != counter) {
        nokv_add_count(reading->slot);
        reading->slot->counter = counter;
    }
    reading->slot->count++;
}

/* Return the slot in which this thread is reading, or NULL. */
static inline nokv_slot* nokv_own_slot(void) {
    PyThreadState* thread = PyThreadState_GetUnchecked();
    nokv_slot* slot = thread == NULL ? NULL : &nokv_lock->slots[thread->id % NOKV_READERS];
    return slot != NULL && __atomic_load_n(&slot->owner, __ATOMIC_RELAXED) == thread ? slot : NULL;
}

static inline int nokv_is_reading(void) { return nokv_own_slot() != NULL; }

/* Return the place of the buffer that this thread may use: its slot's while it is reading, and otherwise `shared`. */
static inline void** nokv_own_buffer(void** shared) {
    nokv_slot* slot = nokv_own_slot();
    return slot == NULL ? shared : &slot->buffer;
}

/* -- `with nogil` and `with gil` ----------------------------------------------------------------------------------- */
/* The macros below make Cython's code call these four wrappers, which keep `inside` correct. A reader that is about
 * to wait first exchanges its slot for the lock, so that no thread spins on the slot meanwhile. */
static PyThreadState* nokv_save_thread(void) {
    nokv_slot* slot = nokv_own_slot();
    if (slot != NULL) {
        nokv_entry* entry = slot->entry;
        __atomic_store_n(&slot->owner, NULL, __ATOMIC_RELEASE);
        nokv_enter(entry);
    }
    nokv_count_out();
    return PyEval_SaveThread();
}

static void nokv_restore_thread(PyThreadState* thread) {
    PyEval_RestoreThread(thread);
    nokv_count_in();
}

static PyGILState_STATE nokv_ensure(void) {
    const PyGILState_STATE state = PyGILState_Ensure();
    if (state == PyGILState_UNLOCKED) nokv_count_in();
    return state;
}

static void nokv_release(PyGILState_STATE state) {
    if (state == PyGILState_UNLOCKED) nokv_count_out();
    PyGILState_Release(state);
}

#define PyEval_SaveThread nokv_save_thread
#define PyEval_RestoreThread nokv_restore_thread
#define PyGILState_Ensure nokv_ensure
#define PyGILState_Release nokv_release

/* -- start --------------------------------------------------------------------------------------------------------- */
/* A fork stops all other threads, which releases their sections. But the mutex may have been handed to one that was waiting
 * for it, and the child does not have that thread. The lowest bit of a link marks a section that has been released. */
static void nokv_lock_in_child(void) {
    PyThreadState* thread = PyThreadState_GetUnchecked();
    uintptr_t link = thread == NULL ? 0 : thread->critical_section;
    for (int i = 0; i < NOKV_READERS; i++) nokv_lock->slots[i].owner = NULL;
    if (thread != NULL && link == 0) nokv_lock->inside = nokv_lock->alone = 0;
    /* Keep the mutex if this thread holds it in one of its active sections. The two low bits of a link are flags. */
    for (; link != 0 && !(link & 1); link = ((PyCriticalSection*)(link & ~(uintptr_t)3))->_cs_prev)
        if (((PyCriticalSection*)(link & ~(uintptr_t)3))->_cs_mutex == &nokv_lock->mutex) return;
    nokv_lock->mutex = (PyMutex){0};
}

/* Find the lock, which belongs to the module that was loaded first. Return -1 with an exception on failure. */
static int nokv_find_lock(void) {
    static nokv_engine_lock own;
    PyObject *package = PyImport_ImportModule("nokv._ext.runtime"), *name = NULL, *ours = NULL, *found = NULL;
    /* Offer this module's lock as the package's `_lock`, and use whichever is there afterwards. Each call runs only
     * if the one before it has succeeded. */
    if (package != NULL && (name = PyUnicode_FromString("_lock")) != NULL && (ours = PyCapsule_New(&own, NULL, NULL)) != NULL &&
            PyDict_SetDefaultRef(PyModule_GetDict(package), name, ours, &found) >= 0)
        nokv_lock = PyCapsule_GetPointer(found, NULL);
    if (nokv_lock == &own) (void)pthread_atfork(NULL, NULL, nokv_lock_in_child);
    Py_XDECREF(package);
    Py_XDECREF(name);
    Py_XDECREF(ours);
    Py_XDECREF(found);
    return nokv_lock == NULL ? -1 : 0;
}
#endif
#endif
