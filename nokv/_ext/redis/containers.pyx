# cython: boundscheck=True, wraparound=True
"""The rows of hashes, lists and stream messages, and the most frequent commands on them.

A hash has one row for each field. The elements of a list are rows with consecutive numbers, and its head holds the first
number. A stream has one row for each message.
"""

from libc.stdint cimport UINT64_MAX, int64_t, uint64_t

from nokv._ext.redis.dispatch cimport Executor
from nokv._ext.redis.heads cimport HASH, LIST, STREAM, Entry
from nokv._ext.redis.integers cimport checked_sum, index_range, parse_integer
from nokv._ext.redis.keyspace cimport Keyspace
from nokv._ext.redis.rows cimport after, is_word, joined, numbered, store_number, write_decimal
from nokv._ext.redis.text cimport read_integer

from msgspec.msgpack import encode as pack

from nokv._ext.redis.replies import NULL_ARRAY, CommandError

cdef enum:
    TRIMMED_TOGETHER = 100              # `MAXLEN ~` removes multiples of this, which is the size of a node in Redis
    NO_LENGTH = -1                      # the command has no `MAXLEN ~ count`
    MAXLEN_WORDS = 3                    # the number of words in that option

cdef enum:                              # indexes into `Entry.numbers`
    FIRST_NUMBER = 0                    # of a list: the number in the row of its first element
    LAST_MS = 0                         # of a stream: its last id, and how many messages were ever added
    LAST_SEQUENCE = 1
    MESSAGES_ADDED = 4

FIELDS = b"f"
MESSAGES = b"e"
TRIM_MULTIPLE = TRIMMED_TOGETHER


cdef object wrong_arity(Executor call):
    return CommandError(f"ERR wrong number of arguments for '{call.command.name}' command")


# -- hashes -----------------------------------------------------------------------------------------------------------
cdef inline bytes field_row(Entry entry, bytes field):
    return joined(entry.rows, b"f", 1, field)


cpdef Py_ssize_t hash_put(Keyspace call, Entry entry, tuple words, bint keeps_expiries=False) except -1:
    """Store (field, value, field, value, ...) and return the number of new fields. The caller saves the entry."""
    cdef Py_ssize_t at, added = 0
    cdef bint is_new = not entry.size
    cdef bytes row
    if len(words) > 2 and call.state.has_peers and not is_new:
        call.unit.prefetch([field_row(entry, field) for field in words[::2]])
    for at in range(0, len(words), 2):
        row = field_row(entry, words[at])
        # A new hash has no stored rows, but these words may name a field twice.
        if (call.unit.writes.get(row) if is_new else call.unit.get(row)) is None:
            added += 1
        elif entry.field_expiry_ms and not keeps_expiries:
            call.persist_field(entry, words[at])
        call.unit.put(row, words[at + 1])
    entry.size += added
    return added


cdef Py_ssize_t set_fields(Executor call, bytes key, tuple words) except -1:
    if len(words) % 2:
        raise wrong_arity(call)
    cdef Entry entry = call.open_key(key, HASH)
    cdef Py_ssize_t added = hash_put(call, entry, words)
    call.save_key(entry, b"hset", new_version=True)
    return added


def hset(Executor call not None, bytes key not None, *words):
    return set_fields(call, key, words)


def hmset(Executor call not None, bytes key not None, *words):
    set_fields(call, key, words)
    return "OK"


def hincrby(Keyspace call not None, bytes key not None, bytes field not None, bytes amount not None):
    cdef int64_t before = 0, change = parse_integer(amount)
    cdef Entry entry = call.open_key(key, HASH)
    cdef bytes old = call.unit.get(field_row(entry, field)) if entry.size else None
    if old is not None and not read_integer(old, len(old), &before):
        raise CommandError("ERR hash value is not an integer")
    cdef object total = checked_sum(before, change)
    hash_put(call, entry, (field, b"%d" % total), keeps_expiries=True)
    call.save_key(entry, b"hincrby", new_version=True)
    return total


def hget(Keyspace call not None, bytes key not None, bytes field not None):
    cdef Entry entry = call.lookup_key(key, HASH)
    return None if entry is None else call.unit.get(field_row(entry, field))


