"""Tests of which input an HTTP/2 connection accepts and which input closes it."""

import struct

import pytest

from nokv.rpc.http2.core import Core, ErrorCode, encode_headers
from tests.fuzz.http2_parsers import MESSAGE_BYTES_MAX, REQUEST, client, server
from tests.unit.rpc.frames import (
    CONTINUATION,
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PUSH,
    RESET,
    SETTINGS,
    WINDOW,
    frame,
    settings_received,
)

FRAME_BYTES = 64 << 10


def ends_with(side: Core) -> ErrorCode:
    """Return the error code of the last GOAWAY frame that was sent."""
    out = side.take()
    at = out.rindex(b"\x07\x00\x00\x00\x00\x00")  # GOAWAY on stream 0
    return ErrorCode(struct.unpack_from(">I", out, at + 10)[0])


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(DATA, 0, 1, b"x"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 2, REQUEST), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 1, b"\xff\xff\xff"), ErrorCode.COMPRESSION_ERROR),
        (frame(HEADERS, 0, 1, REQUEST) + frame(PING, 0, 0, b"x" * 8), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 12, 1, b"\x09" + b"x" * 5), ErrorCode.PROTOCOL_ERROR),
        (frame(CONTINUATION, 4, 1, REQUEST), ErrorCode.PROTOCOL_ERROR),
        (frame(WINDOW, 0, 0, b"\0" * 4), ErrorCode.PROTOCOL_ERROR),
        (frame(WINDOW, 0, 0, b"\x7f\xff\xff\xff"), ErrorCode.FLOW_CONTROL_ERROR),
        (frame(SETTINGS, 0, 0, b"x"), ErrorCode.FRAME_SIZE_ERROR),
        (frame(SETTINGS, 0, 0, struct.pack(">HI", 5, 1)), ErrorCode.PROTOCOL_ERROR),
        (frame(PUSH, 4, 1), ErrorCode.PROTOCOL_ERROR),
        (frame(PING, 0, 0, b"x"), ErrorCode.FRAME_SIZE_ERROR),
        (frame(DATA, 0, 0, b"x" * (FRAME_BYTES + 1)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(PING, 0, 0, b"x" * 8) * 1001, ErrorCode.ENHANCE_YOUR_CALM),
        (frame(SETTINGS, 0, 0) * 1001, ErrorCode.ENHANCE_YOUR_CALM),
        (frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * 1001, ErrorCode.ENHANCE_YOUR_CALM),
        (frame(HEADERS, 0, 1, b"x" * 33_000), ErrorCode.ENHANCE_YOUR_CALM),
        (
            b"".join(frame(HEADERS, 4, n, REQUEST) + frame(RESET, 0, n, b"\0" * 4) for n in range(1, 2100, 2)),
            ErrorCode.ENHANCE_YOUR_CALM,
        ),
    ],
)
def test_a_connection_ends(data: bytes, code: ErrorCode) -> None:
    side, heard = settings_received()
    side.receive(data)
    assert side.broken and side.closing and not side.streams
    assert ends_with(side) is code
    count = len(heard)
    side.receive(frame(HEADERS, 4, 99, REQUEST))  # nothing is read after that
    assert len(heard) == count and not side.take()


def test_it_speaks_nothing_else() -> None:
    side, _ = server()
    side.receive(b"GET / HTTP/1.1\r\n\r\n")
    assert side.broken == "it does not speak HTTP/2"


def test_headers_that_expand_beyond_the_limit() -> None:
    side, _ = settings_received()
    many = b"\x40" + b"\x01a" + b"\x7f\x81\x1f" + b"v" * 4096 + b"\xbe" * 200  # one large header, named 200 times
    side.receive(frame(HEADERS, 4, 1, many))
    assert ends_with(side) is ErrorCode.COMPRESSION_ERROR


def test_calls_above_the_limit_are_turned_away() -> None:
    side, heard = settings_received()
    for number in range(1, 25, 2):
        side.receive(frame(HEADERS, 4, number, REQUEST))
    assert [event[1] for event in heard if event[0] == "call"] == list(range(1, 21, 2))
    assert frame(RESET, 0, 21, struct.pack(">I", ErrorCode.REFUSED_STREAM)) in side.take()
    assert not side.broken


def test_messages_that_are_too_long_or_compressed_end_their_call_only() -> None:
    side, heard = settings_received()
    for number, head in (
        (1, b"\0" + struct.pack(">I", MESSAGE_BYTES_MAX + 1)),
        (3, b"\1" + struct.pack(">I", 1) + b"x"),
    ):
        side.receive(frame(HEADERS, 4, number, REQUEST) + frame(DATA, 0, number, head))
    assert ("oversize", 1, MESSAGE_BYTES_MAX + 1) in heard and ("failure", 3, ErrorCode.PROTOCOL_ERROR) in heard
    assert not side.broken and not side.streams


