"""The state machine of one HTTP/2 connection that carries gRPC messages. It does no IO.

It implements framing, flow control in both directions, and the limits that protect this side
(docs/internals/formats/http2.md). The owner passes incoming bytes to `receive` and gets outgoing bytes from `take`.
Events are reported through the `Handler` callbacks in nokv/rpc/http2/core.py. It is not thread-safe. `Pump` and
`RequestQueue` connect it with asyncio. They are compiled because every message passes through them.

The design is that of hyper-h2 and nghttp2, without their priorities and pushes: frames are parsed as they arrive, and
output collects in one buffer. The peer is not trusted, so everything that it can make this side keep or do has a limit.
The names follow RFC 9113, except that a send window is called `room`, and a stream id a `number`.

Each message has a five-byte prefix with a compression flag and its length. Compressed messages are accepted but never
sent. Messages that the application has not read count against the flow-control windows, which bounds the memory that a
slow reader can use.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer, append, reserve
from nokv._ext.base.codec cimport Reader, left, read_byte, reader, take

import struct
import zlib
from collections import deque

from nokv._ext.rpc.headers import HeaderDecoder

cdef enum:  # frame types
    DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION

cdef enum:  # frame flags
    END_STREAM = 1, ACK = 1, END_HEADERS = 4, PADDED = 8, WITH_PRIORITY = 32

cdef enum:  # settings
    HEADER_TABLE = 1, ENABLE_PUSH, STREAMS_MAX, FIRST_WINDOW, FRAME_MAX, HEADER_LIST_MAX

cdef enum:  # error codes
    NO_ERROR = 0, PROTOCOL_ERROR = 1, FLOW_CONTROL_ERROR = 3, STREAM_CLOSED = 5, FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7, COMPRESSION_ERROR = 9, ENHANCE_YOUR_CALM = 11

cdef enum:  # the sizes of fixed fields
    FRAME_HEADER_BYTES = 9  # length (24 bits), type, flags, stream id (32 bits)
    PREFIX_BYTES = 5  # before a gRPC message: the compression flag, and the length (32 bits)
    PRIORITY_BYTES = 5  # a stream id and a weight
    SETTING_BYTES = 6  # an identifier (16 bits) and a value (32 bits)
    RESET_BYTES = 4  # the error code
    WINDOW_BYTES = 4  # the increment
    PING_BYTES = 8
    GOAWAY_BYTES = 8  # the last stream id and the error code, before the reason

cdef enum:  # offsets in a frame header
    TYPE_AT = 3, FLAGS_AT = 4, NUMBER_AT = 5

cdef enum:
    REASON_BYTES_MAX = 200  # the reason in a GOAWAY is cut to this length, when sent and when received
    BURSTS_MIN = 8  # a message is sent in bursts only if it is larger than BURSTS_MIN * `burst_bytes`
    CONNECTION_LOST = -1  # in place of an error code, for `on_failure`
    FRAME_BYTES = 64 << 10  # the largest frame that this side accepts
    FRAME_BYTES_MIN = 16 << 10  # the frame size that every implementation must accept
    FRAME_BYTES_LIMIT = 0xFFFFFF  # the largest length that a frame header can state
    STREAM_WINDOW = 4 << 20  # this side's receive window for each stream
    CONNECTION_WINDOW = 16 << 20  # this side's receive window for all streams together
    DEFAULT_WINDOW = 65535  # every window has this size until the peer changes it
    INT31_MAX = 0x7FFFFFFF  # the largest window and the largest stream id
    HEADER_BYTES_MAX = 16 << 10  # the largest header list that this side accepts
    EMPTY_MAX = 1000  # the peer may send this many consecutive frames without content: pings, settings, empty data
    RAPID_RESETS_MAX = 1000  # the peer may reset this many consecutive calls in the same read that starts them
    HEADER_TABLE_BYTES = 4096  # the size of HPACK's dynamic table until a setting changes it
    BUFFERED_BYTES_MAX = 512 << 20  # the limit for incomplete and unread messages of all streams
    # A connection is `backlogged` when the streams that wait for a window, and their bytes, both reach these limits.
    BACKLOG_STREAMS_MAX = 1024
    BACKLOG_BYTES_MAX = 64 << 20
    KEPT_BYTES_MAX = 128 << 10  # a larger buffer is freed when it becomes empty

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class _ProtocolError(Exception):
    """The peer has violated the protocol. The arguments are an HTTP/2 error code and a reason."""


cdef inline uint32_t _get32(const uint8_t* p) noexcept nogil:
    return <uint32_t>p[0] << 24 | <uint32_t>p[1] << 16 | <uint32_t>p[2] << 8 | p[3]


cdef inline void _put32(uint8_t* p, uint32_t value) noexcept nogil:
    p[0], p[1], p[2], p[3] = value >> 24, value >> 16 & 255, value >> 8 & 255, value & 255


cdef bytes _drain(Buffer* buffer):
    """Return the content of the buffer, and empty it."""
    cdef bytes data = buffer.data[:buffer.size] if buffer.size else b""
    buffer.size = 0
    if buffer.room > KEPT_BYTES_MAX:
        free(buffer.data)
        buffer.data, buffer.room = NULL, 0
    return data


cdef int _unpad(Reader* payload) except -1:
    """Remove the length of the padding from the start of a payload, and the padding from its end."""
    cdef uint8_t padding = 0
    if not read_byte(payload, &padding) or padding > left(payload):
        raise _ProtocolError(PROTOCOL_ERROR, "more padding than data")
    payload.end -= padding
    return 0


@cython.final
cdef class Stream:
    """One call on a connection."""

    cdef public object handler  # receives the stream's events; None once the stream is gone
    cdef public bint plain  # an ordinary HTTP request, where each piece of the body is a message
    cdef public int64_t message_bytes_max  # a larger incoming message is reported to `on_oversize`
    cdef public int window_bits  # zlib's wbits for compressed messages, or 0 if none are announced
    cdef readonly uint32_t number  # the stream id
    cdef readonly object pending  # None, or a queue of (data, is_headers, is_last) that waits for a window
    cdef readonly bint local_ended, remote_ended  # this side, or the peer, has sent END_STREAM
    cdef bint open  # True while it is in the connection's `streams`
    cdef int64_t sent  # bytes already sent of the first item in `pending`
    cdef int64_t waiting  # total bytes in `pending`
    cdef int64_t counted  # this stream's share of the connection's backlog
    cdef int64_t room  # the send window
    cdef int64_t owed  # received bytes that no WINDOW_UPDATE has returned yet
    cdef int64_t unread  # bytes of messages that the application has not read yet
    cdef uint8_t prefix[PREFIX_BYTES]  # the prefix of the incoming message
    cdef int prefix_bytes  # how much of it has arrived
    cdef Buffer part  # the incoming message so far, if it spans frames

    def __dealloc__(self):
        free(self.part.data)

    cdef int queue(self, bytes data, bint headers, bint last) except -1:
        if self.pending is None:
            self.pending = deque()
        self.pending.append((data, headers, last))
        self.waiting += len(data)
        return 0


@cython.final
cdef class Core:
    """One HTTP/2 connection.

    On a server, `accept(stream, headers)` returns the handler for each incoming call. A client passes None.
    """

    cdef readonly dict streams  # the open streams, by their id
    cdef readonly bint closing  # either side has sent GOAWAY, so no more calls may start
    cdef readonly bint settings_received  # the peer's SETTINGS have arrived, so it speaks HTTP/2
    cdef readonly str broken  # if not empty, the reason why the connection must be closed
    cdef readonly int64_t calls_max  # the peer's limit on concurrent calls
    cdef readonly bint near_flood_limit  # the peer has used half of its allowed empty frames or resets
    cdef readonly int64_t header_bytes_max  # the peer's limit on the size of a header list
    cdef readonly str goaway_reason  # the reason in the peer's GOAWAY
    cdef public bint pinging  # a ping has been sent and not yet answered
    cdef public bint changed  # SETTINGS or GOAWAY has arrived; the owner clears the flag
    cdef object _accept  # returns the handler for an incoming call; None on a client
    cdef object _decode  # decodes a header block, and keeps HPACK's table
    cdef int64_t _message_bytes_max  # the initial limit of each stream
    cdef int64_t _streams_max  # this side's limit on concurrent incoming calls
    cdef public int64_t burst_bytes  # bytes of a huge message to frame per `take`, or 0 for no limit
    cdef readonly bint throttled  # a message is waiting for `resume_burst`
    cdef bint _is_server
    cdef bint _prefaced  # the client's preface has arrived, or this is the client
    cdef bint _held  # the socket is full, so messages stay queued in their streams
    cdef bint _table_shrunk, _table_update_due  # the peer has shrunk HPACK's table; the next headers must confirm that
    cdef bytes _partial_frame  # the beginning of an incomplete frame
    cdef int64_t _next_number  # the stream id of the next outgoing call
    cdef int64_t _last_number  # the highest stream id of an incoming call
    cdef int64_t _last_taken  # the highest accepted stream id, which GOAWAY reports
    cdef int64_t _last_before_receive  # `_last_number` when the current `receive` began
    cdef Buffer _block  # the header block being received
    cdef uint32_t _block_number  # its stream id, or 0 between blocks
    cdef uint8_t _block_flags  # the flags of the HEADERS frame that began the block
    cdef int64_t _owed, _unread, _room  # as in `Stream`, for the whole connection
    cdef int64_t _first_room  # the send window of a new stream
    cdef int64_t _frame_bytes  # the largest frame that this side sends
    cdef dict _blocked  # the streams whose `pending` waits for a window, by their id
    cdef int64_t _empty_frames, _rapid_resets  # these count up to EMPTY_MAX and RAPID_RESETS_MAX
    cdef int64_t _late_resets  # the number of resets that may still arrive for streams that have ended
    cdef int64_t _incomplete, _backlog  # bytes of partly received messages, and of those waiting for a window
    cdef Buffer _out  # the frames that `take` has not returned yet

    def __cinit__(self, accept, *, int64_t message_bytes_max, int64_t streams_max=1024):
        self.streams = {}
        self.broken = self.goaway_reason = ""
        self.calls_max = self.header_bytes_max = INT31_MAX
        self._streams_max = streams_max
        self._accept = accept
        self._is_server = accept is not None
        self._message_bytes_max = message_bytes_max
        self._decode = HeaderDecoder(HEADER_BYTES_MAX).decode
        self._prefaced = accept is None
        self._partial_frame = b""
        self._next_number = 1
        self._room = self._first_room = DEFAULT_WINDOW
        self._frame_bytes = FRAME_BYTES_MIN
        self._blocked = {}
        ours = {FIRST_WINDOW: STREAM_WINDOW, FRAME_MAX: FRAME_BYTES, HEADER_LIST_MAX: HEADER_BYTES_MAX}
        ours.update({ENABLE_PUSH: 0} if accept is None else {STREAMS_MAX: streams_max})
        cdef bytes preface = PREFACE, settings = b"".join([struct.pack(">HI", *item) for item in ours.items()])
        if accept is None and not append(&self._out, preface, len(preface)):
            raise MemoryError
        self._send(SETTINGS, 0, 0, settings, len(settings))
        _put32(self._frame(WINDOW, 0, 0, WINDOW_BYTES), CONNECTION_WINDOW - DEFAULT_WINDOW)

    def __dealloc__(self):
        free(self._out.data)
        free(self._block.data)

    # -- output --------------------------------------------------------------------------------------------------------
    def take(self):
        """Remove and return the bytes to write to the socket."""
        return _drain(&self._out)

    def begin(self, handler, bytes headers not None):
        """Start an outgoing call and return its stream. `headers` must come from `encode_headers`."""
        cdef Stream stream = self._open(self._next_number)
        stream.handler = handler
        self._next_number += 2
        if self._next_number > INT31_MAX:
            self.closing = True
        self._send_headers(stream, headers, last=False)
        return stream

    def send_headers(self, Stream stream not None, bytes headers not None, *, bint last=False):
        """Send a header block, after any messages that are queued on the stream."""
        self._queue_headers(stream, headers, last)

    def send_message(self, Stream stream not None, message, *, bint last=False):
        """Send a message. Return False if flow control holds back part of it; `on_drained` follows when it is sent."""
        return self._send_message(stream, message if type(message) is bytes else bytes(message), last)

    def answer(self, Stream stream not None, bytes headers not None, bytes message not None, bytes trailers not None):
        """Send the complete response of a unary call."""
        self._queue_headers(stream, headers, last=False)
        self._send_message(stream, message, last=False)
        self._queue_headers(stream, trailers, last=True)

    def end(self, Stream stream not None):
        """End this side of the stream."""
        stream.queue(b"", headers=False, last=True)
        self._push(stream)

    def reset(self, Stream stream not None, uint32_t code):
        """Abort the call on both sides. Its handler gets no further callbacks."""
        if stream.open:
            _put32(self._frame(RESET, 0, stream.number, RESET_BYTES), code)
            self._forget(stream)

    def consumed(self, Stream stream not None, int64_t size):
        """Report that the application has read a message of `size` bytes, which may reopen the windows."""
        self._consumed(stream, size)

    cdef int _consumed(self, Stream stream, int64_t size) except -1:
        if stream.open:
            stream.unread -= size
            self._unread -= size
            self._update_windows(stream)
        return 0

    def resume_burst(self):
        """Frame the next burst of the messages that were throttled."""
        self.throttled = False
        self._push_blocked()

    def hold(self, bint held):
        """Hold back a server's messages in their streams while the socket is full, or release them.

        A client that does not read its responses then reaches its limit on concurrent calls.
        """
        self._held = held and self._is_server
        self._push_blocked()

    @property
    def backlogged(self):
        """True if the peer has left too many responses unread to be allowed another call."""
        return self._backlog > BACKLOG_BYTES_MAX and len(self._blocked) >= BACKLOG_STREAMS_MAX

    def ping(self):
        """Send a PING frame."""
        cdef bytes payload = bytes(PING_BYTES)
        self.pinging = True
        self._send(PING, 0, 0, payload, PING_BYTES)

    def reset_flood_counters(self):
        """Reset the counts of empty frames and resets, so that occasional keepalive pings do not add up to a flood."""
        self._empty_frames = self._rapid_resets = 0
        self.near_flood_limit = False

    def go_away(self, code=0, str why=""):
        """Send GOAWAY. No new call may start, but running calls continue."""
        cdef bytes payload = struct.pack(">II", self._last_taken, code) + why.encode()[:REASON_BYTES_MAX]
        if not self.closing or code:
            self.closing = True
            self._send(GOAWAY, 0, 0, payload, len(payload))

    def lost(self, str why not None):
        """Report that the connection is gone, which fails all of its calls."""
        cdef Stream stream
        self.closing = True
        self.broken = self.broken or why
        handlers = [self._forget(stream) for stream in list(self.streams.values())]  # All are gone before a callback runs.
        for handler in handlers:
            if handler is not None:  # None if `accept` raised
                handler.on_failure(CONNECTION_LOST, self.broken)

    cdef uint8_t* _frame(self, uint8_t kind, uint8_t flags, uint32_t number, size_t size) except NULL:
        """Append a frame header and return a pointer to the payload, which the caller must fill immediately."""
        if not reserve(&self._out, FRAME_HEADER_BYTES + size):
            raise MemoryError
        cdef uint8_t* head = self._out.data + self._out.size
        self._out.size += FRAME_HEADER_BYTES + size
        _put32(head, size << 8 | kind)  # the 24-bit length and the type share one word
        head[FLAGS_AT] = flags
        _put32(head + NUMBER_AT, number)
        return head + FRAME_HEADER_BYTES

    cdef int _send(self, uint8_t kind, uint8_t flags, uint32_t number, const uint8_t* data, size_t size) except -1:
        memcpy(self._frame(kind, flags, number, size), data, size)
        return 0

    cdef int _queue_headers(self, Stream stream, bytes headers, bint last) except -1:
        if stream.pending:
            return stream.queue(headers, headers=True, last=last)
        return self._send_headers(stream, headers, last)

    cdef int _send_headers(self, Stream stream, bytes headers, bint last) except -1:
        cdef uint8_t kind = HEADERS, flags = END_STREAM if last else 0
        if not stream.open:
            return 0
        if self._table_update_due:  # RFC 7541, 4.2. We never use the table, so the size 0 satisfies every setting.
            headers = b"\x20" + headers  # HPACK's "dynamic table size update" to 0
            self._table_update_due = False
        cdef Reader r = reader(headers, len(headers))
        while <int64_t>left(&r) > self._frame_bytes:
            self._send(kind, flags, stream.number, take(&r, self._frame_bytes), self._frame_bytes)
            kind, flags = CONTINUATION, 0
        self._send(kind, flags | END_HEADERS, stream.number, r.pos, left(&r))
        return self._end_local(stream) if last else 0

    cdef int64_t _sendable(self, Stream stream) noexcept:
        """Return the largest DATA payload that may be sent now. A window can be negative if the peer has shrunk it."""
        return 0 if self._held else max(0, min(self._frame_bytes, stream.room, self._room))

    cdef bint _send_message(self, Stream stream, bytes message, bint last) except -1:
        """Return True if the whole message was framed, and False if a part of it waits for a window."""
        cdef int64_t size = len(message) + PREFIX_BYTES
        cdef uint8_t* payload
        self._empty_frames = 0  # gRPC libraries respond to data with a ping, to estimate the bandwidth.
        # The usual message fits into one frame, and is copied straight to the output. Any other goes through the queue.
        if size > self._sendable(stream) or stream.pending or stream.plain or not stream.open:
            if not stream.plain:
                stream.queue(struct.pack(">BI", 0, len(message)), headers=False, last=False)
            stream.queue(message, headers=False, last=last)
            return self._push(stream)
        stream.room -= size
        self._room -= size
        payload = self._frame(DATA, END_STREAM if last else 0, stream.number, size)
        payload[0] = 0  # not compressed
        _put32(payload + 1, len(message))
        memcpy(payload + PREFIX_BYTES, <const char*>message, len(message))
        if last:
            self._end_local(stream)
        return True

    cdef bint _push(self, Stream stream) except -1:
        """Send as much as the windows allow. Return True if nothing remains queued."""
        cdef bytes data
        cdef bint headers, last, in_bursts
        cdef uint8_t flags
        cdef int64_t size, unsent
        while stream.open and stream.pending:
            data, headers, last = stream.pending[0]
            if headers:
                stream.pending.popleft()
                stream.waiting -= len(data)
                self._send_headers(stream, data, last)
                continue
            unsent = len(data) - stream.sent
            size = min(unsent, self._sendable(stream))
            in_bursts = self.burst_bytes > 0 and len(data) > BURSTS_MIN * self.burst_bytes
            if size and in_bursts:  # The output may hold only one burst, so that the owner can do other work in between.
                size = min(size, max(0, self.burst_bytes - <int64_t>self._out.size))
                self.throttled = self.throttled or not size
            if unsent and not size:
                self._blocked[stream.number] = stream
                self._backlog += stream.waiting - stream.counted
                stream.counted = stream.waiting
                return False
            flags = END_STREAM if last and size == unsent else 0
            self._send(DATA, flags, stream.number, <const uint8_t*>data + stream.sent, size)
            stream.room -= size
            self._room -= size
            stream.sent += size
            if size == unsent:
                stream.pending.popleft()
                stream.sent = 0
                stream.waiting -= len(data)
                if last:
                    self._end_local(stream)
        self._unblock(stream)
        return True

    cdef int _unblock(self, Stream stream) except -1:
        self._blocked.pop(stream.number, None)
        self._backlog -= stream.counted
        stream.pending = None
        stream.waiting = 0
        stream.counted = 0
        return 0

    cdef int _resume(self, Stream stream) except -1:
        handler = stream.handler
        if stream.pending:
            drained = self._push(stream)
            if drained:
                handler.on_drained()
        return 0

    cdef int _push_blocked(self) except -1:
        if self._room <= 0 or self._held:
            return 0
        for stream in list(self._blocked.values()):
            if self._room <= 0 or self._held:
                break
            self._resume(stream)
        return 0

    # -- streams ------------------------------------------------------------------------------------------------------
    cdef Stream _open(self, uint32_t number):
        cdef Stream stream = Stream.__new__(Stream)
        stream.number = number
        stream.room = self._first_room
        stream.open = True
        stream.message_bytes_max = self._message_bytes_max
        self.streams[number] = stream
        return stream

    cdef int _end_local(self, Stream stream) except -1:
        """Note that this side has sent END_STREAM. On a server, that ends the call."""
        stream.local_ended = True
        if self._is_server:
            self._rapid_resets = 0
            self._expect_late_reset()
            if not stream.remote_ended:  # The response is complete, so the rest of the request is not needed.
                _put32(self._frame(RESET, 0, stream.number, RESET_BYTES), NO_ERROR)
                stream.remote_ended = True
        if stream.remote_ended:
            self._forget(stream)
        return 0

    cdef void _expect_late_reset(self) noexcept:
        """Allow one more reset that crosses the end of its stream, so that it does not count as a flood."""
        self._late_resets = min(self._late_resets + 1, self._streams_max)

    cdef int _end_remote(self, Stream stream) except -1:
        """Handle the peer's END_STREAM. On a client, that ends the call."""
        stream.remote_ended = True
        if stream.prefix_bytes:
            return self._fail(stream, "a message ends half-way")
        handler = self._forget(stream) if stream.local_ended else stream.handler
        handler.on_end()
        if not self._is_server and stream.open:  # A server that has responded reads nothing more.
            self.reset(stream, NO_ERROR)
        return 0

    cdef int _fail(self, Stream stream, str why, uint32_t code=PROTOCOL_ERROR) except -1:
        _put32(self._frame(RESET, 0, stream.number, RESET_BYTES), code)
        self._forget(stream).on_failure(code, why)
        return 0

    cdef object _forget(self, Stream stream):
        """Remove the stream and return its handler. The two are unlinked, so that they form no reference cycle."""
        handler, stream.handler = stream.handler, None
        stream.open = False
        self.streams.pop(stream.number, None)
        if stream.pending is not None:
            self._unblock(stream)
        if stream.part.size:
            self._incomplete -= stream.part.size
            free(stream.part.data)
            stream.part.data, stream.part.size, stream.part.room = NULL, 0, 0
        self._unread -= stream.unread  # These messages may never be read.
        stream.unread = 0
        self._update_windows(None)
        return handler

    cdef int _update_windows(self, Stream stream) except -1:
        """Send WINDOW_UPDATE frames for data that has been read.

        An update waits until a quarter of the window is owed, which saves frames. It is withheld while unread messages
        fill more than half of the window, which slows the peer down to the pace of the application.
        """
        if stream is not None and stream.open and not stream.remote_ended:
            if stream.owed >= STREAM_WINDOW // 4 and stream.unread <= STREAM_WINDOW // 2:
                _put32(self._frame(WINDOW, 0, stream.number, WINDOW_BYTES), stream.owed)
                stream.owed = 0
        if self._owed >= CONNECTION_WINDOW // 4 and self._unread <= CONNECTION_WINDOW // 2 and not self.broken:
            _put32(self._frame(WINDOW, 0, 0, WINDOW_BYTES), self._owed)
            self._owed = 0
        return 0

    # -- input ---------------------------------------------------------------------------------------------------------
    cpdef receive(self, bytes data):
        """Process incoming bytes. Afterwards, `broken` is set if the connection must be closed."""
        if data is None:
            raise TypeError("receive takes bytes, not None")
        if self.broken:
            return
        self._last_before_receive = self._last_number
        try:
            self._partial_frame = self._read(self._partial_frame + data if self._partial_frame else data)
        except _ProtocolError as error:
            self.go_away(*error.args)
            self.lost(error.args[1])

    cdef bytes _read(self, bytes data):
        """Process all complete frames in `data`, and return the incomplete remainder."""
        cdef Reader r = reader(data, len(data))
        cdef const uint8_t* head
        cdef uint32_t size
        if not self._prefaced:
            if not PREFACE.startswith(data[:len(PREFACE)]):
                raise _ProtocolError(PROTOCOL_ERROR, "it does not speak HTTP/2")
            if take(&r, len(PREFACE)) == NULL:
                return data
            self._prefaced = True
        while left(&r) >= FRAME_HEADER_BYTES:
            size = _get32(r.pos) >> 8  # without the type
            if size > FRAME_BYTES:
                raise _ProtocolError(FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            head = take(&r, FRAME_HEADER_BYTES + size)
            if head == NULL:
                break
            self._on_frame(head[TYPE_AT], head[FLAGS_AT], _get32(head + NUMBER_AT) & INT31_MAX, reader(head + FRAME_HEADER_BYTES, size))
        return r.pos[:left(&r)]

    cdef int _on_frame(self, uint8_t kind, uint8_t flags, uint32_t number, Reader payload) except -1:
        if self._block_number and (kind != CONTINUATION or number != self._block_number):
            raise _ProtocolError(PROTOCOL_ERROR, "a header block is interrupted")
        if not self.settings_received and kind != GOAWAY and (kind != SETTINGS or flags & ACK):
            raise _ProtocolError(PROTOCOL_ERROR, "the first frame is not SETTINGS")
        if kind == DATA:
            return self._on_data(number, flags, payload)
        if kind == HEADERS:
            if flags & PADDED:
                _unpad(&payload)
            if not number or (flags & WITH_PRIORITY and take(&payload, PRIORITY_BYTES) == NULL):
                raise _ProtocolError(PROTOCOL_ERROR, "malformed headers")
            self._block_number, self._block_flags = number, flags
            return self._join_headers(flags, payload)
        if kind == CONTINUATION:
            if not self._block_number:
                raise _ProtocolError(PROTOCOL_ERROR, "a CONTINUATION frame without a header block")
            if not left(&payload):
                self._note_empty()
            return self._join_headers(flags, payload)
        if kind == WINDOW:
            return self._on_window(number, payload)
        if kind == RESET:
            return self._on_reset(number, payload)
        if kind == SETTINGS:
            return self._on_settings(number, flags, payload)
        if kind == GOAWAY:
            return self._on_go_away(number, payload)
        if kind == PUSH:
            raise _ProtocolError(PROTOCOL_ERROR, "a push, although pushes are disabled")
        if kind == PING:
            if left(&payload) != PING_BYTES or number:
                raise _ProtocolError(PROTOCOL_ERROR if number else FRAME_SIZE_ERROR, "a malformed ping")
            if not flags & ACK:
                self._send(PING, ACK, 0, payload.pos, PING_BYTES)
            elif self.pinging:
                self.pinging = False
                return 0
        elif kind == PRIORITY and (left(&payload) != PRIORITY_BYTES or not number):
            raise _ProtocolError(FRAME_SIZE_ERROR if number else PROTOCOL_ERROR, "a malformed priority")
        return self._note_empty()  # This also covers PRIORITY and unknown frame types.

    cdef int _note_empty(self) except -1:
        """Count a frame that costs work and carries no message. A flood of them ends the connection."""
        self._empty_frames += 1
        self.near_flood_limit |= self._empty_frames > EMPTY_MAX // 2
        if self._empty_frames > EMPTY_MAX:
            raise _ProtocolError(ENHANCE_YOUR_CALM, "too many frames that carry nothing")
        return 0

    cdef int _check_began(self, uint32_t number) except -1:
        """Raise unless this stream has existed. Frames for one that has ended may still be in flight, and are ignored."""
        if not number or number > max(self._last_number, self._next_number - 2):
            raise _ProtocolError(PROTOCOL_ERROR, f"a frame of call {number}, which never began")
        return 0

    cdef int _on_data(self, uint32_t number, uint8_t flags, Reader payload) except -1:
        cdef int64_t size = left(&payload)
        self._owed += size
        if self._owed > CONNECTION_WINDOW:
            raise _ProtocolError(FLOW_CONTROL_ERROR, "more data than the connection's window")
        if flags & PADDED:
            _unpad(&payload)
        cdef Stream stream = self.streams.get(number)
        if stream is None or stream.remote_ended:
            self._check_began(number)
            if stream is not None:
                self._fail(stream, "data after the end of the stream", STREAM_CLOSED)
            return self._update_windows(None)
        stream.owed += size
        if stream.owed > STREAM_WINDOW:
            raise _ProtocolError(FLOW_CONTROL_ERROR, "more data than the call's window")
        if not left(&payload):
            if not flags & END_STREAM:
                self._note_empty()
        elif stream.plain:
            self._deliver(stream, payload.pos[:left(&payload)])
        else:
            self._take_messages(stream, payload)
        if stream.open and flags & END_STREAM and not stream.remote_ended:
            self._end_remote(stream)
        return self._update_windows(stream)

    cdef int _deliver(self, Stream stream, bytes message) except -1:
        self._empty_frames = 0
        stream.unread += len(message)
        self._unread += len(message)
        stream.handler.on_message(message)
        return 0

    cdef int _take_messages(self, Stream stream, Reader r) except -1:
        """Deliver the messages that a DATA payload completes. A message, and even its prefix, may span frames."""
        cdef size_t length, size
        cdef bytes message
        while stream.open:
            while stream.prefix_bytes < PREFIX_BYTES:
                if not read_byte(&r, &stream.prefix[stream.prefix_bytes]):
                    return 0
                stream.prefix_bytes += 1
            # The first byte is 0 for a plain message. 1 means compressed, which is valid only if an encoding was announced.
            if stream.prefix[0] > (1 if stream.window_bits else 0):
                return self._fail(stream, "a message is compressed, and no known grpc-encoding was announced")
            length = _get32(&stream.prefix[1])
            if <int64_t>length > stream.message_bytes_max:
                stream.handler.on_oversize(length)
                return 0
            size = min(length - stream.part.size, left(&r))
            if self._incomplete + self._unread > BUFFERED_BYTES_MAX:
                return self._fail(stream, "too many bytes of this connection wait to be read", ENHANCE_YOUR_CALM)
            if size == length:  # The whole message is in this frame.
                message = take(&r, size)[:size]
            else:
                if not append(&stream.part, take(&r, size), size):
                    raise MemoryError
                self._incomplete += size
                if stream.part.size < length:
                    return 0
                self._incomplete -= length
                message = _drain(&stream.part)
            stream.prefix_bytes = 0
            if stream.prefix[0]:
                self._deliver_compressed(stream, message)
            else:
                self._deliver(stream, message)
        return 0

    cdef int _deliver_compressed(self, Stream stream, bytes packed) except -1:
        """Decompress and deliver a message. At most one byte more than the size limit is decompressed."""
        unpacker = zlib.decompressobj(stream.window_bits)
        try:
            message = unpacker.decompress(packed, stream.message_bytes_max + 1)
        except zlib.error as error:
            return self._fail(stream, f"a compressed message cannot be read: {error}")
        if len(message) > stream.message_bytes_max:
            stream.handler.on_oversize(len(message))
            return 0
        if not unpacker.eof or unpacker.unused_data:
            return self._fail(stream, "a compressed message does not end where its frame ends")
        return self._deliver(stream, message)

    cdef int _join_headers(self, uint8_t flags, Reader payload) except -1:
        """Add a fragment to the header block. After the last one, start a call or pass the headers to its handler."""
        cdef uint32_t number = self._block_number
        if self._block.size + left(&payload) > 2 * HEADER_BYTES_MAX:
            raise _ProtocolError(ENHANCE_YOUR_CALM, "headers are too long")
        if not append(&self._block, payload.pos, left(&payload)):
            raise MemoryError
        if not flags & END_HEADERS:
            return 0
        self._block_number = 0
        try:
            headers = self._decode(_drain(&self._block))
        except ValueError as error:
            raise _ProtocolError(COMPRESSION_ERROR, f"headers cannot be read: {error}") from None
        cdef Stream stream = self.streams.get(number)
        # A client's streams have odd, rising ids. Headers for a stream that is gone had to be decoded all the same,
        # because they change HPACK's table.
        if stream is None and self._is_server and number % 2 and number > self._last_number:
            self._last_number = number
            stream = self._accept_call(number, headers)
        elif stream is not None and not stream.remote_ended:
            stream.handler.on_headers(headers)
        elif stream is not None:
            return self._fail(stream, "headers after the end of the stream", STREAM_CLOSED)
        else:
            return self._check_began(number)
        if stream is not None and stream.open and self._block_flags & END_STREAM:
            self._end_remote(stream)
        return 0

    cdef Stream _accept_call(self, uint32_t number, list headers):
        """Open the stream of an incoming call. Return None if it was refused, in which case the client may resend it."""
        if self.closing or len(self.streams) >= self._streams_max:
            if not self.closing:  # After GOAWAY, any number of calls may still be in flight.
                self._note_empty()
            _put32(self._frame(RESET, 0, number, RESET_BYTES), REFUSED_STREAM)
            return None
        self._last_taken = number
        cdef Stream stream = self._open(number)
        stream.handler = self._accept(stream, headers)
        return stream

    cdef int _on_window(self, uint32_t number, Reader payload) except -1:
        if left(&payload) != WINDOW_BYTES:
            raise _ProtocolError(FRAME_SIZE_ERROR, "a malformed window update")
        cdef int64_t more = _get32(payload.pos) & INT31_MAX
        if not more:
            raise _ProtocolError(PROTOCOL_ERROR, "a window update of zero bytes")
        if not number:
            self._room += more
            if self._room > INT31_MAX:
                raise _ProtocolError(FLOW_CONTROL_ERROR, "a window is too large")
            return self._push_blocked()
        cdef Stream stream = self.streams.get(number)
        if stream is None:
            return self._check_began(number)
        stream.room += more
        if stream.room > INT31_MAX:
            raise _ProtocolError(FLOW_CONTROL_ERROR, "a window is too large")
        return self._resume(stream)

    cdef int _on_reset(self, uint32_t number, Reader payload) except -1:
        if left(&payload) != RESET_BYTES or not number:
            raise _ProtocolError(FRAME_SIZE_ERROR if number else PROTOCOL_ERROR, "a malformed reset")
        cdef Stream stream = self.streams.get(number)
        if stream is None:
            self._check_began(number)
            if not self._is_server:  # A server may reset each call after its response.
                return 0
            if not self._late_resets:
                return self._note_empty()
            self._late_resets -= 1
            return 0
        # Cancelling many long-running calls is not a flood.
        if self._is_server and number > self._last_before_receive:
            self._rapid_resets += 1
            self.near_flood_limit |= self._rapid_resets > RAPID_RESETS_MAX // 2
            if self._rapid_resets > RAPID_RESETS_MAX:
                raise _ProtocolError(ENHANCE_YOUR_CALM, "too many calls that are taken back")
        self._forget(stream).on_failure(_get32(payload.pos), "the other side ended the call")
        return 0

    cdef int _on_settings(self, uint32_t number, uint8_t flags, Reader payload) except -1:
        cdef Stream stream
        cdef int64_t key, value, first_room = self._first_room
        if number or left(&payload) % SETTING_BYTES or (flags & ACK and left(&payload)):
            raise _ProtocolError(PROTOCOL_ERROR if number else FRAME_SIZE_ERROR, "malformed settings")
        if flags & ACK:
            return 0
        self.settings_received = self.changed = True
        self._note_empty()
        for key, value in struct.iter_unpack(">HI", payload.pos[:left(&payload)]):
            if key == STREAMS_MAX and not self._is_server:
                self.calls_max = value
            elif key == HEADER_TABLE and value < HEADER_TABLE_BYTES and not self._table_shrunk:
                self._table_shrunk = self._table_update_due = True
            elif key == HEADER_LIST_MAX:
                self.header_bytes_max = value
            elif key == ENABLE_PUSH and value > (1 if self._is_server else 0):  # Only a client may enable them.
                raise _ProtocolError(PROTOCOL_ERROR, "an invalid setting for pushes")
            elif key == FIRST_WINDOW:
                if value > INT31_MAX:
                    raise _ProtocolError(FLOW_CONTROL_ERROR, "a window is too large")
                first_room = value
            elif key == FRAME_MAX:
                if not FRAME_BYTES_MIN <= value <= FRAME_BYTES_LIMIT:
                    raise _ProtocolError(PROTOCOL_ERROR, "a frame size out of range")
                self._frame_bytes = min(value, FRAME_BYTES)
        for stream in self.streams.values():  # A new initial window also changes those of open streams (RFC 9113, 6.9.2).
            stream.room += first_room - self._first_room
            if stream.room > INT31_MAX:
                raise _ProtocolError(FLOW_CONTROL_ERROR, "a window is too large")
        self._first_room = first_room
        self._frame(SETTINGS, ACK, 0, 0)
        return self._push_blocked()

    cdef int _on_go_away(self, uint32_t number, Reader payload) except -1:
        cdef Stream stream
        if left(&payload) < GOAWAY_BYTES or number:
            raise _ProtocolError(PROTOCOL_ERROR if number else FRAME_SIZE_ERROR, "a malformed GOAWAY")
        self.closing = self.changed = True
        cdef int64_t reason_end = min(<int64_t>left(&payload), GOAWAY_BYTES + REASON_BYTES_MAX)
        reason = payload.pos[GOAWAY_BYTES:reason_end].decode("ascii", "replace")
        self.goaway_reason = reason if reason.isprintable() else ascii(reason)
        if not self._is_server:
            for stream in list(self.streams.values()):
                if stream.open and stream.number > _get32(payload.pos) & INT31_MAX:
                    self._forget(stream).on_failure(REFUSED_STREAM, "the server is going away")
        return 0


# -- between the core and asyncio ---------------------------------------------------------------------------------------
@cython.final
cdef class Pump:
    """Moves bytes between a core and an asyncio transport.

    It leaves the rare cases to `hooks`, which are the `PumpHooks` of nokv/rpc/http2/connection.py.
    """

    cdef Core core
    cdef object hooks
    cdef public object transport  # None while there is no connection
    cdef public object divert  # if not None, it gets the input instead of the core, and the core's output waits
    cdef public object check_timer  # the timer of the next keepalive check, or None
    cdef public bint full  # the transport has asked us to stop writing
    cdef readonly bint receiving  # the core is processing input, so output waits
    cdef public int64_t silent_checks  # keepalive checks since the peer last sent anything
    cdef public double pinged_at_s  # when the unanswered ping was sent, or 0

    def __cinit__(self, Core core not None, hooks):
        self.core = core
        self.hooks = hooks

    def data_received(self, data):
        cdef Core core = <Core?>self.core
        hooks = self.hooks  # The core's handlers may cause a `release`.
        if hooks is None:
            return
        if self.divert is not None:
            self.divert(data)
            return
        if core.near_flood_limit:
            hooks.near_flood_limit()
        self.receiving = True
        self.silent_checks = 0
        try:
            core.receive(data)
        finally:
            self.receiving = False
        self.flush()
        if core.changed or (self.pinged_at_s and not core.pinging):
            hooks.control_frames()

    cpdef flush(self):
        """Write the pending output. Output that is produced while input is processed is written together afterwards."""
        cdef Core core = <Core?>self.core
        transport = self.transport
        hooks = self.hooks
        if self.receiving or transport is None or self.divert is not None:
            return
        if core._out.size:
            out = _drain(&core._out)
            if self.full and hooks.overflows(len(out)):
                return
            transport.write(out)
            if self.check_timer is None or core.throttled:
                hooks.written()
        if core.broken:
            transport.close()

    def release(self):
        """Drop the callbacks after the last input, so that their owner is freed without the garbage collector."""
        self.hooks = self.divert = None


@cython.final
cdef class RequestQueue:
    """The requests of a stream that its service has not read yet."""

    cdef Core core
    cdef Stream stream
    cdef readonly object messages
    cdef public object waiter  # the future on which the service waits for its next request, or None
    cdef object take, deserialize, on_error

    def __cinit__(self, Core core not None, Stream stream not None):
        self.core = core
        self.stream = stream
        self.messages = deque()

    def bypass(self, take, deserialize, on_error):
        """While the service waits, offer each request to `take`, which returns True if it has handled it.

        `on_error` gets the exceptions of the other two functions. If `take` is None, all requests are queued again.
        """
        self.take = take
        self.deserialize = deserialize
        self.on_error = on_error

    def add(self, message):
        if self.take is not None and self.waiter is not None and not self.waiter.done():
            on_error = self.on_error
            try:
                taken = self.take(self.deserialize(message))
            except Exception as error:
                on_error(error)
                return
            if taken:
                (<Core?>self.core)._consumed(<Stream?>self.stream, len(message))
                return
        self.messages.append(message)
        self.wake()

    cpdef wake(self):
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)
