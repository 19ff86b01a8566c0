"""RDB files for the fuzzer: one from our writer, and one with the packed encodings, including pre-6.2 ones."""

import io
import struct
from typing import Any

from nokv.gateways.redis.rdb.keys import ConsumerGroup, Key, Totals
from nokv.gateways.redis.rdb.loading import survey
from nokv.gateways.redis.rdb.reader import RdbReader
from nokv.gateways.redis.rdb.writer import write_rdb
from nokv.gateways.redis.storage.layout import HASH, STREAM, STRING, ZSET
from nokv.gateways.redis.storage.stream import Pending
from tests.fuzz.target import Target


def _string(data: bytes) -> bytes:
    return bytes([len(data)]) + data


ZIPLIST = _string(struct.pack("<IIH", 18, 13, 2) + b"\0\1a" + b"\3\xc0\xd4\xfe" + b"\xff")
LISTPACK = _string(struct.pack("<IH", 13, 2) + b"\x81a\2" + b"\xde\xd4\2" + b"\xff")
ENCODED = [  # code, value, its items
    (0, b"\xc3\5\x0c\0a\xe0\2\0", [b"a" * 12]),
    (3, b"\2\1a\x031.5\1b\xfe", [(b"a", 1.5), (b"b", float("inf"))]),
    (7, b"\x81" + bytes(8) + b"\2\7\5\1a\4" + bytes(8) + b"\0", []),
    (9, _string(b"\1\1a\2\1bc?\xff"), [(b"a", b"bc")]),
    (10, ZIPLIST, [b"a", b"-300"]),
    (11, _string(struct.pack("<IIh", 2, 1, -5)), [b"-5"]),
    (12, ZIPLIST, [(b"a", -300.0)]),
    (16, LISTPACK, [(b"a", b"-300")]),
    (18, b"\2\1\1z\2" + LISTPACK, [b"z", b"a", b"-300"]),
    (24, struct.pack("<q", 70) + b"\2\3\1a\1b\0\1c\1d", [(b"a", b"b", 72), (b"c", b"d")]),
    (28, b"\2\1\5\0\3\1x\5\1" + bytes(8), []),
]
PACKED = b"REDIS0004" + b"".join(bytes([code, 1, code]) + value for code, value, _ in ENCODED) + b"\xff"


def written() -> bytes:
    group = ConsumerGroup(b"g", 2, 2, {b"c": 7}, {2: Pending(b"c", 7, 1)})
    keys = [
        Key(0, b"s", STRING, 99, [b"abc"], 3),
        Key(0, b"h", HASH, 0, [(b"f", b"v")], 1),
        Key(1, b"z", ZSET, 0, [(b"m", 0.5)], 1),
        Key(1, b"x", STREAM, 0, [(1, [b"a", b"1"]), (2, [b"b", b"2"]), Totals(2, 0, 2), group], 2),
    ]
    write_rdb(keys, (file := io.BytesIO()).write)
    return file.getvalue()


def parse(data: Any) -> Any:
    return survey(RdbReader(io.BytesIO(data).read, "dump.rdb"), 0)


def rdb() -> Target:
    return Target([written(), PACKED], parse, (3, 100, 3200))
