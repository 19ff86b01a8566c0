# cython: embedsignature.format=clinic
"""The compiled methods of a database. Each of put, get, delete, write, get_many, put_many and scan is one C call.

Reads are implemented in read/view.pyx and read/scan.pyx, writes in apply.pyx, and snapshots and families in
handles.pyx. The other methods of a database are in its Python subclass (nokv/engine/db.py).
"""

cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport uint64_t

from nokv._ext.db.apply cimport WritableStore
from nokv._ext.db.following cimport follow, is_due, nokv_coarse_ns
from nokv._ext.db.unlocked cimport get_unlocked
from nokv._ext.base.batch cimport as_bytes, prefix_bounds
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT
from nokv._ext.read.scan cimport new_scan
from nokv._ext.runtime.lock cimport SIDE_BY_SIDE, lock_now

from nokv._ext.db import handles

# The engine imports these names from here.
from nokv._ext.db.handles import Family, Snapshot, SnapshotFamily
from nokv._ext.read.view import SEQUENCE_MAX, View
from nokv.api import types
from nokv.api.arguments import range_after, unbounded_delete
from nokv.api.ttl import milliseconds

cdef object UNREAD = types.UNREAD


def coarse_ns():
    """Return the time on the clock of `_follow_due_ns`."""
    return nokv_coarse_ns()


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class Core(WritableStore):
    """The compiled methods of a database. They work on its plain family, whose id is 0."""

    def get(self, key, default=None):
        """Return the value of `key`, or `default` if it is missing."""
        if SIDE_BY_SIDE and default is not UNREAD and not is_due(self._follow_due_ns):
            value = get_unlocked(<PyObject*>self, 0, key, &self.sequence)
            if value is not False:
                return default if value is None else value
        lock_now()
        follow(self, &self._follow_due_ns)
        if type(key) is not bytes:
            key = as_bytes(key, "key")      # this may let a writer run, so do it before reading the sequence
        return self.read(0, key, self.sequence, default, 0)

    def get_many(self, keys):
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        follow(self, &self._follow_due_ns)
        cdef uint64_t now_ms = self.view_time()     # this may let a writer run, so do it before reading the sequence
        return self.read_many(0, keys, self.sequence, now_ms)

    def put(self, key, value, *, ttl=None, ttl_ms=None, expect=None, sync=None):
        """Store `value` under `key`. The write survives the death of this process, and with `sync=True` also a power loss.

        `ttl` (a `timedelta`) or `ttl_ms` makes the key expire. With `expect`, raise Conflict unless the key has that
        version (0 for a missing key), and return the new version."""
        if ttl is not None:
            ttl_ms = milliseconds(ttl, ttl_ms)
        if expect is not None:
            return handles.composed.write_expecting(self, None, as_bytes(key, "key"), as_bytes(value, "value"), ttl_ms, expect, sync)
        if ttl_ms is not None:
            self.put_expiring(0, key, value, ttl_ms, sync)
            return
        self.write_one(KIND_PUT, 0, key, value, sync)

    def delete(self, key, *, expect=None, sync=None):
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        if expect is not None:
            handles.composed.write_expecting(self, None, as_bytes(key, "key"), None, None, expect, sync)
            return
        self.write_one(KIND_DELETE, 0, key, None, sync)

    def delete_range(self, start=None, end=None, *, prefix=None, sync=None):
        """Delete every key with start <= key < end, or with this prefix. One bound may be None. This writes a single record."""
        if prefix is not None:
            start, end = prefix_bounds(start, end, prefix)
        elif start is None and end is None:
            raise unbounded_delete()
        self._delete_range(0, start, end, sync)

    def put_many(self, pairs, *, ttl=None, ttl_ms=None, atomic=True, bulk=False, sync=None):
        """Store a dict or (key, value) pairs atomically, all with the same `ttl`. `atomic` matters only on a cluster.

        `atomic=False, bulk=True` loads any number of pairs while they are being read, and bypasses the log where that is
        possible. They are durable when the call returns, and a crash keeps only the first ones."""
        if bulk:
            handles.composed.put_bulk(self, None, pairs, milliseconds(ttl, ttl_ms), atomic=atomic)
            return
        if ttl is not None or ttl_ms is not None:
            handles.composed.put_many_expiring(self, None, pairs, milliseconds(ttl, ttl_ms), sync)
            return
        self._put_many(0, pairs, sync)

    def snapshot(self):
        """Return a view of the present state. Close it, because it keeps overwritten values alive."""
        self.check_open()
        return Snapshot(self)

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True):
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, in key order, as they are at the call.

        `reverse=True` goes backwards. `values=False` yields only keys, and `keys=False` only values.
        `after` continues behind that key, such as the last one of a page."""
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        follow(self, &self._follow_due_ns)
        cdef uint64_t now_ms = self.view_time()
        return new_scan(self, 0, -1, now_ms, start, end, prefix, reverse, limit, keys, values)

    def iterator(self, start=None, end=None, *, prefix=None):
        """Return a cursor over start <= key < end that can seek and step in both directions. It sees no later writes."""
        from nokv._ext.read.iterator import Iterator         # it walks this module's views

        follow(self, &self._follow_due_ns)
        return Iterator(self, 0, None, self.view_time(), start, end, prefix)
