# cython: boundscheck=True, wraparound=True
"""The keys of the databases within one step: their heads, expiry, counts and events.

The store has only ordered keys and values, which are called *rows* here to tell them from the keys of Redis. Each Redis
key has one row, its *head*. A short string is stored in its head. A collection or a long string has further rows, under
a prefix that ends with an id which is never used again. So RENAME moves only the head, and DEL can leave the rows of a
large key to the sweeper.

A command finds an `Entry`, which is the decoded head, changes it and its rows, and saves it. Every change of a key
writes its head, so two gateways that change the same key always conflict. Saving or removing a head also updates the
expiry indexes and the counts of its database, in the same step.

A head has these bytes, with numbers in big-endian order. docs/internals/formats/redis.md describes all rows.

  short string    kind (1)  expiry (8)  version token (4)  value
  other kinds     kind (1)  expiry (8)  version token (4)  id (12)  size (8)  up to six fields (8 each)
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport log2
from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy

from nokv._ext.base.filter cimport key_hash
from nokv._ext.redis.rows cimport after, joined, load_number, numbered, part, store_number
from nokv._ext.redis.step cimport Step
from nokv._ext.redis.text cimport read_integer

from nokv._ext.redis.replies import CommandError
from nokv.errors import Corruption

cdef enum:
    NUMBER_BYTES = 8
    VERSION_TOKEN_BYTES = 4
    ID_BYTES = 12
    COUNTS_BYTES = 2 * NUMBER_BYTES     # a counter row has the number of keys, and then that of expiring keys
    KIND_MASK = 7                       # Python code can set `Entry.kind`, so it is masked before it is used as an index

cdef enum:                              # the layout of a head, whose first byte is its kind
    EXPIRY_AT = 1
    VERSION_TOKEN_AT = EXPIRY_AT + NUMBER_BYTES
    HEAD_BYTES = VERSION_TOKEN_AT + VERSION_TOKEN_BYTES     # the part that all kinds have; the value or the id follows
    SIZE_AT = HEAD_BYTES + ID_BYTES
    FIELDS_AT = SIZE_AT + NUMBER_BYTES
    FIELDS_MAX = 6

cdef enum:                              # a sorted set's row of bounds: version token, size of the lowest bound, both bounds
    LOWEST_SIZE_AT = VERSION_TOKEN_BYTES
    LOWEST_AT = LOWEST_SIZE_AT + 1

cdef enum:                              # a slot of a UseTable has a time in ms above a count of USES_BITS
    USES_BITS = 8
    USES_MASK = 0xFF
    RANK_MAX = 255
    NEW_USES = 1                        # the count of a key that has just been created
    USES_LOG_FACTOR = 10                # Redis's default of lfu-log-factor
    USES_MAX = 31                       # a rank has five bits for the count
    USE_DECAY_MS = 60000                # Redis's default of lfu-decay-time

cdef int64_t DELETED_AT_ONCE_MAX = 32   # a key with more members or chunks leaves its rows to the sweeper
_KNOBS = {"DELETED_AT_ONCE_MAX": <size_t>&DELETED_AT_ONCE_MAX}

cdef int[8] FIELD_COUNTS = [0, 0, 0, 1, 1, 1, 6, 1]     # by stored kind
cdef tuple EVENT_CLASSES = tuple("$$hszlt")             # by kind: its letter in notify-keyspace-events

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
    cdef bint too_high = change > 0 and before > INT64_MAX - change
    cdef bint too_low = change < 0 and before < INT64_MIN - change
    if too_high or too_low:
        raise CommandError("ERR increment or decrement would overflow")
    return before + change


cdef void index_range(int64_t* start, int64_t* stop, int64_t size) noexcept:
    """Turn two inclusive indexes, which count from the end if negative, into the bounds of a slice."""
    if start[0] < 0:
        start[0] = max(start[0] + size, 0)
    if stop[0] < 0:
        stop[0] += size
    stop[0] = min(stop[0], size - 1) + 1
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
        self.counters = self.prefix + b"c"
        self.expiries = self.prefix + b"e"
        self.field_expiries = self.prefix + b"f"
        self.heads = self.prefix + b"k"
        self.members = self.prefix + b"m"


@cython.final
@cython.freelist(8)
cdef class Entry:
    """The head of one Redis key.

    A short string has its `value` here. Everything else has rows under the prefix `rows`. `size` counts the bytes of a
    string or the members of a collection. `version_token` changes with every write that WATCH must notice. `expires_ms`
    is 0 if the key never expires, and no field of a hash expires before `field_expiry_ms` (0: none does).

    The `stored_` attributes are what the stored head says, so that a save knows which index rows to remove.
    `stored_expiry` is NOT_STORED if there is no stored head."""

    def __init__(self, bytes key not None, int kind, bytes rows not None):
        if not STRING <= kind <= STREAM:
            raise ValueError(f"{kind} is no kind of key")
        initialize(self, key, kind, rows)

    @property
    def fields(self):
        """The numbers that this kind of key keeps in its head."""
        return [self.numbers[at] for at in range(FIELD_COUNTS[self.kind & KIND_MASK])]

    @fields.setter
    def fields(self, values):
        for at in range(min(len(values), <Py_ssize_t>FIELDS_MAX)):
            self.numbers[at] = values[at]


cdef inline void initialize(Entry entry, bytes key, int kind, bytes rows) noexcept:
    entry.key = key
    entry.kind = kind
    entry.value = b""
    entry.rows = rows
    entry.stored_expiry = NOT_STORED
    if kind == LIST:
        entry.numbers[0] = <uint64_t>1 << 63    # the number of the first element, with room to grow at both ends


cdef inline int stored_kind(Entry entry) except -1:
    """Return the first byte of the entry's head. Strings and hashes each have two stored forms."""
    if not len(entry.rows):
        return SHORT_STRING
    if entry.field_expiry_ms:
        return EXPIRING_HASH
    return entry.kind & KIND_MASK


