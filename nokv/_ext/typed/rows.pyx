"""Applies the codecs of a typed view to keys, values and lists of them, and has the codecs of text and integers.

A view makes one `RowCodec`, which its views within transactions and snapshots share. Python code runs only for a
program's own codec, and to explain why a codec has refused something (nokv/api/refusals.py).
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject_Call
from cpython.unicode cimport PyUnicode_AsUTF8String
from libc.stdint cimport int64_t, uint8_t
from libc.string cimport memchr

from nokv._ext.typed.numbers cimport int_at, int_bytes

from operator import index

REFUSALS = (TypeError, ValueError, AttributeError, OverflowError)       # with these, a codec refuses a key or a value

cdef enum Doubt:
    NO_DOUBT
    MAY_BE_NO_INT
    MAY_BE_NO_TEXT

cdef dict DOUBTS = {"int": MAY_BE_NO_INT, "str": MAY_BE_NO_TEXT}


cdef inline bint is_doubtful(Doubt doubt, object data) noexcept:
    """Return True for an int beyond 2**56 in size, and for a text with a zero byte, which ends the texts in a tuple."""
    if type(data) is not bytes:
        return False
    cdef const uint8_t* start = <const uint8_t*>PyBytes_AS_STRING(data)
    if doubt == MAY_BE_NO_INT:
        return PyBytes_GET_SIZE(data) == 8 and start[0] != 0x7f and start[0] != 0x80
    return memchr(start, 0, PyBytes_GET_SIZE(data)) != NULL


cdef class Decoder:
    """The base class of the compiled decoders of values."""

    cdef object decoded(self, data):
        raise NotImplementedError

    def decode(self, data):
        """Return the value that these bytes stand for."""
        return self.decoded(data)


@cython.final
@cython.freelist(8)
cdef class Range:
    """The encoded arguments that select a range of keys."""

    cdef readonly object start, end, prefix, after

    def scan(self, handle, dict options not None):
        """Begin a scan of this range of a handle. The arguments are added to `options`, which saves a copy."""
        options["prefix"], options["after"] = self.prefix, self.after
        return PyObject_Call(handle.scan, (self.start, self.end), options)


@cython.final
cdef class RowCodec:
    """The functions of one view's keys and values. `key` and `value` are each a `Codec` (nokv/api/codecs.py).

    `refusals` has three methods. `encode_again(encode, item, what, error)` gets an item that a codec has refused, and
    returns its bytes or raises. `undecodable_key` and `undecodable_value` return the error for stored data.
    `copy` returns the bytes of a buffer, which its owner may change afterwards. A `guard` has the notes on the encodings of one
    family (nokv/api/encodings.py)."""

    cdef object encode_key, decode_key, encode_bound, encode_value, decode_value, refusals, copy, guard
    cdef Decoder value_decoder
    cdef Doubt key_doubt, value_doubt
    cdef readonly bint must_note        # the guard has not been told of a write yet

    def __cinit__(self, key, value, refusals, copy, guard=None):
        if guard is not None:
            self.guard, self.must_note = guard, True
            self.key_doubt, self.value_doubt = DOUBTS.get(key.encoding, NO_DOUBT), DOUBTS.get(value.encoding, NO_DOUBT)
        self.encode_key, self.decode_key, self.encode_bound = key.encode, key.decode, key.encode_bound or key.encode
        self.encode_value, self.decode_value, self.value_decoder = value.encode, value.decode, decoder_behind(value.decode)
        self.refusals, self.copy = refusals, copy

    cdef inline object encoded(self, object encode, object item, str what):
        try:
            return encode(item)
        except REFUSALS as error:
            return self.refusals.encode_again(encode, item, what, error)

    cdef inline object owned(self, object data):
        return data if type(data) is bytes else self.copy(data)

    cpdef key_bytes(self, key):
        """Encode a key. Raise UsageError if the codec does not accept it."""
        cdef int overflow = 0
        cdef int64_t number
        if type(key) is int and self.encode_key is ENCODE_INT:
            number = PyLong_AsLongLongAndOverflow(key, &overflow)
            if not overflow:
                return int_bytes(number)
        return self.owned(self.encoded(self.encode_key, key, "key"))

    cpdef value_bytes(self, value):
        """Encode a value. Raise UsageError if the codec does not accept it."""
        data = self.encoded(self.encode_value, value, "value")
        if self.must_note:
            self.note()
        return data

    cpdef note(self):
        """Note that the family is about to be written with these codecs."""
        if self.must_note:
            self.guard.note()
            self.must_note, self.key_doubt, self.value_doubt = False, NO_DOUBT, NO_DOUBT

    cpdef bound_bytes(self, bound):
        """Encode a bound or a prefix of a range, which may have only the first parts of a composite key, or be None."""
        return None if bound is None else self.owned(self.encoded(self.encode_bound, bound, "key"))

    def range(self, start, end, prefix, after=None):
        """Encode the arguments of a scan."""
        cdef Range wanted = Range.__new__(Range)
        wanted.after = None if after is None else self.key_bytes(after)
        wanted.start, wanted.end, wanted.prefix = self.bound_bytes(start), self.bound_bytes(end), self.bound_bytes(prefix)
        return wanted

    def keys_bytes(self, keys):
        """Encode some keys into a list."""
        return [self.key_bytes(key) for key in keys]

    def pair_bytes(self, pair):
        """Encode a key and its value. Buffers are copied, because an iterator or a codec may refill them."""
        key, value = pair
        return self.key_bytes(key), self.owned(self.value_bytes(value))

    cpdef key_of(self, data):
        """Decode a key."""
        try:
            if self.key_doubt and is_doubtful(self.key_doubt, data) and self.guard.allows("key", data):
                self.key_doubt = NO_DOUBT
            return decode_int(data) if type(data) is bytes and self.decode_key is DECODE_INT else self.decode_key(data)
        except (TypeError, ValueError) as error:
            raise self.refusals.undecodable_key(data, error) from error

    cpdef value_at(self, key, data):
        """Decode a value. `key` is its stored key, which an error names, or None if that is unknown."""
        try:
            if self.value_doubt and is_doubtful(self.value_doubt, data) and self.guard.allows("value", data):
                self.value_doubt = NO_DOUBT
            return decoded_by(self.value_decoder, self.decode_value, data)
        except (TypeError, ValueError) as error:
            raise self.refusals.undecodable_value(key, data, error) from error

    def values_at(self, keys, found):
        """Decode the result of a `get_many` of the stored `keys`."""
        return [None if data is None else self.value_at(key, data) for key, data in zip(keys, found, strict=True)]

    def pair_of(self, pair):
        """Decode a key and its value."""
        key, data = pair
        return self.key_of(key), self.value_at(key, data)

    def value_of_pair(self, pair):
        """Decode only the value of a pair."""
        key, data = pair
        return self.value_at(key, data)


cdef class StartsWith:
    """Stands for each text that begins with `beginning`, as the last part of a typed view's `prefix`.

    `prefix=("python", StartsWith("python3-"))` selects `("python", "python3-yaml")`. It also takes bytes."""

    cdef readonly object beginning

    def __init__(self, beginning):
        self.beginning = beginning

    def __reduce__(self):
        return StartsWith, (self.beginning,)

    def __repr__(self):
        return f"StartsWith({self.beginning!r})"


def encode_text(text):
    return PyUnicode_AsUTF8String(text) if type(text) is str else text.encode()


cpdef exact_int(item):
    """Return the `int` that is equal to `item`, which may be one of numpy's integers, for example."""
    number = index(item)
    if number != item:
        raise ValueError("no int is equal to it")
    return number


def encode_int(number):
    """Encode an integer that is a whole key or value, in 8 bytes."""
    cdef int overflow
    cdef int64_t small = PyLong_AsLongLongAndOverflow(number if type(number) is int else exact_int(number), &overflow)
    if overflow:
        raise OverflowError("an int has 64 bits with its sign; a part of a tuple, as in (int,), may be larger")
    return int_bytes(small)


cpdef decode_int(bytes data):
    cdef const char* digits = data      # This refuses None.
    if len(data) != 8:
        raise ValueError(f"{len(data)} bytes, not 8")
    return int_at(digits)


cdef object ENCODE_INT = globals()["encode_int"], DECODE_INT = globals()["decode_int"]      # A `RowCodec` calls these directly.
