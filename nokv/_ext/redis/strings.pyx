# cython: boundscheck=True, wraparound=True
"""The rows of strings, and the most frequent commands on strings and keys.

A short string is stored in its head. A long one is stored in chunks, so that APPEND, SETBIT and EXPIRE do not rewrite all
of it. Bytes that a chunk lacks count as zeros. `entry.rows` is the prefix of the chunks' keys, and is empty for a short string.
"""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t

from nokv._ext.redis.dispatch cimport Executor
from nokv._ext.redis.heads cimport CHUNK_BYTES, STRING, Entry
from nokv._ext.redis.integers cimport checked_sum, parse_integer
from nokv._ext.redis.keyspace cimport ANY_KIND, Keyspace
from nokv._ext.redis.rows cimport is_word, numbered

from nokv._ext.redis.replies import CommandError

cdef enum:
    SHORT_BYTES_MAX = 32 << 10
    STRING_BYTES_MAX = 512 << 20

STRING_BYTES_LIMIT = STRING_BYTES_MAX


def read(Keyspace call not None, Entry entry not None, int64_t start=0, int64_t stop=STRING_BYTES_MAX):
    """Return the bytes of a string from `start` to `stop`."""
    if not entry.rows:
        return entry.value[start:stop]
    stop = min(stop, entry.size)
    if start >= stop:
        return b""
    cdef int64_t number, first = start // CHUNK_BYTES, last = (stop - 1) // CHUNK_BYTES
    cdef list chunks = []
    for chunk in call.unit.get_many([numbered(entry.rows, number, b"") for number in range(first, last + 1)]):
        call.unit.count_bytes(CHUNK_BYTES - len(chunk or b""))  # the zeros count too, because they take memory
        chunks.append((chunk or b"").ljust(CHUNK_BYTES, b"\0"))
    return b"".join(chunks)[start - first * CHUNK_BYTES:stop - first * CHUNK_BYTES]


cdef inline bytes value_of(Keyspace call, Entry entry):
    """Return the value of a string, or None for an absent key."""
    if entry is None:
        return None
    return read(call, entry) if entry.rows else entry.value


cdef bytes overwritten(bytes old, Py_ssize_t start, bytes data):
    """Return `old` with `data` at the offset `start`. A gap before it is filled with zeros."""
    return old[:start].ljust(start, b"\0") + data + old[start + len(data):]


