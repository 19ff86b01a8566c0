"""The writes and the index scans of a directory's declared families. It is loaded when a directory first needs it.

A write to such a family is *kept*: its values are checked, they get the stored fields that their class lacks, and the entries of
the indexes are added to the same batch (typed/entries.pyx). That depends on the stored values, so it is the commit of a
transaction, which reads them. Every other write becomes a small transaction, unless checking its values is all that it needs.

A kept batch carries the version of the store's keepers. The write path refuses any other batch for such a family, at the moment
at which it would append it (`must_keep` in apply.pxd). So a declaration holds for every handle as soon as the store has it.

The reads of keeping must not make a transaction conflict that a program regards as blind. After such a conflict the commit
therefore *rebases*: it checks the program's own reads, moves to a new snapshot, and derives the entries again.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.batch cimport BATCH_HEADER_SIZE, KEY_BYTES_MAX, FamilyRef, WriteBatch
from nokv._ext.base.codec cimport Reader, get_fixed64, read_byte, read_bytes, reader
from nokv._ext.base.cursor cimport EXPIRY_SIZE, KIND_DELETE, KIND_EXPIRING_PUT, KIND_RANGE_DELETE
from nokv._ext.db.apply cimport WritableStore
from nokv._ext.db.handles cimport Snapshot
from nokv._ext.db.transaction cimport NOT_READ, TransactionCore, UsedFamily, add_write, add_writes, stored_key
from nokv._ext.read.scan cimport new_scan, trim_keys
from nokv._ext.read.view cimport Store
from nokv._ext.typed.entries cimport Changes, IndexPlan, Keeper
from nokv._ext.typed.queries cimport ENTRIES, IndexQuery, IndexRange

from itertools import islice

from nokv._ext.db.transaction import run
from nokv._ext.read.view import stored_expiry
from nokv.api.hidden import expiry_mark_key
from nokv.api.schema.keepers import plan_to_read
from nokv.api.schema.unknown import keep_unknown
from nokv.errors import Conflict

cdef enum:
    REBASES_MAX = 8                     # after so many, the conflict is raised, and `run` gives the call priority
    READ_AT_ONCE = 256
    NEWEST_SEQUENCE = -1
    FIRST_RECORDS = 32                  # an index scan reads this many records before it knows their size
    PAGE_BYTES = 64 << 10               # and then about this much at a time

cdef list WHOLE_FAMILY = [(b"", None)]


cdef inline Keeper keeper_of(WritableStore db, uint8_t family):
    return None if db._keepers is None else db._keepers[family]


# -- the commit -------------------------------------------------------------------------------------------------------
def commit(TransactionCore txn not None):
    """Commit a transaction that has written to a declared family, or with a class that lacks stored fields. It stays open."""
    cdef WriteBatch batch
    cdef list read_keys
    cdef Py_ssize_t scan_count, rebases = 0
    while True:
        read_keys, scan_count = [], 0 if txn.scans is None else len(txn.scans)
        try:
            batch = kept_batch(txn, read_keys)
            if txn.write_at_once(batch) is not True:
                txn._db._validator.commit(txn, batch)
            return
        except BaseException as error:
            rebases += 1
            if isinstance(error, Conflict) and rebases > REBASES_MAX:
                raise
            # Only the program's own reads are left, for a rebase or for another call of this function.
            txn._keys.difference_update(read_keys)
            if txn.scans is not None:
                del txn.scans[scan_count:]
            if not isinstance(error, Conflict):
                raise
        rebase(txn)


cdef int rebase(TransactionCore txn) except -1:
    """Move a transaction to a new snapshot. Raise Conflict if something that it has read has changed."""
    cdef Snapshot newer = Snapshot.__new__(Snapshot, txn._db._fresh())
    cdef UsedFamily used = txn.used
    txn._db._validator.check(txn)
    txn._snapshot._release()
    txn._snapshot, txn.read_at = newer, newer.sequence
    while used is not None:
        if used.in_snapshot != NOT_READ and used.handle is not None:
            used.in_snapshot = NOT_READ
            txn.id_to_read(used)
        used = used.following
    return 0


def batch_of(TransactionCore txn not None):
    """Return the kept batch of a transaction, which is valid as long as nothing changes that the transaction has read."""
    return kept_batch(txn, [])


cdef WriteBatch kept_batch(TransactionCore txn, list read_keys):
    """Return the batch of a transaction. Append the keys to `read_keys` that this adds to the transaction's reads."""
    cdef WritableStore db = txn._db
    cdef WriteBatch batch = WriteBatch.__new__(WriteBatch)
    cdef UsedFamily used = txn.used
    cdef Changes changes
    if not db._ready:
        db._see_families()
    cdef uint64_t version = db.keepers_version      # first, because other threads may run below
    while used is not None:
        if used.has_writes():
            changes = Changes.__new__(Changes, keeper_of(db, used.number), used.classes, keep_unknown)
            if changes.keeper is None and not changes.needs_old:
                add_writes(batch, used)
            else:
                add_kept(txn, batch, used, changes, read_keys)
        used = used.following
    batch.kept_version = version
    return batch