cdef inline Py_ssize_t field_offset(int index) noexcept:
    return FIELDS_AT + NUMBER_BYTES * index


cpdef bytes encode_head(Entry entry):
    cdef char[FIELDS_AT + NUMBER_BYTES * FIELDS_MAX] head
    cdef int kind = stored_kind(entry)
    cdef int at
    head[0] = kind
    store_number(&head[EXPIRY_AT], entry.expires_ms, NUMBER_BYTES)
    store_number(&head[VERSION_TOKEN_AT], entry.version_token, VERSION_TOKEN_BYTES)
    if kind == SHORT_STRING:
        return joined(b"", head, HEAD_BYTES, entry.value)
    cdef Py_ssize_t id_at = len(entry.rows) - ID_BYTES
    if id_at < 0:
        raise ValueError("the prefix of a key's rows must end with an id")
    memcpy(&head[HEAD_BYTES], PyBytes_AS_STRING(entry.rows) + id_at, ID_BYTES)
    store_number(&head[SIZE_AT], entry.size, NUMBER_BYTES)
    if kind == EXPIRING_HASH:
        store_number(&head[FIELDS_AT], entry.field_expiry_ms, NUMBER_BYTES)
    else:
        for at in range(FIELD_COUNTS[kind]):
            store_number(&head[field_offset(at)], entry.numbers[at], NUMBER_BYTES)
    return PyBytes_FromStringAndSize(head, field_offset(FIELD_COUNTS[kind]))


cpdef Entry decode_head(Space space, bytes key, bytes head):
    """Return the entry of a stored head. Raise Corruption if the head is not valid."""
    if len(head) < HEAD_BYTES:
        damaged_head(key)
    cdef const char* data = PyBytes_AS_STRING(head)
    cdef Entry entry = Entry.__new__(Entry)
    entry.key = key
    entry.version_token = load_number(data + VERSION_TOKEN_AT, VERSION_TOKEN_BYTES)
    entry.expires_ms = load_number(data + EXPIRY_AT, NUMBER_BYTES)
    if entry.expires_ms < 0:
        damaged_head(key)
    entry.stored_expiry = entry.expires_ms
    if data[0] == SHORT_STRING:
        entry.kind = STRING
        entry.value = after(head, HEAD_BYTES)
        entry.rows = b""
        entry.size = len(head) - HEAD_BYTES
    else:
        decode_head_with_rows(entry, space, data, len(head))
    return entry


