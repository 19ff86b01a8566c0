"""Checks stored JSON against a type, and converts single values of it, without a program's classes.

A `Kind` is the compiled form of a `Type` (nokv/api/schema/model.py). It accepts what msgspec and pydantic write, and the other
spellings that both read, such as the quoted numbers of an imported file. Every spelling of a value gives the same object, and so
the same entry in an index. The usual spellings are converted here, and the others in nokv/api/schema/spellings.py.

Stored bytes are untrusted. Anything that does not fit raises `Misfit`, which names the field.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.datetime cimport datetime_new, import_datetime
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp

from nokv._ext.typed.numbers cimport SHORT_DIGITS_MAX, parse_integer, parse_short_number
from nokv._ext.typed.rows cimport Decoder, decoded_by, decoder_behind
from nokv._ext.typed.tokens cimport (
    Members, Span, is_null, is_space, next_member, open_members, skip_printable, skip_space, skip_string, skip_value, span_between,
    word_at,
)

import json
from datetime import UTC

cdef extern from "Python.h":
    int Py_EnterRecursiveCall(const char* where) except -1
    void Py_LeaveRecursiveCall()
    double PyOS_string_to_double(const char* text, char** end, void* overflow_error) except? -1.0

import_datetime()

cdef enum:
    SHOWN_BYTES = 60
    UNKNOWN_FIELD = -1
    NO_MORE_FIELDS = -2

cdef object UTC_ZONE = UTC, scanstring = json.decoder.scanstring
cdef dict SORTS = {
    "any": ANY_JSON, "str": STRING, "int": INTEGER, "float": NUMBER, "bool": BOOLEAN, "datetime": TIME, "list": ARRAY,
    "dict": MAPPING, "record": RECORD,
}


class Misfit(ValueError):
    """Stored JSON does not have a type. `path` has the names of the fields that lead to the problem."""

    def __init__(self, problem, *path):
        super().__init__(problem, *path)
        self.problem, self.path = problem, list(path)

    def __str__(self):
        return f"the field {'.'.join(self.path)!r} {self.problem}" if self.path else f"the value {self.problem}"


@cython.final
cdef class Kind:
    """A type of JSON values. `convert(name, data)` returns the object for the JSON of a scalar, or raises ValueError.

    If it is the type of a program's class, `is_behind` says that a record with other fields has been read with that class."""

    def __cinit__(self, type, convert):
        self.type, self.convert = type, convert
        self.sort, self.is_optional = SORTS.get(type.name, OTHER_SCALAR), type.is_optional
        self.members = frozenset(type.members) if type.members else None
        self.items = None if type.items is None else Kind(type.items, convert)
        if (self.items is not None) != (self.sort in (ARRAY, MAPPING)) or len(type.fields) > FIELDS_MAX:
            raise ValueError(f"only a list or a dict has items, and a record has at most {FIELDS_MAX} fields")
        self.fields = tuple([Kind(field.type, convert) for field in type.fields])
        self.names = tuple([json.dumps(field.stored, ensure_ascii=False).encode() + b":" for field in type.fields])
        self.defaults = tuple([None if field.default is None else field.default.encode() for field in type.fields])
        self.numbers = {field.stored: number for number, field in enumerate(type.fields)}
        self.required = self.defaults.count(None)
        self.has_records = self.sort == RECORD or (self.items is not None and self.items.has_records)
        if self.sort == ANY_JSON:
            self.has_records = type.traits.variants is not None

    # -- finding fields -----------------------------------------------------------------------------------------------
    cdef Py_ssize_t next_by_name(self, Members* members) except -3:
        """Do the work of `next_field` for a record that has spaces, or its fields in another order."""
        if not has_member(members):
            return NO_MORE_FIELDS
        return self.numbers.get(text_of(members.name), UNKNOWN_FIELD)

    cdef int find_fields(self, Span record, const char* is_wanted, Py_ssize_t wanted_count, Span* found) except -1:
        """Pass over a record until the last of the wanted fields. Set `found` for each field, with NULL unless it was met."""
        cdef Members members
        cdef Py_ssize_t number
        cdef const char* start
        for number in range(len(self.fields)):
            found[number].start = NULL
        enter(&members, trimmed(record), c"{")
        number = UNKNOWN_FIELD
        while wanted_count and (number := next_field(self, &members, number + 1)) != NO_MORE_FIELDS:
            start = members.p
            pass_member(&members)
            if number >= 0 and is_wanted[number] and found[number].start == NULL:
                found[number] = span_between(start, members.p)
                wanted_count -= 1
        return 0

    cdef bint is_none(self, Span span) noexcept:
        """Return True for null, and for the empty cell of an imported file unless this type could be an empty text."""
        if is_null(span):
            return True
        if not self.is_optional or span.size != 2 or span.start[0] != c'"':
            return False
        if self.sort == OTHER_SCALAR:
            return self.type.name not in ("bytes", "utf8")
        return self.sort != ANY_JSON and (self.sort != STRING or (self.members is not None and "" not in self.members))

    cdef Span or_default(self, Py_ssize_t number, Span span) except *:
        """Return the value that was found for a field, or else its default."""
        if span.start != NULL:
            return span
        if self.defaults[number] is None:
            raise Misfit("is missing", self.type.fields[number].name)
        return span_of(<bytes>self.defaults[number])

    cdef Span field_in(self, Span record, Py_ssize_t number) except *:
        """Return the stored value of one field. Its `start` is NULL if the record lacks it."""
        cdef Members members
        cdef Span found
        cdef Py_ssize_t last = -1
        enter(&members, record, c"{")
        while (last := next_field(self, &members, last + 1)) != NO_MORE_FIELDS:
            found = take_member(&members)
            if last == number:
                return found
        return span_between(NULL, NULL)

    def with_field(self, bytes data not None, Py_ssize_t number, bytes value not None):
        """Return a record in which the field `number` has the JSON `value`."""
        cdef Span whole = trimmed(span_of(data)), found = self.field_in(whole, number)
        cdef const char* start = PyBytes_AS_STRING(data)
        if found.start != NULL:
            return start[:found.start - start] + value + start[found.start - start + found.size:len(data)]
        rest = data[whole.start - start + 1:].lstrip()
        return b"".join((b"{", self.names[number], value, b"" if rest.startswith(b"}") else b",", rest))

    # -- converting ---------------------------------------------------------------------------------------------------
    def load(self, bytes data not None):
        """Return the object for a whole value. A record becomes a dict with all its fields, and an enum its value."""
        return self.value(trimmed(span_of(data)))

    cdef object value(self, Span span):
        cdef int64_t number = 0
        cdef double real = 0
        cdef Time time
        if self.is_none(span):
            if self.is_optional or self.sort == ANY_JSON:
                return None
            raise misfit(self, span)
        if self.sort == STRING and span.start[0] == c'"':
            item = text_of(span)
        elif self.sort == INTEGER and parse_integer(span, &number):
            item = number
        elif self.sort == NUMBER and (parse_short_number(span, &real) or parse_number(span, &real)):
            return real
        elif self.sort == BOOLEAN and (spells(span, b"true") or spells(span, b"false")):
            return span.size == 4
        elif self.sort == TIME and parse_time(span, &time):
            zone = UTC_ZONE if time.is_utc else None
            return datetime_new(time.year, time.month, time.day, time.hour, time.minute, time.second, time.microsecond, zone)
        elif self.sort in (ARRAY, MAPPING, RECORD):
            return collection_of(self, span)
        else:
            try:
                item = self.convert(self.type.name, span.start[:span.size])
            except (ValueError, RecursionError):
                raise misfit(self, span) from None
        if self.members is not None and item not in self.members:
            raise misfit(self, span)
        return item

    # -- checking -----------------------------------------------------------------------------------------------------
    def check(self, bytes data not None):
        """Raise Misfit unless `data` is one JSON value of this type, whose records have no unknown fields."""
        self.check_all(data)

    cdef int check_all(self, bytes data) except -1:
        cdef Span span = trimmed(span_of(data))
        if self.checked(span.start, span.start + span.size) != span.start + span.size:
            raise Misfit("is not JSON")
        return 0

    cdef const char* checked(self, const char* p, const char* end) except NULL:
        """Check the value at `p`, and return its end."""
        cdef Members members
        cdef const char* after = usual_end(self, p, end)
        if after != NULL:
            return after
        if p == end:
            raise Misfit("is not JSON")
        if self.sort == STRING and self.members is None and p[0] == c'"':
            return checked_string(p, end)
        if self.sort == RECORD and p[0] == c"{":
            return self.checked_record(p, end)
        if self.items is not None and open_members(&members, p, end, c"[" if self.sort == ARRAY else c"{"):
            while has_member(&members):
                if self.sort == MAPPING:
                    checked_string(members.name.start, end)
                members.p = self.items.checked(members.p, end)
            return members.p
        after = skip_value(p, end)
        if after == NULL:
            raise Misfit("is not JSON")
        self.value(span_between(p, after))
        return after

    cdef const char* checked_record(self, const char* p, const char* end) except NULL:
        cdef Members members
        cdef uint64_t[SEEN_WORDS] seen
        cdef Py_ssize_t at, number = -1, required = 0
        cdef const char* after
        for at in range((len(self.fields) + 63) >> 6):
            seen[at] = 0
        open_members(&members, p, end, c"{")
        while (number := next_field(self, &members, number + 1)) != NO_MORE_FIELDS:
            if number < 0:
                raise Misfit("is not declared", text_of(members.name))
            if seen[number >> 6] >> (number & 63) & 1:
                raise Misfit("is there twice", self.type.fields[number].name)
            seen[number >> 6] |= 1ULL << (number & 63)
            required += self.defaults[number] is None
            if (after := usual_end(<Kind>self.fields[number], members.p, end)) != NULL:
                members.p = after
                continue
            try:
                members.p = (<Kind>self.fields[number]).checked(members.p, end)
            except Misfit as error:
                error.path.insert(0, self.type.fields[number].name)
                raise
        if required < self.required:
            for number in range(len(self.fields)):
                if not seen[number >> 6] >> (number & 63) & 1:
                    self.or_default(number, span_between(NULL, NULL))
        return members.p

    # -- the fields that a class lacks --------------------------------------------------------------------------------
    cpdef bint has_unknown(self, bytes data) except -1:
        """Return True if a record in `data` has a field that this type lacks. Malformed JSON has none."""
        cdef Span span = trimmed(span_of(data))
        try:
            return self.known_to(span.start, span.start + span.size) == NULL
        except (Misfit, RecursionError):
            return False

    cdef const char* known_to(self, const char* p, const char* end) except? NULL:
        """Return the end of the value at `p`, or NULL if it has an unknown field."""
        cdef Members members
        cdef Py_ssize_t number = -1
        if self.has_records and self.sort == ANY_JSON:
            return (<Variants?>self.type.traits.variants).known_to(p, end)
        if not self.has_records or not open_members(&members, p, end, c"[" if self.sort == ARRAY else c"{"):
            members.p, members.end = p, end
            pass_member(&members)
        elif self.sort != RECORD:
            while members.p != NULL and has_member(&members):
                members.p = self.items.known_to(members.p, end)
        else:
            while members.p != NULL and (number := next_field(self, &members, number + 1)) != NO_MORE_FIELDS:
                if number == UNKNOWN_FIELD:
                    return NULL
                if (<Kind>self.fields[number]).has_records:
                    members.p = (<Kind>self.fields[number]).known_to(members.p, end)
                else:
                    pass_member(&members)
        return members.p


