"""Tells a write whether the function of a `run` has made it, outside that function's transaction.

A *scope* is open while `run` calls a function. It matters to the writes inside it in two ways. They are recorded, so that `run`
can tell if one of them has caused its conflict. And they have the scope's *rank*, so that they do not wait for the priority of
their own function. nokv/api/losses.py explains both.

`with scope` opens a scope for the current context, which the tasks that begin in it inherit. Setting a context variable would
add a tenth to a directory's transaction, so the compiled `run` calls `enter` instead. That covers the current thread or
greenlet alone, and sets the variable only once for each.

An ordinary write compares `open_scopes` with 0, and pays nothing else.
"""

cimport cython
from cpython.contextvars cimport get_value
from cpython.pythread cimport PyThread_get_thread_ident
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.batch cimport BATCH_HEADER_SIZE, WriteBatch
from nokv._ext.base.codec cimport Reader, read_byte, read_bytes, reader
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_RANGE_DELETE

from contextvars import ContextVar

from nokv._ext.base.budget import WouldWait

cdef Py_ssize_t WRITES_MAX = 100_000    # a scope records no further writes once it has this many

cdef object of_context = ContextVar("nokv_scope")
cdef object of_thread = ContextVar("nokv_thread_scopes")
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
    """The scope of one call of `run` on `handle`, which is a directory or the backend of a client.

    `rank` is 0 unless the call has priority. `writes` is None, or lists the (handle, first, end) that were written inside."""

    def __init__(self, handle):
        self.handle = handle

    cdef int enter(self) except -1:
        global open_count
        cdef ThreadScopes scopes = thread_scopes()
        if scopes is None:
            scopes = ThreadScopes.__new__(ThreadScopes)
            scopes.thread = <unsigned long>PyThread_get_thread_ident()
            of_thread.set(scopes)
        self.of_thread, self.outer, self.is_open = scopes, scopes.innermost, True
        scopes.innermost = self
        open_count += 1
        return 0

    cdef void leave(self) noexcept:
        """End the scope after `enter`. Greenlets that share a context may end theirs in any order."""
        global open_count
        cdef ThreadScopes scopes = self.of_thread
        self.is_open = False
        open_count -= 1
        while scopes.innermost is not None and not scopes.innermost.is_open:
            scopes.innermost = scopes.innermost.outer

    def __enter__(self):
        global open_count
        cdef Scope outer = get_value(of_context)
        while outer is not None and not outer.is_open:      # a task may outlive the scope in which it began
            outer = outer.outer
        self.outer, self.token, self.is_open = outer, of_context.set(self), True
        open_count += 1
        return self

    def __exit__(self, kind, error, trace):
        global open_count
        token, self.token = self.token, None
        self.is_open, self.handle, self.writes = False, None, None
        open_count -= 1
        if get_value(of_context) is self:                   # the garbage collector closes a dropped coroutine in any context
            try:
                of_context.reset(token)
            except ValueError:                              # it is a context that was copied inside the scope
                pass


cdef Scope new_scope(object handle):
    cdef Scope scope = Scope.__new__(Scope)
    scope.handle = handle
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
        if scope.is_open and (own is handle or own._location == handle._location):
            if found is None:
                found = []
            found.append(scope)
        scope = scope.outer
    return found


cdef bint is_inside(object handle) except -1:
    return enclosing(handle) is not None


def current_rank(handle):
    """Return the lowest rank among the scopes around the caller, or 0 if none has priority."""
    cdef Scope scope
    cdef uint64_t rank = 0
    if open_count:
        for scope in enclosing(handle) or ():
            if scope.rank and (rank == 0 or scope.rank < rank):
                rank = scope.rank
    return rank


# -- recording writes -------------------------------------------------------------------------------------------------
def note_keys(handle, keys, Scope besides=None):
    """Record a write of these stored keys in the scopes around the caller."""
    cdef list scopes = enclosing_others(handle, besides)
    if scopes:
        record(scopes, handle, [(key, key + b"\0") for key in keys])


def note_ranges(handle, ranges, Scope besides=None):
    """Like `note_keys`, for ranges (first, end) in which an `end` of None means no bound."""
    cdef list scopes = enclosing_others(handle, besides)
    if scopes:
        record(scopes, handle, list(ranges))


cdef list enclosing_others(object handle, Scope besides):
    if open_count == (besides is not None and besides.is_open):
        return None
    cdef list scopes = enclosing(handle)
    if scopes is not None and besides in scopes:
        scopes.remove(besides)
    return scopes


cpdef int note_batch(object handle, WriteBatch batch) except -1:
    """Like `note_keys`, for a batch."""
    cdef list scopes = enclosing(handle) if open_count else None
    if scopes is not None:
        record(scopes, handle, written_ranges(batch))
    return 0


cdef int record(list scopes, object handle, list ranges) except -1:
    cdef Scope scope
    for scope in scopes:
        if scope.writes is None:
            scope.writes = []
        if len(scope.writes) < WRITES_MAX:
            scope.writes += [(handle, first, end) for first, end in ranges]
    return 0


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
    """Make the writes to a plain directory call its `_admit` until `version` is 0. The caller's scope is open meanwhile."""
    if version:
        versions[id(handle)] = version
    else:
        versions.pop(id(handle), None)


cdef uint64_t claims_version(object handle) except? 0:
    return versions.get(id(handle), 0) if versions else 0
