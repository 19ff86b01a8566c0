"""Fuzz targets of the Redis gateway: requests, and the heads of keys."""

from typing import Any

from nokv._ext.redis.heads import Entry, Space, decode_head, encode_head
from nokv._ext.redis.parser import Parser, ProtocolError
from nokv._ext.redis.text import add_floats, matches, to_float, to_integer
from nokv.gateways.redis.storage import layout
from nokv.gateways.redis.storage.positions import Position, decode_positions
from tests.fuzz.references import Refused
from tests.fuzz.target import Target
from tests.unit.gateways.redis.wire import request


def parse_requests(data: Any, piece: int = 1 << 20) -> list[list[bytes]]:
    parser, found = Parser(), []
    parser.logged_in = True
    for at in range(0, len(data), piece):
        parser.feed(bytes(data[at : at + piece]))
        found += iter(parser.take, None)
    for *_, word in found:
        number = to_integer(word)
        assert number is None or (b"%d" % number == word and to_float(word) == float(number))
        assert add_floats(word, b"1") == add_floats(b"1", word)
        assert matches(b"*" + word[:64], b"abc") >= matches(word[:64], b"abc")
    return found


def in_small_pieces(data: bytes) -> list[list[bytes]]:
    try:
        return parse_requests(data, 1 + len(data) // 200)
    except ProtocolError as error:
        raise Refused(str(error)) from None


def requests() -> Target:
    corpus = [
        request("SET", "k", b"\r\n" * 20) + request("INCRBY", "", -(2**63)) + request("KEYS", "[^b-d\\]]?*"),
        b"*0\r\n\r\nset \"a\\x41\\n\" 'it\\'s' 1.5e3\r\nPING\n",
    ]
    return Target(corpus, parse_requests, (2, 100, 3200), in_small_pieces)


def heads() -> Target:
    space = Space(0)

    def parse(data: Any) -> None:
        assert encode_head(decode_head(space, b"k", bytes(data))) == bytes(data)

    entries = [Entry(b"k", kind, bytes(layout.ID_BYTES)) for kind in (*range(1, 7), layout.HASH)]
    entries[-1].field_expiry_ms = 5
    entries.append(Entry(b"k", layout.STRING, b""))
    return Target(list(map(encode_head, entries)), parse, (2, 100, 3200))


def positions() -> Target:
    row = layout.pack([Position(1 << 40, b"job:17", 2000), Position(1 << 33, b"", 0, 3)])
    return Target([row], lambda data: decode_positions(bytes(data)), (0.5, 100, 3200))