@cython.final
cdef class Variants:
    """The lists, dicts and records that a class may write where its type is "any": the members of a union, for example.

    They serve only to find the fields that the class lacks. They may contain each other, so they are added one by one."""

    cdef list added
    cdef list kinds                     # those that were added, with the variants of each "any" in its place; None until the first use
    cdef list tagged                    # (the JSON with which it begins, the Kind) for each record whose first field is its tag

    def __cinit__(self):
        self.added = []

    def add(self, Kind kind not None):
        self.added.append(kind)

    def type_of(self, bytes data not None):
        """Return the type of the variant to which this JSON belongs, or None."""
        cdef Span span = trimmed(span_of(data))
        cdef Kind kind = self.choice(span.start, span.start + span.size)
        return None if kind is None else kind.type

    cdef int prepare(self) except -1:
        cdef Kind kind
        cdef list groups = [self], waiting = self.added[::-1], kinds = [], tagged = []
        while waiting:                  # This keeps the order of a union's members.
            kind = waiting.pop()
            if kind.sort != ANY_JSON:
                kinds.append(kind)
            elif (group := kind.type.traits.variants) not in groups:
                groups.append(group)
                waiting += (<Variants?>group).added[::-1]
        for kind in kinds:
            if kind.sort == RECORD and kind.fields and len(tags := kind.type.fields[0].type.members) == 1:
                tagged.append((b"{%b%b," % (kind.names[0], json.dumps(tags[0], ensure_ascii=False).encode()), kind))
        self.tagged, self.kinds = tagged if len(dict(tagged)) == len(kinds) else [], kinds
        return 0

    cdef Kind choice(self, const char* p, const char* end):
        """Return the variant of the value at `p`, or None. An object is the record that knows most of its fields.

        If it can be a dict as well, the earlier member of the union counts, as it does for pydantic. In doubt it is a dict, so that
        no removed key comes back as a field."""
        cdef Kind kind, best = None, mapping = None
        cdef Span beginning
        cdef Py_ssize_t count, most = -1
        if p == end or (p[0] != c"[" and p[0] != c"{"):
            return None
        if self.kinds is None:
            self.prepare()
        for pair in self.tagged:
            beginning = span_of(<bytes>(<tuple>pair)[0])
            if beginning.size < end - p and is_at(p, beginning):
                return <Kind>(<tuple>pair)[1]
        for kind in self.kinds:
            if (kind.sort == ARRAY) != (p[0] == c"["):
                continue
            if kind.sort == ARRAY or len(self.kinds) == 1:
                return kind
            if kind.sort == MAPPING:
                if most <= 0 and can_hold(kind, p, end):
                    return kind
                mapping = mapping or kind
            elif (count := count_known(kind, p, end)) > most:
                best, most = kind, count
        return best if mapping is None or (most > 0 and can_hold(best, p, end)) else mapping

    cdef const char* known_to(self, const char* p, const char* end) except? NULL:
        """See `Kind.known_to`."""
        cdef Members members
        cdef Kind kind = self.choice(p, end)
        if kind is None:
            members.p, members.end = p, end
            pass_member(&members)
            return members.p
        Py_EnterRecursiveCall(" in a stored record")
        try:
            return kind.known_to(p, end)
        finally:
            Py_LeaveRecursiveCall()