cdef inline int decode_head_with_rows(Entry entry, Space space, const char* head, Py_ssize_t size) except -1:
    """Fill in the kind, the rows, the size and the fields of a collection or a long string."""
    cdef int kind = <uint8_t>head[0]
    cdef int at
    if kind > EXPIRING_HASH or size != field_offset(FIELD_COUNTS[kind]):
        damaged_head(entry.key)
    entry.kind = kind
    entry.value = b""
    entry.rows = joined(space.members, head + HEAD_BYTES, ID_BYTES, b"")
    entry.size = load_number(head + SIZE_AT, NUMBER_BYTES)
    if entry.size < 0:
        damaged_head(entry.key)
    for at in range(FIELD_COUNTS[kind]):
        entry.numbers[at] = load_number(head + field_offset(at), NUMBER_BYTES)
    if kind == EXPIRING_HASH:
        entry.kind = HASH
        entry.field_expiry_ms = entry.numbers[0]
        if entry.field_expiry_ms <= 0:
            damaged_head(entry.key)
        entry.stored_field_expiry = entry.field_expiry_ms
    return 0


cdef int damaged_head(bytes key) except -1:
    raise Corruption(f"the head of the Redis key {key[:64]!r} is damaged")


cdef inline bytes bounds_row(Entry entry):
    return entry.rows + b"l"


cdef bytes encode_bounds(Entry entry):
    """Return the value of a sorted set's row of bounds. `Keyspace.load_bounds` explains their purpose."""
    cdef char[LOWEST_AT] header
    store_number(header, entry.version_token, VERSION_TOKEN_BYTES)
    header[LOWEST_SIZE_AT] = <char>len(entry.lowest)
    return joined(b"", header, LOWEST_AT, entry.lowest + entry.highest)


cdef int decode_bounds(Entry entry, bytes bounds) except -1:
    """Set the entry's bounds, unless they were written for another version of its head."""
    if len(bounds) <= LOWEST_AT or load_number(bounds, VERSION_TOKEN_BYTES) != entry.version_token:
        return 0
    cdef const uint8_t* header = bounds
    cdef Py_ssize_t highest_at = LOWEST_AT + header[LOWEST_SIZE_AT]
    entry.lowest = part(bounds, LOWEST_AT, highest_at)
    entry.highest = after(bounds, highest_at)
    return 0


@cython.final
cdef class Stats:
    """The counters that commands update. Commands are identified by `CommandCore.index`."""

    def of_command(self, unsigned int index):
        """Return (calls, nanoseconds, rejected calls, failed calls)."""
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        return counts.calls, counts.ns, counts.rejected, counts.failed

    def record(self, unsigned int index, *, uint64_t ns=0, bint rejected=False, bint failed=False):
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        counts.ns += ns
        if rejected:
            counts.rejected += 1
        else:
            counts.calls += 1
        if failed:
            counts.failed += 1

    def add(self, Stats other not None):
        cdef int at
        self.hits += other.hits
        self.misses += other.misses
        for at in range(COMMANDS_MAX):
            self.commands[at].calls += other.commands[at].calls
            self.commands[at].ns += other.commands[at].ns
            self.commands[at].rejected += other.commands[at].rejected
            self.commands[at].failed += other.commands[at].failed


cdef inline uint64_t new_slot(int64_t used_ms, uint64_t uses) noexcept nogil:
    """Return a slot of a UseTable. The time is in the high bits, so an older slot is a smaller number."""
    return <uint64_t>used_ms << USES_BITS | uses


cdef inline int64_t idle_ms(uint64_t slot, int64_t now_ms) noexcept nogil:
    cdef int64_t used_ms = slot >> USES_BITS
    return max(now_ms - used_ms, 0)