cdef int add_kept(TransactionCore txn, WriteBatch batch, UsedFamily used, Changes changes, list read_keys) except -1:
    """Add the writes to one family, and those to its indexes."""
    cdef int number = used.number if used.handle is None else batch.family_id(used.handle)
    cdef uint8_t hidden = txn._db._hidden_id
    cdef Snapshot snapshot = txn._snapshot
    cdef bint has_indexes = len(changes.indexes) != 0, is_cleared = False, is_expiring = False, has_new_expiry
    cdef list keys, olds = None
    cdef Py_ssize_t at = 0

    # 1. The deleted ranges. The entries of a whole family go without being read.
    if used.erased_ranges is not None:
        erased = used.erased
        is_cleared = erased == WHOLE_FAMILY
        for first, last in erased:
            batch.add_range(number, first, last)
            if has_indexes and not is_cleared:
                for key, old in txn._rows(used, None, first, last, False, None, True, True):
                    if key not in used.values:
                        changes.write(key, old, None, None, True, True)
                        add_entries(batch, hidden, changes)
        for plan in changes.indexes if is_cleared else ():
            batch.add_range(hidden, (<IndexPlan>plan).prefix, (<IndexPlan>plan).prefix + b"\xff")

    # 2. The single keys.
    keys = list(used.values)
    for key, value in used.values.items():
        old, expiry = None, used.expiries.get(key) if used.expiries else None
        if changes.needs_old and not is_cleared:
            if at % READ_AT_ONCE == 0:
                olds = read_stored(txn, used, keys if len(keys) <= READ_AT_ONCE else keys[at:at + READ_AT_ONCE], read_keys)
            old = olds[at % READ_AT_ONCE]
            at += 1
        has_new_expiry = expiry is not None
        if old is not None and has_indexes and snapshot.core._expiring:
            has_new_expiry = expiry != stored_expiry(snapshot.core, stored_key(used.in_snapshot, key), snapshot.sequence)
        value = changes.write(key, old, value, expiry, has_new_expiry, used.reborn is not None and key in used.reborn)
        add_write(batch, number, key, value, expiry)
        add_entries(batch, hidden, changes)
        is_expiring = is_expiring or expiry is not None

    # 3. The claims of unique indexes, now that all records are known.
    if changes.claimed is not None:
        keys = changes.unique_entries()
        changes.finish([None] * len(keys) if is_cleared else read_stored(txn, hidden_state(txn), keys, read_keys))
        add_entries(batch, hidden, changes)
    if is_expiring and has_indexes and not changes.keeper.notes_expiry:     # A cluster needs this mark after a promotion.
        key = expiry_mark_key(changes.keeper.name)
        if snapshot.core.read(hidden, key, snapshot.sequence, None, snapshot.now_ms) is None:
            add_write(batch, hidden, key, b"", None)
        else:
            changes.keeper.notes_expiry = True
    return 0


cdef inline int add_entries(WriteBatch batch, uint8_t hidden, Changes changes) except -1:
    if changes.writes:
        for row in changes.writes:
            add_write(batch, hidden, <bytes>(<tuple>row)[0], <bytes>(<tuple>row)[1], (<tuple>row)[2])
        changes.writes.clear()
    return 0


