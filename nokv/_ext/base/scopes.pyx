"""Tells a write whether its caller is inside the block of a transaction, or inside the function of a `run`.

A *scope* is open for that time. It matters to the writes inside it in two ways:

- It *guards* its transaction. A write to the same database that bypasses the transaction would stay after a rollback, so it is
  refused before it happens, unless it is made in an `Outside` block. The guard ends with the transaction.
- The writes that it allows have its *rank*, so that they do not wait for the priority of their own function (nokv/api/losses.py).

`with scope` opens a scope for the current context. The tasks that begin in it inherit it, as do the calls that `asyncio.to_thread`
and our own handles pass to other threads. The compiled `run` calls `enter` instead, which is cheaper. That covers the current thread
or greenlet alone, and sets a context variable only once for each.

Two handles belong to the same database if the sets in their `_location` have a member in common.

An ordinary write compares `open_scopes` with 0, and pays nothing else.
"""

cimport cython
from cpython.contextvars cimport get_value
from cpython.object cimport PyObject
from cpython.pythread cimport PyThread_get_thread_ident
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.batch cimport BATCH_HEADER_SIZE, WriteBatch
from nokv._ext.base.codec cimport Reader, read_byte, read_bytes, reader
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_RANGE_DELETE

import os
import threading
from contextvars import ContextVar

from nokv._ext.base.budget import WouldWait
from nokv.errors import UsageError

cdef extern from *:
    """
    static PyObject* nokv_current_context(void) { return PyThreadState_Get()->context; }
    """
    PyObject* nokv_current_context()

cdef object of_context = ContextVar("nokv_scope")
cdef object of_thread = ContextVar("nokv_thread_scopes")
cdef object exempted = ContextVar("nokv_outside")   # the transactions of the `Outside` blocks around the caller
cdef dict versions = {}                 # by the id of a plain directory that has claims: a number that changes with them
cdef Py_ssize_t open_count = 0
open_scopes = &open_count


class Held(WouldWait):
    """A call that can wait elsewhere would have to wait for a transaction with priority. It has written nothing."""


@cython.final
cdef class ThreadScopes:
    """The scopes that one thread has entered. A copy of its context may take this object to another thread, which ignores it."""


@cython.final
@cython.freelist(8)
cdef class Scope:
    """The scope of a call of `run` or of a block on `handle`, which is a directory or the backend of a client.

    It guards `transaction`, if there is one. `rank` is 0 unless the call has priority."""

    def __init__(self, handle, transaction=None):
        self.handle, self.transaction = handle, transaction

    cdef int enter(self) except -1:
        global open_count
        cdef ThreadScopes scopes = thread_scopes()
        if scopes is None:
            scopes = ThreadScopes.__new__(ThreadScopes)
            scopes.thread = <unsigned long>PyThread_get_thread_ident()
            of_thread.set(scopes)
        self.of_thread, self.outer, self.thread, self.is_open = scopes, scopes.innermost, scopes.thread, True
        scopes.innermost = self
        open_count += 1
        return 0

    cdef int enter_context(self) except -1:
        global open_count
        cdef Scope scope = self
        self.outer = get_value(of_context)
        while scope is not None:            # unlink the scopes that have ended, in whatever order they did
            while scope.outer is not None and not scope.outer.is_open:
                scope.outer = scope.outer.outer
            scope = scope.outer
        of_context.set(self)
        self.thread, self.is_open = <unsigned long>PyThread_get_thread_ident(), True
        open_count += 1
        return 0

    cdef void leave(self) noexcept:
        """End the scope, which cannot be opened again. Generators and greenlets may end theirs in any order and in any context.

        A scope therefore stays in its context, without references, until the next one replaces it."""
        global open_count
        cdef ThreadScopes scopes = self.of_thread
        if not self.is_open:
            return
        self.is_open = False
        open_count -= 1
        while scopes is not None and scopes.innermost is not None and not scopes.innermost.is_open:
            scopes.innermost = scopes.innermost.outer
        self.handle = self.transaction = None

    def __enter__(self):
        self.enter_context()
        return self

    def __exit__(self, kind, error, trace):
        self.leave()

    def close(self):
        self.leave()


@cython.final
cdef class Outside:
    """A `with` block whose writes the guard of `transaction` lets pass. So it does for the tasks that begin in the block.

    Without a transaction, all guards do. That is for code which keeps its own data in a program's database, such as the cache."""

    cdef object transaction, token

    def __init__(self, transaction=None):
        self.transaction = transaction

    def __enter__(self):
        self.token = exempted.set((self.transaction,) + <tuple>get_value(exempted, ()))

    def __exit__(self, kind, error, trace):
        token, self.token = self.token, None
        try:
            exempted.reset(token)
        except ValueError:                  # the garbage collector closes a dropped coroutine in any context
            pass


