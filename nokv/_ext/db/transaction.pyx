# cython: embedsignature.format=clinic
"""The state of a transaction on a directory, plain or shared, and its frequent methods.

nokv/engine/transaction.py explains how transactions work. Its subclass adds the other methods. Most commits end in the database's
compiled `_write_after`. One that has to wait for room, or to find out what has changed, goes to the database's validator.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.batch cimport FIRST_FREE_FAMILY, FamilyRef, WriteBatch, as_bytes, check_sizes, expiry_of, with_expiry
from nokv._ext.base.budget cimport ENTRY_COST, spend
from nokv._ext.base.cursor cimport KIND_DELETE, KIND_EXPIRING_PUT, KIND_PUT
from nokv._ext.base.pending cimport Node, PendingWrites, Walk
from nokv._ext.base.scopes cimport Scope, check_write, new_scope, open_scopes
from nokv._ext.db.apply cimport WritableStore, is_declared, keeping_module
from nokv._ext.db.handles cimport Snapshot
from nokv._ext.read.scan cimport new_scan
from nokv._ext.read.view cimport Store
from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.typed.numbers cimport int_at, int_bytes, parse_integer
from nokv._ext.typed.tokens cimport Span

from functools import partial
from operator import index, itemgetter

from nokv._ext.base import pending
from nokv._ext.base.batch import StaleBatch
from nokv._ext.base.budget import WouldWait
from nokv._ext.base.scopes import Held, Outside
from nokv._ext.typed.within import TransactionFamily
from nokv._ext.read.view import stored_expiry
from nokv._ext.sst.residency import NotInMemory
from nokv._ext.typed.scans import WrappedScan
from nokv.api.arguments import range_after, scan_range
from nokv.api.derived import refuse_coroutine
from nokv.api.losses import QUICK_S, check_attempts
from nokv.api.numeric import Addition, CounterFormat, addition, python_scalar
from nokv.api.ttl import milliseconds
from nokv.errors import Closed, Conflict, NotFound

cdef extern from "Python.h":
    bint PyCoro_CheckExact(object)

cdef enum:
    LAST_FAMILY = 255               # a family's id is one byte
    WRITE_COST = 4                  # an inline commit spends this many times the size of its writes

cdef int64_t SMALL_MAX = 999_999_999_999_999_999      # the sum of two numbers of this size fits into 64 bits
cdef Py_ssize_t HIDDEN_ROWS_MIN = 8 # a scan that has passed this many stored rows in succession lets later scans jump over them
_KNOBS = {"HIDDEN_ROWS_MIN": <size_t>&HIDDEN_ROWS_MIN}

cdef int64_t QUICK_NS = int(QUICK_S * 1e9)
cdef object ABSENT = pending.ABSENT, ADDITION = Addition, INT64 = CounterFormat.INT64
cdef list NO_RANGES = []
cdef object LOWER_BOUND = itemgetter(0)


@cython.final
cdef class UsedFamily(PendingWrites):
    """A family that a transaction has used, with the writes to it."""

    cdef bint has_writes(self) except -1:
        return len(self.values) != 0 or self.erased_ranges is not None


@cython.final
@cython.no_gc
cdef class Scanned:
    """The part first <= key < end of a family that a scan has read so far. An `end` of None means no bound."""

    cdef uint8_t number
    cdef bytes first, end
    cdef bint includes_end          # the key `end` was read too


cdef class TransactionCore:
    """The compiled base class of `Transaction`."""

    _kind = "transaction"
    _can_summarize = False

    def __init__(self, WritableStore db not None, sync):
        self.begin(db, sync)

    @cython.final
    cdef int begin(self, WritableStore db, sync) except -1:
        self._snapshot = Snapshot.__new__(Snapshot, db if db._ready else db._fresh())   # a ready database is its own store
        self.read_at = self._snapshot.sequence
        self._db, self._sync, self._keys = db, sync, set()
        self.open = True
        return 0

    @cython.final
    cdef int check(self) except -1:
        if not self.open:
            raise Closed("the transaction has ended", hint="begin another: db.transaction()")
        return self._db.check_open()

    def _check(self):
        self.check()

    @property
    def _home(self):
        return self._db._home

    # -- families -----------------------------------------------------------------------------------------------------
    def _use(self, family):
        """Return the state of a family. Raise Closed if the transaction has ended."""
        return self.use(family)

    def _used(self):
        """Return the state of each family that was used, by id."""
        cdef UsedFamily used = self.used
        cdef dict by_id = {}
        while used is not None:
            by_id[used.number] = used
            used = used.following
        return by_id

    @cython.final
    cdef UsedFamily use(self, family):
        """Return the state of `family`. Within one transaction an id stands for one family, even if a new one gets it meanwhile."""
        cdef FamilyRef handle = None
        cdef UsedFamily used
        cdef uint8_t number = 0
        self.check()
        if family is not None:
            is_own = isinstance(family, FamilyRef) and getattr(family, "_db", None) is self._db
            handle = <FamilyRef>family if is_own else self.find(family)
            if handle is None:              # an id without a name, which the database accepts or refuses
                number = self._db._family_number(family)
            elif handle._dropped:
                handle.refuse()
            else:
                number = handle.number
        used = self.state_of(number)
        if handle is not None and number >= FIRST_FREE_FAMILY:      # a reserved family cannot be dropped
            if used.handle is None:
                used.handle = handle
            elif used.handle._dropped:      # it had the id before
                used.handle.refuse()
            elif handle._version:           # the commit must fail after an upgrade too
                used.handle = handle
        if handle is not None and handle._known is not None:
            used.written_by(handle._known)
        return used

    def family(self, name):
        """Return a handle that reads and writes the family `name` in this transaction. That may also be the handle of a family."""
        return TransactionFamily(self, name)

    def _for_class(self, known):
        return TransactionFamily(self, None, known)

    def _written_by(self, known, family):
        """Note that a view writes with this class, so that its puts keep the stored fields which the class lacks."""
        self.use(family).written_by(known)

    def _write_as_is(self):
        """Exempt the writes from the declarations. The transaction of an upgrade needs this."""
        self.as_is = True

    @cython.final
    cdef FamilyRef find(self, family):
        """Look up the handle for a name, an id or another handle. Remember the first two for the rest of the transaction."""
        if not isinstance(family, (str, int)):
            return self._db._find_family(family)
        if self.named is not None and family in self.named:
            return self.named[family]
        cdef FamilyRef handle = self._db._find_family(family)
        if handle is not None:
            if self.named is None:
                self.named = {}
            self.named[family] = handle
        return handle

    @cython.final
    cdef UsedFamily state_of(self, uint8_t number):
        cdef UsedFamily used = self.used, previous = None
        while used is not None:
            if used.number == number:
                return used
            previous, used = used, used.following
        used = UsedFamily.__new__(UsedFamily)
        used.number, used.in_snapshot = number, NOT_READ
        if previous is None:
            self.used = used
        else:
            previous.following = used
        return used

    def _reader(self, uint8_t number):
        """Return the snapshot's view of a family."""
        self.check()
        return self._snapshot.family(self.id_to_read(self.state_of(number)))

    @cython.final
    cdef int id_to_read(self, UsedFamily used) except -1:
        """Return the id under which the snapshot has a family. It differs if the family was created after the snapshot."""
        cdef FamilyRef handle = used.handle
        if used.in_snapshot == NOT_READ:
            if used.number == 0 or (handle is not None and not handle._dropped and self._snapshot.families.get(handle.name) == used.number):
                used.in_snapshot = used.number
            else:
                used.in_snapshot = self._snapshot._family_number(used.number if handle is None else handle)
        return used.in_snapshot

    # -- reads --------------------------------------------------------------------------------------------------------
    def get(self, key, default=None, *, family=None):
        """Return the value of `key` as this transaction sees it, or `default`.

        The commit checks that it is unchanged."""
        return self.read(self.use(family), as_bytes(key, "key"), default)

    def get_many(self, keys, *, family=None):
        """Return the values of `keys` in their order, with None for a missing key."""
        return [self.read(self.use(family), as_bytes(key, "key"), None) for key in keys]

    @cython.final
    cdef object read(self, UsedFamily used, bytes key, default):
        cdef Snapshot snapshot = self._snapshot
        complete = None
        if used.has_writes():
            value = used.get(key)
            if value is None:
                return default
            if value is not ABSENT and (complete := completer(self._db, used)) is None:
                return value
        cdef int number = self.id_to_read(used)
        self._keys.add(stored_key(used.number, key))
        snapshot.check()
        if complete is not None:
            return complete(key, value, snapshot.core.read(number, key, snapshot.sequence, None, snapshot.now_ms))
        return snapshot.core.read(number, key, snapshot.sequence, default, snapshot.now_ms)

    def _completer(self, family):
        """See `PendingWrites.completer`."""
        return completer(self._db, self.use(family))

    def _expires_at_ms(self, bytes key not None, family):
        """Return the time at which a key expires, or None. The caller has found a value under it."""
        return self.expiry(self.use(family), key)

    @cython.final
    cdef object expiry(self, UsedFamily used, bytes key):
        if used.values and key in used.values:
            return used.expiries.get(key)
        if not self._snapshot.core._expiring:
            return None
        return stored_expiry(self._snapshot.core, stored_key(self.id_to_read(used), key), self.read_at)

    def _stored_expiries(self, list keys not None, family):
        """Like `_expires_at_ms`, for several keys."""
        cdef UsedFamily used = self.use(family)
        return [self.expiry(used, key) for key in keys]

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True, family=None):
        """Iterate over pairs in key order, including this transaction's writes so far.

        The commit checks the part of the range that was read, including the gaps between its keys."""
        cdef UsedFamily used = self.use(family)
        cdef bytes first, last
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        first, last = scan_range(start, end, prefix, limit, keys=keys, values=values)
        if limit == 0 or (last is not None and first >= last):
            return WrappedScan(iter(()))
        own = used.walk(first, last, reverse) if used.has_writes() else None
        rows = self._rows(used, own, first, last, reverse, None if limit is None else index(limit), keys, values)
        return WrappedScan(rows, rows)

    def _rows(self, UsedFamily used, Walk own, bytes first, bytes last, bint reverse, limit, bint keys, bint values):
        """Yield the rows of a scan, and record how far the caller gets. `own` has the transaction's writes, if there are any."""
        cdef Snapshot snapshot = self._snapshot
        cdef Scanned scanned = Scanned.__new__(Scanned)
        cdef Py_ssize_t count = 0
        self.check()
        cdef int number = self.id_to_read(used)
        scanned.number = used.number
        scanned.first = scanned.end = last if reverse else first    # empty so far
        if self.scans is None:
            self.scans = []
        self.scans.append(scanned)
        if own is None:
            rows = new_scan(snapshot.core, number, snapshot.sequence, snapshot.now_ms, first, last, None, reverse, limit, True, values)
        else:
            rows = overlaid(snapshot, number, own, values, completer(self._db, used))
        for row in rows:
            key = (<tuple>row)[0] if values else row
            if reverse:
                scanned.first = key
            else:
                scanned.end, scanned.includes_end = key, True
            yield row if keys else (<tuple>row)[1]
            self.check()
            count += 1
            if limit is not None and count == limit:
                return
        scanned.first, scanned.end, scanned.includes_end = first, last, False   # the caller has learned that no further key follows

    # -- writes -------------------------------------------------------------------------------------------------------
    def put(self, key, value, *, ttl=None, ttl_ms=None, expires_at_ms=None, family=None):
        """Store `value` under `key` at the commit. The transaction itself sees it at once.

        `ttl` (a `timedelta`) or `ttl_ms` counts from this call. `expires_at_ms` gives a Unix time instead."""
        cdef UsedFamily used = self.use(family)
        if expires_at_ms is not None:
            # This batch is discarded. It only raises if the arguments are invalid.
            WriteBatch().put(b"", b"", ttl=ttl, ttl_ms=ttl_ms, expires_at_ms=expires_at_ms)
            expires_at_ms = python_scalar(expires_at_ms)
        elif ttl is not None or ttl_ms is not None:
            expires_at_ms = expiry_of(milliseconds(ttl, ttl_ms), self._db._now_ms())
        write(used, as_bytes(key, "key"), as_bytes(value, "value"), expires_at_ms)

    def delete(self, key, *, family=None):
        """Delete `key` at the commit. It need not exist."""
        write(self.use(family), as_bytes(key, "key"), None, None)

    def increment(self, key, by=1, *, ttl=None, ttl_ms=None, family=None):
        """Add `by` to the number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        cdef UsedFamily used = self.use(family)
        cdef bytes name = as_bytes(key, "key"), stored, data
        cdef int64_t number = 0
        cdef object total
        if ttl is not None:
            ttl_ms = milliseconds(ttl, ttl_ms)
        stored = self.read(used, name, None)
        data = small_sum(stored, by, &number)
        total = number
        if data is None:
            data, total = addition(by).apply(name, stored)
        if stored is not None:
            write(used, name, data, self.expiry(used, name))
        else:
            write(used, name, data, None if ttl_ms is None else expiry_of(ttl_ms, self._db._now_ms()))
        return total

    # -- commit and rollback ------------------------------------------------------------------------------------------
    def commit(self):
        """Apply the writes atomically. Raise Conflict, and write nothing, if anything that was read has changed.

        Also raises ReadOnly, Closed, and NotFound if it writes to a dropped family. Any error ends the transaction."""
        self.try_commit(quiet_until_ns=0)

    @cython.final
    cdef bint try_commit(self, int64_t quiet_until_ns) except -1:
        """Commit and return True. Until the given time, return False for an evident conflict, which saves describing it."""
        cdef WriteBatch batch
        cdef bint ends = True
        self.check()
        try:
            if not self.must_keep():
                batch = self.batch()
                written = True if batch is None else self.write_at_once(batch)
                if written is False and nokv_monotonic_ns() < quiet_until_ns:
                    return False
                try:
                    if written is not True:
                        self._db._validator.commit(self, batch)
                    return True
                except StaleBatch:          # one of its families has just been declared
                    pass
            keeping_module().commit(self)
            return True
        except Held:                        # the caller waits, and commits again
            ends = False
            raise
        finally:
            if ends:
                self.end()

    @cython.final
    cdef bint must_keep(self) except -1:
        """Return True if keeping.pyx has to commit, because of a declaration or of a class that lacks stored fields."""
        cdef UsedFamily used = None if self.as_is else self.used
        while used is not None:
            if (is_declared(self._db, used.number) or used.classes is not None) and used.has_writes():
                if is_declared(self._db, used.number):
                    return True
                for known in used.classes:
                    if known.is_behind:
                        return True
            used = used.following
        return False

    def _has_writes(self):
        cdef UsedFamily used = self.used
        while used is not None and not used.has_writes():
            used = used.following
        return used is not None

    def _commit_inline(self):
        """Commit a small transaction without range deletes. Raise WouldWait, and stay open, if `commit` has to do or to refuse that."""
        cdef UsedFamily used = self.used
        cdef WriteBatch batch
        self.check()
        spend((len(self._keys) + len(self.scans or ())) * ENTRY_COST)
        while used is not None:
            if used.erased_ranges is not None or (used.handle is not None and used.handle._dropped):
                raise WouldWait
            for key, value in used.values.items():
                spend(WRITE_COST * (ENTRY_COST + len(key) + (0 if value is None else len(value))))
            used = used.following
        try:
            if self.must_keep():
                keeping_module().commit(self)
            elif (batch := self.batch()) is not None and self.write_at_once(batch) is not True:
                raise WouldWait
        except (WouldWait, NotInMemory):
            raise
        except BaseException:
            self.end()
            raise
        self.end()

    @cython.final
    cdef WriteBatch batch(self):
        """Return the pending writes as one batch, or None if there are none."""
        cdef WriteBatch batch = None
        cdef UsedFamily used = self.used
        while used is not None:
            if used.has_writes():
                if batch is None:
                    batch = WriteBatch.__new__(WriteBatch)
                    batch._as_is = self.as_is
                add_writes(batch, used)
            used = used.following
        return batch

    @cython.final
    cdef object write_at_once(self, WriteBatch batch):
        """Try the compiled commit. Return the result of `_write_after`, which is None if it has decided nothing."""
        cdef dict written = batch.families
        cdef UsedFamily used = self.used
        if open_scopes[0]:
            check_write(self._db, self)
        if not self._keys and self.scans is None:
            return self.write_after(batch, None, None)
        # The write must also be refused if a family that was only read is dropped, so the batch gets those handles too.
        while used is not None:
            if used.handle is not None and used.in_snapshot != NOT_READ and not used.has_writes():
                if batch.families is written:
                    batch.families = dict(written or ())
                batch.families[used.handle] = used.handle
            used = used.following
        try:
            return self.write_after(batch, self.read_at, self._scanned())
        except NotFound:
            if not self._has_read_dropped():
                raise
            return None
        finally:
            batch.families = written

    @cython.final
    cdef object write_after(self, WriteBatch batch, sequence, list ranges):
        """Call the database's `_write_after`, so that the transaction's own snapshot does not keep the values that it overwrites.

        A plain directory either writes the batch or declines before any other thread can run. The snapshot is therefore either
        not needed any more, or still intact when it is held again."""
        cdef Snapshot snapshot = self._snapshot
        if snapshot.core is not self._db or not snapshot.open:
            return self._db._write_after(batch, sequence, self._keys, ranges, self._sync)
        write_after = self._db._write_after
        snapshot.open = False
        snapshot.core.let_go(snapshot.sequence)
        try:
            return write_after(batch, sequence, self._keys, ranges, self._sync)
        finally:
            snapshot.core.hold(snapshot.sequence)
            snapshot.open = True

    def _has_read_dropped(self):
        """Return True if a family that was read is gone."""
        cdef UsedFamily used
        for used in self._used().values():
            if used.handle is not None and used.handle._dropped and used.in_snapshot != NOT_READ:
                return True
        return False

    cpdef list _scanned(self):
        """Return the ranges of family || user key that scans have read, in order. Those that overlap are merged."""
        if self.scans is None:
            return NO_RANGES
        cdef list ranges = [], merged
        cdef Scanned scanned
        for scanned in self.scans:
            if scanned.first is None or (scanned.first == scanned.end and not scanned.includes_end):
                continue                    # no part of this range was read
            if scanned.end is not None:
                upper = stored_key(scanned.number, scanned.end + b"\0" if scanned.includes_end else scanned.end)
            else:
                upper = stored_key(scanned.number + 1, b"") if scanned.number < LAST_FAMILY else None
            ranges.append((stored_key(scanned.number, scanned.first), upper))
        if len(ranges) < 2:
            return ranges
        ranges.sort(key=LOWER_BOUND)
        merged = []
        first, end = ranges[0]
        for lower, upper in ranges:
            if end is not None and lower >= end:
                merged.append((first, end))
                first, end = lower, upper
            elif end is not None and (upper is None or upper > end):
                end = upper
        merged.append((first, end))
        return merged

    def rollback(self):
        """Discard the writes and end the transaction. This does nothing if it has ended already."""
        self.end()

    @cython.final
    cdef int end(self) except -1:
        if self._snapshot is not None:
            self._snapshot._release()
        if self.open:
            self.open = False
            self._keys.clear()
            self.scans = self.used = None
        return 0

    @property
    def sequence(self):
        """The sequence number of the snapshot that the transaction reads."""
        return self.read_at

    @property
    def closed(self):
        """True after a commit, a rollback or a failed commit."""
        return not self.open

    def __enter__(self):
        self.check()
        if self.block is None:
            self.block = new_scope(self._db, self)
            self.block.enter_context()
        return self

    def __exit__(self, kind, error, trace):
        if self.block is not None:
            self.block.leave()
        if kind is None and self.open:
            self.try_commit(quiet_until_ns=0)
        else:
            self.end()


def run(WritableStore db not None, function, tuple arguments not None, attempts_max, sync, bint is_program=False):
    """Call `function(transaction, *arguments)`, commit, and return its result. After a conflict of the commit, begin again.

    An `attempts_max` of None means no limit. Only the first moment of a call is spent here. After that, or after a conflict that
    needs a closer look, engine/attempts.py makes the further attempts.

    Only the function of a program is guarded. A method such as `pop` is one write, which a signal handler may interrupt with its own."""
    cdef TransactionCore transaction
    cdef Scope scope
    cdef Py_ssize_t attempts = 0
    cdef int64_t began_ns = nokv_monotonic_ns()
    cdef bint may_be_quiet
    if attempts_max is not None and attempts_max < 1:
        check_attempts(attempts_max)
    if open_scopes[0] and not is_program:
        check_write(db)
    kind = db._transaction_type
    while True:
        attempts += 1
        transaction = TransactionCore.__new__(kind)
        transaction.begin(db, sync)
        try:
            scope = new_scope(db, transaction if is_program else None)
            scope.enter()
            try:
                answer = function(transaction, *arguments) if arguments else function(transaction)
            finally:
                scope.leave()
            if PyCoro_CheckExact(answer):
                refuse_coroutine(answer)
            may_be_quiet = attempts_max is None or 2 * attempts < attempts_max
            try:
                if not transaction.open or transaction.try_commit(began_ns + QUICK_NS if may_be_quiet else 0):
                    return answer
            except Conflict as error:
                further = db._attempts(attempts_max, began_ns, attempts - 1)
                further.note_loss(transaction, error)
                break
        finally:
            transaction.end()
    if is_program:
        return further.run(function, arguments, sync)
    with Outside():
        return further.run(function, arguments, sync)


def increment(WritableStore db not None, FamilyRef family, key, by, ttl, ttl_ms, sync):
    """Add `by` to a counter atomically, and return the sum.

    A small integer is read and committed without a snapshot, which a single read does not need. If that commit fails, or for
    any other number, a transaction does the work."""
    cdef bytes name = as_bytes(key, "key"), stored, prefix, data
    cdef WriteBatch batch = WriteBatch.__new__(WriteBatch)
    cdef Store store = db if db._ready else db._fresh()
    cdef uint8_t number = batch.family_id(family)
    cdef uint64_t sequence = store.sequence
    cdef int64_t total = 0
    if open_scopes[0]:
        check_write(db)
    if ttl is not None:
        ttl_ms = milliseconds(ttl, ttl_ms)
    prefix = stored_key(number, name)
    # The expiry is read first, because a compaction may drop the value as soon as it has expired.
    expires_at_ms = stored_expiry(store, prefix, sequence) if store._expiring else None
    stored = store.read(number, name, sequence, None, 0)
    data = small_sum(stored, by, &total)
    if data is not None:
        if stored is None:
            expires_at_ms = None if ttl_ms is None else expiry_of(ttl_ms, db._now_ms())
        add_write(batch, number, name, data, expires_at_ms)
        # Only a shared directory compares keys. A plain one accepts no write at all in between.
        if db._write_after(batch, sequence, None if store is db else {prefix}, NO_RANGES, sync):
            return total
    return run(db, partial(TransactionCore.increment, ttl_ms=ttl_ms, family=family), (name, by), None, sync)


def overlaid(Snapshot snapshot not None, uint8_t number, Walk own not None, bint values, complete):
    """Yield the pairs, or only the keys, of the range of `own`: its puts, merged with the stored rows that it does not hide.

    The function `complete`, if there is one, gets each put with the stored value that it replaces."""
    cdef bytes first = own.first, last = own.last, key
    cdef bytes shown = None             # the last stored key that was yielded
    cdef bint reverse = own.reverse
    cdef Node put = own.advance(puts_only=True)
    cdef Py_ssize_t passed = 0          # the hidden rows and ranges since `shown` that later scans would have to pass again
    cdef tuple hidden
    while last is None or first < last:
        hidden = None
        for row in new_scan(snapshot.core, number, snapshot.sequence, snapshot.now_ms, first, last, None, reverse, None, True, values):
            key = (<tuple>row)[0] if values else row
            while put is not None and (put.key >= key if reverse else put.key <= key):
                if complete is not None and values and put.key == key:
                    yield key, complete(key, put.value, (<tuple>row)[1])
                else:
                    yield (put.key, put.value) if values else put.key
                put = own.advance(puts_only=True)
            hidden = own.hidden_around(key)
            if hidden is None and not own.has_written(key):
                shown, passed = key, 0
                yield row
                continue
            if complete is not None and own.has_put(key):
                shown, passed = key, 0      # later scans need this stored row too
            else:
                passed += 1
            if passed >= HIDDEN_ROWS_MIN:
                passed = 0
                if reverse:
                    own.hide(key, own.last if shown is None else shown)
                else:
                    own.hide(own.first if shown is None else shown + b"\0", key + b"\0")
            if hidden is not None:
                break

        # Continue beyond the hidden range, without reading its keys.
        if hidden is None or (not reverse and hidden[1] is None):
            break
        if reverse:
            last = hidden[0]
        else:
            first = hidden[1]
    while put is not None:
        yield (put.key, put.value) if values else put.key
        put = own.advance(puts_only=True)


cdef inline object completer(WritableStore db, UsedFamily used):
    if used.classes is None:
        return None
    return used.completer(db._keepers[used.number] if is_declared(db, used.number) else None)


cdef inline int write(UsedFamily used, bytes key, bytes value, expires_at_ms) except -1:
    check_sizes(key, 0 if value is None else PyBytes_GET_SIZE(value))
    used.write(key, value, expires_at_ms)
    return 0


cdef int add_writes(WriteBatch batch, UsedFamily used) except -1:
    """Add the writes to one family. A batch that has the family's handle is refused if the family has been dropped."""
    cdef int number = used.number if used.handle is None else batch.family_id(used.handle)
    if used.erased_ranges is not None:
        for first, last in used.erased:     # range deletes go first, so that later puts in them stay
            batch.add_range(number, first, last)
    for key, value in used.values.items():
        add_write(batch, number, key, value, used.expiries.get(key) if used.expiries else None)
    return 0


