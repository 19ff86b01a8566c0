# cython: binding=True, embedsignature=False
"""The common case of a cache's `get`: a short text key, and a store that has no other work due. nokv/cache has the rest."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

cimport cython

from nokv._ext.threads.clock cimport nokv_monotonic_ns

from nokv.errors import NoKVError

cdef object ABSENT = object()

cdef enum:
    SHORT_TEXT = 8192       # a text of this many characters certainly fits into a name
    KIND_BYTES = 0x10       # as in nokv/cache/codec.py
    HEAD_BYTES = 5          # the kind and the access time


@cython.auto_pickle(False)
cdef class StoreCore:
    cdef public object db
    cdef public double due  # the monotonic time in seconds after which `db` may not be used directly
    cdef public set read    # the names that were read, and have not been noted yet


@cython.auto_pickle(False)
cdef class CacheCore:
    cdef public object _store
    cdef public object _entries
    cdef public bytes _texts    # the prefix of the names of text keys
    cdef public long long _hits, _misses

    def get(self, key, default=None):
        """Return the value of `key`, or `default` if it is missing or has expired."""
        value = self.lookup(key, ABSENT)
        if value is ABSENT:
            self._misses += 1
            return default
        self._hits += 1
        return value

    @cython.final
    cdef object lookup(self, key, default):
        """Do the work of `get` without counting it. All but the common case goes to `Entries.get`."""
        cdef StoreCore store
        cdef bytes name, entry
        if type(key) is not str or len(<str>key) > SHORT_TEXT or not isinstance(self._store, StoreCore):
            return self._entries.get(key, default)
        store = <StoreCore>self._store
        if nokv_monotonic_ns() / 1e9 > store.due:
            return self._entries.get(key, default)
        try:
            name = self._texts + (<str>key).encode()
        except UnicodeEncodeError:
            return self._entries.get(key, default)
        db = store.db
        try:
            entry = db.get(name)
        except NoKVError as error:
            entry = self._entries.fetch_again(name, db, error)
        if not entry:
            return default
        store.read.add(name)
        if PyBytes_AS_STRING(entry)[0] == KIND_BYTES and PyBytes_GET_SIZE(entry) >= HEAD_BYTES:
            return PyBytes_AS_STRING(entry)[HEAD_BYTES:PyBytes_GET_SIZE(entry)]
        return self._entries.value(entry, default)


@cython.auto_pickle(False)
cdef class FrontCore:
    """The `get` of nokv.compat.diskcache, which goes straight to `_cache` if nothing has to be done on the way."""

    cdef public CacheCore _cache
    cdef public object _disk
    cdef public object _plain_disk  # the Disk that changes nothing, or None if statistics or a subclass need each call
    cdef public object _record_type
    cdef public object _full_get    # a function that takes this object and the arguments, and does all other cases
    cdef public set _views          # an item for each open transaction of any thread

    def get(self, key, default=None, read=False, expire_time=False, tag=False, retry=False):
        """Return the value of `key`, or `default`. `expire_time` and `tag` add these to the result, which is then a tuple."""
        if read or expire_time or tag or self._views or self._plain_disk is not self._disk:
            return self._full_get(self, key, default, read, expire_time, tag)
        value = self._cache.lookup(key, default)
        return value if type(value) is not self._record_type else self._disk.fetch(value.mode, None, value.value, False)