cdef bint can_hold(Kind kind, const char* p, const char* end) except -1:
    """Return False if a value in the object at `p` does not fit a dict or a record. Unknown fields do not count, at any depth."""
    cdef Members members
    cdef Kind inner = kind.items
    cdef Span span
    cdef Py_ssize_t number = -1
    open_members(&members, p, end, c"{")
    while (number := next_field(kind, &members, number + 1)) != NO_MORE_FIELDS:
        span = take_member(&members)
        if kind.sort == RECORD:
            inner = None if number == UNKNOWN_FIELD else kind.fields[number]
        if inner is None or (inner.has_records and (span.start[0] == c"{" or span.start[0] == c"[")):
            continue
        try:
            inner.checked(span.start, span.start + span.size)
        except Misfit:
            return False
    return True


cdef Py_ssize_t count_known(Kind record, const char* p, const char* end) except -2:
    """Return how many fields of the object at `p` a record has, or -1 if its tag is another or a required field is missing."""
    cdef Members members
    cdef Kind field
    cdef Span span
    cdef int64_t tag = 0
    cdef Py_ssize_t number = -1, known = 0, required = 0
    open_members(&members, p, end, c"{")
    while (number := next_field(record, &members, number + 1)) != NO_MORE_FIELDS:
        span = take_member(&members)
        if number == UNKNOWN_FIELD:
            continue
        field = <Kind>record.fields[number]
        if field.members is not None and not is_null(span):
            if (text_of(span) if span.start[0] == c'"' else tag if parse_integer(span, &tag) else None) not in field.members:
                return -1
        known += 1
        required += record.defaults[number] is None
    return known if required >= record.required else -1