cdef int add_write(WriteBatch batch, int family, bytes key, bytes value, expires_at_ms) except -1:
    if expires_at_ms is not None:
        return batch.add(KIND_EXPIRING_PUT, family, key, with_expiry(expires_at_ms, value))
    return batch.add(KIND_DELETE if value is None else KIND_PUT, family, key, value)


cdef bytes stored_key(uint8_t family, bytes key):
    """Return family || key."""
    cdef bytes stored = PyBytes_FromStringAndSize(NULL, PyBytes_GET_SIZE(key) + 1)
    cdef char* out = PyBytes_AS_STRING(stored)
    out[0] = <char>family
    memcpy(out + 1, PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
    return stored


cdef bytes small_sum(bytes stored, by, int64_t* total):
    """Add `by` to a counter, which may be missing, and return its new bytes.

    Return None unless both are small integers, in decimal text or in the bytes of an `int` view. api/numeric.py adds any others."""
    cdef bint is_binary = type(by) is ADDITION and by.format is INT64
    cdef int overflow = 0
    total[0] = 0
    if is_binary:
        by = by.by
    if type(by) is not int:
        return None
    if stored is not None and is_binary:
        if len(stored) != 8:
            return None
        total[0] = int_at(stored)
    elif stored is not None and not parse_integer(Span(PyBytes_AS_STRING(stored), PyBytes_GET_SIZE(stored)), total):
        return None
    cdef int64_t step = PyLong_AsLongLongAndOverflow(by, &overflow)
    if overflow or not -SMALL_MAX <= step <= SMALL_MAX or not -SMALL_MAX <= total[0] <= SMALL_MAX:
        return None
    total[0] += step
    return int_bytes(total[0]) if is_binary else b"%d" % total[0]