def test_who_does_not_read_bounds_what_may_be_sent() -> None:
    """The flow-control window is replenished when the 1 MiB messages are read, not when they arrive."""
    heard: list[bytes] = []

    class Lazy:
        def on_message(self, message: bytes) -> None:
            heard.append(message)

        def __getattr__(self, name: str) -> object:
            return lambda *_: None

    receiving = Core(lambda stream, headers: Lazy(), message_bytes_max=1 << 20)  # type: ignore[arg-type, return-value]
    sending = Core(None, message_bytes_max=1)
    stream = sending.begin(Lazy(), REQUEST)  # type: ignore[arg-type]
    for _ in range(50):
        sending.send_message(stream, b"x" * (1 << 20))

    def carry() -> None:
        while (out := sending.take()) or (back := receiving.take()):
            if out:
                receiving.receive(out)
                back = receiving.take()
            sending.receive(back)

    carry()
    held = len(heard)
    assert 2 <= held <= 8
    theirs = receiving.streams[1]
    for _ in range(100):
        if heard:
            receiving.consumed(theirs, len(heard.pop()))
            held += 1
        before = len(heard)
        carry()
        held += len(heard) - before
        if not stream.pending and not heard:
            break
    assert not stream.pending and not heard


def test_a_server_that_goes_away_says_which_calls_it_took() -> None:
    side, heard = client()
    side.receive(frame(GOAWAY, 0, 0, struct.pack(">II", 3, 0)))
    assert [event for event in heard if event[0] == "failure"] == [
        ("failure", 5, ErrorCode.REFUSED_STREAM),
        ("failure", 7, ErrorCode.REFUSED_STREAM),
    ]
    assert list(side.streams) == [1, 3] and side.closing


def test_headers_are_ascii() -> None:
    assert encode_headers([("a", "b" * 300)]) == b"\0\x01a\x7f\xad\x01" + b"b" * 300
    with pytest.raises(UnicodeEncodeError):
        encode_headers([("a", "ü")])


class Deaf:
    def __getattr__(self, name: str) -> object:
        return lambda *_: None


def test_messages_that_were_never_read_do_not_use_up_the_connection() -> None:
    receiving, sending = Core(lambda *_: Deaf(), message_bytes_max=1 << 20), Core(None, message_bytes_max=1)
    for _ in range(40):
        sending.receive(receiving.take())
        stream = sending.begin(Deaf(), REQUEST)
        assert sending.send_message(stream, bytes(1 << 20))
        sending.reset(stream, ErrorCode.CANCEL)
        receiving.receive(sending.take())


def test_pings_that_answer_our_messages_are_no_flood() -> None:
    """Go's client pings whenever data arrives, and a watcher sends nothing else."""
    side, _ = settings_received()
    side.receive(frame(HEADERS, 4, 1, REQUEST))
    for _ in range(3000):
        side.send_message(side.streams[1], b"event")
        side.receive(frame(PING, 0, 0, b"x" * 8))
    assert not side.broken


def test_nothing_is_sent_into_a_window_that_has_shrunk_below_zero() -> None:
    side, _ = settings_received()
    side.receive(frame(HEADERS, 4, 1, REQUEST))
    side.send_message(side.streams[1], b"x" * 95)
    side.receive(frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 10)))
    side.take()
    assert not side.send_message(side.streams[1], b"later") and not side.take()
    side.receive(frame(WINDOW, 0, 1, struct.pack(">I", 100)))
    assert side.take().endswith(b"later")


def test_answers_keep_their_calls_open_while_the_socket_is_full() -> None:
    side, _ = settings_received()
    side.hold(True)
    for number in range(1, 41, 2):
        side.receive(frame(HEADERS, 4, number, REQUEST) + frame(DATA, 1, number, b"\0\0\0\0\4echo"))
    assert b"echo" not in side.take() and len(side.streams) == 10
    side.hold(False)
    assert side.take().count(b"echo") == 10 and not side.streams


def test_a_large_message_is_framed_in_bursts() -> None:
    side, _ = settings_received()
    side.burst_bytes = 1000
    side.receive(frame(HEADERS, 4, 1, REQUEST))
    side.take()
    assert not side.send_message(side.streams[1], b"\xaa" * 20_000)
    bursts = [side.take()]
    while side.throttled:
        side.resume_burst()
        bursts.append(side.take())
    assert max(map(len, bursts)) < 1100 and b"".join(bursts).count(b"\xaa") == 20_000


@pytest.mark.parametrize("field", [b"\0\x06x-user\x04Jos\xe9", b"\x40\x02\xff\xfe\x01a"], ids=["value", "indexed name"])
def test_a_header_that_is_not_utf8_ends_no_call(field: bytes) -> None:
    side, _ = settings_received()
    side.receive(frame(HEADERS, 4, 1, REQUEST + field) + frame(HEADERS, 4, 3, REQUEST))
    assert sorted(side.streams) == [1, 3] and side.take().count(b":status\x03200") == 2