@cython.final
cdef class NotingDecoder(Decoder):
    """Decodes the records of a class, and notes in its `kind` when one has a field that the class lacks."""

    cdef Kind kind
    cdef object inner
    cdef Decoder inner_decoder

    def __cinit__(self, Kind kind not None, decode):
        self.kind, self.inner, self.inner_decoder = kind, decode, decoder_behind(decode)

    cdef object decoded(self, data):
        record = decoded_by(self.inner_decoder, self.inner, data)
        if not self.kind.is_behind and type(data) is bytes and self.kind.has_unknown(data):
            self.kind.is_behind = True
        return record


def split_object(bytes data not None):
    """Return the JSON of each value of an object by its name, or None if `data` is no object."""
    cdef Members members
    cdef Span span = trimmed(span_of(data))
    if not open_members(&members, span.start, span.start + span.size, c"{"):
        return None
    found = {}
    while has_member(&members):
        name = text_of(members.name)
        span = take_member(&members)
        found[name] = span.start[:span.size]
    return found


def split_array(bytes data not None):
    """Return the JSON of each item of an array, or None if `data` is no array."""
    cdef Members members
    cdef Span span = trimmed(span_of(data))
    if not open_members(&members, span.start, span.start + span.size, c"["):
        return None
    found = []
    while has_member(&members):
        span = take_member(&members)
        found.append(span.start[:span.size])
    return found


