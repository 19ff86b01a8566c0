# cython: embedsignature.format=clinic
"""The compiled methods of snapshots and families. db.pyx has those of the database itself.

A handle converts its arguments, checks that it is still usable, and calls its store: read/view.pyx for reads, and apply.pyx for
writes. Converting an argument or reading the clock may run Python code, and so let another thread write or drop the family. The
order of these steps therefore matters: a read takes its sequence only when nothing else can run before it starts.

In a free-threaded Python, a get first tries the path without the engine lock (unlocked.pxd), which returns False if it cannot
answer.
"""

cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint8_t, uint64_t

from nokv._ext.db.apply cimport WritableStore
from nokv._ext.db.following cimport follow, is_due
from nokv._ext.db.unlocked cimport get_unlocked
from nokv._ext.base.batch cimport FIRST_FREE_FAMILY, FamilyRef, as_bytes, prefix_bounds
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_PUT
from nokv._ext.read.scan cimport new_scan
from nokv._ext.read.view cimport Store
from nokv._ext.runtime.lock cimport SIDE_BY_SIDE, lock_now

from nokv.api import types
from nokv.api.arguments import range_after, unbounded_delete
from nokv.api.ttl import milliseconds
from nokv.errors import Closed

cdef enum:
    DEFAULT_FAMILY = 0
    LATEST_SEQUENCE = -1                    # makes `new_scan` take the store's sequence at its start
    NO_FAMILY = FIRST_FREE_FAMILY - 1       # an id that no family ever gets, so it holds nothing

cdef dict NO_NAMES = {}
cdef object UNREAD = types.UNREAD

composed = None


def use_composed_writes(writes):
    """Take the engine's functions for the writes that need more than one batch. handles.pyi has their protocol.

    They come from the layer above, because they are built on its transactions and its flush."""
    global composed
    composed = writes


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class Snapshot:
    """A consistent read view; `with` closes it. Reads of a closed one raise Closed."""

    def __cinit__(self, Store core not None):
        core.check_open()
        self.core = core
        self.now_ms = core.view_time()
        self.sequence = core.sequence
        self.families = core._view.version.families or NO_NAMES
        core.hold(self.sequence)
        self.open = True
        if self.now_ms:
            core.pin_read_time(self.now_ms)

    def __dealloc__(self):
        self._release()

    cdef _release(self):
        if self.open:
            self.open = False
            self.core.let_go(self.sequence)
            if self.now_ms:
                self.core.unpin_read_time(self.now_ms)

    cdef int check(self) except -1:
        if not self.open:
            raise Closed("the snapshot is closed")
        return self.core.check_open()

    def get(self, key, default=None):
        if SIDE_BY_SIDE and default is not UNREAD:
            value = get_unlocked(<PyObject*>self.core, DEFAULT_FAMILY, key, &self.sequence)
            if value is not False and self.open:        # if it is still open, it was open during the read
                return default if value is None else value
        lock_now()
        self.check()
        return self.core.read(DEFAULT_FAMILY, key, self.sequence, default, self.now_ms)

    def get_many(self, keys):
        self.check()
        return self.core.read_many(DEFAULT_FAMILY, keys, self.sequence, self.now_ms)

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True):
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        self.check()
        return new_scan(self.core, DEFAULT_FAMILY, self.sequence, self.now_ms, start, end, prefix, reverse, limit, keys, values)

    def iterator(self, start=None, end=None, *, prefix=None):
        """Return a cursor that can seek and step in both directions. Closing the snapshot ends it."""
        from nokv._ext.read.iterator import Iterator

        self.check()
        return Iterator(self.core, DEFAULT_FAMILY, self.sequence, self.now_ms, start, end, prefix, self)

    def family(self, name):
        """Return a view of one family at this snapshot."""
        self.check()
        return SnapshotFamily(self, name, self._family_number(name))

    def _has_family(self, name, number):
        """Return True if this family existed, under this id, when the snapshot was taken."""
        return self.families.get(name) == number

    def _family_number(self, family):
        """Return the id to read.

        A family that was created after the snapshot is empty, even if another family had its id at that time.
        """
        self.check()
        if isinstance(family, str) and family in self.families:
            return self.families[family]
        number = self.core._family_number(family)
        name = getattr(family, "name", family)
        if isinstance(name, str) and self.families.get(name) != number and number in self.families.values():
            return NO_FAMILY
        return number

    def close(self):
        """Release the snapshot. Its reads raise Closed from now on."""
        self._release()

    @property
    def closed(self):
        return not self.open

    def __enter__(self):
        self.check()
        return self

    def __exit__(self, *exc):
        self._release()


cdef class SnapshotFamily:
    """One family as a snapshot sees it. It can be read until that snapshot is closed."""

    cdef Snapshot snapshot
    cdef readonly object name
    cdef readonly int id

    def __cinit__(self, Snapshot snapshot not None, name, int number):
        self.snapshot = snapshot
        self.name = name
        self.id = number

    @property
    def _snapshot(self):
        return self.snapshot

    def get(self, key, default=None):
        self.snapshot.check()
        return self.snapshot.core.read(<uint8_t>self.id, key, self.snapshot.sequence, default, self.snapshot.now_ms)

    def get_many(self, keys):
        self.snapshot.check()
        return self.snapshot.core.read_many(<uint8_t>self.id, keys, self.snapshot.sequence, self.snapshot.now_ms)

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True):
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        cdef Snapshot s = self.snapshot
        s.check()
        return new_scan(s.core, <uint8_t>self.id, s.sequence, s.now_ms, start, end, prefix, reverse, limit, keys, values)

    def iterator(self, start=None, end=None, *, prefix=None):
        from nokv._ext.read.iterator import Iterator

        cdef Snapshot s = self.snapshot
        s.check()
        return Iterator(s.core, self.id, s.sequence, s.now_ms, start, end, prefix, s)


