"""Encodes and decodes the protobuf messages that every operation sends: those of `Kv.Batch` and `RaftTransport.Step`.

kv.proto and raft.proto define them, and the bytes are ordinary protobuf. The generated classes cost several objects and an
arena for each request, which was a tenth of a put. Unknown fields are skipped. Input is untrusted, and malformed input raises
Corruption. All functions are pure.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.codec cimport Reader, left, put_varint, read_bytes, read_varint, reader, take, varint_size

from nokv.errors import Corruption

cdef enum:      # wire types
    VARINT = 0
    FIXED64 = 1
    SIZED = 2
    FIXED32 = 5

cdef enum:      # a tag has the field number above the wire type
    TYPE_BITS = 3
    TYPE_MASK = 7

cdef enum:      # field numbers, by message
    REQUEST_GROUPS = 1, REQUEST_DROPPED = 2
    GROUP_ID = 1, GROUP_CONTEXT = 2, GROUP_WRITE = 3, GROUP_DEADLINE_MS = 4, GROUP_READ_TS = 5, GROUP_COMMANDS = 6
    GROUP_ANSWER_BYTES_MAX = 7, GROUP_MORE = 8, GROUP_FOLLOWER = 9, GROUP_PASSING = 10, GROUP_TS_REACHED = 11, GROUP_KEY_REGIONS = 12
    CONTEXT_REGION_ID = 1, CONTEXT_EPOCH = 2, CONTEXT_STORE_ID = 3
    EPOCH_CONF_VERSION = 1, EPOCH_VERSION = 2
    RESPONSE_REPLIES = 1
    REPLY_ID = 1, REPLY_ERROR = 2, REPLY_RESULTS = 3, REPLY_COMMIT_TS = 4, REPLY_MORE = 5, REPLY_RESUME_TS = 6, REPLY_WAITED_MS = 7
    RAFT_FROM_NODE = 1, RAFT_PAYLOAD = 2, RAFT_TO_NODE = 3


@cython.final
@cython.no_gc
cdef class RegionCommands:
    """The RegionCommands message of kv.proto. The fields of its context and epoch are attributes of its own.

    Only a read has a `read_ts`, and `passing`, the transactions whose locks it ignores. Only a write has a `seen_ts`, above which
    it commits, and a `rank`, which is 0 unless its caller has priority. On the wire, a write uses the two fields of a read."""

    def __cinit__(self):
        self.commands = b""
        self.passing = ()
        self.key_regions = ()

    def __init__(
        self, bytes commands not None, uint64_t region_id=0, uint64_t store_id=0, uint64_t conf_version=0, uint64_t version=0
    ):
        self.commands = commands
        self.region_id = region_id
        self.store_id = store_id
        self.conf_version = conf_version
        self.version = version


@cython.final
@cython.no_gc
cdef class RegionReply:
    """The RegionReply message of kv.proto. `error` is an encoded RegionError, and empty after a success.

    `resume_ts` is 0 unless the reply to a read is partial, and then the timestamp at which to read the rest. kv.proto calls it `read_ts`."""

    def __cinit__(self):
        self.results = self.error = b""

    def __init__(
        self, uint64_t request_id=0, bytes results not None=b"", uint64_t commit_ts=0, uint64_t resume_ts=0, uint64_t waited_ms=0
    ):
        self.request_id = request_id
        self.results = results
        self.commit_ts = commit_ts
        self.resume_ts = resume_ts
        self.waited_ms = waited_ms


# -- writing ----------------------------------------------------------------------------------------------------------
# Each message is written twice: first without `data`, which only measures it, and then into bytes of that size. No Python
# code runs in between, so the sizes agree. All field numbers are below 16, so a tag is one byte.
cdef struct Writer:
    uint8_t* data
    size_t size


cdef inline void put_raw_number(Writer* w, uint64_t value) noexcept:
    w.size += varint_size(value) if w.data == NULL else put_varint(w.data + w.size, value)


cdef inline void put_number(Writer* w, int field, uint64_t value) noexcept:
    if value:
        put_raw_number(w, field << TYPE_BITS | VARINT)
        put_raw_number(w, value)


cdef inline void put_head(Writer* w, int field, size_t size) noexcept:
    put_raw_number(w, field << TYPE_BITS | SIZED)
    put_raw_number(w, size)


cdef int put_bytes(Writer* w, int field, bytes value) except -1:
    cdef size_t size = len(value)
    if size:
        put_head(w, field, size)
        if w.data != NULL:
            memcpy(w.data + w.size, PyBytes_AS_STRING(value), size)
        w.size += size
    return 0


cdef int put_numbers(Writer* w, int field, tuple values) except -1:
    cdef size_t size = 0
    if len(values) == 0:
        return 0
    for value in values:
        if type(value) is not int:
            raise TypeError(f"a repeated field takes int, not {type(value).__name__}")
        size += varint_size(value)
    put_head(w, field, size)
    for value in values:
        put_raw_number(w, value)
    return 0


cdef inline size_t number_size(uint64_t value) noexcept:
    return 1 + varint_size(value) if value else 0


cdef int put_group(Writer* w, RegionCommands group) except -1:
    cdef size_t epoch_size = number_size(group.conf_version) + number_size(group.version)
    if group.write and (group.read_ts or group.passing):
        raise ValueError("a write has neither read_ts nor passing")
    if not group.write and (group.seen_ts or group.rank):
        raise ValueError("a read has neither seen_ts nor rank")
    put_number(w, GROUP_ID, group.request_id)
    # The tag and the length of the epoch take two bytes, because it is shorter than 128.
    put_head(w, GROUP_CONTEXT, number_size(group.region_id) + 2 + epoch_size + number_size(group.store_id))
    put_number(w, CONTEXT_REGION_ID, group.region_id)
    put_head(w, CONTEXT_EPOCH, epoch_size)
    put_number(w, EPOCH_CONF_VERSION, group.conf_version)
    put_number(w, EPOCH_VERSION, group.version)
    put_number(w, CONTEXT_STORE_ID, group.store_id)
    put_number(w, GROUP_WRITE, group.write)
    put_number(w, GROUP_DEADLINE_MS, group.deadline_ms)
    put_number(w, GROUP_READ_TS, group.seen_ts if group.write else group.read_ts)
    put_bytes(w, GROUP_COMMANDS, group.commands)
    put_number(w, GROUP_ANSWER_BYTES_MAX, group.answer_bytes_max)
    put_number(w, GROUP_MORE, group.more)
    put_number(w, GROUP_FOLLOWER, group.follower)
    put_numbers(w, GROUP_PASSING, (group.rank,) if group.rank else group.passing)
    put_number(w, GROUP_TS_REACHED, group.ts_reached)
    put_numbers(w, GROUP_KEY_REGIONS, group.key_regions)
    return 0


cdef int put_reply(Writer* w, RegionReply reply) except -1:
    put_number(w, REPLY_ID, reply.request_id)
    put_bytes(w, REPLY_ERROR, reply.error)
    put_bytes(w, REPLY_RESULTS, reply.results)
    put_number(w, REPLY_COMMIT_TS, reply.commit_ts)
    put_number(w, REPLY_MORE, reply.more)
    put_number(w, REPLY_RESUME_TS, reply.resume_ts)
    put_number(w, REPLY_WAITED_MS, reply.waited_ms)
    return 0


cdef int put_request(Writer* w, list groups, tuple dropped) except -1:
    cdef Writer measure
    for group in groups:
        measure = Writer(data=NULL, size=0)
        put_group(&measure, <RegionCommands?>group)
        put_head(w, REQUEST_GROUPS, measure.size)
        put_group(w, <RegionCommands>group)
    return put_numbers(w, REQUEST_DROPPED, dropped)


cdef int put_response(Writer* w, list replies) except -1:
    cdef Writer measure
    for reply in replies:
        measure = Writer(data=NULL, size=0)
        put_reply(&measure, <RegionReply?>reply)
        put_head(w, RESPONSE_REPLIES, measure.size)
        put_reply(w, <RegionReply>reply)
    return 0


cdef int put_raft_batch(Writer* w, uint64_t from_node, uint64_t to_node, bytes payload) except -1:
    put_number(w, RAFT_FROM_NODE, from_node)
    put_bytes(w, RAFT_PAYLOAD, payload)
    put_number(w, RAFT_TO_NODE, to_node)
    return 0


cdef inline bytes allocate(Writer* w):
    """Return bytes of the measured size, and make `w` write into them."""
    cdef bytes encoded = PyBytes_FromStringAndSize(NULL, w.size)
    w.data = <uint8_t*>PyBytes_AS_STRING(encoded)
    w.size = 0
    return encoded


def encode_request(list groups not None, tuple dropped not None=()):
    """Return a KvBatchRequest."""
    cdef Writer w = Writer(data=NULL, size=0)
    put_request(&w, groups, dropped)
    encoded = allocate(&w)
    put_request(&w, groups, dropped)
    return encoded


def encode_response(list replies not None):
    """Return a KvBatchResponse."""
    cdef Writer w = Writer(data=NULL, size=0)
    put_response(&w, replies)
    encoded = allocate(&w)
    put_response(&w, replies)
    return encoded


def encode_raft_batch(uint64_t from_node, uint64_t to_node, bytes payload not None):
    """Return a RaftBatch."""
    cdef Writer w = Writer(data=NULL, size=0)
    put_raft_batch(&w, from_node, to_node, payload)
    encoded = allocate(&w)
    put_raft_batch(&w, from_node, to_node, payload)
    return encoded


# -- reading ----------------------------------------------------------------------------------------------------------
cdef struct Field:
    uint32_t number
    int kind            # the wire type
    uint64_t value      # of a VARINT
    Reader body         # of a SIZED field


cdef int malformed() except -1:
    raise Corruption("a protobuf message is malformed")


cdef int next_field(Reader* r, Field* field) except -1:
    """Read the next field and return 1, or return 0 at the end of the message."""
    cdef uint64_t tag = 0
    cdef const uint8_t* data = NULL
    cdef size_t size = 0
    if left(r) == 0:
        return 0
    if not read_varint(r, &tag) or tag >> TYPE_BITS == 0 or tag >> 32:     # A field number is at least 1, and a tag has 32 bits.
        return malformed()
    field.number = <uint32_t>(tag >> TYPE_BITS)
    field.kind = <int>(tag & TYPE_MASK)
    if field.kind == VARINT:
        return 1 if read_varint(r, &field.value) else malformed()
    if field.kind == SIZED and read_bytes(r, &data, &size):
        field.body = reader(data, size)
        return 1
    if (field.kind == FIXED64 and take(r, 8) != NULL) or (field.kind == FIXED32 and take(r, 4) != NULL):
        return 1
    return malformed()


cdef inline Reader reader_of(bytes data) noexcept:
    return reader(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline bytes bytes_of(Field* field):
    return PyBytes_FromStringAndSize(<const char*>field.body.pos, left(&field.body))


cdef list add_numbers(list numbers, Field* field):
    """Add the values of a repeated field, which may be packed or not, to `numbers` or to a new list."""
    cdef uint64_t value = 0
    if numbers is None:
        numbers = []
    if field.kind == VARINT:
        numbers.append(field.value)
    while field.kind == SIZED and left(&field.body):
        if not read_varint(&field.body, &value):
            malformed()
        numbers.append(value)
    return numbers


cdef int read_context(Reader r, RegionCommands group) except -1:
    cdef Field field, inner
    while next_field(&r, &field):
        if field.kind == VARINT and field.number == CONTEXT_REGION_ID:
            group.region_id = field.value
        elif field.kind == VARINT and field.number == CONTEXT_STORE_ID:
            group.store_id = field.value
        elif field.kind == SIZED and field.number == CONTEXT_EPOCH:
            while next_field(&field.body, &inner):
                if inner.kind == VARINT and inner.number == EPOCH_CONF_VERSION:
                    group.conf_version = inner.value
                elif inner.kind == VARINT and inner.number == EPOCH_VERSION:
                    group.version = inner.value
    return 0


cdef RegionCommands read_group(Reader r):
    cdef RegionCommands group = RegionCommands.__new__(RegionCommands)
    cdef list passing = None, key_regions = None
    cdef Field field
    while next_field(&r, &field):
        if field.number == GROUP_PASSING:
            passing = add_numbers(passing, &field)
        elif field.number == GROUP_KEY_REGIONS:
            key_regions = add_numbers(key_regions, &field)
        elif field.kind == SIZED:
            if field.number == GROUP_CONTEXT:
                read_context(field.body, group)
            elif field.number == GROUP_COMMANDS:
                group.commands = bytes_of(&field)
        elif field.kind == VARINT:
            if field.number == GROUP_ID:
                group.request_id = field.value
            elif field.number == GROUP_WRITE:
                group.write = field.value != 0
            elif field.number == GROUP_DEADLINE_MS:
                group.deadline_ms = <uint32_t>field.value
            elif field.number == GROUP_READ_TS:
                group.read_ts = field.value
            elif field.number == GROUP_ANSWER_BYTES_MAX:
                group.answer_bytes_max = <uint32_t>field.value
            elif field.number == GROUP_MORE:
                group.more = field.value != 0
            elif field.number == GROUP_FOLLOWER:
                group.follower = field.value != 0
            elif field.number == GROUP_TS_REACHED:
                group.ts_reached = field.value != 0
    if group.write:
        group.seen_ts = group.read_ts
        group.read_ts = 0
        if passing:
            group.rank = min(passing)
    elif passing is not None:
        group.passing = tuple(passing)
    if key_regions is not None:
        group.key_regions = tuple(key_regions)
    return group


cdef RegionReply read_reply(Reader r):
    cdef RegionReply reply = RegionReply.__new__(RegionReply)
    cdef Field field
    while next_field(&r, &field):
        if field.kind == SIZED:
            if field.number == REPLY_ERROR:
                reply.error = bytes_of(&field)
            elif field.number == REPLY_RESULTS:
                reply.results = bytes_of(&field)
        elif field.kind == VARINT:
            if field.number == REPLY_ID:
                reply.request_id = field.value
            elif field.number == REPLY_COMMIT_TS:
                reply.commit_ts = field.value
            elif field.number == REPLY_MORE:
                reply.more = field.value != 0
            elif field.number == REPLY_RESUME_TS:
                reply.resume_ts = field.value
            elif field.number == REPLY_WAITED_MS:
                reply.waited_ms = field.value
    return reply


def decode_request(bytes data not None):
    """Return (groups, dropped) of a KvBatchRequest."""
    cdef Reader r = reader_of(data)
    cdef list groups = [], dropped = []
    cdef Field field
    while next_field(&r, &field):
        if field.number == REQUEST_GROUPS and field.kind == SIZED:
            groups.append(read_group(field.body))
        elif field.number == REQUEST_DROPPED:
            add_numbers(dropped, &field)
    return groups, dropped


def decode_response(bytes data not None):
    """Return the replies of a KvBatchResponse."""
    cdef Reader r = reader_of(data)
    cdef list replies = []
    cdef Field field
    while next_field(&r, &field):
        if field.number == RESPONSE_REPLIES and field.kind == SIZED:
            replies.append(read_reply(field.body))
    return replies


def decode_raft_batch(bytes data not None):
    """Return (from_node, to_node, payload) of a RaftBatch."""
    cdef Reader r = reader_of(data)
    cdef uint64_t from_node = 0, to_node = 0
    cdef bytes payload = b""
    cdef Field field
    while next_field(&r, &field):
        if field.number == RAFT_FROM_NODE and field.kind == VARINT:
            from_node = field.value
        elif field.number == RAFT_PAYLOAD and field.kind == SIZED:
            payload = bytes_of(&field)
        elif field.number == RAFT_TO_NODE and field.kind == VARINT:
            to_node = field.value
    return from_node, to_node, payload