def write(Keyspace call not None, Entry entry not None, int64_t start, bytes data not None):
    """Overwrite a string from `start` on. The caller saves the entry."""
    if start > STRING_BYTES_MAX - len(data):
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    cdef int64_t first, stop = start + len(data)
    cdef bytes row, part, old
    if not entry.rows and stop <= SHORT_BYTES_MAX:
        entry.value = overwritten(entry.value, start, data)
        entry.size = len(entry.value)
        return
    if not entry.rows:                  # the string becomes a long one, so its value moves into chunks
        old = entry.value
        entry.value = b""
        entry.size = 0
        entry.rows = call.new_rows()
        write(call, entry, 0, old)

    # `first` is the offset of each chunk in the string. A chunk is read only if it may exist and a part of it stays.
    for first in range(start - start % CHUNK_BYTES, stop, CHUNK_BYTES):
        row = numbered(entry.rows, first // CHUNK_BYTES, b"")
        part = data[max(first - start, 0):first + CHUNK_BYTES - start]
        old = call.unit.get(row) if len(part) < CHUNK_BYTES and first < entry.size else None
        call.unit.put(row, overwritten(old or b"", max(start - first, 0), part))
    entry.size = max(entry.size, stop)


cpdef int store(Keyspace call, bytes key, Entry old, bytes value, int64_t expires_ms, bytes event) except -1:
    """Make the key a string with this value, whatever it was before."""
    cdef Entry entry = call.replace_key(key, STRING, old)
    entry.expires_ms = expires_ms
    if len(value) <= SHORT_BYTES_MAX:
        entry.value, entry.size = value, len(value)
    else:
        write(call, entry, 0, value)
    return call.save_key(entry, event, new_version=True)


cpdef int64_t expiry_of(Executor call, bytes unit, bytes amount) except -1:
    """Return the Unix time in milliseconds that the option EX, PX, EXAT or PXAT names."""
    cdef int64_t count = parse_integer(amount)
    cdef int64_t unit_ms = 1000 if unit[0] in b"eE" else 1                      # EX and EXAT count seconds
    cdef int64_t base_ms = 0 if len(unit) == 4 else call.unit.now_ms            # EXAT and PXAT are absolute
    if count <= 0 or count > (INT64_MAX - base_ms) // unit_ms:
        raise CommandError(f"ERR invalid expire time in '{call.command.name}' command")
    return base_ms + count * unit_ms


# -- commands ---------------------------------------------------------------------------------------------------------
def get(Keyspace call not None, bytes key not None):
    return value_of(call, call.lookup_key(key, STRING))


def mget(Keyspace call not None, *keys):
    cdef list values = []
    cdef Entry entry
    for key in keys:
        entry = call.lookup_key(key, ANY_KIND)
        values.append(value_of(call, entry) if entry is not None and entry.kind == STRING else None)
    return values


def set_(Executor call not None, bytes key not None, bytes value not None, *words):
    """Run SET. An option that contradicts an earlier one is a syntax error."""
    cdef bint if_absent = False, if_present = False, wants_old = False, keeps_expiry = False
    cdef bytes word, unit = None, amount = None
    cdef Py_ssize_t at = 0
    while at < len(words):
        word = words[at]
        at += 1
        if is_word(word, b"nx") and not if_present:
            if_absent = True
        elif is_word(word, b"xx") and not if_absent:
            if_present = True
        elif is_word(word, b"get"):
            wants_old = True
        elif is_word(word, b"keepttl") and unit is None:
            keeps_expiry = True
        elif (
            (is_word(word, b"ex") or is_word(word, b"px") or is_word(word, b"exat") or is_word(word, b"pxat"))
            and at < len(words) and not keeps_expiry and (unit is None or unit.lower() == word.lower())
        ):
            unit, amount = word, words[at]
            at += 1
        else:
            raise CommandError("ERR syntax error")

    cdef int64_t expires_ms = 0 if unit is None else expiry_of(call, unit, amount)
    cdef Entry old = call.lookup_key(key, STRING if wants_old else ANY_KIND)
    old_value = value_of(call, old) if wants_old else None
    if (if_present and old is None) or (if_absent and old is not None):
        return old_value
    store(call, key, old, value, old.expires_ms if keeps_expiry and old is not None else expires_ms, b"set")
    if expires_ms:
        call.emit("g", b"expire", key)
    return old_value if wants_old else "OK"


def setex(Executor call not None, key, seconds, value):
    return set_(call, key, value, b"EX", seconds)


def incrby(Keyspace call not None, bytes key not None, bytes amount not None=b"1"):
    return add(call, key, parse_integer(amount))


def decrby(Keyspace call not None, bytes key not None, bytes amount not None=b"1"):
    cdef int64_t change = parse_integer(amount)
    if change == INT64_MIN:
        raise CommandError("ERR decrement would overflow")
    return add(call, key, -change)


cdef object add(Keyspace call, bytes key, int64_t change):
    """Add to the number in a string, and keep its expiry. A long string has an empty `value`, which is no number."""
    cdef Entry old = call.lookup_key(key, STRING)
    cdef object total = checked_sum(0 if old is None else parse_integer(old.value), change)
    store(call, key, old, b"%d" % total, 0 if old is None else old.expires_ms, b"incrby")
    return total


def delete(Keyspace call not None, *keys):
    cdef Py_ssize_t count = 0
    cdef Entry entry
    for key in keys:
        if (entry := call.lookup_key(key, ANY_KIND)) is not None:
            call.remove_key(entry)
            call.emit("g", b"del", key)
            count += 1
    return count


def exists(Keyspace call not None, *keys):
    cdef Py_ssize_t count = 0
    for key in keys:
        count += call.lookup_key(key, ANY_KIND) is not None
    return count