# -- objects and arrays -----------------------------------------------------------------------------------------------
cdef inline Py_ssize_t next_field(Kind record, Members* members, Py_ssize_t expected) except -3:
    """Move to the next value of a record, and return the number of its field, or UNKNOWN_FIELD, or NO_MORE_FIELDS.

    Most records have their fields in the order of the class, and no spaces, so the name that is `expected` is tried first."""
    cdef const char* p = members.p
    cdef PyObject* name
    cdef Py_ssize_t size
    if expected < PyTuple_GET_SIZE(record.names):
        name = PyTuple_GET_ITEM(record.names, expected)
        size = PyBytes_GET_SIZE(<object>name)
        if size + 1 < members.end - p and (not members.has_begun or p[0] == c","):
            p += members.has_begun
            if is_at(p, Span(PyBytes_AS_STRING(<object>name), size)) and <unsigned char>p[size] > c" ":
                members.p, members.has_begun = p + size, True
                return expected
    elif p < members.end and p[0] == c"}":
        members.p = p + 1
        return NO_MORE_FIELDS
    return record.next_by_name(members)


cdef Span trimmed(Span span) noexcept:
    cdef const char* end = span.start + span.size
    cdef const char* start = skip_space(span.start, end)
    while end > start and is_space((end - 1)[0]):
        end -= 1
    return span_between(start, end)


cdef int enter(Members* members, Span span, char opening) except -1:
    if not open_members(members, span.start, span.start + span.size, opening):
        raise Misfit(f"is {shown(span)}, and not {'an object' if opening == c'{' else 'a list'}")
    return 0