cdef UsedFamily hidden_state(TransactionCore txn):
    """Return the state of the hidden family, whose id never changes."""
    cdef UsedFamily used = txn.state_of(txn._db._hidden_id)
    used.in_snapshot = used.number
    return used


cdef list read_stored(TransactionCore txn, UsedFamily used, list keys, list read_keys):
    """Return the values in the snapshot, whatever the transaction has written. The commit checks them."""
    cdef Snapshot snapshot = txn._snapshot
    cdef int number = txn.id_to_read(used)
    cdef Py_ssize_t count
    for key in keys:
        stored, count = stored_key(used.number, <bytes?>key), len(txn._keys)
        txn._keys.add(stored)
        if len(txn._keys) > count:
            read_keys.append(stored)
    snapshot.check()
    if len(keys) == 1:
        return [snapshot.core.read(number, keys[0], snapshot.sequence, None, snapshot.now_ms)]
    return snapshot.core.read_many(number, keys, snapshot.sequence, snapshot.now_ms)


def stored_values(TransactionCore txn not None, family, list keys not None):
    """Like `read_stored`, for the scan of an index in a transaction."""
    return read_stored(txn, txn.use(family), keys, [])


def stored_entries(TransactionCore txn not None, IndexRange wanted not None):
    """Return an iterator over the stored rows of a range of an index. The commit checks those that are taken from it."""
    txn.check()
    return txn._rows(hidden_state(txn), None, wanted.low, wanted.high, wanted.query.reverse, None, True, wanted.plan.is_unique)


# -- other writes -----------------------------------------------------------------------------------------------------
cdef struct Operation:
    uint8_t kind
    const uint8_t* prefix               # family || key
    const uint8_t* value
    size_t prefix_size, value_size


cdef inline bint next_operation(Reader* r, Operation* operation) noexcept:
    """Read the next operation of a batch that this process has encoded. Return False at its end."""
    operation.value, operation.value_size = NULL, 0
    if not read_byte(r, &operation.kind) or not read_bytes(r, &operation.prefix, &operation.prefix_size):
        return False
    return operation.kind == KIND_DELETE or read_bytes(r, &operation.value, &operation.value_size)


cdef inline bytes key_of(Operation* operation):
    return (<const char*>operation.prefix)[1:operation.prefix_size]


cdef inline bytes value_of(Operation* operation):
    """Return the program's value of a put, or None."""
    if operation.kind == KIND_DELETE or operation.kind == KIND_RANGE_DELETE:
        return None
    return (<const char*>operation.value)[EXPIRY_SIZE if operation.kind == KIND_EXPIRING_PUT else 0:operation.value_size]


def write(WritableStore db not None, WriteBatch batch not None, sync, log):
    """Write a batch that the store has refused, because it has not been kept."""
    cdef bint is_admitted
    if not db._ready:
        db._see_families()
    batch.check_families()
    cdef uint64_t version = db.keepers_version
    batch.frozen = True
    try:
        is_admitted = admits(db, batch)
        if not is_admitted:
            run(db, load, (batch,), None, sync)
    finally:
        batch.frozen = False
    if is_admitted:
        batch.kept_version = version
        db.write(batch, sync=sync, log=log)