cdef Scope new_scope(object handle, object transaction):
    cdef Scope scope = Scope.__new__(Scope)
    scope.handle, scope.transaction = handle, transaction
    return scope


cdef inline ThreadScopes thread_scopes():
    cdef ThreadScopes scopes = <ThreadScopes>get_value(of_thread)
    return scopes if scopes is not None and scopes.thread == <unsigned long>PyThread_get_thread_ident() else None


cdef list enclosing(object handle):
    """Return the open scopes around the caller that belong to the same database as `handle`, or None if there are none."""
    cdef ThreadScopes scopes = thread_scopes()
    cdef list found = collect(<Scope>get_value(of_context), handle, None)
    return found if scopes is None else collect(scopes.innermost, handle, found)


cdef list collect(Scope scope, object handle, list found):
    while scope is not None:
        own = scope.handle
        if scope.is_open and (own is handle or not own._location.isdisjoint(handle._location)):
            if found is None:
                found = []
            found.append(scope)
        scope = scope.outer
    return found


cpdef int check_write(object handle, object committing=None) except -1:
    """Raise UsageError if a write to `handle` would bypass a guarded transaction. The write may be the commit of `committing`."""
    cdef Scope scope
    cdef list scopes = enclosing(handle) if open_count else None
    if scopes is None:
        return 0
    for scope in scopes:
        transaction = scope.transaction
        if transaction is None or transaction is committing or transaction.closed or is_exempt(transaction) or is_other_thread(scope):
            continue
        raise UsageError(
            "this write is inside the block or function of a transaction, but would not be part of it; nothing was written",
            hint="write through the transaction, as in txn.put(...) or view.within(txn)[key] = ..., "
                 "or put a write that must stay after a rollback into `with txn.outside():`",
        )
    return 0


cdef bint is_exempt(object transaction) except -1:
    for other in <tuple>get_value(exempted, ()):
        if other is None or other is transaction:
            return True
    return False


cdef bint is_other_thread(Scope scope) except -1:
    """Return True if the caller sees the scope only because its thread began with a copy of the context, as without the GIL."""
    if scope.thread == <unsigned long>PyThread_get_thread_ident():
        return False
    initial = getattr(threading.current_thread(), "_context", None)
    return <PyObject*>initial == nokv_current_context()


def exempt_inherited():
    """Call this before passing a write to another thread, where `is_other_thread` could not tell who has made it."""
    cdef Scope scope = get_value(of_context) if open_count else None
    while scope is not None:
        if scope.transaction is not None and is_other_thread(scope) and not is_exempt(scope.transaction):
            Outside(scope.transaction).__enter__()
        scope = scope.outer


def _after_fork_in_child():
    """End the guards. A child that was started inside a block is another writer, and never reaches the block's end."""
    cdef ThreadScopes scopes = thread_scopes()
    cdef Scope scope
    for scope in (get_value(of_context), None if scopes is None else scopes.innermost):
        while scope is not None:
            scope.transaction = None
            scope = scope.outer


os.register_at_fork(after_in_child=_after_fork_in_child)


def current_rank(handle):
    """Return the lowest rank among the scopes around the caller, or 0 if none has priority."""
    cdef Scope scope
    cdef uint64_t rank = 0
    if open_count:
        for scope in enclosing(handle) or ():
            if scope.rank and (rank == 0 or scope.rank < rank):
                rank = scope.rank
    return rank


cpdef list written_ranges(WriteBatch batch):
    """Return the range of family || user key that each operation of a batch writes."""
    cdef list ranges = []
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0
    cdef uint8_t kind = 0
    cdef bytes first
    if batch.count == 0:
        return ranges
    cdef bytes records = batch.data[BATCH_HEADER_SIZE:batch.size]   # a copy, because a finalizer may change the batch meanwhile
    cdef Reader r = reader(<const uint8_t*>records, len(records))
    while read_byte(&r, &kind) and read_bytes(&r, &key, &key_size) and (kind == KIND_DELETE or read_bytes(&r, &value, &value_size)):
        first = key[:key_size]
        ranges.append((first, value[:value_size] if kind == KIND_RANGE_DELETE else first + b"\0"))
    return ranges


# -- the claims of plain directories ----------------------------------------------------------------------------------
def announce_claims(handle, uint64_t version):
    """Make the writes to a plain directory call its port's `admit` until `version` is 0. The caller's scope is open meanwhile."""
    if version:
        versions[id(handle)] = version
    else:
        versions.pop(id(handle), None)


cdef uint64_t claims_version(object handle) except? 0:
    return versions.get(id(handle), 0) if versions else 0