cdef bint has_member(Members* members) except -1:
    cdef int found = next_member(members)
    if found < 0:
        raise Misfit("is not JSON")
    return found


cdef inline int pass_member(Members* members) except -1:
    members.p = skip_value(members.p, members.end)
    if members.p == NULL:
        raise Misfit("is not JSON")
    return 0


cdef inline bint is_at(const char* p, Span text) noexcept:
    """Return True if `text` follows at `p`, where there is room for it. Calling `memcmp` would take longer for a name."""
    cdef Py_ssize_t at = 0, size = text.size
    if size < 4:
        return memcmp(p, text.start, size) == 0
    if size < 8:
        return memcmp(p, text.start, 4) == 0 and memcmp(p + size - 4, text.start + size - 4, 4) == 0
    while at < size - 8:
        if word_at(p + at) != word_at(text.start + at):
            return False
        at += 8
    return word_at(p + size - 8) == word_at(text.start + size - 8)


cdef Span take_member(Members* members) except *:
    cdef const char* start = members.p
    pass_member(members)
    return span_between(start, members.p)


cdef object collection_of(Kind kind, Span span):
    cdef Members members
    cdef Py_ssize_t number = -1
    if not open_members(&members, span.start, span.start + span.size, c"[" if kind.sort == ARRAY else c"{"):
        raise misfit(kind, span)
    if kind.sort == ARRAY:
        items = []
        while has_member(&members):
            items.append(kind.items.value(take_member(&members)))
        return items
    found = {}
    if kind.sort == MAPPING:
        while has_member(&members):
            name = text_of(members.name)
            found[name] = kind.items.value(take_member(&members))
        return found
    while (number := next_field(kind, &members, number + 1)) != NO_MORE_FIELDS:
        span = take_member(&members)
        if number >= 0:
            found[number] = (<Kind>kind.fields[number]).value(span)
    for number in range(len(kind.fields)):
        if number not in found:
            found[number] = (<Kind>kind.fields[number]).value(kind.or_default(number, span_between(NULL, NULL)))
    return {field.name: found[number] for number, field in enumerate(kind.type.fields)}


cdef object misfit(Kind kind, Span span):
    return Misfit(f"is {shown(span)}, and not {kind.type}")


cdef str shown(Span span):
    text = PyUnicode_DecodeUTF8(span.start, min(span.size, <Py_ssize_t>SHOWN_BYTES), "replace")
    return (text if text.isprintable() else repr(text)) + ("..." if span.size > SHOWN_BYTES else "") or "empty"


# -- scalars ----------------------------------------------------------------------------------------------------------
cdef inline bint spells(Span span, bytes word) noexcept:
    return span.size == PyBytes_GET_SIZE(word) and memcmp(span.start, PyBytes_AS_STRING(word), span.size) == 0


cdef str text_of(Span span):
    """Decode a string, which `span` has with both its quotes."""
    cdef const char* last = span.start + span.size - 1
    cdef const char* p = span.start + 1
    if span.size < 2 or last[0] != c'"':
        raise Misfit("is not JSON")
    while True:
        p = skip_printable(p, last)
        if p == last or <unsigned char>p[0] < 0x80:
            break
        p += 1
    try:
        if p == last:
            return PyUnicode_DecodeUTF8(span.start + 1, span.size - 2, NULL)
        quoted = PyUnicode_DecodeUTF8(span.start, span.size, NULL)
        text, end = scanstring(quoted, 1)
        if not text.isascii():
            text.encode()               # This refuses half of a surrogate pair.
    except ValueError:
        raise Misfit("is not a valid text") from None
    if end != len(quoted):
        raise Misfit("is not JSON")
    return text