cdef inline uint64_t decayed_uses(uint64_t slot, int64_t now_ms) noexcept nogil:
    """Return the slot's count, less one for each USE_DECAY_MS since its last use."""
    cdef int64_t uses = slot & USES_MASK
    cdef int64_t decay = idle_ms(slot, now_ms) // USE_DECAY_MS
    return max(uses - decay, 0)


cdef inline uint64_t first_index(uint64_t digest, uint64_t mask) noexcept nogil:
    return digest & mask


cdef inline uint64_t second_index(uint64_t digest, uint64_t mask) noexcept nogil:
    return (digest >> 32) & mask


cdef inline void record_use(uint64_t* slot, int64_t now_ms, uint64_t uses) noexcept nogil:
    """Set the slot's time and count. It keeps a higher count, which belongs to another key."""
    uses = max(uses, decayed_uses(slot[0], now_ms))
    slot[0] = new_slot(now_ms, uses)


cdef inline void record_key_use(UseTable table, uint64_t digest, int64_t now_ms, uint64_t uses) noexcept:
    record_use(&table.slots[first_index(digest, table.mask)], now_ms, uses)
    record_use(&table.slots[second_index(digest, table.mask)], now_ms, uses)


cdef inline uint64_t digest_of(bytes head_row) except? 0:
    """Return a hash that is the same in every process."""
    return key_hash(0, <const uint8_t*>PyBytes_AS_STRING(head_row), len(head_row))


cdef inline int duration_rank(int64_t ms) noexcept nogil:
    """Return a number up to RANK_MAX that grows by 7 when a duration doubles. It reaches that after about three years."""
    return <int>min(7 * log2(1.0 + max(ms, 0)), <double>RANK_MAX)


cdef inline int slot_rank(uint64_t slot, int64_t now_ms, bint by_count) noexcept nogil:
    """Return a number up to RANK_MAX that is higher for a more recent use, or with `by_count` for more uses."""
    if not slot:
        return 0
    cdef int recency = RANK_MAX - duration_rank(idle_ms(slot, now_ms))
    if by_count:                        # five bits of the count, and three of the recency to break ties
        return decayed_uses(slot, now_ms) * 8 + recency // 32
    return recency


cdef inline int peer_rank(bytes slot_ranks, uint64_t digest) except -1:
    """Return a key's rank in a result of `UseTable.ranks`."""
    cdef uint64_t mask = len(slot_ranks) - 1
    cdef uint8_t first = slot_ranks[first_index(digest, mask)]
    cdef uint8_t second = slot_ranks[second_index(digest, mask)]
    return min(first, second)


