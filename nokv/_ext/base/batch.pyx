# cython: embedsignature.format=clinic
"""WriteBatch holds operations that become visible and durable together. Its buffer is the payload of a WAL record.

docs/internals/formats/write_batch.md has the layout. Only one thread may use a batch at a time, and a batch that is
being written refuses changes.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcpy

from nokv._ext.base.codec cimport Reader, left, put_fixed32, put_fixed64, read_byte, read_bytes, read_fixed32, read_fixed64
from nokv._ext.base.codec cimport reader
from nokv._ext.base.cursor cimport EXPIRY_SIZE, KIND_DELETE, KIND_EXPIRING_PUT, KIND_PUT, KIND_RANGE_DELETE, compare_bytes, kind_expires

from collections.abc import Mapping

from nokv._ext.typed.within import TransactionFamily
from nokv.api.arguments import buffer_of, several, unbounded_delete
from nokv.api.numeric import python_scalar
from nokv.api.ttl import milliseconds
from nokv.errors import BytesRequired, Conflict, Corruption, NotFound, UsageError

KEY_BYTES_LIMIT = KEY_BYTES_MAX
VALUE_BYTES_LIMIT = VALUE_BYTES_MAX
TTL_MS_LIMIT = 1 << 48            # about 8,900 years
EXPIRY_MS_LIMIT = 1 << 53         # JSON readers represent smaller numbers exactly
PAIRS_HINT = "each is a tuple of a key and a value; nothing was put"


cdef bytes as_bytes(object value, str what):
    """Return `value` as bytes, copying it if it is another kind of buffer. `what` names it in the error if it is none."""
    if type(value) is bytes:
        return <bytes>value
    view = buffer_of(value, what)
    if view.nbytes > VALUE_BYTES_MAX:
        check_sizes(b"", view.nbytes)           # before it is copied
    return view.tobytes()


cdef object _iterated(object pairs):
    """Return the pairs of a mapping, or `pairs` itself. Raise BytesRequired if it cannot be iterated."""
    if type(pairs) is list or type(pairs) is tuple:
        return pairs
    if isinstance(pairs, dict) or isinstance(pairs, Mapping):
        return pairs.items()
    if not hasattr(pairs, "__iter__") and not hasattr(pairs, "__getitem__"):
        raise BytesRequired(f"put_many takes pairs, not {type(pairs).__name__}", hint="[(key, value), ...], or a dict")
    return pairs


cdef tuple _checked_pair(object pair, Py_ssize_t index):
    """Return (key, value) as bytes, or raise an error that names the pair's index."""
    if type(pair) is tuple and len(<tuple>pair) == 2 and type((<tuple>pair)[0]) is bytes and type((<tuple>pair)[1]) is bytes:
        if len(<bytes>(<tuple>pair)[0]) <= KEY_BYTES_MAX and len(<bytes>(<tuple>pair)[1]) <= VALUE_BYTES_MAX:
            return <tuple>pair
    if isinstance(pair, (bytes, bytearray, memoryview, str)):
        raise BytesRequired(f"pair {index} is {type(pair).__name__}, not (key, value)", hint=PAIRS_HINT)
    try:
        key, value = pair
    except TypeError as error:
        raise BytesRequired(f"pair {index} is {type(pair).__name__}, not (key, value)", hint=PAIRS_HINT) from error
    except ValueError as error:
        raise UsageError(f"pair {index} is {type(pair).__name__} of a length other than 2", hint=PAIRS_HINT) from error
    try:
        key = as_bytes(key, "key")
        value = as_bytes(value, "value")
        check_sizes(<bytes>key, PyBytes_GET_SIZE(<bytes>value))
    except UsageError as error:
        raise type(error)(f"pair {index}: {error}", hint=error.hint) from None
    return key, value


