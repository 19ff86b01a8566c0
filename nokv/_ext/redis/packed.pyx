"""The packed strings of an RDB file: LZF, listpacks and ziplists. docs/internals/formats/rdb.md says where they occur.

All functions raise ValueError for invalid input. Integers come back as their decimal text, as Redis shows them.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy

cdef enum:
    LZF_RATIO_MAX = 88              # three bytes stand for at most 264
    ELEMENTS_MAX = 1 << 22          # Redis packs a few thousand at most, unless it is told otherwise
    LZF_LONG_COPY = 9               # the longest copy that a control byte can express; a further byte adds to it
    END = 0xFF                      # the last byte of a listpack or a ziplist
    UNKNOWN_COUNT = 0xFFFF          # the header's count of a value with this many elements or more

cdef enum:                          # the largest sizes that fit into 1, 2, 3 and 4 groups of seven bits
    SIZE_MAX_1 = (1 << 7) - 1
    SIZE_MAX_2 = (1 << 14) - 1
    SIZE_MAX_3 = (1 << 21) - 1
    SIZE_MAX_4 = (1 << 28) - 1

cdef struct Input:
    const uint8_t* at
    uint64_t left


cdef inline Input input_of(bytes data) noexcept:
    return Input(<const uint8_t*>PyBytes_AS_STRING(data), <uint64_t>len(data))


cdef inline const uint8_t* take(Input* source, uint64_t size) except NULL:
    if size > source.left:
        raise ValueError("a packed value ends too early")
    source.at += size
    source.left -= size
    return source.at - size


cdef inline uint64_t read_little_endian(Input* source, int size) except? 1:
    cdef const uint8_t* data = take(source, size)
    cdef uint64_t value = 0
    cdef int i
    for i in range(size):
        value |= <uint64_t>data[i] << 8 * i
    return value


cdef inline bytes read_string(Input* source, uint64_t size):
    return PyBytes_FromStringAndSize(<const char*>take(source, size), <Py_ssize_t>size)


cdef bytes decimal(uint64_t value, int bits):
    """Return the text of a signed number that is `bits` wide."""
    cdef char[24] digits
    return digits[:snprintf(digits, 24, "%lld", <long long>(<int64_t>(value << (64 - bits)) >> (64 - bits)))]


cdef list checked(Input* source, list items, uint64_t count):
    """Return the items of a value whose end has been read, after comparing them with the `count` in its header."""
    if source.left or (count != UNKNOWN_COUNT and count != <uint64_t>len(items)):
        raise ValueError("a packed value has another size than it says")
    return items


def lzf_decompress(bytes data not None, uint64_t size):
    """Return the `size` bytes that `data` stands for.

    Each run begins with a control byte. Below 32, it announces 1 more literal bytes than its value. Otherwise its high
    three bits are the length of a copy, which a further byte extends if all are set, and its low five bits begin the
    copy's distance."""
    cdef Input source = input_of(data)
    cdef uint64_t made = 0, control, length, distance, i
    if size > source.left * LZF_RATIO_MAX:
        raise ValueError("a compressed string claims an impossible size")
    cdef bytes result = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
    cdef char* out = PyBytes_AS_STRING(result)
    while source.left:
        control = read_little_endian(&source, 1)
        length, distance = control + 1, 0
        if control >= 32:
            length = (control >> 5) + 2
            if length == LZF_LONG_COPY:
                length += read_little_endian(&source, 1)
            distance = ((control & 31) << 8 | read_little_endian(&source, 1)) + 1
        if length > size - made or distance > made:
            raise ValueError("a compressed string points outside itself")
        if distance:
            for i in range(made, made + length):    # byte by byte: the copy may overlap its source
                out[i] = out[i - distance]
        else:
            memcpy(out + made, take(&source, length), length)
        made += length
    if made != size:
        raise ValueError("a compressed string is shorter than it says")
    return result