cdef class Family(FamilyRef):
    """A named keyspace, with the same compiled methods as the database."""

    cdef WritableStore core
    cdef public int64_t _follow_due_ns      # see following.pxd

    def __cinit__(self, WritableStore core not None, str name not None, uint8_t number):
        self.core = core
        self.name = name
        self.number = number

    cdef inline int check(self) except -1:
        """Raise NotFound if the family was dropped. Call it last before a read: it lets no other thread run."""
        cdef dict families
        if self._dropped:
            self.refuse()
        if self.core._view.frozen:           # a read-only database installs a new view before it sets `_dropped`
            families = self.core._view.version.families
            if families is not None and families.get(self.name) != self.number:
                self.refuse()
        return 0

    def get(self, key, default=None):
        """Return the value of `key`, or `default` if it is missing."""
        if SIDE_BY_SIDE and default is not UNREAD and not is_due(self._follow_due_ns):
            value = get_unlocked(<PyObject*>self.core, self.number, key, &self.core.sequence)
            if value is not False and not self._dropped:
                return default if value is None else value
        lock_now()
        follow(self.core, &self._follow_due_ns)
        if type(key) is not bytes:
            key = as_bytes(key, "key")      # this may let a writer run, so do it before reading the sequence
        self.check()
        return self.core.read(self.number, key, self.core.sequence, default, now_ms=0)

    def get_many(self, keys):
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        follow(self.core, &self._follow_due_ns)
        cdef uint64_t now_ms = self.core.view_time()
        self.check()
        return self.core.read_many(self.number, keys, self.core.sequence, now_ms)

    def put(self, key, value, *, ttl=None, ttl_ms=None, expect=None, sync=None):
        """Store `value` under `key`. The write survives the death of this process, and with `sync=True` also a power loss.

        `ttl` (a `timedelta`) or `ttl_ms` makes the key expire. With `expect`, raise Conflict unless the key has that
        version (0 for a missing key), and return the new version."""
        if ttl is not None:
            ttl_ms = milliseconds(ttl, ttl_ms)
        if expect is not None:
            return composed.write_expecting(self.core, self, as_bytes(key, "key"), as_bytes(value, "value"), ttl_ms, expect, sync)
        if ttl_ms is not None:
            self.core.put_expiring(self.number, key, value, ttl_ms, sync, self)
            return
        self.core.write_one(KIND_PUT, self.number, key, value, sync, self)

    def delete(self, key, *, expect=None, sync=None):
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        if expect is not None:
            composed.write_expecting(self.core, self, as_bytes(key, "key"), None, None, expect, sync)
            return
        self.core.write_one(KIND_DELETE, self.number, key, None, sync, self)

    def delete_range(self, start=None, end=None, *, prefix=None, sync=None):
        """Delete every key with start <= key < end, or with this prefix. One bound may be None. This writes a single record."""
        if prefix is not None:
            start, end = prefix_bounds(start, end, prefix)
        elif start is None and end is None:
            raise unbounded_delete()
        self.core._delete_range(self.number, start, end, sync, self)

    def put_many(self, pairs, *, ttl=None, ttl_ms=None, atomic=True, bulk=False, sync=None):
        """Store a dict or (key, value) pairs atomically, all with the same `ttl`. `atomic` matters only on a cluster.

        `atomic=False, bulk=True` loads any number of pairs while they are being read, and bypasses the log where that is
        possible. They are durable when the call returns, and a crash keeps only the first ones."""
        if bulk:
            composed.put_bulk(self.core, self, pairs, milliseconds(ttl, ttl_ms), atomic=atomic)
            return
        if ttl is not None or ttl_ms is not None:
            composed.put_many_expiring(self.core, self, pairs, milliseconds(ttl, ttl_ms), sync)
            return
        self.core._put_many(self.number, pairs, sync, self)

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True):
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, in key order, as they are at the call.

        `reverse=True` goes backwards. `values=False` yields only keys, and `keys=False` only values.
        `after` continues behind that key, such as the last one of a page."""
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        follow(self.core, &self._follow_due_ns)
        cdef uint64_t now_ms = self.core.view_time()
        scan = new_scan(self.core, self.number, LATEST_SEQUENCE, now_ms, start, end, prefix, reverse, limit, keys, values)
        self.check()                        # afterwards: other threads may run while a scan is made
        return scan

    def iterator(self, start=None, end=None, *, prefix=None):
        """Return a cursor over start <= key < end that can seek and step in both directions. It sees no later writes."""
        from nokv._ext.read.iterator import Iterator

        follow(self.core, &self._follow_due_ns)
        cursor = Iterator(self.core, self.number, None, self.core.view_time(), start, end, prefix)
        self.check()
        return cursor

    def __repr__(self):
        return f"<Family {self.name!r}, dropped>" if self._dropped else f"<Family {self.name!r} id={self.number}>"
