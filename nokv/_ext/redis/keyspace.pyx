# cython: boundscheck=True, wraparound=True
"""The keys of the databases within one unit: their heads, expiry, counts and events.

Each Redis key has one row in the store that is called its *head* (heads.pyx), and may have further rows. A command finds
an `Entry`, which is the decoded head, changes it and its rows, and saves it. Every change of a key writes its head, so
two gateways that change the same key always conflict. Saving or removing a head also updates the expiry indexes and the
counts of its database, in the same unit.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint64_t

from nokv._ext.redis.heads cimport (
    CHUNK_BYTES, NOT_STORED, NUMBER_BYTES, STREAM, STRING, ZSET, Entry, Space, decode_bounds, decode_head, encode_bounds,
    encode_head, new_entry,
)
from nokv._ext.redis.rows cimport joined, load_number, numbered, store_number
from nokv._ext.redis.state cimport SharedState
from nokv._ext.redis.unit cimport UnitOfWork

from nokv._ext.redis.replies import CommandError
from nokv.errors import Corruption

cdef enum:
    COUNTS_BYTES = 2 * NUMBER_BYTES     # a counter row has the number of keys, and then that of expiring keys

cdef int64_t DELETED_AT_ONCE_MAX = 32   # a key with more members or chunks leaves its rows to the sweeper
_KNOBS = {"DELETED_AT_ONCE_MAX": <size_t>&DELETED_AT_ONCE_MAX}

cdef tuple EVENT_CLASSES = tuple("$$hszlt")             # by kind: its letter in notify-keyspace-events

WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
TRASH = b"\xffRt"
WATCH_MARKERS = b"\xffRw"


class KeyHeld(Exception):
    """A write needs a key of the long command that is under way. Its job is discarded, and runs again afterwards."""


cdef class Keyspace:
    """The keys of the databases as one unit sees them.

    A subclass provides `publish(topic, payload)` and `expire_fields(entry)`.

    `changed` and `expired` list (database, key) pairs, where a key of None stands for the whole database. `needs_write`
    is set once the unit has seen something expire. On a cluster and for a long command, `heads_read` collects the heads
    that were read.
    """

    def __init__(self, SharedState state not None, UnitOfWork unit not None):
        self.state = state
        self.unit = unit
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
        return self.unit.now_ms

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
        cdef bytes head = self.unit.get(row)
        cdef Entry entry = None if head is None else decode_head(self.space, key, head)
        # A call that notes its heads is validated at its commit, so it ignores held keys. Any other must not change one
        # of them. `counts_hits` is set exactly while a command runs that only reads.
        if self.heads_read is not None:
            if row not in self.unit.writes:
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
            self.state.uses.touch(row, self.unit.now_ms)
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
        return self.unit.get_many([joined(entry.rows, tag, len(tag), name) for name in names])

    def present(self, Entry entry not None, bytes tag not None, names):
        """Return a dict of those of these rows of a collection that exist."""
        return {name: value for name, value in zip(names, self.lookup(entry, tag, names)) if value is not None}

    cdef int load_bounds(self, Entry entry) except -1:
        """Load the prefixes of the lowest and the highest item of a sorted set. They are empty if unknown.

        A cluster keeps deleted rows for a while, and a scan has to step over them. The bounds let the scan of a queue
        skip its finished jobs. They count only if their row has the version token of the head, because the gateway of a
        directory changes the set without updating them."""
        if entry.lowest is not None:
            return 0
        entry.lowest = entry.highest = b""
        if not entry.size:
            return 0
        cdef bytes bounds = self.unit.get(bounds_row(entry))
        if bounds is not None:
            decode_bounds(entry, bounds)
        return 0

    # -- writing ------------------------------------------------------------------------------------------------------
    def replace(self, bytes key not None, int kind, Entry old):
        """Return an empty entry that takes the place of `old`, which may be None. The caller must save it."""
        return self.replace_key(key, kind, old)

    cdef Entry replace_key(self, bytes key, int kind, Entry old):
        cdef bytes rows = b"" if kind == STRING else new_prefix(self)
        cdef Entry entry = new_entry(key, kind, rows)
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
                self.unit.put(bounds_row(entry), encode_bounds(entry))
        if self.events and event:
            self.emit(EVENT_CLASSES[entry.kind], event, entry.key)
        # As in Redis, the event `del` follows that of the command which has emptied the key.
        if emptied and entry.stored_expiry != NOT_STORED:
            if bounded:
                self.unit.put(bounds_row(entry), None)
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
        self.unit.put(joined(self.space.heads, b"", 0, entry.key), None)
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
                self.unit.put(numbered(entry.rows, number, b""), None)
        elif entry.size > DELETED_AT_ONCE_MAX or entry.kind == STREAM:     # a stream's size leaves out its groups
            self.discard(entry.rows)
        else:
            for row, _ in self.unit.scan(entry.rows, entry.rows + b"\xff"):     # no tag or number begins with 0xFF
                self.unit.put(row, None)
        return 0

    def discard(self, bytes prefix not None, int64_t after_ms=0):
        """Leave the rows with this prefix to the sweeper. The prefix must never be used again."""
        self.unit.put(numbered(TRASH, self.unit.now_ms + after_ms, prefix), b"")

    cdef int account(self, Entry entry, int64_t expiry) except -1:
        """Keep the expiry index and the counts of the database in step with the head.

        `expiry` is that of the new head, or NOT_STORED if the head has been removed."""
        cdef int64_t before = entry.stored_expiry
        cdef int added_keys = key_count(expiry) - key_count(before)
        cdef int added_expiring = expiring_count(expiry) - expiring_count(before)
        entry.stored_expiry = expiry
        if before > 0:
            self.unit.put(numbered(self.space.expiries, before, entry.key), None)
        if expiry > 0:
            self.unit.put(numbered(self.space.expiries, expiry, entry.key), b"")
        if added_keys or added_expiring:
            add_to_counts(self, added_keys, added_expiring)
        if before == NOT_STORED:
            announce_new_key(self, entry.key)
        return 0

    cdef int index_field_expiry(self, Entry entry, int64_t expiry) except -1:
        """Move the hash to this time in the index of expiring fields, or remove it from the index if `expiry` is 0."""
        if entry.stored_field_expiry:
            self.unit.put(numbered(self.space.field_expiries, entry.stored_field_expiry, entry.key), None)
        if expiry:
            self.unit.put(numbered(self.space.field_expiries, expiry, entry.key), b"")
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
cdef inline bytes bounds_row(Entry entry):
    return entry.rows + b"l"


cdef bytes new_prefix(Keyspace keyspace):
    """Return an unused prefix for the rows of a key, and tell a cluster's snapshot that it has no such rows."""
    cdef bytes prefix = keyspace.space.members + keyspace.state.next_id()
    if keyspace.unit.source_prefetch is not None:       # Each dry run draws another id, so fetching its rows would never end.
        keyspace.unit.source.unused_prefixes.add(prefix)
    return prefix