def checked_pairs(pairs):
    """Convert a dict or an iterable of pairs to a list of (key, value) in bytes. Raise UsageError for the first bad pair."""
    cdef Py_ssize_t index = 0
    cdef list checked = []
    for pair in _iterated(pairs):
        checked.append(_checked_pair(pair, index))
        index += 1
    return checked


def checked_slices(pairs, Py_ssize_t count_max, Py_ssize_t bytes_max):
    """Like `checked_pairs`, but yield lists. Each ends with the pair that reaches one of the limits."""
    cdef Py_ssize_t index = 0, size = 0
    cdef list current = []
    cdef tuple checked
    for pair in _iterated(pairs):
        checked = _checked_pair(pair, index)
        current.append(checked)
        index += 1
        size += PyBytes_GET_SIZE(checked[0]) + PyBytes_GET_SIZE(checked[1])
        if len(current) >= count_max or size >= bytes_max:
            yield current
            current, size = [], 0
    if current:
        yield current


cdef int check_sizes(bytes key, Py_ssize_t value_size) except -1:
    """Raise UsageError if the key, or a value of this size, is too long to be stored."""
    if PyBytes_GET_SIZE(key) > KEY_BYTES_MAX:
        raise UsageError(f"a key of {len(key)} bytes is too long", hint=f"keys have at most {KEY_BYTES_MAX} bytes")
    if value_size > VALUE_BYTES_MAX:
        raise UsageError(f"a value of {value_size} bytes is too long", hint="values have at most 1 GiB - 1 bytes")
    return 0


cdef bytes successor(bytes prefix):
    """Return the smallest key that is greater than every key with this prefix, or None if there is none."""
    cdef Py_ssize_t n = len(prefix)
    while n > 0 and prefix[n - 1] == 255:
        n -= 1                              # no index below zero: extensions are compiled without wraparound
    if n == 0:
        return None
    cdef bytes following = PyBytes_FromStringAndSize(NULL, n)
    cdef uint8_t* out = <uint8_t*>memcpy(PyBytes_AS_STRING(following), PyBytes_AS_STRING(prefix), n)
    out[n - 1] += 1
    return following


cdef tuple prefix_bounds(object start, object end, object prefix):
    """Return (start, end) for the keys with this prefix. Raise UsageError if `start` or `end` is given as well."""
    if start is not None or end is not None:
        raise UsageError("a prefix is a range of its own", hint="give start and end, or prefix=")
    cdef bytes head = as_bytes(prefix, "prefix")
    return head, successor(head)


cdef bytes range_end(int family, object end):
    """Return the family || user key at which a range ends. If `end` is None, that is after the family's last key."""
    if end is not None:
        return bytes((family,)) + as_bytes(end, "end")
    if family < 255:
        return bytes((family + 1,))
    # The last family has no next one, so its end is a string above the longest possible key.
    return b"\xff" * (KEY_BYTES_MAX + 1) + b"\0"


cdef uint64_t expiry_of(object ttl, object now_ms) except 0:
    """Return the Unix millisecond at which a value expires that is put at `now_ms` and lives for `ttl` milliseconds."""
    if type(ttl) is not int:
        ttl = python_scalar(ttl)
    if type(ttl) is not int or not 0 < ttl <= TTL_MS_LIMIT:
        raise UsageError(f"the ttl {ttl!r} is not a valid time to live",
                         hint="give ttl a datetime.timedelta, or ttl_ms 1 to 2**48 milliseconds; None: the value does not expire")
    return min(now_ms + ttl, EXPIRY_MS_LIMIT)


def expiry_after(uint64_t now_ms, object ttl_ms):
    """Return the Unix millisecond at which a value expires that is put at `now_ms`. Raise UsageError for a bad `ttl_ms`."""
    return expiry_of(ttl_ms, now_ms)


