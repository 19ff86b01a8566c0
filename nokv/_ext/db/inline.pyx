"""Makes the calls of an asyncio handle *inline*, on the event loop's own thread, if they need no wait and little time.

A thread switch costs as much as fifty gets. So each `try_` method first makes its call here, where reads from the disk are forbidden
(sst/residency.pyx) and work is limited (base/budget.pyx). A call that meets either limit has had no effect. The method then
returns DEFERRED, and the caller repeats the call on a thread.

An inline write stores into the mapped log. The kernel may delay such a store, but a write on another thread would hold the GIL
meanwhile, and so stop the event loop just as long.

Inline calls do not suspend their task. So they share a time slice, and once that is over, `must_pause` tells each caller to let
other tasks run. The pause follows the call, so that it does not change the order in which calls take effect.
"""

from cpython.bytes cimport PyBytes_GET_SIZE
from cpython.object cimport PyObject_Call
from libc.stdint cimport int64_t

from nokv._ext.base.batch cimport FamilyRef, WriteBatch
from nokv._ext.base.budget cimport ENTRY_COST, set_budget
from nokv._ext.db.apply cimport WritableStore
from nokv._ext.threads.clock cimport nokv_monotonic_ns

from threading import Lock, RLock

from nokv._ext.base.budget import WouldWait
from nokv._ext.sst.residency import NotInMemory

cdef extern from "Python.h":
    int PyGC_Disable()
    int PyGC_Enable()

cdef enum:
    DURABILITY_SYNC = 2             # every write is synced, unless it says otherwise
    SLICE_NS = 1_000_000
    BUDGET_BYTES = 256 << 10
    WRITE_BYTES_MAX = 64 << 10      # a larger write is deferred; each operation counts as ENTRY_COST more
    KEYS_MAX = 256                  # a read of more keys is deferred
    CATCH_UPS_MAX = 4               # other processes may write as fast as `try_begin` catches up

cdef object deferred = object()
DEFERRED = deferred
SHORT_CALLS = 8                     # a transaction with at most this many inline calls lets other tasks run only at its end


cdef class InlineCalls:
    """The inline calls of one database. None is made before `attach`, after `detach`, or while `preceding` is not empty."""

    cdef WritableStore store
    cdef bint is_shared
    cdef int64_t slice_end_ns
    cdef bint owes_pause            # a call has raised after the end of the slice, so its task has not paused
    cdef public bint must_pause
    cdef readonly set preceding     # the calls on threads that a later call must not overtake

    def __cinit__(self, *args, **kwargs):
        self.preceding = set()

    def attach(self, WritableStore store not None, *, bint is_shared):
        self.store, self.is_shared = store, is_shared

    def detach(self):
        self.store = None

    @property
    def time_slice(self):
        """Identifies the current time slice, for `end_slice`."""
        return self.slice_end_ns

    def end_slice(self, int64_t time_slice):
        """Begin a new slice after a pause, unless another task has done so. One iteration of the event loop thus has one slice."""
        if time_slice == self.slice_end_ns:
            self.slice_end_ns = nokv_monotonic_ns() + SLICE_NS

    def take_unfinished(self):
        """Return a function that a thread has to call, to finish the inline writes to a shared directory, or None."""
        return self.store._take_unfinished() if self.is_shared and self.store is not None else None

    # -- reads --------------------------------------------------------------------------------------------------------
    def try_call(self, function, /, *arguments, **options):
        """Return the result of a function that writes nothing to the store."""
        return attempt(self, function, arguments, options)

    def try_begin(self, function, /, *arguments, **options):
        """Return the scan, snapshot or transaction that a function begins, unless a shared directory has to wait for its helper.

        These show the state at the time of their call, so the event loop does all other work of catching up itself."""
        if not self.is_shared or self.store is None:
            return PyObject_Call(function, arguments, options)
        for _ in range(CATCH_UPS_MAX):
            found = call_within_limits(function, arguments, options)
            if found is not deferred or not self.store._catch_up_alone():
                return found
        return deferred

    def try_get(self, target, key, default):
        return attempt(self, target.get, (key, default), None)

    def try_get_many(self, function, list keys not None, /, **options):
        return attempt(self, function, (keys,), options) if len(keys) <= KEYS_MAX else deferred

    # -- writes -------------------------------------------------------------------------------------------------------
    def try_put(self, target, key, value, ttl, ttl_ms, expect, sync):
        if size_of(key) + size_of(value) > WRITE_BYTES_MAX:
            return deferred
        if ttl is None and ttl_ms is None and expect is None and sync is None:
            return attempt_write(self, target.put, (key, value), None, sync)
        return attempt_write(self, target.put, (key, value), {"ttl": ttl, "ttl_ms": ttl_ms, "expect": expect, "sync": sync}, sync)

    def try_write(self, function, tuple operands not None, /, *arguments, **options):
        """Return the result of a function that writes `operands`, which are keys and values, and may have the option `sync`."""
        cdef Py_ssize_t size = 0
        for operand in operands:
            size += size_of(operand)
        if size > WRITE_BYTES_MAX:
            return deferred
        return attempt_write(self, function, arguments, options, options.get("sync"))

    def try_write_many(self, function, items, /, **options):
        """Return the result of a function that writes `items`. Only a list of keys or of pairs can be measured first."""
        cdef Py_ssize_t size = 0
        if type(items) is not list or options.get("bulk"):
            return deferred
        for item in <list>items:
            if type(item) is tuple and len(<tuple>item) == 2:
                size += ENTRY_COST + size_of((<tuple>item)[0]) + size_of((<tuple>item)[1])
            else:
                size += ENTRY_COST + size_of(item)
            if size > WRITE_BYTES_MAX:
                return deferred
        return attempt_write(self, function, (items,), options, options["sync"])

    def try_write_batch(self, function, batch, sync):
        if not isinstance(batch, WriteBatch) or (<WriteBatch>batch).range_deletes:
            return deferred
        if (<WriteBatch>batch).size + <size_t>(<WriteBatch>batch).count * ENTRY_COST > WRITE_BYTES_MAX:
            return deferred
        return attempt_write(self, function, (batch,), {"sync": sync}, sync)

    def try_commit(self, transaction):
        if not transaction._has_writes():
            return attempt(self, transaction._commit_inline, (), None)
        return attempt_write(self, transaction._commit_inline, (), None, transaction._sync)