cdef inline Entry without_expired(Keyspace keyspace, Entry entry):
    """Remove the key or those of its fields that have expired. Return the entry, or None if nothing is left."""
    if 0 < entry.expires_ms < keyspace.unit.now_ms:
        keyspace.needs_write = True
        keyspace.remove_key(entry)
        removal = keyspace.changed.pop()    # not a change for WATCH: clients saw the key as absent before
        keyspace.expired.append(removal)
        keyspace.emit("x", b"expired", entry.key)
        return None
    if 0 < entry.field_expiry_ms < keyspace.unit.now_ms:
        keyspace.needs_write = True
        keyspace.expire_fields(entry)
        if not entry.size:
            return None
    return entry


cdef inline int write_head(Keyspace keyspace, Entry entry) except -1:
    """Write the head, and update the indexes and counts that depend on it."""
    cdef bytes row = joined(keyspace.space.heads, b"", 0, entry.key)
    keyspace.unit.put(row, encode_head(entry))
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
    """Change the numbers of keys and of expiring keys in this unit's counter row. They wrap around below zero."""
    cdef bytes row = joined(keyspace.space.counters, b"", 0, keyspace.slot)
    cdef bytes old = keyspace.unit.get(row) or bytes(COUNTS_BYTES)
    if len(old) != COUNTS_BYTES:
        raise Corruption("the key count of a Redis database is damaged")
    cdef uint64_t keys = load_number(old, NUMBER_BYTES)
    cdef uint64_t expiring = load_number(PyBytes_AS_STRING(old) + NUMBER_BYTES, NUMBER_BYTES)
    cdef char[COUNTS_BYTES] counts
    store_number(counts, keys + added_keys, NUMBER_BYTES)
    store_number(&counts[NUMBER_BYTES], expiring + added_expiring, NUMBER_BYTES)
    keyspace.unit.put(row, PyBytes_FromStringAndSize(counts, COUNTS_BYTES))
    return 0


cdef inline int announce_new_key(Keyspace keyspace, bytes key) except -1:
    """Make a new key known to eviction, to clients that WATCH its absence, and to subscribers."""
    cdef bytes marker
    if keyspace.state.uses is not None:
        keyspace.state.uses.note_creation(keyspace.space.heads + key, keyspace.unit.now_ms)
    if keyspace.has_watch_markers:
        marker = WATCH_MARKERS + bytes([keyspace.db]) + key
        if keyspace.unit.get(marker) is not None:
            keyspace.unit.put(marker, None)
    return keyspace.emit("n", b"new", key)
