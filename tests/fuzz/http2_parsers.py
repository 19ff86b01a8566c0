"""Fuzz targets for both sides of an HTTP/2 connection.

An input must either end the connection or be parsed the same way whether it arrives whole or in pieces.
"""

from typing import Any

import hpack

from nokv._ext.rpc.headers import HeaderDecoder
from nokv.errors import Corruption
from nokv.rpc.http2.core import Core, ErrorCode, Headers, Stream, encode_headers
from tests.fuzz.references import Refused
from tests.fuzz.target import Target

MESSAGE_BYTES_MAX = 100_000
REQUEST = encode_headers([(":method", "POST"), (":path", "/a.B/C"), ("te", "trailers"), ("x-bin", "AAE")])
ANSWER = encode_headers([(":status", "200"), ("content-type", "application/grpc")])
LAST = encode_headers([("grpc-status", "0")])


class Owner:
    """Records the events of a stream. On the server side it also echoes each message."""

    def __init__(self, core: Core, heard: list[Any], *, answers: bool) -> None:
        self.core = core
        self.heard = heard
        self.answers = answers
        self.stream: Stream

    def on_headers(self, headers: Headers) -> None:
        self.heard.append(("headers", self.stream.number, headers))

    def on_message(self, message: bytes) -> None:
        self.heard.append(("message", self.stream.number, message))
        self.core.consumed(self.stream, len(message))
        if self.answers:
            self.core.send_message(self.stream, message)

    def on_end(self) -> None:
        self.heard.append(("end", self.stream.number))
        if self.answers:
            self.core.send_headers(self.stream, LAST, last=True)

    def on_oversize(self, size: int) -> None:
        self.heard.append(("oversize", self.stream.number, size))
        self.core.reset(self.stream, ErrorCode.CANCEL)

    def on_drained(self) -> None:
        self.heard.append(("drained", self.stream.number))

    def on_failure(self, code: int, why: str) -> None:
        self.heard.append(("failure", self.stream.number, code))


def server() -> tuple[Core, list[Any]]:
    heard: list[Any] = []

    def accept(stream: Stream, headers: Headers) -> Owner:
        owner = Owner(core, heard, answers=True)
        owner.stream = stream
        heard.append(("call", stream.number, headers))
        core.send_headers(stream, ANSWER)
        return owner

    core = Core(accept, message_bytes_max=MESSAGE_BYTES_MAX, streams_max=10)
    return core, heard


def client() -> tuple[Core, list[Any]]:
    """Return a client with four calls in flight: one still open, two fully sent, and a large one."""
    heard: list[Any] = []
    core = Core(None, message_bytes_max=MESSAGE_BYTES_MAX)
    for number in range(3):
        owner = Owner(core, heard, answers=False)
        owner.stream = core.begin(owner, REQUEST)
        core.send_message(owner.stream, b"%d" % number * 10)
        if number:
            core.end(owner.stream)
    owner = Owner(core, heard, answers=False)
    owner.stream = core.begin(owner, REQUEST)
    core.send_message(owner.stream, b"x" * 90_000, last=True)
    return core, heard


def dialogue() -> tuple[bytes, bytes]:
    """Return the bytes that a client and a server exchange in a few calls of every kind."""
    (asking, _), (answering, _) = client(), server()
    said = {"client": bytearray(), "server": bytearray()}
    ping = b"\0\0\x08\x06\0\0\0\0\0" + b"12345678"
    (first, *_, large) = asking.streams.values()
    for _ in range(20):
        for name, core, other in (("client", asking, answering), ("server", answering, asking)):
            if out := core.take():
                said[name] += out
                other.receive(out)
        if large.remote_ended:
            asking.reset(first, ErrorCode.CANCEL)
    said["client"] += ping
    answering.receive(ping)
    answering.go_away()
    said["server"] += answering.take()
    return bytes(said["client"]), bytes(said["server"])


def parse(data: Any, side: Any) -> list[Any]:
    whole, pieces = bytes(data), []
    step = max(1 + len(whole) % 977, len(whole) // 4096)  # More pieces would only measure the calls themselves.
    core, heard = side()
    core.receive(whole)
    other, again = side()
    for at in range(0, len(whole), step):
        pieces.append(other.receive(whole[at : at + step]))
    assert (heard, core.broken) == (again, other.broken), "pieces are read in another way"
    assert core.take() == other.take()
    if core.broken:
        raise Corruption(core.broken)
    return heard


def parse_calls(data: Any) -> list[Any]:
    return parse(data, server)


def parse_answers(data: Any) -> list[Any]:
    return parse(data, client)


def calls() -> Target:
    return Target([dialogue()[0]], parse_calls, (2, 100, 3200))


def answers() -> Target:
    return Target([dialogue()[1]], parse_answers, (2, 100, 3200))


def parse_header_block(data: Any) -> list[Headers]:
    """Decode the block twice, so that the second pass uses what the first added to the dynamic table."""
    decoder = HeaderDecoder(16 << 10)
    try:
        return [decoder.decode(bytes(data)) for _ in range(2)]
    except ValueError as error:
        raise Corruption(str(error)) from None


def reference_header_block(data: bytes) -> list[Any]:
    decoder = hpack.Decoder(16 << 10)
    try:
        return [
            [tuple(text.decode(errors="replace") for text in field) for field in decoder.decode(data, raw=True)]
            for _ in range(2)
        ]
    except hpack.HPACKError as error:
        raise Refused(str(error)) from None


def header_blocks() -> Target:
    fields = [(":method", "POST"), (":path", "/a.B/C"), ("grpc-timeout", "4999871u"), ("token", "ü~" * 50), ("e", "")]
    small = hpack.Encoder()
    small.header_table_size = 120
    blocks = [hpack.Encoder().encode(fields * 2, huffman=huffman) for huffman in (True, False)]
    return Target(
        [REQUEST, small.encode(fields * 2), *blocks], parse_header_block, (2, 100, 3200), reference_header_block
    )
