# cython: binding=True, embedsignature=False
"""The common case of a cache's `get`: a short text key, and a store that has no other work due. nokv/cache has the rest."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

cimport cython

from nokv._ext.threads.clock cimport nokv_monotonic_ns

from nokv.errors import NoKVError

cdef enum:
    SHORT_TEXT = 8192       # a text of this many characters certainly fits into a name
    KIND_BYTES = 0x10       # as in nokv/cache/codec.py
    HEAD_BYTES = 5


@cython.auto_pickle(False)
cdef class StoreCore:
    cdef public object db
    cdef public double due  # the monotonic time in seconds after which `db` may not be used directly
    cdef public set read


@cython.auto_pickle(False)
cdef class CacheCore:
    cdef public object _store
    cdef public bytes _texts    # the prefix of the names of text keys

    def get(self, key, default=None):
        """Return the value of `key`, or `default` if it is missing or has expired."""
        cdef StoreCore store
        cdef bytes name, entry
        if type(key) is not str or len(<str>key) > SHORT_TEXT or not isinstance(self._store, StoreCore):
            return self._get(key, default)
        store = <StoreCore>self._store
        if nokv_monotonic_ns() / 1e9 > store.due:
            return self._get(key, default)
        try:
            name = self._texts + (<str>key).encode()
        except UnicodeEncodeError:
            return self._get(key, default)
        db = store.db
        try:
            entry = db.get(name)
        except NoKVError as error:
            entry = self._fetch_again(name, db, error)
        if not entry:
            return default
        store.read.add(name)
        if PyBytes_AS_STRING(entry)[0] == KIND_BYTES and PyBytes_GET_SIZE(entry) >= HEAD_BYTES:
            return PyBytes_AS_STRING(entry)[HEAD_BYTES:PyBytes_GET_SIZE(entry)]
        return self._value(entry, default)
