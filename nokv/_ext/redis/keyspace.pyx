# cython: boundscheck=True, wraparound=True
"""The keys of the databases within one step: their heads, expiry, counts and events.

A command finds an `Entry`, changes it and its rows, and saves it. Every change of a key writes its head, so two
gateways that change the same key always conflict. docs/formats/redis.md describes the rows.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport log2
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from nokv._ext.base.filter cimport key_hash
from nokv._ext.redis.rows cimport after, joined, load_number, numbered, store_number
from nokv._ext.redis.step cimport Step
from nokv._ext.redis.text cimport read_integer

from nokv._ext.redis.replies import CommandError
from nokv.errors import Corruption

cdef enum:
    HEAD_BYTES = 13                     # kind, expiry, stamp
    ID_BYTES = 12
    USES_MAX = 31
    USE_DECAY_MS = 60000

cdef int64_t DELETED_AT_ONCE_MAX = 32
_KNOBS = {"DELETED_AT_ONCE_MAX": <size_t>&DELETED_AT_ONCE_MAX}

cdef int[8] FIELD_COUNTS = [0, 0, 0, 1, 1, 1, 6, 1]
cdef tuple EVENT_CLASSES = tuple("$$hszlt")

WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
SPACES = b"\xffRd"
TRASH = b"\xffRt"
WATCH_MARKERS = b"\xffRw"


cdef int64_t parse_integer(bytes word) except? -1:
    cdef int64_t value = 0
    if not read_integer(word, len(word), &value):
        raise CommandError("ERR value is not an integer or out of range")
    return value


cdef int64_t checked_sum(int64_t before, int64_t change) except? -1:
    if before > INT64_MAX - change if change > 0 else before < INT64_MIN - change:
        raise CommandError("ERR increment or decrement would overflow")
    return before + change


cdef void index_range(int64_t* start, int64_t* stop, int64_t size) noexcept:
    """Turn two inclusive indexes, which count from the end if negative, into the bounds of a slice."""
    start[0] = max(start[0] + size, 0) if start[0] < 0 else start[0]
    stop[0] = min(stop[0] + size if stop[0] < 0 else stop[0], size - 1) + 1
    if start[0] >= stop[0]:
        start[0] = stop[0] = 0


def slice_bounds(int64_t start, int64_t stop, int64_t size):
    """Return the bounds of the slice for two inclusive indexes, which count from the end if negative."""
    index_range(&start, &stop, size)
    return start, stop


@cython.final
cdef class Space:
    """The row prefixes of one database. FLUSHDB gives the database a new space."""

    def __cinit__(self, number):
        self.number = number
        self.prefix = SPACES + number.to_bytes(4, "big")
        self.counters, self.expiries, self.field_expiries = self.prefix + b"c", self.prefix + b"e", self.prefix + b"f"
        self.heads, self.members = self.prefix + b"k", self.prefix + b"m"


@cython.final
@cython.freelist(8)
cdef class Entry:
    """The head of one Redis key.

    A short string has its `value` here. Everything else has rows under the prefix `rows`. `size` counts the bytes of a
    string or the members of a collection. `stamp` changes with every write. `expires_ms` is 0 if the key never expires,
    and no field of a hash expires before `field_expiry_ms` (0: none does). The `stored_` attributes are what the stored
    head says; `stored_expiry` is -1 if there is no stored head."""

    def __init__(self, bytes key not None, int kind, bytes rows not None):
        if not STRING <= kind <= STREAM:
            raise ValueError(f"{kind} is no kind of key")
        initialize(self, key, kind, rows)

    @property
    def fields(self):
        """The numbers that this kind of key keeps in its head."""
        return [self.numbers[at] for at in range(FIELD_COUNTS[self.kind & 7])]

    @fields.setter
    def fields(self, values):
        for at in range(min(len(values), 6)):
            self.numbers[at] = values[at]


cdef inline void initialize(Entry entry, bytes key, int kind, bytes rows) noexcept:
    entry.key, entry.kind, entry.value, entry.rows, entry.stored_expiry = key, kind, b"", rows, NOT_STORED
    if kind == LIST:
        entry.numbers[0] = <uint64_t>1 << 63


cpdef bytes encode_head(Entry entry):
    cdef char[HEAD_BYTES + ID_BYTES + 7 * 8] head
    cdef int at, kind = EXPIRING_HASH if entry.field_expiry_ms else entry.kind & 7
    cdef Py_ssize_t prefix_bytes = len(entry.rows)
    head[0] = kind if prefix_bytes else SHORT_STRING
    store_number(&head[1], entry.expires_ms, 8)
    store_number(&head[9], entry.stamp, 4)
    if not prefix_bytes:
        return joined(b"", head, HEAD_BYTES, entry.value)
    if prefix_bytes < ID_BYTES:
        raise ValueError("the prefix of a key's rows must end with an id")
    memcpy(&head[HEAD_BYTES], PyBytes_AS_STRING(entry.rows) + prefix_bytes - ID_BYTES, ID_BYTES)
    store_number(&head[25], entry.size, 8)
    for at in range(FIELD_COUNTS[kind]):
        store_number(&head[33 + 8 * at], entry.field_expiry_ms if kind == EXPIRING_HASH else entry.numbers[at], 8)
    return PyBytes_FromStringAndSize(head, 33 + 8 * FIELD_COUNTS[kind])


cpdef Entry decode_head(Space space, bytes key, bytes head):
    cdef Py_ssize_t size = len(head)
    cdef const char* data = PyBytes_AS_STRING(head)
    cdef int at, kind = <uint8_t>data[0]
    cdef Entry entry = Entry.__new__(Entry)
    cdef bint sound = size >= HEAD_BYTES and kind <= EXPIRING_HASH
    if sound and kind == SHORT_STRING:
        entry.kind, entry.value, entry.rows, entry.size = STRING, after(head, HEAD_BYTES), b"", size - HEAD_BYTES
    elif sound and size == 33 + 8 * FIELD_COUNTS[kind]:
        entry.kind, entry.value, entry.rows = kind, b"", joined(space.members, data + HEAD_BYTES, ID_BYTES, b"")
        entry.size = load_number(data + 25, 8)
        for at in range(FIELD_COUNTS[kind]):
            entry.numbers[at] = load_number(data + 33 + 8 * at, 8)
        if kind == EXPIRING_HASH:
            entry.kind = HASH
            entry.field_expiry_ms = entry.stored_field_expiry = entry.numbers[0]
            sound = entry.field_expiry_ms > 0
    else:
        sound = False
    if not sound or entry.size < 0 or <uint8_t>data[1] > 127:
        raise Corruption(f"the head of the Redis key {key[:64]!r} is damaged")
    entry.key, entry.stamp = key, load_number(data + 9, 4)
    entry.expires_ms = entry.stored_expiry = load_number(data + 1, 8)
    return entry


@cython.final
cdef class Stats:
    """The counters that commands update. Commands are identified by `CommandCore.index`."""

    def of_command(self, unsigned int index):
        """Return (calls, nanoseconds, rejected calls, failed calls)."""
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        return counts.calls, counts.ns, counts.rejected, counts.failed

    def record(self, unsigned int index, *, uint64_t ns=0, bint rejected=False, bint failed=False):
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        counts.calls += not rejected
        counts.ns += ns
        counts.rejected += rejected
        counts.failed += failed

    def add(self, Stats other not None):
        cdef int at
        self.hits += other.hits
        self.misses += other.misses
        for at in range(COMMANDS_MAX):
            self.commands[at].calls += other.commands[at].calls
            self.commands[at].ns += other.commands[at].ns
            self.commands[at].rejected += other.commands[at].rejected
            self.commands[at].failed += other.commands[at].failed


cdef inline uint64_t decayed_uses(uint64_t slot, int64_t now_ms) noexcept nogil:
    return max(<int64_t>(slot & 255) - max(now_ms - <int64_t>(slot >> 8), 0) // USE_DECAY_MS, 0)


cdef inline uint64_t digest_of(bytes head_row) except? 0:
    """Return a hash that is the same in every process."""
    return key_hash(0, <const uint8_t*>PyBytes_AS_STRING(head_row), len(head_row))


cdef inline int duration_rank(int64_t ms) noexcept nogil:
    """Return a number from 0 to 255 that grows with the logarithm of a duration."""
    return <int>min(7 * log2(1.0 + max(ms, 0)), 255.0)


cdef inline int slot_rank(uint64_t slot, int64_t now_ms, bint by_count) noexcept nogil:
    cdef int recency = 255 - duration_rank(now_ms - <int64_t>(slot >> 8)) if slot else 0
    return decayed_uses(slot, now_ms) * 8 + recency // 32 if by_count else recency


def eviction_ranks(Space space not None, list page not None, str policy not None, int64_t now_ms, UseTable uses, peer_ranks):
    """Return the rank of each (row, head) of a page. It is a number from 0 to 255, and lower ones are evicted first.

    `peer_ranks` are results of `UseTable.ranks` at other gateways."""
    cdef bint by_expiry = policy.endswith("ttl"), by_count = policy.endswith("lfu")
    cdef bint by_chance = uses is None or policy.endswith("random")
    cdef list ranks = []
    cdef bytes row, head, theirs
    cdef uint64_t digest, mask
    cdef int rank
    for row, head in page:
        digest = digest_of(row)
        if by_expiry:
            rank = duration_rank(decode_head(space, row, head).expires_ms - now_ms)
        elif by_chance:                 # There are few ranks, so that a step finds many keys with a low one.
            rank = (digest ^ <uint64_t>now_ms) * 0x9E3779B97F4A7C15ULL >> 60
        else:
            rank = slot_rank(uses.last_use(digest), now_ms, by_count)
            for theirs in peer_ranks:
                mask = len(theirs) - 1
                rank = max(rank, min(<uint8_t>theirs[digest & mask], <uint8_t>theirs[digest >> 32 & mask]))
        ranks.append(rank)
    return ranks


@cython.final
cdef class UseTable:
    """When and how often keys were used, in a fixed amount of memory. Reads therefore write nothing to the disk.

    A key has two slots, each with a time and a logarithmic count. Keys share slots, so the older slot is the better
    estimate: a key can look more recently used than it is, but never less."""

    def __cinit__(self, unsigned int bits):
        self.mask, self.random = (<uint64_t>1 << min(bits, 30u)) - 1, 0x9E3779B97F4A7C15
        self.slots = <uint64_t*>calloc(self.mask + 1, sizeof(uint64_t))
        if self.slots == NULL:
            raise MemoryError()

    def __dealloc__(self):
        free(self.slots)

    def __len__(self):
        return self.mask + 1

    cdef uint64_t last_use(self, uint64_t digest) noexcept:
        return min(self.slots[digest & self.mask], self.slots[digest >> 32 & self.mask])

    cdef int touch(self, bytes head_row, int64_t now_ms) except -1:
        cdef uint64_t digest = digest_of(head_row), uses = decayed_uses(self.last_use(digest), now_ms)
        cdef uint64_t* slot
        cdef int shift
        self.random = self.random * 6364136223846793005ULL + 1442695040888963407ULL
        uses += uses < USES_MAX and (self.random >> 40) & ((1 << uses // 2) - 1) == 0
        for shift in range(0, 64, 32):
            slot = &self.slots[digest >> shift & self.mask]
            slot[0] = <uint64_t>now_ms << 8 | max(uses, decayed_uses(slot[0], now_ms))
        return 0

    def ranks(self, int64_t now_ms, bint by_count):
        """Return the rank of every slot, in one byte each. Another gateway passes them to `eviction_ranks`.

        This releases the GIL. A slot that is used meanwhile gets its old or its new rank."""
        cdef bytes ranks = PyBytes_FromStringAndSize(NULL, self.mask + 1)
        cdef uint64_t at
        cdef char* out = PyBytes_AS_STRING(ranks)
        with nogil:
            for at in range(self.mask + 1):
                out[at] = <char>slot_rank(self.slots[at], now_ms, by_count)
        return ranks


class KeyHeld(Exception):
    """A write needs a key of the long command that is under way. Its job is discarded, and runs again afterwards."""


cdef class SharedState:
    """The part of a gateway's state that compiled code uses. `first_id` is a random number of 95 bits.

    `held_keys` are those of a directory's long command that writes, while there is one."""

    def __init__(self, first_id, *, bint has_peers):
        self.id_high, self.id_low, self.stamp = first_id >> 64, first_id & 0xFFFFFFFFFFFFFFFF, first_id & 0xFFFFFFFF
        self.has_peers, self.events, self.stats, self.slow_ns = has_peers, "", Stats(), -1
        self.room_bytes = INT64_MAX

    cdef bytes next_id(self):
        cdef char[ID_BYTES] digits
        self.id_low += 1
        self.id_high += self.id_low == 0
        store_number(digits, self.id_high, 4)
        store_number(&digits[4], self.id_low, 8)
        return PyBytes_FromStringAndSize(digits, ID_BYTES)

    def new_id(self):
        """Return 12 bytes that no gateway has used before."""
        return self.next_id()


