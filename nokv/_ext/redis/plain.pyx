"""GET and SET of short strings in a directory, from the parser to the output without any Python code.

Every other case is left to nokv/gateway/redis/commands/strings.py. docs/formats/redis.md describes the rows.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset

from nokv._ext.engine.apply cimport WritableStore
from nokv._ext.engine.cursor cimport KIND_PUT
from nokv._ext.redis.parser cimport Parser
from nokv._ext.redis.replies cimport Output

cdef enum:
    HEAD_BYTES = 13                     # kind, expiry, stamp
    NAME_BYTES_MAX = 56000
    SHORT_BYTES_MAX = 32768
    OUTPUT_BYTES_MAX = 65536

NAME_BYTES_LIMIT = NAME_BYTES_MAX
SHORT_BYTES_LIMIT = SHORT_BYTES_MAX
OUTPUT_BYTES_LIMIT = OUTPUT_BYTES_MAX


cdef inline uint64_t load(const char* data) noexcept:
    cdef uint64_t value = 0
    cdef int at
    for at in range(8):
        value = value << 8 | <uint8_t>data[at]
    return value


cdef inline void store(char* data, uint64_t value, int size) noexcept:
    cdef int at
    for at in range(size):
        data[size - 1 - at] = <char>(value >> (8 * at))


cdef inline bint is_short(bytes head) noexcept:
    return len(head) >= HEAD_BYTES and PyBytes_AS_STRING(head)[0] == 0


cdef class PlainStrings:
    cdef WritableStore db
    cdef uint32_t stamp
    cdef dict watched
    cdef public uint64_t gets, sets

    def __cinit__(self, WritableStore db not None, uint32_t stamp, dict watched not None):
        """`watched` has the keys that a client watches. Their writes are left to the caller."""
        self.db, self.stamp, self.watched = db, stamp, watched

    def serve(self, Parser parser not None, Output output not None, bytes heads not None, bytes counter not None):
        """Answer requests, and return the first that is left to the caller. None: no whole request is left.

        `heads` is the prefix of the keys of the client's database, and `counter` the row that counts them.
        """
        cdef list words
        cdef const char* name
        while True:
            words = parser.take()
            if words is None or output.buffer.size > OUTPUT_BYTES_MAX or len(words) < 2:
                return words
            name = <bytes>words[0]
            if len(<bytes>words[0]) != 3 or name[1] | 32 != c'e' or name[2] | 32 != c't':
                return words
            if len(<bytes>words[1]) > NAME_BYTES_MAX:
                return words
            if name[0] | 32 == c'g' and len(words) == 2:
                if not self.get(heads + <bytes>words[1], output):
                    return words
            elif name[0] | 32 == c's' and len(words) == 3 and not (self.watched and words[1] in self.watched):
                if not self.set(heads + <bytes>words[1], <bytes>words[2], counter):
                    return words
                output.raw(b"+OK\r\n", 5)
            else:
                return words

    cdef bint get(self, bytes row, Output output) except -1:
        cdef bytes head = self.db.read(0, row, self.db.sequence, None, 0)
        cdef uint64_t expires_ms
        if head is None:
            output.encode(None)
        else:
            if not is_short(head):
                return False
            expires_ms = load(PyBytes_AS_STRING(head) + 1)
            if expires_ms and expires_ms < self.db.now_ms():
                return False
            output.bulk(c'$', PyBytes_AS_STRING(head) + HEAD_BYTES, len(head) - HEAD_BYTES)
        self.gets += 1
        return True

    cdef bint set(self, bytes row, bytes value, bytes counter) except -1:
        if len(value) > SHORT_BYTES_MAX:
            return False
        cdef bytes old = self.db.read(0, row, self.db.sequence, None, 0)
        if old is not None and (not is_short(old) or load(PyBytes_AS_STRING(old) + 1)):
            return False
        cdef bytes head = PyBytes_FromStringAndSize(NULL, HEAD_BYTES + len(value))
        cdef char* data = PyBytes_AS_STRING(head)
        cdef bytes counts
        self.stamp += 1
        memset(data, 0, 9)
        store(data + 9, self.stamp, 4)
        memcpy(data + HEAD_BYTES, PyBytes_AS_STRING(value), len(value))
        if old is not None:
            self.db.write_one(KIND_PUT, 0, row, head, None)
        else:
            old = self.db.read(0, counter, self.db.sequence, None, 0)
            if old is None or len(old) != 16:
                return False
            counts = PyBytes_FromStringAndSize(old, 16)
            store(PyBytes_AS_STRING(counts), load(old) + 1, 8)
            self.db._put_many(0, [(row, head), (counter, counts)], None)
        self.sets += 1
        return True