cdef bint admits(WritableStore db, WriteBatch batch) except -1:
    """Check the values of a batch. Return False if it needs stored values too."""
    cdef Reader r = reader(batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
    cdef Operation operation
    cdef Keeper keeper
    for number, classes in batch.classes.items() if batch.classes is not None else ():
        if Changes(keeper_of(db, number), classes).needs_old:
            return False
    while next_operation(&r, &operation):
        keeper = keeper_of(db, operation.prefix[0])
        if keeper is not None and not keeper.admits(key_of(&operation), value_of(&operation), None):
            return False
    return True


def load(TransactionCore txn not None, WriteBatch batch not None):
    """Repeat the operations of a batch in a transaction."""
    cdef Reader r = reader(batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
    cdef Operation operation
    cdef UsedFamily used = None
    cdef bint is_bounded
    for handle in batch.families.values() if batch.families is not None else ():
        txn.use(handle)
    for number, classes in batch.classes.items() if batch.classes is not None else ():
        for known in classes:
            txn.state_of(number).written_by(known)
    while next_operation(&r, &operation):
        if used is None or used.number != operation.prefix[0]:
            used = txn.state_of(operation.prefix[0])
        if operation.kind == KIND_RANGE_DELETE:
            # Its value is its end. An open one is in the next family, or is longer than any key.
            is_bounded = operation.value[0] == used.number and operation.value_size <= KEY_BYTES_MAX + 1
            used.erase(key_of(&operation), (<const char*>operation.value)[1:operation.value_size] if is_bounded else None)
        else:
            expiry = get_fixed64(operation.value) if operation.kind == KIND_EXPIRING_PUT else None
            used.write(key_of(&operation), value_of(&operation), expiry)


def write_one(WritableStore db not None, FamilyRef handle not None, bytes key not None, bytes stored, bint expires, sync):
    """Put a value, which begins with its expiry if it `expires`, or delete the key. This saves making a batch first."""
    expiry = get_fixed64(<const uint8_t*>PyBytes_AS_STRING(stored)) if expires else None
    run(db, load_one, (handle, key, stored[EXPIRY_SIZE:] if expires else stored, expiry), None, sync)


def load_one(TransactionCore txn not None, handle, bytes key not None, bytes value, expiry):
    txn.use(handle).write(key, value, expiry)


# -- scans of an index ------------------------------------------------------------------------------------------------
def scan_index(WritableStore db not None, FamilyRef family not None, IndexQuery query not None):
    """Begin a scan of the newest state, for a database that can be written, whose keepers are therefore up to date."""
    cdef Store store
    cdef Keeper keeper
    cdef IndexPlan plan
    cdef IndexScan scan
    while True:
        if not db._ready:
            db._see_families()
        keeper = keeper_of(db, family.number)
        if family._dropped:
            family.refuse()
        plan = None if keeper is None else keeper.find(query.plan)
        if plan is None:
            plan_to_read(keeper, family.name, query.plan)       # This raises.
        store = db if db._ready else db._fresh()
        scan = new_index_scan(IndexRange.__new__(IndexRange, plan, query), store, None, db._hidden_id, family.number)
        # The entries of a dropped index are deleted only after the keepers have changed.
        if not db._ready:
            db._see_families()
        if keeper_of(db, family.number) is keeper and not family._dropped:
            return scan


def scan_index_at(Snapshot snapshot not None, uint8_t hidden, uint8_t family, IndexPlan plan not None, IndexQuery query not None):
    """Begin a scan of a snapshot, in which these are the ids of the two families, and `plan` is complete."""
    snapshot.check()
    return new_index_scan(IndexRange(plan, query), snapshot.core, snapshot, hidden, family)


cdef IndexScan new_index_scan(IndexRange wanted, Store store, Snapshot snapshot, uint8_t hidden, uint8_t family):
    cdef IndexScan scan = IndexScan.__new__(IndexScan)
    cdef bint reverse = wanted.query.reverse, values = wanted.plan.is_unique
    if snapshot is None and wanted.needs_records:
        snapshot, scan.owns_snapshot = Snapshot.__new__(Snapshot, store), True
    if snapshot is not None and wanted.is_one_claim:
        scan.source = claim_scan(snapshot, hidden, wanted.low)
    elif snapshot is None:
        scan.source = new_scan(store, hidden, NEWEST_SEQUENCE, store.view_time(), wanted.low, wanted.high, None, reverse, wanted.limit,
                               True, values)
    else:
        scan.source = new_scan(store, hidden, snapshot.sequence, snapshot.now_ms, wanted.low, wanted.high, None, reverse, wanted.limit,
                               True, values)
    if not values:
        trim_keys(scan.source, len(wanted.plan.prefix))     # Its rows are then the entries.
    scan.wanted, scan.snapshot, scan.family = wanted, snapshot, family
    return scan


cdef inline ClaimScan claim_scan(Snapshot snapshot, uint8_t hidden, bytes claim):
    cdef ClaimScan scan = ClaimScan.__new__(ClaimScan)
    scan.snapshot, scan.hidden, scan.claim = snapshot, hidden, claim
    return scan


@cython.final
@cython.freelist(8)
cdef class ClaimScan:
    """Stands for the scan of a range that can have only one stored row. A get needs no seek in each table."""

    cdef Snapshot snapshot
    cdef uint8_t hidden
    cdef bytes claim

    def _next_chunk(self):
        self.snapshot.check()
        owner = self.snapshot.core.read(self.hidden, self.claim, self.snapshot.sequence, None, self.snapshot.now_ms)
        return [] if owner is None else [(self.claim, owner)], True

    def close(self):
        """Do nothing, because the snapshot belongs to the caller."""


@cython.final
@cython.freelist(8)
cdef class IndexScan:
    """The rows of a query, with the methods of a directory's scan. An inline call that is given up loses none."""

    cdef IndexRange wanted
    cdef object source                  # the scan of the stored entries, or None once it has ended
    cdef Snapshot snapshot
    cdef bint owns_snapshot
    cdef uint8_t family
    cdef list entries                   # those whose records have yet to be read, or None
    cdef list rows                      # those from `position` on have not been handed out
    cdef Py_ssize_t position, part_size

    cdef bint fill(self) except -1:
        """Make sure that there is a row to hand out. Return False at the end."""
        cdef list keys = None, records = None, entries
        while self.rows is None or self.position == len(self.rows):
            if not self.entries:
                if self.source is None:
                    self.release()
                    return False
                page, has_ended = self.source._next_chunk()
                self.entries = self.wanted.limited(self.wanted.entries(page) if self.wanted.plan.is_unique else page)
                if has_ended or self.wanted.left == 0:
                    self.source = None
            entries = self.entries
            if self.wanted.needs_records:
                # Records may be large, so the first few show how many fit into a page.
                if len(entries) > (self.part_size or FIRST_RECORDS):
                    entries = entries[:self.part_size or FIRST_RECORDS]
                keys = self.wanted.keys(entries)
                self.snapshot.check()
                records = self.snapshot.core.read_many(self.family, keys, self.snapshot.sequence, self.snapshot.now_ms)
                if len(entries) < len(self.entries) or self.source is not None:
                    self.part_size = 1 + PAGE_BYTES * len(keys) // (1 + sum([len(each) for each in records if each is not None]))
            self.rows, self.position = self.wanted.rows(entries, keys, records), 0
            self.entries = self.entries[len(entries):] if len(entries) < len(self.entries) else None
        return True

    cdef int release(self) except -1:
        if self.owns_snapshot:
            self.snapshot._release()
        return 0

    def __iter__(self):
        return self

    def __next__(self):
        if not self.fill():
            raise StopIteration
        self.position += 1
        return self.rows[self.position - 1]

    def fetch(self, Py_ssize_t count):
        """Return a list of up to `count` of the next rows."""
        return list(islice(self, max(count, 0)))

    def _next_chunk(self):
        """Return the next rows as a list, and whether the scan has ended."""
        if not self.fill():
            return [], True
        rows, self.rows = self.rows[self.position:] if self.position else self.rows, None
        if self.source is not None or self.entries:
            return rows, False
        self.release()
        return rows, True

    def _next_packed(self):
        """Like `_next_chunk`, for a forward scan without a limit. Plain entries come as a packed page."""
        if self.wanted.plan.is_unique or self.wanted.query.rows != ENTRIES or self.source is None:
            return self._next_chunk()
        return self.source._next_packed()

    def _skip(self, Py_ssize_t count):
        """Pass some rows, and return their number. That is 0 at the end."""
        if self.wanted.plan.is_unique or self.wanted.needs_records or self.source is None:
            return len(self._next_chunk()[0])
        return self.source._skip(count)

    def close(self):
        source, self.source, self.entries, self.rows = self.source, None, None, None
        if source is not None:
            source.close()
        self.release()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()
