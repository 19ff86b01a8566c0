"""Holds the writes to a declared family to its declaration, and derives the entries of its indexes. Pure.

Directories and clusters call this at the commit, with the values that are stored and those that replace them. So there is one
place where an index is kept, whichever way a write has come. The old entries are derived from the stored bytes, and never from
what a program believes them to be. nokv/api/schema/keepers.py builds a `Keeper` from a declaration.

An *entry* is the indexed parts of a record, followed by its key. It is stored behind the prefix of its index, with an empty value
and the expiry of its record. An entry of a unique index is stored as a *claim* instead, whose key has only the parts and whose
value is the record's key, its *owner*. Two records with equal parts therefore write the same key, and conflict. None is never a
duplicate, so an entry with such a part is no claim. See docs/internals/formats/declarations.md.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memchr, memcmp

from nokv._ext.typed.fields cimport AS_JSON, AS_PARTS, Column, FieldReader
from nokv._ext.typed.kinds cimport INTEGER, STRING, Kind, enter, has_member, span_of, take_member
from nokv._ext.typed.numbers cimport int_at, parse_integer
from nokv._ext.typed.parts cimport (
    NONE, Part, Reader, Writer, begin_writer, end_writer, read_part, skip_part, write_integer, write_raw, write_text,
)
from nokv._ext.typed.tokens cimport Members, Span, is_null, skip_printable

from nokv._ext.typed import rows as row_codecs
from nokv.errors import Duplicate, UsageError

cdef enum:
    INDEX_FIELDS_MAX = 16
    ENTRY_BYTES_MAX = 16384

FIELDS_IN_INDEX_MAX = INDEX_FIELDS_MAX
cdef tuple MISFITS = (ValueError, TypeError, OverflowError)
cdef list NO_ENTRIES = []
cdef object encode_int = row_codecs.encode_int, encode_text = row_codecs.encode_text


@cython.final
cdef class IndexPlan:
    """Makes the entries of one index. `reader` has a column for each of its fields, and `parts` the `Part` that it becomes."""

    def __cinit__(self, definition, bytes prefix not None, FieldReader reader not None, parts, *, bint is_ready):
        self.definition, self.name, self.is_unique = definition, definition.name, definition.unique
        self.signature = repr(definition)       # It is faster to compare.
        self.prefix, self.reader, self.is_ready = prefix, reader, is_ready
        self.parts = tuple([<Part?>part for part in parts])
        lists = [at for at, column in enumerate(reader.columns) if (<Column>column).item_kind is not None]
        if not 0 < len(self.parts) == len(reader.columns) <= INDEX_FIELDS_MAX or len(lists) > 1 or None in self.parts:
            raise ValueError(f"an index has 1 to {INDEX_FIELDS_MAX} fields, of which at most one is a list")
        self.list_column = lists[0] if lists else -1

    def entries_of(self, bytes key not None, bytes value not None, *, bint is_stored):
        """Return the entries of a record, or with `is_stored` the keys under which they are stored. Some may be equal."""
        cdef Span[INDEX_FIELDS_MAX] spans
        try:
            self.reader.locate(span_of(key), span_of(value), span_of(key), spans)
            return self.entries_at(spans, key, is_stored)
        except MISFITS as error:
            raise UsageError(f"a record cannot be in the index {self.name!r}: {error}") from None

    def owner_of(self, bytes stored not None, bytes value not None):
        """Return the key of the record to which a stored row of this index belongs, or None if it is malformed."""
        cdef bint has_none = False
        cdef Py_ssize_t offset = self.key_offset(span_of(stored), len(self.prefix), &has_none)
        if offset < 0 or (len(stored) != offset if self.is_unique and not has_none else len(value) != 0):
            return None
        return stored[offset:] + value

    cdef list entries_at(self, Span* spans, bytes key, bint is_stored):
        cdef list entries = []
        cdef Members members
        cdef Column column
        cdef Span whole
        if self.list_column < 0:
            self.add_entry(entries, spans, key, is_stored)
            return entries
        column, whole = <Column>self.reader.columns[self.list_column], spans[self.list_column]
        if column.kind.is_none(whole):
            return entries
        enter(&members, whole, c"[")
        try:
            while has_member(&members):
                spans[self.list_column] = column.descend(take_member(&members), column.item_path, 0)
                self.add_entry(entries, spans, key, is_stored)
        finally:
            spans[self.list_column] = whole
        return entries

    cdef int add_entry(self, list entries, Span* spans, bytes key, bint is_stored) except -1:
        cdef Writer writer
        cdef Py_ssize_t at, start
        cdef bint is_claim = self.is_unique and is_stored
        begin_writer(&writer)
        try:
            if is_stored:
                write_raw(&writer, <const uint8_t*>PyBytes_AS_STRING(self.prefix), PyBytes_GET_SIZE(self.prefix))
            for at in range(len(self.parts)):
                start = writer.size
                self.write_column(&writer, at, spans[at])
                is_claim = is_claim and writer.data[start] != NONE
            if writer.size + len(key) > ENTRY_BYTES_MAX + (len(self.prefix) if is_stored else 0):
                raise ValueError(f"its indexed fields and its key have more than {ENTRY_BYTES_MAX:,} bytes")
            if not is_claim:
                write_raw(&writer, <const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))
            entries.append(PyBytes_FromStringAndSize(<char*>writer.data, writer.size))
        finally:
            end_writer(&writer)
        return 0

    cdef int write_column(self, Writer* writer, Py_ssize_t at, Span span) except -1:
        cdef Column column = <Column>self.reader.columns[at]
        cdef Part part = <Part>self.parts[at]
        cdef Kind kind = column.kind if column.item_kind is None else column.item_kind
        cdef const char* last = span.start + span.size - 1
        cdef int64_t number = 0
        if column.form == AS_PARTS and part.to_stored is None:
            return write_raw(writer, <const uint8_t*>span.start, span.size)
        if column.form != AS_JSON:
            return part.write(writer, column.object_at(span))
        is_plain_text = kind.sort == STRING and part.to_stored is None and span.size > 2 and span.start[0] == c'"' and last[0] == c'"'
        if is_plain_text and skip_printable(span.start + 1, last) == last:
            return write_text(writer, <const uint8_t*>span.start + 1, span.size - 2)
        if kind.sort == INTEGER and kind.members is None and part.to_stored is None and parse_integer(span, &number):
            return write_integer(writer, number)
        item = column.json_at(kind, span)
        try:
            return part.write(writer, item)
        except MISFITS as error:
            raise ValueError(f"the field {column.name!r} is {item!r:.60}: {error}") from None

    cdef Py_ssize_t key_offset(self, Span entry, Py_ssize_t start, bint* has_none) noexcept:
        """Return the offset after the parts that begin at `start`, or -1 if they are not all there."""
        cdef Reader reader
        if start > entry.size:
            return -1
        reader.pos, reader.end = <const uint8_t*>entry.start + start, <const uint8_t*>entry.start + entry.size
        for _ in range(len(self.parts)):
            if reader.pos < reader.end and reader.pos[0] == NONE:
                has_none[0] = True
            if not skip_part(&reader):
                return -1
        return <const char*>reader.pos - entry.start


@cython.final
cdef class Keeper:
    """What the writers of one family must do under one declaration. It never changes, except for the two attributes below.

    If `refusal` is set, it is called for each put, and returns the error to raise. `notes_expiry` says that the database has the
    row which marks this family as having expiring entries.

    A value has the type `kind`, or else is checked with `decode_value`. If the key consists of fields, `key_reader` reads them."""

    def __cinit__(self, str name not None, declaration, *, indexes=(), Kind kind=None, decode_value=None, FieldReader key_reader=None,
                  encode_key=None, decode_key=None, is_covered=None, refusal=None):
        self.name, self.declaration, self.refusal = name, declaration, refusal
        self.indexes = tuple([<IndexPlan?>plan for plan in indexes])
        self.kind, self.decode_value, self.is_covered, self.covering = kind, decode_value, is_covered, {}
        self.key_reader, self.encode_key, self.decode_key = key_reader, encode_key, decode_key

    def copy(self):
        """Return a keeper of the same declaration for another database, whose `notes_expiry` is false."""
        return Keeper(self.name, self.declaration, indexes=self.indexes, kind=self.kind, decode_value=self.decode_value,
                      key_reader=self.key_reader, encode_key=self.encode_key, decode_key=self.decode_key,
                      is_covered=self.is_covered, refusal=self.refusal)

    cpdef check(self, bytes key, bytes value):
        """Raise UsageError unless this row fits the declaration."""
        try:
            if self.kind is not None:
                self.kind.check_all(value)
            elif self.decode_value is not None:
                self.decode_value(value)
            if self.key_reader is None:
                self.decode_key(key)
                return
            if spells_key(self, key, value):
                return
            fields = self.key_reader.objects((key, value))
            if self.encode_key(fields[0] if len(fields) == 1 else fields) != key:
                names = ", ".join([f"{column.name}={item!r:.60}" for column, item in zip(self.key_reader.columns, fields)])
                raise ValueError(f"its key must be made of its own fields, which are {names}")
        except MISFITS as error:
            hint = f"nokv describe {self.name} shows the declaration; nothing was written"
            raise UsageError(f"the record {shown_key(self, key)} does not fit the family {self.name!r}: {error}", hint=hint) from None

    cpdef bint is_covered_by(self, Kind known) except -1:
        """Return True if a class has every declared field, so that its writes cannot lose one.

        The fields of its variants are not declared, so only the records that it has read can show that it lacks one."""
        if known.is_behind:
            return False
        covers = self.covering.get(known)
        if covers is None:
            covers = self.covering[known] = self.is_covered is None or self.is_covered(known.type)
        return covers

    cpdef bint admits(self, bytes key, bytes value, Kind known) except -1:
        """Check one write, whose `value` is None for a delete. Return False if it needs the stored value, and so `Changes`."""
        if self.indexes or self.refusal is not None:
            return False
        if value is not None:
            if known is not None and not self.is_covered_by(known):
                return False
            self.check(key, value)
        return True

    cpdef IndexPlan find(self, IndexPlan wanted):
        """Return the plan of the complete index that has the same definition as `wanted`, or None."""
        for plan in self.indexes:
            if (<IndexPlan>plan).is_ready and (<IndexPlan>plan).signature == wanted.signature:
                return plan
        return None

    def shown_key(self, bytes key not None):
        """Return a key as a message shows it."""
        return shown_key(self, key)


cdef inline bint spells_key(Keeper keeper, bytes key, bytes value) except -1:
    """Return True if the key is one int or one text, and its field evidently has that value. This makes no object."""
    cdef Span field
    cdef int64_t number = 0
    if (keeper.encode_key is not encode_int and keeper.encode_key is not encode_text) or len(keeper.key_reader.columns) != 1:
        return False
    keeper.key_reader.locate(span_of(key), span_of(value), span_of(key), &field)
    cdef const char* stored = PyBytes_AS_STRING(key)
    if keeper.encode_key is encode_text:
        if field.size != len(key) + 2 or len(key) == 0 or field.start[0] != c'"' or memchr(stored, c"\\", len(key)):
            return False
        return memcmp(field.start + 1, stored, len(key)) == 0
    return len(key) == 8 and parse_integer(field, &number) and int_at(stored) == number


cdef str shown_key(Keeper keeper, bytes key):
    try:
        return f"{keeper.decode_key(key)!r:.200}"
    except MISFITS:
        return repr(key[:200])


@cython.final
cdef class Changes:
    """The effects of one commit on one family, whose `keeper` is None if it is not declared.

    `classes` has the Kind of each class that has written in the commit. `merge(kind, new, old)` returns the value `new` with the
    fields of `old` that a class lacks. With `indexes`, only those are kept.

    The caller passes each written key to `write`, once. It then reads the stored values of `unique_entries` in the same
    transaction, and passes them to `finish`. `writes` collects (key, value or None, expiry) for the hidden family."""

    def __cinit__(self, Keeper keeper, classes=None, merge=None, *, indexes=None):
        cdef Kind known
        self.keeper, self.merge, self.writes = keeper, merge, []
        self.indexes = tuple([<IndexPlan?>plan for plan in indexes]) if indexes is not None else () if keeper is None else keeper.indexes
        self.lacking = ()
        for known in classes or ():
            if known.is_behind if keeper is None else not keeper.is_covered_by(known):
                self.lacking += (known,)
        self.needs_old = bool(self.indexes or self.lacking)

    cpdef bytes write(self, bytes key, bytes old, bytes new, expiry, bint has_new_expiry, bint is_reborn):
        """Return the value to store in place of `old`. That is None for a missing key, and `new` is None for a delete.

        `has_new_expiry` is true unless `expiry` is known to be the stored one. A key `is_reborn` if the commit has deleted it
        before this write, so that it keeps nothing of `old`."""
        if new is not None:
            if old is not None and not is_reborn:
                for known in self.lacking:
                    new = self.merge(known, new, old)
            if self.keeper is not None:
                if self.keeper.refusal is not None:
                    raise self.keeper.refusal()
                self.keeper.check(key, new)
        if old is not None or new is not None:
            for plan in self.indexes:
                self.derive(<IndexPlan>plan, key, old, new, expiry, has_new_expiry)
        return new

    def enter(self, list rows not None, list expiries not None):
        """Make the entries of stored rows, which have none yet. The rows are not checked."""
        for row, expiry in zip(rows, expiries, strict=True):
            key, value = row
            for plan in self.indexes:
                self.derive(<IndexPlan>plan, <bytes?>key, None, <bytes?>value, expiry, True)

    cdef int derive(self, IndexPlan plan, bytes key, bytes old, bytes new, expiry, bint has_new_expiry) except -1:
        cdef Span[INDEX_FIELDS_MAX] old_spans, new_spans
        cdef Span key_span = span_of(key)
        cdef list before = NO_ENTRIES, after = NO_ENTRIES
        cdef Py_ssize_t at
        # A stored value may not fit an index that is still being built. It has no entries there.
        if old is not None:
            try:
                plan.reader.locate(key_span, span_of(old), key_span, old_spans)
            except MISFITS:
                old = None
        if new is not None:
            try:
                plan.reader.locate(key_span, span_of(new), key_span, new_spans)
                if old is not None and not has_new_expiry and are_same(old_spans, new_spans, len(plan.parts)):
                    return 0
                after = plan.entries_at(new_spans, key, True)
            except MISFITS as error:
                problem = f"the record {shown_key(self.keeper, key)} cannot be in the index {plan.name!r}: {error}"
                raise UsageError(problem, hint="nothing was written") from None
        if old is not None:
            try:
                before = plan.entries_at(old_spans, key, True)
            except MISFITS:
                pass

        staying = set(after) if len(after) > 1 and before else after
        for entry in before:
            if entry not in staying:
                self.add(plan, entry, key, False, None)
        present = NO_ENTRIES if has_new_expiry else set(before) if len(before) > 1 else before
        for entry in after:
            if present is NO_ENTRIES or entry not in present:
                self.add(plan, entry, key, True, expiry)
        return 0

    cdef int add(self, IndexPlan plan, bytes entry, bytes key, bint is_put, expiry) except -1:
        cdef bint has_none = False
        if plan.is_unique:
            plan.key_offset(span_of(entry), len(plan.prefix), &has_none)
        if not plan.is_unique or has_none:
            self.writes.append((entry, b"" if is_put else None, expiry))
            return 0
        if self.claimed is None:
            self.claimed, self.released = {}, {}
        if not is_put:
            self.released.setdefault(entry, []).append(key)     # Several records may have it while the index is being built.
            return 0
        _, owner, _ = self.claimed.setdefault(entry, (plan, key, expiry))
        if owner != key:
            raise duplicate(self.keeper, plan, entry, owner, key)
        return 0

    cpdef list unique_entries(self):
        """Return the keys of the claims that the commit makes or gives up."""
        return [] if self.claimed is None else list(self.claimed | self.released)

    cpdef finish(self, owners):
        """Take the stored value of each of `unique_entries`. Raise Duplicate if a claim belongs to a record that keeps it."""
        for entry, owner in zip(self.unique_entries(), owners, strict=True):
            is_released = owner in self.released.get(entry, NO_ENTRIES)
            claim = self.claimed.get(entry)
            if claim is not None:
                plan, key, expiry = claim
                if owner is not None and owner != key and not is_released:
                    raise duplicate(self.keeper, plan, entry, owner, key)
                self.writes.append((entry, key, expiry))
            elif is_released:
                self.writes.append((entry, None, None))


cdef inline bint are_same(Span* old, Span* new, Py_ssize_t count) noexcept:
    cdef Py_ssize_t at
    for at in range(count):
        if old[at].size != new[at].size or memcmp(old[at].start, new[at].start, old[at].size):
            return False
    return True


cdef object duplicate(Keeper keeper, IndexPlan plan, bytes entry, bytes owner, bytes key):
    cdef Reader reader
    reader.pos = <const uint8_t*>PyBytes_AS_STRING(entry) + len(plan.prefix)
    reader.end = <const uint8_t*>PyBytes_AS_STRING(entry) + len(entry)
    values = tuple([read_part(&reader) for _ in plan.parts])
    shown = f"{values[0] if len(values) == 1 else values!r:.200}"
    records = f"the records {shown_key(keeper, owner)} and {shown_key(keeper, key)}"
    return Duplicate(f"{records} would both have {shown} in the unique index {plan.name!r} of {keeper.name!r}", index=plan.name)