cdef bytes with_expiry(uint64_t expiry, bytes value):
    """Return the stored value of an expiring put."""
    cdef bytes stored
    if PyBytes_GET_SIZE(value) > VALUE_BYTES_MAX:
        check_sizes(b"", PyBytes_GET_SIZE(value))       # before it is copied
    stored = PyBytes_FromStringAndSize(NULL, PyBytes_GET_SIZE(value) + EXPIRY_SIZE)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(stored)
    put_fixed64(out, expiry)
    memcpy(out + EXPIRY_SIZE, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    return stored


class StaleBatch(Conflict):
    """A declaration has changed while a write was waiting. The code that catches this derives the write's entries again."""


cdef class FamilyRef:
    def _check(self):
        """Raise if the family has been dropped, or upgraded beyond this handle's version."""
        if self._dropped:
            self.refuse()

    cdef int refuse(self) except -1:
        if self._refusal is not None:
            raise self._refusal()
        raise NotFound(f"the family {self.name!r} was dropped", hint="db.family(name, create=True) makes a new one")

    @property
    def id(self):
        """The number that stands for the family in the log and in tables. Raises NotFound if the family was dropped."""
        if self._dropped:
            self.refuse()
        return self.number


cdef class ForeignFamily(FamilyRef):
    """Stands in a batch for a family that belongs to no directory. Its owner chooses the number."""

    def __init__(self, str name not None, uint8_t number):
        self.name = name
        self.number = number


cdef class WriteBatch:
    """Collects puts and deletes, which `db.write(batch)` applies in order and atomically. A batch can be written again, or cleared."""

    _kind = "batch"
    _can_summarize = False

    def __cinit__(self, *args, **kwargs):
        self.capacity = 256
        self.data = <uint8_t*>malloc(self.capacity)
        if self.data == NULL:
            raise MemoryError()
        self.size = BATCH_HEADER_SIZE
        self.count = 0
        self.family_max = 0

    def __init__(self, *, resolve=None, find=None, now_ms=None):
        """A database's `write_batch` passes `find`, which returns its own handle for a name, an id or a handle (None for an unknown
        id), and `now_ms`, the clock that times to live count from. Without `find`, `resolve` turns a name into a bare id."""
        self.resolve = resolve
        self.find = find
        self.now_ms = now_ms

    def __dealloc__(self):
        free(self.data)

    cdef int family_id(self, object family) except -1:
        """Return the id of `family`, which is a name, an id or a handle.

        The batch remembers the family's handle, so that the write can be refused if the family is dropped meanwhile."""
        cdef FamilyRef handle = None
        cdef int number
        if family is None:
            return 0
        if self.families is not None and isinstance(family, (str, int, FamilyRef)):
            handle = self.families.get(family)
        if handle is None:
            if isinstance(family, FamilyRef):
                handle = family if self.find is None else self.find(family)
            elif isinstance(family, str):
                if self.find is None:
                    if self.resolve is None:
                        raise UsageError("this batch does not know family names", hint="pass db.family(name), or use db.write_batch()")
                    return self.family_id(self.resolve(family))
                handle = self.find(family)
            elif isinstance(family, int):
                number = family
                if not 0 <= number <= 255:
                    raise UsageError(f"family id {number} is out of range")
                # The built-in families cannot be dropped, so they need no handle.
                if number >= FIRST_FREE_FAMILY and self.find is not None:
                    handle = self.find(number)
                if handle is None:
                    return number
            elif hasattr(family, "_family"):    # a wrapper of a handle
                return self.family_id(family._family)
            else:
                raise UsageError(f"{family!r} is not a family", hint="pass db.family(name)")
            if self.families is None:
                self.families = {}
            self.families[family] = handle
            if handle._known is not None:
                self.written_by(handle._known, handle.number)
        if handle._dropped:
            handle.refuse()
        return handle.number

    def family(self, name):
        """Return a handle whose writes go to the family `name` in this batch. That may also be the handle of a family."""
        return TransactionFamily(self, name)

    @property
    def _classes(self):
        """The classes that `_written_by` has noted, by the ids of their families."""
        return self.classes or {}

    def _notes(self, family):
        """A batch does not know its directory, so it has no notes on the encodings of a family."""
        return None

    def _for_class(self, known):
        return TransactionFamily(self, None, known)

    def _written_by(self, known, family):
        """Note that a view writes with this class, so that its puts keep the stored fields which the class lacks."""
        self.written_by(known, self.family_id(family))

    cdef int written_by(self, known, int family) except -1:
        if self.classes is None:
            self.classes = {}
        cdef list classes = self.classes.get(family)
        if classes is None:
            self.classes[family] = [known]
        elif known not in classes:
            classes.append(known)
        return 0

    def _check_owner(self, db):
        """Raise UsageError unless the ids in the batch mean the same families in the directory `db`.

        If they come from another handle of that directory, the batch also gets the handles of `db`, which learn of a drop."""
        cdef FamilyRef handle, own
        if self.families is None:
            return
        for handle in self.families.values():
            if getattr(handle, "_db", None) is not db:
                break
        else:
            return
        for handle in self._handles:
            own = db._find_family(handle)
            if own.number != handle.number:
                handle.refuse()
            self.families[own] = own

    @property
    def _handles(self):
        """The handles of the families that the batch has used."""
        return [] if self.families is None else list(self.families.values())

    @property
    def _home(self):
        """That of the database whose `write_batch` has made the batch, or None."""
        return getattr(getattr(self.find, "__self__", None), "_home", None)

    cdef int check_families(self) except -1:
        """Raise NotFound if a family of the batch was dropped. No other thread runs meanwhile."""
        if self.families is not None:
            for found in self.families.values():
                if (<FamilyRef>found)._dropped:
                    (<FamilyRef>found).refuse()
        return 0

    cdef int grow(self, size_t capacity) except -1:
        """Make room for a payload of at least this size."""
        if capacity <= self.capacity:
            return 0
        cdef uint8_t* data = <uint8_t*>realloc(self.data, capacity)
        if data == NULL:
            raise MemoryError()
        self.data = data
        self.capacity = capacity
        return 0

    cdef int add(self, int kind, int family, bytes key, bytes value) except -1:
        """Append one operation. `value` is the stored value, or None for a delete. After an error the batch is unchanged."""
        cdef uint64_t key_size = <uint64_t>PyBytes_GET_SIZE(key)
        cdef uint64_t value_size = 0 if value is None else <uint64_t>PyBytes_GET_SIZE(value)
        cdef const uint8_t* value_data = <const uint8_t*>NULL if value is None else <const uint8_t*>PyBytes_AS_STRING(value)
        cdef uint64_t need
        cdef uint8_t* prefix = NULL
        if self.frozen:
            raise UsageError("the batch is being written")
        if key_size > KEY_BYTES_MAX or value_size > VALUE_BYTES_MAX:
            check_sizes(key, <Py_ssize_t>value_size - (EXPIRY_SIZE if kind_expires(kind) else 0))
        need = self.size + record_size(kind, key_size, value_size)
        if need > BATCH_BYTES_MAX:
            raise UsageError("the batch would be larger than 2 GiB", hint="write it in parts")
        if need > self.capacity:
            self.grow(max(need, 2 * self.capacity))
        write_record(self.data + self.size, kind, <uint8_t>family, <const uint8_t*>PyBytes_AS_STRING(key), key_size,
                     value_data, value_size, &prefix)
        self.size = need
        self.count += 1
        self.touched[family >> 6] |= 1ULL << (family & 63)
        self.kept_version = 0
        if kind == KIND_DELETE:
            self.deletes += 1
        elif kind == KIND_RANGE_DELETE:
            self.range_deletes += 1
        if family > self.family_max:
            self.family_max = family
        return 0

    def put(self, key, value, family=None, *, ttl=None, ttl_ms=None, expires_at_ms=None):
        """Add a put. The value expires after `ttl` (a `timedelta`) or `ttl_ms`, or at the Unix time `expires_at_ms`."""
        cdef int number = 0 if family is None else self.family_id(family)
        cdef uint64_t expiry
        if ttl is not None:
            ttl_ms = milliseconds(ttl, ttl_ms)
        if ttl_ms is None and expires_at_ms is None:
            self.add(KIND_PUT, number, as_bytes(key, "key"), as_bytes(value, "value"))
            return
        if expires_at_ms is not None and type(expires_at_ms) is not int:
            expires_at_ms = python_scalar(expires_at_ms)
        if expires_at_ms is None:
            if self.now_ms is None:
                raise UsageError("this batch does not know the time", hint="use db.write_batch(), or expires_at_ms")
            expiry = expiry_of(ttl_ms, self.now_ms())
        elif ttl_ms is not None:
            raise UsageError("ttl and expires_at_ms say the same thing twice", hint="give one of them")
        elif type(expires_at_ms) is not int or not 0 < expires_at_ms <= EXPIRY_MS_LIMIT:
            raise UsageError(f"expires_at_ms={expires_at_ms!r} is not a valid expiry time", hint="Unix time in milliseconds, from 1 to 2**53")
        else:
            expiry = expires_at_ms
        self.add(KIND_EXPIRING_PUT, number, as_bytes(key, "key"), with_expiry(expiry, as_bytes(value, "value")))

    def delete(self, key, family=None):
        """Add a delete. The key need not exist."""
        self.add(KIND_DELETE, 0 if family is None else self.family_id(family), as_bytes(key, "key"), None)

    def delete_many(self, keys, family=None):
        """Add a delete for each key. If one is invalid, raise UsageError and add none."""
        cdef int number = 0 if family is None else self.family_id(family)
        cdef list checked = [as_bytes(key, "key") for key in several(keys)]
        for key in checked:
            check_sizes(key, 0)
        for key in checked:
            self.add(KIND_DELETE, number, key, None)

    def delete_range(self, start=None, end=None, family=None, *, prefix=None):
        """Delete every key in start <= key < end, or with this prefix. One bound may be None. Later puts of the batch are kept."""
        if prefix is not None:
            start, end = prefix_bounds(start, end, prefix)
        elif start is None and end is None:
            raise unbounded_delete()
        self.add_range(0 if family is None else self.family_id(family), start, end)

    cdef int add_range(self, int family, object start, object end) except -1:
        """Append a range delete, unless the range is empty. Raise UsageError if it is reversed."""
        cdef bytes first = b"" if start is None else as_bytes(start, "start")
        cdef bytes stored_end = range_end(family, end)
        if PyBytes_GET_SIZE(first) > KEY_BYTES_MAX or (end is not None and PyBytes_GET_SIZE(stored_end) > KEY_BYTES_MAX + 1):
            check_sizes(first, 0)
            check_sizes(stored_end[1:], 0)
        if end is not None and first >= stored_end[1:]:
            if first == stored_end[1:]:
                return 0
            raise UsageError("the range's start is after its end", hint="a range is start <= key < end")
        return self.add(KIND_RANGE_DELETE, family, first, stored_end)

    def put_many(self, pairs, family=None):
        """Add a put for each (key, value) pair of an iterable or a dict. If a pair is invalid, raise UsageError and add none."""
        cdef int number = 0 if family is None else self.family_id(family)
        cdef object pair, key, value
        cdef Py_ssize_t index = 0
        # Remember the batch's state, to restore it after an error. Iterating may run the user's code, which may even clear it.
        cdef size_t size = self.size
        cdef uint32_t count = self.count, deletes = self.deletes, range_deletes = self.range_deletes, clears = self.clears
        cdef int family_max = self.family_max
        try:
            for pair in _iterated(pairs):
                if type(pair) is tuple and len(<tuple>pair) == 2:
                    key = (<tuple>pair)[0]
                    value = (<tuple>pair)[1]
                    if type(key) is not bytes or type(value) is not bytes or PyBytes_GET_SIZE(<bytes>key) > KEY_BYTES_MAX or \
                            PyBytes_GET_SIZE(<bytes>value) > VALUE_BYTES_MAX:
                        key, value = _checked_pair(pair, index)
                else:
                    key, value = _checked_pair(pair, index)
                self.add(KIND_PUT, number, <bytes>key, <bytes>value)
                index += 1
        except BaseException:
            if self.clears == clears and not self.frozen:       # otherwise the batch's earlier contents are gone
                self.size, self.count, self.deletes, self.range_deletes = size, count, deletes, range_deletes
                self.family_max = family_max
            raise

    def clear(self):
        """Remove all operations from the batch. The database is not changed."""
        if self.frozen:
            raise UsageError("the batch is being written")
        self.size = BATCH_HEADER_SIZE
        self.count = self.deletes = self.range_deletes = 0
        self.clears += 1
        self.families = self.classes = None
        self.family_max = 0
        self.touched[0] = self.touched[1] = self.touched[2] = self.touched[3] = 0

    def __len__(self):
        return self.count

    @property
    def size_bytes(self):
        """The size of the batch's payload in the log."""
        return self.size

    @property
    def _only_deletes(self):
        return self.count == self.deletes + self.range_deletes

    def payload(self, uint64_t first_sequence):
        """Return the WAL payload for a write of this batch at `first_sequence`."""
        cdef bytes copy = PyBytes_FromStringAndSize(<const char*>self.data, <Py_ssize_t>self.size)
        # Leave the batch's own buffer alone, because a write may be using it.
        cdef uint8_t* header = <uint8_t*>PyBytes_AS_STRING(copy)
        put_fixed64(header, first_sequence)
        put_fixed32(header + 8, self.count)
        return copy

    def __repr__(self):
        return f"WriteBatch({self.count} operations, {self.size} bytes)"


def decode_batch(const uint8_t[::1] payload not None):
    """Return (first sequence, [(kind, family, key, stored value)]), or raise Corruption with an offset in the payload.

    The value of a delete is None. That of a range delete is the family || user key at which it ends."""
    cdef Reader r = reader(&payload[0] if payload.shape[0] else NULL, <size_t>payload.shape[0])
    cdef size_t total = <size_t>payload.shape[0]
    cdef uint64_t sequence = 0
    cdef uint32_t count = 0, i
    cdef uint8_t kind = 0
    cdef const uint8_t* prefix = NULL
    cdef const uint8_t* value = NULL
    cdef size_t prefix_size = 0, value_size = 0
    cdef list operations = []
    if not read_fixed64(&r, &sequence) or not read_fixed32(&r, &count):
        raise Corruption("write batch has no header", offset=0)
    if not sequences_are_sound(sequence, count):
        raise Corruption("write batch has an impossible sequence", offset=0, expected="1 to 2**56 - 1", found=sequence)
    for i in range(count):
        value = NULL
        value_size = 0
        if not read_byte(&r, &kind) or not read_bytes(&r, &prefix, &prefix_size) or prefix_size == 0:
            raise Corruption("write batch ends inside a key", offset=total - left(&r))
        if kind != KIND_DELETE and not read_bytes(&r, &value, &value_size):
            raise Corruption("write batch ends inside a value", offset=total - left(&r))
        if not record_is_known(kind, value_size):
            raise Corruption("write batch has an unknown kind, or a value that is none of its kind", offset=total - left(&r),
                             found=kind)
        if kind == KIND_RANGE_DELETE and compare_bytes(prefix, prefix_size, value, value_size) >= 0:
            raise Corruption("write batch has a range delete that ends before it begins", offset=total - left(&r))
        operations.append((kind, prefix[0], prefix[1:prefix_size], None if kind == KIND_DELETE else value[:value_size]))
    if left(&r):
        raise Corruption("write batch has bytes after its last record", offset=total - left(&r))
    return sequence, operations