cdef class NoLock:
    """A context that does nothing. That of `contextlib` costs as much as a put."""

    def __enter__(self):
        pass

    def __exit__(self, kind, error, trace):
        pass


cdef NoLock NO_LOCK = NoLock()


def blocking_family(family):
    """Return the blocking handle of an asyncio family, by the attribute that a `WriteBatch` looks for too.

    Names, ids and blocking handles are returned as they are."""
    return getattr(family, "_family", family)


cdef class InlineTransactionCalls:
    """The calls of one transaction that the event loop makes. The subclass (nokv/aio/transaction_calls.py) explains their order."""

    cdef readonly InlineCalls _host
    cdef readonly object _mutex         # is held during each call
    cdef readonly object _changing      # a change on a thread takes this, and then the mutex
    cdef readonly dict _changed_keys    # the number of such changes by key; None stands for any key
    cdef int unpaused_calls

    def __cinit__(self, InlineCalls host not None):
        self._host, self._mutex, self._changing, self._changed_keys = host, Lock(), RLock(), {}

    def put_off_pauses(self):
        """Let no other task run after the next few inline calls. The transaction must be certain to end, which pauses.

        Tasks that paused in the middle of their short transactions would conflict with each other."""
        self.unpaused_calls = SHORT_CALLS

    def is_at_hand(self, family):
        """Return False for a family's name or id, because looking that up may take a lock."""
        return is_at_hand(family)

    def attempt(self, family, try_call, /, *arguments, **options):
        """Make one of the host's inline attempts, unless a thread has the transaction."""
        if not is_at_hand(family) or not self._mutex.acquire(False):
            return deferred
        try:
            found = PyObject_Call(try_call, arguments, options)
        finally:
            self._mutex.release()
        if self.unpaused_calls:
            self.unpaused_calls -= 1
            self._host.must_pause = False
        return found

    def end(self, try_call, argument):
        """Attempt the commit or the rollback."""
        self.unpaused_calls = 0
        return self.attempt(None, try_call, argument)

    def writing(self, key):
        """Return the lock to hold for a plain write of `key`. Unless that is bytes, the write may concern any key."""
        if self._changed_keys and (type(key) is not bytes or key in self._changed_keys or None in self._changed_keys):
            return self._changing
        return NO_LOCK


cdef inline bint is_at_hand(family) noexcept:
    return family is None or isinstance(family, FamilyRef)


