/* Makes the (key, value) tuples that scans return. The caller holds the GIL.
 *
 * Allocating and freeing three objects takes longer than reading a record. So the pairs of the last chunk are kept, and
 * an object that nothing else refers to any more is filled again, as `zip` does with its tuple. No program can observe
 * that, because tuples and bytes have no weak references. The process keeps about 1 MiB at most, and without the GIL
 * that much for each number of a reader. */
#ifndef NOKV_PAIRS_H
#define NOKV_PAIRS_H
#include <Python.h>
#include <stdint.h>
#include <string.h>
#include "../runtime/lock.h"

enum { NOKV_PAIRS_KEPT = 256, NOKV_PAIR_BYTES_MAX = 4096 };

/* Reuse depends on the layout of these objects, which is known up to Python 3.15. Without the GIL, a count of one proves
 * nothing unless this thread owns the object. */
#define NOKV_PAIRS_REUSED (PY_VERSION_HEX < 0x03100000)
#if !defined(Py_GIL_DISABLED)
#define nokv_is_unused(item) (Py_REFCNT(item) == 1)
#else
#define nokv_is_unused(item) PyUnstable_Object_IsUniquelyReferenced(item)
#endif

typedef struct nokv_kept_pair {
    PyObject* pair;                     /* may be NULL */
    uint32_t room[2];                   /* the sizes with which its key and its value were allocated */
} nokv_kept_pair;

static nokv_kept_pair nokv_kept_pairs[NOKV_READERS][NOKV_PAIRS_KEPT];

static PyObject* nokv_new_pair(const uint8_t* key, size_t key_size, const uint8_t* value, size_t value_size) {
    PyObject* pair = PyTuple_New(2);
    if (pair == NULL) return NULL;
    PyObject_GC_UnTrack(pair);          /* it cannot be part of a cycle */
    for (int i = 0; i < 2; i++) {
        PyObject* item = PyBytes_FromStringAndSize((const char*)(i ? value : key), (Py_ssize_t)(i ? value_size : key_size));
        if (item == NULL) {
            Py_DECREF(pair);
            return NULL;
        }
        PyTuple_SET_ITEM(pair, i, item);
    }
    return pair;
}

#if NOKV_PAIRS_REUSED
/* Give item `i` of an unused pair new contents. Return 0 if there is no memory. This runs no Python code. */
static inline int nokv_refill(nokv_kept_pair* kept, int i, const uint8_t* data, size_t size) {
    PyObject *item = PyTuple_GET_ITEM(kept->pair, i), *fresh;
    size_t room = kept->room[i];
    /* Reuse the object if the data fits, and wastes little should the caller keep it. A larger size wraps around. */
    if (nokv_is_unused(item) && room - size <= room / 8) {
        char* bytes = PyBytes_AS_STRING(item);
        memcpy(bytes, data, size);
        bytes[size] = 0;
        Py_SET_SIZE(item, (Py_ssize_t)size);
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"
        ((PyBytesObject*)item)->ob_shash = -1;      /* forget the cached hash of the old contents */
#pragma GCC diagnostic pop
        return 1;
    }
    fresh = PyBytes_FromStringAndSize((const char*)data, (Py_ssize_t)size);
    if (fresh == NULL) return 0;
    PyTuple_SET_ITEM(kept->pair, i, fresh);
    kept->room[i] = (uint32_t)size;
    Py_DECREF(item);
    return 1;
}
#endif

/* Return a new reference to a pair, or NULL with an exception. `at` is its position in the chunk. */
static inline PyObject* nokv_pair(size_t at, const uint8_t* key, size_t key_size, const uint8_t* value, size_t value_size) {
#if NOKV_PAIRS_REUSED
    if (at < NOKV_PAIRS_KEPT && key_size + value_size <= NOKV_PAIR_BYTES_MAX) {
        nokv_kept_pair* kept = &nokv_kept_pairs[nokv_reader_number()][at];
        if (kept->pair != NULL && nokv_is_unused(kept->pair)) {
            ((PyTupleObject*)kept->pair)->ob_hash = -1;
            if (!nokv_refill(kept, 0, key, key_size) || !nokv_refill(kept, 1, value, value_size)) return NULL;
        } else {
            PyObject* pair = nokv_new_pair(key, key_size, value, value_size);       /* a finalizer may scan meanwhile */
            if (pair == NULL) return NULL;
            Py_XSETREF(kept->pair, pair);
            kept->room[0] = (uint32_t)key_size;
            kept->room[1] = (uint32_t)value_size;
        }
        return Py_NewRef(kept->pair);
    }
#endif
    return nokv_new_pair(key, key_size, value, value_size);
}
#endif