cdef bytes new_prefix(Keyspace keyspace):
    cdef bytes prefix = keyspace.space.members + keyspace.state.next_id()
    if keyspace.step.source_prefetch is not None:       # Each dry run draws another id, so fetching its rows would never end.
        keyspace.step.source.unused_prefixes.add(prefix)
    return prefix


cdef class Keyspace:
    """The keys of the databases as one step sees them.

    A subclass provides `publish(topic, payload)` and `expire_fields(entry)`.

    `changed` and `expired` list (database, key) pairs, where a key of None stands for the whole database. `needs_write`
    is set once the step has seen something expire. On a cluster and for a long command, `heads_read` collects the heads
    that were read.
    """

    def __init__(self, SharedState state not None, Step step not None):
        self.state, self.step, self.stats, self.spaces, self.events = state, step, state.stats, state.spaces, state.events
        self.slot, self.changed, self.expired, self.messages = b"\0", [], [], []
        self.use(0)

    @property
    def now_ms(self):
        return self.step.now_ms

    cdef int use(self, int db) except -1:
        self.space, self.db = <Space?>self.spaces[db], db
        return 0

    def select(self, int db):
        self.use(db)

    # -- reading ------------------------------------------------------------------------------------------------------
    def find(self, bytes key not None, kind=None):
        """Return the key's entry or None, after removing what has expired. Raise WRONGTYPE if it is not a `kind`."""
        return self.lookup_key(key, ANY_KIND if kind is None else kind)

    cdef Entry lookup_key(self, bytes key, int kind):
        cdef bytes row = joined(self.space.heads, b"", 0, key)
        cdef bytes head = self.step.get(row)
        cdef Entry entry = None if head is None else decode_head(self.space, key, head)
        if self.heads_read is not None:
            if row not in self.step.writes:
                self.heads_read[row] = head
        elif self.state.held_keys is not None and not self.counts_hits and key in self.state.held_keys:
            raise KeyHeld
        if entry is not None and 0 < entry.expires_ms < self.step.now_ms:
            self.needs_write = True
            self.remove_key(entry)
            self.expired.append(self.changed.pop())     # not a change for WATCH: clients saw the key as absent before
            self.emit("x", b"expired", key)
            entry = None
        elif entry is not None and 0 < entry.field_expiry_ms < self.step.now_ms:
            self.needs_write = True
            self.expire_fields(entry)
            entry = entry if entry.size else None
        if entry is None:
            self.stats.misses += self.counts_hits
            return None
        self.stats.hits += self.counts_hits
        if self.state.uses is not None:
            self.state.uses.touch(row, self.step.now_ms)
        if kind != ANY_KIND and entry.kind != kind:
            raise CommandError(WRONG_TYPE)
        return entry

    def open(self, bytes key not None, int kind):
        """Return the key's entry, or an empty one that is not stored until it is saved."""
        return self.open_key(key, kind)

    cdef Entry open_key(self, bytes key, int kind):
        cdef Entry entry = self.lookup_key(key, kind)
        return self.replace_key(key, kind, None) if entry is None else entry

    def lookup(self, Entry entry not None, bytes tag not None, names):
        """Return the values of these rows of a collection, with None for those that do not exist."""
        if not entry.size:
            return [None] * len(names)
        return self.step.get_many([joined(entry.rows, tag, len(tag), name) for name in names])

    def present(self, Entry entry not None, bytes tag not None, names):
        """Return a dict of those of these rows of a collection that exist."""
        return {name: value for name, value in zip(names, self.lookup(entry, tag, names)) if value is not None}

    cdef int load_bounds(self, Entry entry) except -1:
        """Load the prefixes of the lowest and the highest item of a sorted set. They are empty if unknown.

        A cluster keeps deleted rows for a while, and a scan has to step over them. The bounds let the scan of a queue
        skip its finished jobs. They count only if their row has the stamp of the head, because a directory and a gateway
        of release 0.2.0 change the set without updating them."""
        cdef bytes row
        cdef Py_ssize_t middle
        if entry.lowest is not None:
            return 0
        entry.lowest = entry.highest = b""
        row = self.step.get(entry.rows + b"l") if entry.size else None
        if row is not None and len(row) > 5 and load_number(row, 4) == entry.stamp:
            middle = 5 + <uint8_t>row[4]
            entry.lowest, entry.highest = row[5:middle], row[middle:]
        return 0

    # -- writing ------------------------------------------------------------------------------------------------------
    def replace(self, bytes key not None, int kind, Entry old):
        """Return an empty entry that takes the place of `old`, which may be None. The caller must save it."""
        return self.replace_key(key, kind, old)

    cdef Entry replace_key(self, bytes key, int kind, Entry old):
        cdef Entry entry = Entry.__new__(Entry)
        initialize(entry, key, kind, b"" if kind == STRING else new_prefix(self))
        if old is not None:
            self.free_rows(old)
            entry.stored_expiry, entry.stored_field_expiry = old.stored_expiry, old.stored_field_expiry
        return entry

    def new_rows(self):
        """Return an unused prefix for the rows of a key."""
        return new_prefix(self)

    def save(self, Entry entry not None, bytes event not None=b"", *, bint restamp=True):
        """Write the head and send the event. A hash, set, sorted set or list that has become empty is removed."""
        self.save_key(entry, event, restamp)

    cdef int save_key(self, Entry entry, bytes event, bint restamp) except -1:
        cdef bint emptied = not entry.size and STRING < entry.kind < STREAM
        cdef bint bounded = entry.kind == ZSET and self.state.has_peers
        cdef char[5] stamp
        if bounded:
            self.load_bounds(entry)
        if not emptied:
            if restamp:
                self.state.stamp += 1
                entry.stamp = self.state.stamp
            self.step.put(joined(self.space.heads, b"", 0, entry.key), encode_head(entry))
            self.changed.append((self.db, entry.key))
            if entry.expires_ms != entry.stored_expiry:
                self.account(entry, entry.expires_ms)
            if entry.field_expiry_ms != entry.stored_field_expiry:
                self.index_field_expiry(entry, entry.field_expiry_ms)
            if bounded and entry.highest:
                store_number(stamp, <uint64_t>entry.stamp << 8 | len(entry.lowest), 5)
                self.step.put(entry.rows + b"l", joined(b"", stamp, 5, entry.lowest + entry.highest))
        if self.events and event:
            self.emit(EVENT_CLASSES[entry.kind], event, entry.key)
        if emptied and entry.stored_expiry != NOT_STORED:
            if bounded:
                self.step.put(entry.rows + b"l", None)
            self.drop_head(entry)
            self.emit("g", b"del", entry.key)
        return 0

    def delete(self, Entry entry not None):
        """Remove the key and send the event `del`."""
        self.remove_key(entry)
        self.emit("g", b"del", entry.key)

    def remove(self, Entry entry not None):
        """Remove the key without an event."""
        self.remove_key(entry)

    def remove_head(self, Entry entry not None):
        """Remove the key but keep its rows, so that the entry can be saved under another name."""
        self.drop_head(entry)

    cdef int remove_key(self, Entry entry) except -1:
        self.free_rows(entry)
        return self.drop_head(entry)

    cdef int drop_head(self, Entry entry) except -1:
        self.step.put(joined(self.space.heads, b"", 0, entry.key), None)
        self.changed.append((self.db, entry.key))
        if entry.stored_field_expiry:
            self.index_field_expiry(entry, 0)
        return self.account(entry, NOT_STORED)

    cdef int free_rows(self, Entry entry) except -1:
        if not entry.rows:
            return 0
        if entry.kind == STRING and entry.size <= DELETED_AT_ONCE_MAX * CHUNK_BYTES:
            for number in range((entry.size + CHUNK_BYTES - 1) // CHUNK_BYTES):
                self.step.put(numbered(entry.rows, number, b""), None)
        elif entry.size > DELETED_AT_ONCE_MAX or entry.kind == STREAM:
            self.discard(entry.rows)
        else:
            for row, _ in self.step.scan(entry.rows, entry.rows + b"\xff"):     # no tag or number begins with 0xFF
                self.step.put(row, None)
        return 0

    def discard(self, bytes prefix not None, int64_t after_ms=0):
        """Leave the rows with this prefix to the sweeper. The prefix must never be used again."""
        self.step.put(numbered(TRASH, self.step.now_ms + after_ms, prefix), b"")

    cdef int account(self, Entry entry, int64_t expiry) except -1:
        """Keep the expiry index and the counts of the database in step with the head."""
        cdef int64_t before = entry.stored_expiry
        cdef uint64_t keys = (expiry >= 0) - (before >= 0), expiring = (expiry > 0) - (before > 0)
        cdef bytes row, old
        cdef char[16] counts
        entry.stored_expiry = expiry
        if before > 0:
            self.step.put(numbered(self.space.expiries, before, entry.key), None)
        if expiry > 0:
            self.step.put(numbered(self.space.expiries, expiry, entry.key), b"")
        if keys or expiring:
            row = joined(self.space.counters, b"", 0, self.slot)
            old = self.step.get(row) or bytes(16)
            if len(old) != 16:
                raise Corruption("the key count of a Redis database is damaged")
            store_number(counts, load_number(old, 8) + keys, 8)
            store_number(&counts[8], load_number(PyBytes_AS_STRING(old) + 8, 8) + expiring, 8)
            self.step.put(row, PyBytes_FromStringAndSize(counts, 16))
        if before == NOT_STORED:
            if self.state.uses is not None:
                self.state.uses.touch(self.space.heads + entry.key, self.step.now_ms)
            if self.has_watch_markers:
                row = WATCH_MARKERS + bytes([self.db]) + entry.key
                if self.step.get(row) is not None:
                    self.step.put(row, None)
            self.emit("n", b"new", entry.key)
        return 0

    cdef int index_field_expiry(self, Entry entry, int64_t expiry) except -1:
        if entry.stored_field_expiry:
            self.step.put(numbered(self.space.field_expiries, entry.stored_field_expiry, entry.key), None)
        if expiry:
            self.step.put(numbered(self.space.field_expiries, expiry, entry.key), b"")
        entry.stored_field_expiry = expiry
        return 0

    def notify(self, str event_class not None, bytes event not None, bytes key not None):
        """Publish a keyspace event, if `notify-keyspace-events` asks for its class."""
        self.emit(event_class, event, key)

    cdef int emit(self, str event_class, bytes event, bytes key) except -1:
        if self.events and event_class in self.events:
            if "K" in self.events:
                self.publish(b"c__keyspace@%d__:%b" % (self.db, key), event)
            if "E" in self.events:
                self.publish(b"c__keyevent@%d__:%b" % (self.db, event), key)
        return 0