@cython.final
cdef class UseTable:
    """When and how often keys were used, in a fixed amount of memory. Reads therefore write nothing to the disk.

    A key has two slots, each with a time and a logarithmic count. Keys share slots, so the older slot is the better
    estimate: a key can look more recently used than it is, but never less. This is a count-min sketch of times."""

    def __cinit__(self, unsigned int bits):
        self.mask = (<uint64_t>1 << min(bits, 30u)) - 1
        self.random = 0x9E3779B97F4A7C15        # any seed will do
        self.slots = <uint64_t*>calloc(self.mask + 1, sizeof(uint64_t))
        if self.slots == NULL:
            raise MemoryError()

    def __dealloc__(self):
        free(self.slots)

    def __len__(self):
        return self.mask + 1

    cdef uint64_t last_use(self, uint64_t digest) noexcept:
        cdef uint64_t first = self.slots[first_index(digest, self.mask)]
        cdef uint64_t second = self.slots[second_index(digest, self.mask)]
        return min(first, second)

    cdef int touch(self, bytes head_row, int64_t now_ms) except -1:
        """Record a use of a key. As in Redis, the first one after its creation counts, and later ones ever more rarely."""
        cdef uint64_t digest = digest_of(head_row)
        cdef uint64_t uses = max(decayed_uses(self.last_use(digest), now_ms), <uint64_t>NEW_USES)
        cdef uint64_t one_in = 1 + USES_LOG_FACTOR * (uses - NEW_USES)
        # This is Knuth's linear congruential generator. Its high half, which is the more random one, is scaled to `one_in`.
        self.random = self.random * 6364136223846793005ULL + 1442695040888963407ULL
        cdef uint64_t draw = ((self.random >> 32) * one_in) >> 32
        if draw == 0 and uses < USES_MAX:
            uses += 1
        record_key_use(self, digest, now_ms, uses)
        return 0

    def forget_count(self, bytes head_row not None):
        """Let an evicted key begin as a new one, unless another key has used one of its slots since."""
        cdef uint64_t digest = digest_of(head_row)
        cdef uint64_t* first = &self.slots[first_index(digest, self.mask)]
        cdef uint64_t* second = &self.slots[second_index(digest, self.mask)]
        if first[0] == second[0]:
            first[0] = second[0] = new_slot(first[0] >> USES_BITS, 0)

    def key_ranks(self, list head_rows not None, int64_t now_ms, bint by_count, peer_ranks):
        """Return the rank of each key. It is a number from 0 to 255, and lower ones are evicted first.

        `peer_ranks` are results of `ranks` at other gateways."""
        cdef list ranks = []
        cdef bytes row, theirs
        cdef uint64_t digest
        cdef int rank
        for row in head_rows:
            digest = digest_of(row)
            rank = slot_rank(self.last_use(digest), now_ms, by_count)
            for theirs in peer_ranks:
                rank = max(rank, peer_rank(theirs, digest))
            ranks.append(rank)
        return ranks

    def ranks(self, int64_t now_ms, bint by_count):
        """Return the rank of every slot, in one byte each. Another gateway passes them to `key_ranks`.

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
        self.id_high = first_id >> 64
        self.id_low = first_id & 0xFFFFFFFFFFFFFFFF
        self.version_token = first_id & 0xFFFFFFFF
        self.has_peers = has_peers
        self.events = ""
        self.stats = Stats()
        self.slow_ns = -1
        self.room_bytes = INT64_MAX

    cdef bytes next_id(self):
        cdef char[ID_BYTES] digits
        self.id_low += 1
        if self.id_low == 0:
            self.id_high += 1
        store_number(digits, self.id_high, 4)
        store_number(&digits[4], self.id_low, 8)
        return PyBytes_FromStringAndSize(digits, ID_BYTES)

    def new_id(self):
        """Return 12 bytes that no gateway has used before."""
        return self.next_id()


cdef class Keyspace:
    """The keys of the databases as one step sees them.

    A subclass provides `publish(topic, payload)` and `expire_fields(entry)`.

    `changed` and `expired` list (database, key) pairs, where a key of None stands for the whole database. `needs_write`
    is set once the step has seen something expire. On a cluster and for a long command, `heads_read` collects the heads
    that were read.
    """

    def __init__(self, SharedState state not None, Step step not None):
        self.state = state
        self.step = step
        self.stats = state.stats
        self.spaces = state.spaces
        self.events = state.events
        self.slot = b"\0"
        self.changed = []
        self.expired = []
        self.messages = []
        self.use(0)

    @property
    def now_ms(self):
        return self.step.now_ms

    cdef int use(self, int db) except -1:
        self.space = <Space?>self.spaces[db]
        self.db = db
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
        # A call that notes its heads is validated at its commit, so it ignores held keys. Any other must not change one
        # of them. `counts_hits` is set exactly while a command runs that only reads.
        if self.heads_read is not None:
            if row not in self.step.writes:
                self.heads_read[row] = head
        elif self.state.held_keys is not None and not self.counts_hits and key in self.state.held_keys:
            raise KeyHeld

        if entry is not None and (entry.expires_ms or entry.field_expiry_ms):
            entry = without_expired(self, entry)
        if entry is None:
            if self.counts_hits:
                self.stats.misses += 1
            return None
        if self.counts_hits:
            self.stats.hits += 1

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
        if entry is None:
            return self.replace_key(key, kind, None)
        return entry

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
        skip its finished jobs. They count only if their row has the version token of the head, because a directory and a
        gateway of release 0.2.0 change the set without updating them."""
        if entry.lowest is not None:
            return 0
        entry.lowest = entry.highest = b""
        if not entry.size:
            return 0
        cdef bytes bounds = self.step.get(bounds_row(entry))
        if bounds is not None:
            decode_bounds(entry, bounds)
        return 0

    # -- writing ------------------------------------------------------------------------------------------------------
    def replace(self, bytes key not None, int kind, Entry old):
        """Return an empty entry that takes the place of `old`, which may be None. The caller must save it."""
        return self.replace_key(key, kind, old)

    cdef Entry replace_key(self, bytes key, int kind, Entry old):
        cdef Entry entry = Entry.__new__(Entry)
        cdef bytes rows = b"" if kind == STRING else new_prefix(self)
        initialize(entry, key, kind, rows)
        if old is not None:
            self.free_rows(old)
            entry.stored_expiry = old.stored_expiry
            entry.stored_field_expiry = old.stored_field_expiry
        return entry

    def new_rows(self):
        """Return an unused prefix for the rows of a key."""
        return new_prefix(self)

    def save(self, Entry entry not None, bytes event not None=b"", *, bint new_version=True):
        """Write the head and send the event. A hash, set, sorted set or list that has become empty is removed.

        Without `new_version` the version token stays, so WATCH does not notice the write."""
        self.save_key(entry, event, new_version)

    cdef int save_key(self, Entry entry, bytes event, bint new_version) except -1:
        cdef bint emptied = not entry.size and STRING < entry.kind < STREAM     # a string or a stream may be empty
        cdef bint bounded = entry.kind == ZSET and self.state.has_peers
        if bounded:
            self.load_bounds(entry)
        if not emptied:
            if new_version:
                self.state.version_token += 1
                entry.version_token = self.state.version_token
            write_head(self, entry)
            if bounded and entry.highest:
                self.step.put(bounds_row(entry), encode_bounds(entry))
        if self.events and event:
            self.emit(EVENT_CLASSES[entry.kind], event, entry.key)
        # As in Redis, the event `del` follows that of the command which has emptied the key.
        if emptied and entry.stored_expiry != NOT_STORED:
            if bounded:
                self.step.put(bounds_row(entry), None)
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
        """Delete the rows of a key if they are few, and otherwise leave them to the sweeper."""
        if not entry.rows:
            return 0
        if entry.kind == STRING and entry.size <= DELETED_AT_ONCE_MAX * CHUNK_BYTES:
            for number in range((entry.size + CHUNK_BYTES - 1) // CHUNK_BYTES):
                self.step.put(numbered(entry.rows, number, b""), None)
        elif entry.size > DELETED_AT_ONCE_MAX or entry.kind == STREAM:     # a stream's size leaves out its groups
            self.discard(entry.rows)
        else:
            for row, _ in self.step.scan(entry.rows, entry.rows + b"\xff"):     # no tag or number begins with 0xFF
                self.step.put(row, None)
        return 0

    def discard(self, bytes prefix not None, int64_t after_ms=0):
        """Leave the rows with this prefix to the sweeper. The prefix must never be used again."""
        self.step.put(numbered(TRASH, self.step.now_ms + after_ms, prefix), b"")

    cdef int account(self, Entry entry, int64_t expiry) except -1:
        """Keep the expiry index and the counts of the database in step with the head.

        `expiry` is that of the new head, or NOT_STORED if the head has been removed."""
        cdef int64_t before = entry.stored_expiry
        cdef int added_keys = key_count(expiry) - key_count(before)
        cdef int added_expiring = expiring_count(expiry) - expiring_count(before)
        entry.stored_expiry = expiry
        if before > 0:
            self.step.put(numbered(self.space.expiries, before, entry.key), None)
        if expiry > 0:
            self.step.put(numbered(self.space.expiries, expiry, entry.key), b"")
        if added_keys or added_expiring:
            add_to_counts(self, added_keys, added_expiring)
        if before == NOT_STORED:
            announce_new_key(self, entry.key)
        return 0

    cdef int index_field_expiry(self, Entry entry, int64_t expiry) except -1:
        """Move the hash to this time in the index of expiring fields, or remove it from the index if `expiry` is 0."""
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
            # The first byte of a topic, `c`, says that it is a channel.
            if "K" in self.events:
                self.publish(b"c__keyspace@%d__:%b" % (self.db, key), event)
            if "E" in self.events:
                self.publish(b"c__keyevent@%d__:%b" % (self.db, event), key)
        return 0


# -- the private steps of a Keyspace ----------------------------------------------------------------------------------
cdef bytes new_prefix(Keyspace keyspace):
    """Return an unused prefix for the rows of a key, and tell a cluster's snapshot that it has no such rows."""
    cdef bytes prefix = keyspace.space.members + keyspace.state.next_id()
    if keyspace.step.source_prefetch is not None:       # Each dry run draws another id, so fetching its rows would never end.
        keyspace.step.source.unused_prefixes.add(prefix)
    return prefix


cdef inline Entry without_expired(Keyspace keyspace, Entry entry):
    """Remove the key or those of its fields that have expired. Return the entry, or None if nothing is left."""
    if 0 < entry.expires_ms < keyspace.step.now_ms:
        keyspace.needs_write = True
        keyspace.remove_key(entry)
        removal = keyspace.changed.pop()    # not a change for WATCH: clients saw the key as absent before
        keyspace.expired.append(removal)
        keyspace.emit("x", b"expired", entry.key)
        return None
    if 0 < entry.field_expiry_ms < keyspace.step.now_ms:
        keyspace.needs_write = True
        keyspace.expire_fields(entry)
        if not entry.size:
            return None
    return entry


cdef inline int write_head(Keyspace keyspace, Entry entry) except -1:
    """Write the head, and update the indexes and counts that depend on it."""
    cdef bytes row = joined(keyspace.space.heads, b"", 0, entry.key)
    keyspace.step.put(row, encode_head(entry))
    keyspace.changed.append((keyspace.db, entry.key))
    if entry.expires_ms != entry.stored_expiry:
        keyspace.account(entry, entry.expires_ms)
    if entry.field_expiry_ms != entry.stored_field_expiry:
        keyspace.index_field_expiry(entry, entry.field_expiry_ms)
    return 0


cdef inline int key_count(int64_t stored_expiry) noexcept:
    return 1 if stored_expiry >= 0 else 0


cdef inline int expiring_count(int64_t stored_expiry) noexcept:
    return 1 if stored_expiry > 0 else 0


cdef inline int add_to_counts(Keyspace keyspace, int added_keys, int added_expiring) except -1:
    """Change the numbers of keys and of expiring keys in this step's counter row. They wrap around below zero."""
    cdef bytes row = joined(keyspace.space.counters, b"", 0, keyspace.slot)
    cdef bytes old = keyspace.step.get(row) or bytes(COUNTS_BYTES)
    if len(old) != COUNTS_BYTES:
        raise Corruption("the key count of a Redis database is damaged")
    cdef uint64_t keys = load_number(old, NUMBER_BYTES)
    cdef uint64_t expiring = load_number(PyBytes_AS_STRING(old) + NUMBER_BYTES, NUMBER_BYTES)
    cdef char[COUNTS_BYTES] counts
    store_number(counts, keys + added_keys, NUMBER_BYTES)
    store_number(&counts[NUMBER_BYTES], expiring + added_expiring, NUMBER_BYTES)
    keyspace.step.put(row, PyBytes_FromStringAndSize(counts, COUNTS_BYTES))
    return 0


cdef inline int announce_new_key(Keyspace keyspace, bytes key) except -1:
    """Make a new key known to eviction, to clients that WATCH its absence, and to subscribers."""
    cdef bytes marker
    if keyspace.state.uses is not None:
        record_key_use(keyspace.state.uses, digest_of(keyspace.space.heads + key), keyspace.step.now_ms, NEW_USES)
    if keyspace.has_watch_markers:
        marker = WATCH_MARKERS + bytes([keyspace.db]) + key
        if keyspace.step.get(marker) is not None:
            keyspace.step.put(marker, None)
    return keyspace.emit("n", b"new", key)
