"""Builds tables in memory, and checks their reads against their entries."""

import itertools
import struct
from collections.abc import Callable

from hypothesis import strategies as st

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv.env.ports import Buffer

Entry = tuple[bytes, int, int, bytes]  # family || user key, sequence, kind, value
MAX = (1 << 56) - 1


class MemoryFile:
    """A WritableFile in memory."""

    def __init__(self) -> None:
        self.data = bytearray()

    def write(self, data: Buffer, /) -> int:
        part = memoryview(data)[: max(1, len(data) // 2)]  # a short write, as the port allows
        self.data += part
        return len(part)

    def sync(self) -> None: ...
    def close(self) -> None: ...


def build(entries: list[Entry], codec: str = "none", **options: int) -> bytes:
    file = MemoryFile()
    builder = TableBuilder(file, compression=codec, **({"block_bytes": 64, "restart_interval": 3} | options))
    for key, sequence, kind, value in entries:
        builder.add(key, value if kind else None, sequence)
    properties = builder.finish()
    assert properties["size"] == len(file.data)
    return bytes(file.data)


def opened(data: bytes, **keywords: int) -> Table:
    return Table(data, "t.sst", BlockCache(1 << 16), **keywords)


def internal(key: bytes, sequence: int, kind: int) -> bytes:
    return key + struct.pack(">Q", ~(sequence << 8 | kind) & (1 << 64) - 1)


def order(entry: Entry) -> tuple[bytes, int]:
    return entry[0], -(entry[1] << 8 | entry[2])


KEYS = st.binary(min_size=1, max_size=6) | st.sampled_from(
    [b"a", b"aa", b"aaa", b"aab", b"ab", b"b", b"\xff\xff", b"a\0"]
)
ENTRIES = st.dictionaries(
    st.tuples(KEYS, st.integers(0, 30)), st.none() | st.binary(max_size=40), min_size=1, max_size=80
).map(lambda d: sorted(((k, s, int(v is not None), v or b"") for (k, s), v in d.items()), key=order))


def forward(cursor: OwnedCursor) -> list[Entry]:
    found = []
    cursor.seek_first()
    while cursor.valid:
        found.append(cursor.entry)
        cursor.next()
    return found


def backward(cursor: OwnedCursor) -> list[Entry]:
    found = []
    cursor.seek_last()
    while cursor.valid:
        found.append(cursor.entry)
        cursor.prev()
    return found


def check_reads(entries: list[Entry], get: Callable[[bytes, int], object], cursor: OwnedCursor, extra: bytes) -> None:
    """Compare every kind of read with the model."""
    assert forward(cursor) == entries
    assert backward(cursor) == entries[::-1]
    keys = {e[0] for e in entries} | {extra, extra + b"\0", extra[:-1] or b"z"}
    for key in keys:
        for sequence in (0, 1, 7, 30, MAX):
            expected = next(((e[2], e[3]) for e in entries if e[0] == key and e[1] <= sequence), None)
            assert get(key, sequence) == expected, (key, sequence)
            target = internal(key, sequence, 255)
            rest = [e for e in entries if order(e) >= (key, -(sequence << 8 | 255))]
            cursor.seek(target)
            assert cursor.valid == bool(rest)
            if rest:
                assert cursor.entry == rest[0]


def read_payload(payload: bytes) -> list[Entry] | None:
    """Parse a block as docs/internals/formats/sst.md describes it. Return None if it is not valid."""
    at, key, found = 0, b"", []

    def number() -> int:
        nonlocal at
        n = 0
        for shift in range(0, 70, 7):
            if at >= end:
                raise ValueError
            n |= (payload[at] & 127) << shift
            at += 1
            if payload[at - 1] < 128:
                if n >> 64:
                    raise ValueError
                return n
        raise ValueError

    count = struct.unpack_from("<I", payload, len(payload) - 4)[0] if len(payload) >= 8 else 0
    end = len(payload) - 4 - 4 * count
    if count == 0 or end < 0:
        return None
    restarts = list(struct.unpack_from(f"<{count}I", payload, end))
    while at < end:
        stands_alone = at in restarts[:1]
        if stands_alone:
            restarts.pop(0)
        try:
            shared, unshared, size = number(), number(), number()
        except ValueError:
            return None
        if unshared < 8 or shared + unshared <= 8 or shared + unshared > 1 << 17 or unshared + size > end - at:
            return None
        if shared and (stands_alone or shared + 8 > len(key)):
            return None
        key = key[:shared] + payload[at : at + unshared]
        packed = ~struct.unpack(">Q", key[-8:])[0] & (1 << 64) - 1
        value = payload[at + unshared : at + unshared + size]
        found.append((key[:-8], packed >> 8, packed & 255, value))
        at += unshared + size
    rises = all(order(a) < order(b) for a, b in itertools.pairwise(found))
    return found if found and rises and not restarts else None