cdef inline const char* usual_end(Kind kind, const char* p, const char* end) noexcept:
    """Return the end of the value at `p` if it is a scalar of this kind in its usual spelling, and otherwise NULL."""
    cdef const char* after
    cdef int64_t number
    cdef double real
    cdef Time time
    if p == end or kind.members is not None or kind.sort not in (STRING, INTEGER, NUMBER, TIME):
        return NULL
    if kind.sort == STRING:
        after = skip_printable(p + 1, end) if p[0] == c'"' else end
        return after + 1 if after < end and after[0] == c'"' else NULL
    if (after := skip_value(p, end)) == NULL:
        return NULL
    if kind.sort == INTEGER:
        return after if parse_integer(span_between(p, after), &number) else NULL
    if kind.sort == NUMBER:
        return after if parse_short_number(span_between(p, after), &real) else NULL
    return after if parse_time(span_between(p, after), &time) else NULL


cdef const char* checked_string(const char* start, const char* end) except NULL:
    """Check the string whose opening quote is at `start`, and return its end."""
    cdef const char* p = skip_printable(start + 1, end)
    while end - p >= 2 and p[0] == c"\\" and (p[1] == c"n" or p[1] == c'"' or p[1] == c"\\" or p[1] == c"t"):
        p = skip_printable(p + 2, end)
    if p < end and p[0] == c'"':
        return p + 1
    p = skip_string(start, end)
    if p == NULL:
        raise Misfit("is not JSON")
    text_of(span_between(start, p))
    return p


cdef inline const char* skip_digits(const char* p, const char* end) noexcept:
    while p < end and c"0" <= p[0] <= c"9":
        p += 1
    return p


cdef bint parse_number(Span span, double* number) except -1:
    """Parse a number without an exponent. Return False for anything else. A byte that is no digit follows each span."""
    cdef const char* end = span.start + span.size
    cdef const char* digits = span.start + (span.size > 0 and span.start[0] == c"-")
    cdef const char* p = skip_digits(digits, end)
    cdef char* parsed_end
    if p == digits or p - digits > SHORT_DIGITS_MAX or (digits[0] == c"0" and p - digits > 1):
        return False
    if p < end and (p[0] != c"." or p + 1 == end or skip_digits(p + 1, end) != end):
        return False
    number[0] = PyOS_string_to_double(span.start, &parsed_end, NULL)
    return parsed_end == end


cdef struct Time:
    int year, month, day, hour, minute, second, microsecond
    bint is_utc


cdef inline int digits_at(const char* p, int count) noexcept:
    """Return the number that these digits spell, or -1."""
    cdef int at, total = 0
    for at in range(count):
        if not c"0" <= p[at] <= c"9":
            return -1
        total = total * 10 + (p[at] - c"0")
    return total


cdef bint parse_time(Span span, Time* time) noexcept:
    """Parse "2026-03-14T15:09:26", which may have microseconds and a Z. Return False for any other form, and for a leap day."""
    cdef const char* p = span.start
    cdef Py_ssize_t size = span.size
    if size < 21 or p[0] != c'"' or p[size - 1] != c'"':
        return False
    if p[5] != c"-" or p[8] != c"-" or p[11] != c"T" or p[14] != c":" or p[17] != c":":
        return False
    time.is_utc = p[size - 2] == c"Z"
    size -= time.is_utc
    if size != 21 and (size != 28 or p[20] != c"."):
        return False
    time.year, time.month, time.day = digits_at(p + 1, 4), digits_at(p + 6, 2), digits_at(p + 9, 2)
    time.hour, time.minute, time.second = digits_at(p + 12, 2), digits_at(p + 15, 2), digits_at(p + 18, 2)
    time.microsecond = 0 if size == 21 else digits_at(p + 21, 6)
    cdef int days = 28 if time.month == 2 else 30 if time.month in (4, 6, 9, 11) else 31
    if time.year < 1 or not 1 <= time.month <= 12 or not 1 <= time.day <= days or time.microsecond < 0:
        return False
    return 0 <= time.hour < 24 and 0 <= time.minute < 60 and 0 <= time.second < 60