def hmget(Keyspace call not None, bytes key not None, *fields):
    return call.lookup(call.open_key(key, HASH), b"f", fields)


def hgetall(Keyspace call not None, bytes key not None):
    cdef Entry entry = call.lookup_key(key, HASH)
    if entry is None:
        return {}
    cdef Py_ssize_t skip = len(entry.rows) + 1          # the prefix and the tag `f`, after which `g` ends the range
    return {after(row, skip): value for row, value in call.unit.scan(entry.rows + b"f", entry.rows + b"g")}


# -- lists ------------------------------------------------------------------------------------------------------------
cpdef bytes list_row(Entry entry, int64_t index):
    return numbered(entry.rows, entry.numbers[FIRST_NUMBER] + index, b"")


cpdef int list_extend(Keyspace call, Entry entry, values, bint right) except -1:
    """Add elements at one end. The caller saves the entry."""
    for value in values:
        if not right:
            entry.numbers[FIRST_NUMBER] -= 1
        call.unit.put(list_row(entry, entry.size if right else 0), value)
        entry.size += 1
    return 0


cpdef list list_slice(Keyspace call, Entry entry, int64_t start, int64_t stop):
    """Return the elements with start <= index < stop."""
    if stop == start + 1:               # a get is cheaper than a scan
        return [call.unit.get(list_row(entry, start))]
    return call.unit.scan_values(list_row(entry, start), list_row(entry, stop))


cpdef int list_cut(Keyspace call, Entry entry, int64_t count, bint right) except -1:
    """Remove elements from one end without reading them. The caller saves the entry."""
    for _ in range(count):
        entry.size -= 1
        call.unit.put(list_row(entry, entry.size if right else 0), None)
        if not right:
            entry.numbers[FIRST_NUMBER] += 1
    return 0


cpdef list list_take(Keyspace call, Entry entry, int64_t count, bint right):
    """Remove and return elements from one end, the outermost first. The caller saves the entry."""
    cdef list values = list_slice(call, entry, entry.size - count if right else 0, entry.size if right else count)
    if right:
        values.reverse()
    list_cut(call, entry, count, right)
    return values


cpdef list list_pop(Keyspace call, Entry entry, int64_t count, bint right):
    """Remove and return up to `count` elements, and save the entry."""
    cdef list values = list_take(call, entry, min(count, entry.size), right)
    call.save_key(entry, b"rpop" if right else b"lpop", new_version=True)
    return values


cpdef bytes list_move(Keyspace call, Entry entry, bytes destination, bint from_right, bint to_right):
    """Move one element to the list with this key, save both entries, and return the element."""
    cdef Entry target = entry if entry.key == destination else call.open_key(destination, LIST)
    cdef list values = list_take(call, entry, 1, from_right)
    list_extend(call, target, values, to_right)
    call.save_key(target, b"rpush" if to_right else b"lpush", new_version=True)
    call.save_key(entry, b"rpop" if from_right else b"lpop", new_version=True)
    return values[0]


cdef object push(Keyspace call, bytes key, tuple values, bint right):
    cdef Entry entry = call.open_key(key, LIST)
    list_extend(call, entry, values, right)
    call.save_key(entry, b"rpush" if right else b"lpush", new_version=True)
    return entry.size


cdef object pop(Executor call, bytes key, tuple words, bint right):
    """Run LPOP or RPOP. With a count in `words`, the reply is an array."""
    cdef int64_t count = 1
    if len(words) > 1:
        raise wrong_arity(call)
    if words and (not read_integer(<bytes?>words[0], len(words[0]), &count) or count < 0):
        raise CommandError("ERR value is out of range, must be positive")
    cdef Entry entry = call.lookup_key(key, LIST)
    if entry is None:
        return NULL_ARRAY if words else None
    cdef list values = list_pop(call, entry, count, right) if count else []
    return values if words else values[0]


def lpush(Keyspace call not None, bytes key not None, *values):
    return push(call, key, values, right=False)


def rpush(Keyspace call not None, bytes key not None, *values):
    return push(call, key, values, right=True)


def lpop(Executor call not None, bytes key not None, *words):
    return pop(call, key, words, right=False)