cpdef int back_length_bytes(uint64_t size) noexcept:
    """Return the length of the size field that follows a listpack element, by the rule of Redis 7.0."""
    # Each byte holds seven bits. From two bytes on, the largest size that would fit gets one byte more.
    return 1 + <int>(size > SIZE_MAX_1) + <int>(size >= SIZE_MAX_2) + <int>(size >= SIZE_MAX_3) + <int>(size >= SIZE_MAX_4)


def read_listpack(bytes data not None):
    """Return the elements of a listpack. The first bits of each tell its form, and it ends with its own size."""
    cdef Input source = input_of(data)
    cdef list items = []
    cdef uint64_t count, first, before, element_bytes
    cdef int size
    take(&source, 4)                                # the total size
    count = read_little_endian(&source, 2)
    while len(items) <= ELEMENTS_MAX:
        before = source.left
        first = read_little_endian(&source, 1)
        if first < 0x80:                            # a number of 7 bits
            items.append(decimal(first, bits=64))
        elif first < 0xC0:                          # a string with a length of 6 bits
            items.append(read_string(&source, first & 0x3F))
        elif first < 0xE0:                          # a signed number of 13 bits
            items.append(decimal((first & 0x1F) << 8 | read_little_endian(&source, 1), bits=13))
        elif first < 0xF0:                          # a string with a length of 12 bits
            items.append(read_string(&source, (first & 0x0F) << 8 | read_little_endian(&source, 1)))
        elif first == 0xF0:                         # a string with a length of 32 bits
            items.append(read_string(&source, read_little_endian(&source, 4)))
        elif first <= 0xF4:                         # a signed number of 2, 3, 4 or 8 bytes
            size = 8 if first == 0xF4 else <int>first - 0xF1 + 2
            items.append(decimal(read_little_endian(&source, size), bits=8 * size))
        elif first == END:
            return checked(&source, items, count)
        else:
            raise ValueError("a listpack has an unknown encoding")
        element_bytes = before - source.left
        size = back_length_bytes(element_bytes)
        if element_bytes in (SIZE_MAX_2, SIZE_MAX_3, SIZE_MAX_4) and source.left and source.at[0] != 0:
            size -= 1                               # Redis 8.8 and Valkey 9.1 write these sizes without a leading zero
        take(&source, size)
    raise ValueError(f"a listpack has more than {ELEMENTS_MAX} elements")


cdef dict ZIPLIST_NUMBER_BYTES = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}    # by the first byte of a signed number


def read_ziplist(bytes data not None):
    """Return the elements of a ziplist, which Redis used before 7.0. Each begins with the size of the one before."""
    cdef Input source = input_of(data)
    cdef list items = []
    cdef uint64_t count, first
    cdef int size
    take(&source, 8)                                # the total size, and the offset of the last element
    count = read_little_endian(&source, 2)
    while len(items) <= ELEMENTS_MAX:
        first = read_little_endian(&source, 1)      # the size of the element before
        if first == END:
            return checked(&source, items, count)
        if first == 0xFE:                           # that size has four more bytes
            take(&source, 4)
        first = read_little_endian(&source, 1)
        size = ZIPLIST_NUMBER_BYTES.get(first, 0)
        if size:
            items.append(decimal(read_little_endian(&source, size), bits=8 * size))
        elif first < 0x40:                          # strings with a length of 6, 14 or 32 bits
            items.append(read_string(&source, first))
        elif first < 0x80:
            items.append(read_string(&source, (first & 0x3F) << 8 | read_little_endian(&source, 1)))
        elif first < 0xC0:
            items.append(read_string(&source, int.from_bytes(read_string(&source, 4), "big")))
        elif 0xF1 <= first <= 0xFD:                 # the numbers from 0 to 12
            items.append(decimal(first - 0xF1, bits=64))
        else:
            raise ValueError("a ziplist has an unknown encoding")
    raise ValueError(f"a ziplist has more than {ELEMENTS_MAX} elements")