cdef class ChunkedScan:
    """The frequent steps of an asyncio scan. The subclass has `_next_chunk`, which gets the chunks that `take_inline` cannot.

    The `source` has the methods of a directory's scan. `_next_chunk()` returns some items, and whether the source has ended and
    released itself. It is called inline, and `fetch(count)` and `close()` on threads of `host`."""

    cdef readonly InlineCalls _host
    cdef readonly object _source
    cdef bint needs_thread              # a chunk has needed a thread, so the next may need one too
    cdef public bint _ended             # no more items are fetched, because the last has come or the scan is closed
    cdef readonly bint _is_released     # the source has ended inline, so it need not be closed
    cdef public str _failed             # describes the error that has ended the scan, or is None
    cdef list items                     # those from `position` on have been fetched, and not returned yet
    cdef Py_ssize_t position

    def __cinit__(self, InlineCalls host not None, source):
        self._host, self._source, self.items = host, source, []

    def __aiter__(self):
        return self

    def _next_item(self):
        """Return the next item that has been fetched, or DEFERRED if there is none."""
        if self.position == len(self.items):
            return deferred
        item = self.items[self.position]
        self.items[self.position] = None
        self.position += 1
        return item

    def _take_inline(self):
        return self.take_inline()

    cdef bint take_inline(self) except -1:
        """Add one more chunk without a thread. Return False if that is not possible."""
        if self.needs_thread:
            return False
        self.needs_thread = True
        try:
            found = attempt(self._host, self._source._next_chunk, (), None)
        except BaseException as error:
            self._failed = f"{type(error).__name__}: {error}"
            raise
        if found is deferred:
            return False
        self.needs_thread = False
        items, self._ended = found
        self._is_released = self._ended
        self.add(items)
        return True

    def _take_whole(self):
        """Return all items that are left, if that needs no thread and no pause. Otherwise return None, and keep them."""
        if not self._ended and (nokv_monotonic_ns() > self._host.slice_end_ns or not self.take_inline() or not self._ended):
            return None
        items, self.items = self.items[self.position:] if self.position else self.items, []
        self.position = 0
        return items

    def _add(self, list items not None):
        self.add(items)

    cdef add(self, list items):
        """Append a list of fetched items, which belongs to the scan afterwards."""
        if self.position == len(self.items):
            self.items, self.position = items, 0
        else:
            del self.items[:self.position]
            self.position = 0
            self.items += items

    @property
    def _buffered(self):
        return len(self.items) - self.position

    def _take(self, Py_ssize_t count):
        """Return up to `count` of the items that have been fetched."""
        cdef list taken = self.items[self.position:self.position + max(0, min(count, len(self.items)))]
        self.position += len(taken)
        if self.position == len(self.items):
            self.items, self.position = [], 0
        return taken


cdef inline Py_ssize_t size_of(item) except -1:
    """Return the size of a key or a value. One of an unusual type counts as too large."""
    if type(item) is bytes:
        return PyBytes_GET_SIZE(item)
    if type(item) is bytearray:
        return len(<bytearray>item)
    return item.nbytes if type(item) is memoryview else WRITE_BYTES_MAX + 1


cdef object attempt(InlineCalls calls, function, tuple arguments, dict options):
    """Return the result of a call, or DEFERRED. Errors of the call are raised."""
    if calls.store is None or calls.preceding or calls.owes_pause:
        calls.owes_pause = False
        return deferred
    try:
        result = call_within_limits(function, arguments, options)
    except BaseException:
        calls.owes_pause = nokv_monotonic_ns() > calls.slice_end_ns
        raise
    if result is not deferred:
        calls.must_pause = nokv_monotonic_ns() > calls.slice_end_ns
    return result


cdef inline object call_within_limits(function, tuple arguments, dict options):
    cdef bint was_collecting = PyGC_Disable()   # NoKV's own finalizers would count as a part of the call
    cdef int64_t budget = set_budget(BUDGET_BYTES)
    try:
        return function(*arguments) if not options else PyObject_Call(function, arguments, options)
    except (WouldWait, NotInMemory):
        return deferred
    finally:
        set_budget(budget)
        if was_collecting:
            PyGC_Enable()


cdef object attempt_write(InlineCalls calls, function, tuple arguments, dict options, sync):
    """Like `attempt`, but first rule out the waits that come after a write, when it can no longer be refused."""
    cdef WritableStore store = calls.store
    if store is None or ((store.durability == DURABILITY_SYNC) if sync is None else sync):
        return deferred
    # The first write after a sync has to schedule the next one.
    if not calls.is_shared and not (store._ready and store._dirty):
        return deferred
    result = attempt(calls, function, arguments, options)
    if calls.is_shared and store._is_unfinished:
        calls.must_pause = True
    return result