def rpop(Executor call not None, bytes key not None, *words):
    return pop(call, key, words, right=True)


def rpoplpush(Keyspace call not None, bytes source not None, bytes destination not None):
    cdef Entry entry = call.lookup_key(source, LIST)
    return None if entry is None else list_move(call, entry, destination, from_right=True, to_right=False)


def lrange(Keyspace call not None, bytes key not None, bytes first not None, bytes last not None):
    cdef int64_t start = parse_integer(first), stop = parse_integer(last)
    cdef Entry entry = call.open_key(key, LIST)
    index_range(&start, &stop, entry.size)
    return list_slice(call, entry, start, stop)


# -- streams ----------------------------------------------------------------------------------------------------------
cpdef int stream_append(Keyspace call, Entry entry, uint64_t ms, uint64_t sequence, fields) except -1:
    """Add a message with an id above all others. The caller saves the entry."""
    cdef char[17] name                  # the tag, the milliseconds and the sequence
    name[0] = c'e'
    store_number(&name[1], ms, 8)
    store_number(&name[9], sequence, 8)
    call.unit.put(joined(entry.rows, name, sizeof(name), b""), pack(fields))
    entry.numbers[LAST_MS], entry.numbers[LAST_SEQUENCE] = ms, sequence
    entry.numbers[MESSAGES_ADDED] += 1
    entry.size += 1
    return 0


cdef int64_t approximate_maxlen(tuple words) except -2:
    """Return the count if the words begin with `MAXLEN ~ count` and it is positive. Otherwise return NO_LENGTH."""
    cdef int64_t maxlen = 0
    if len(words) < MAXLEN_WORDS or not is_word(words[0], b"maxlen") or words[1] != b"~":
        return NO_LENGTH
    return maxlen if read_integer(<bytes?>words[2], len(words[2]), &maxlen) and maxlen > 0 else NO_LENGTH


def xadd_shortcut(Keyspace call not None, bytes key not None, *words):
    """Run `XADD key [MAXLEN ~ count] * field value ...` unless it has to trim. Return NotImplemented otherwise."""
    cdef int64_t maxlen = approximate_maxlen(words) if len(words) > MAXLEN_WORDS + 2 else NO_LENGTH
    cdef Py_ssize_t id_at = 0 if maxlen == NO_LENGTH else MAXLEN_WORDS
    if words[id_at] != b"*" or (len(words) - id_at - 1) % 2:
        return NotImplemented
    cdef Entry entry = call.open_key(key, STREAM)
    cdef bint must_trim = maxlen != NO_LENGTH and entry.size + 1 - maxlen >= TRIMMED_TOGETHER
    if must_trim or entry.numbers[LAST_SEQUENCE] == UINT64_MAX:
        return NotImplemented

    # The id must rise even if the clock has gone back.
    cdef uint64_t ms = max(<uint64_t>call.unit.now_ms, entry.numbers[LAST_MS])
    cdef uint64_t sequence = entry.numbers[LAST_SEQUENCE] + 1 if ms == entry.numbers[LAST_MS] else 0
    stream_append(call, entry, ms, sequence, words[id_at + 1:])
    call.save_key(entry, b"xadd", new_version=True)

    cdef char[41] text                  # two numbers of up to 20 digits, and a hyphen
    cdef Py_ssize_t size = write_decimal(text, ms)
    text[size] = c'-'
    size += 1 + write_decimal(&text[size + 1], sequence)
    return text[:size]


def xtrim_shortcut(Keyspace call not None, bytes key not None, *words):
    """Run `XTRIM key MAXLEN ~ count` unless it has to trim. Return NotImplemented otherwise."""
    cdef int64_t maxlen = approximate_maxlen(words) if len(words) == MAXLEN_WORDS else NO_LENGTH
    if maxlen == NO_LENGTH:
        return NotImplemented
    cdef Entry entry = call.open_key(key, STREAM)
    return 0 if entry.size - maxlen < TRIMMED_TOGETHER else NotImplemented


def slice_bounds(int64_t start, int64_t stop, int64_t size):
    """Return the bounds of the slice for two inclusive indexes, which count from the end if negative."""
    index_range(&start, &stop, size)
    return start, stop
