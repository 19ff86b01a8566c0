"""Reads an RDB file from front to back. Pure.

A file begins with its maker and version, such as `REDIS0011`, and ends with a CRC-64. Between them are records, each of
which begins with a `Code`. Most codes name the type and the encoding of a key, whose name and value follow. The others
set the database or the expiry of what follows, or hold hints that an import can skip. Redis's `rdb.c` defines the
format.

A value may be far larger than the memory, so each key has an iterator of its items, which reads them from the file on
demand. One string of the file is in memory at a time, or the pending messages of one consumer group.
"""

import io
import math
import re
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from nokv._ext.redis.packed import lzf_decompress, read_listpack, read_ziplist
from nokv._ext.redis.strings import STRING_BYTES_LIMIT
from nokv.errors import Corruption, NotSupported, UsageError
from nokv.gateways.redis.rdb.keys import DELETED, SAME_FIELDS, Code, ConsumerGroup, Key, Totals, crc64
from nokv.gateways.redis.storage.layout import HASH, LIST, SET, STREAM, STRING, ZSET
from nokv.gateways.redis.storage.stream import MESSAGE_ID_BYTES, SEQUENCE_MAX, UNKNOWN, Message, Pending

VERSIONS_MAX = {b"REDIS": 14, b"VALKEY": 80}
FIRST_WITH_CHECKSUM = 5
PIECE_BYTES = 1 << 20
HEADER_BYTES = 9
CHECKSUM_BYTES = 8
_DUMP_TRAILER = struct.Struct("<HQ")  # the RDB version and the checksum
_INTSET_HEADER = struct.Struct("<II")  # the bytes of each number, and how many there are
_INTSET_FORMATS = {2: "<h", 4: "<i", 8: "<q"}

# The first byte of a length or of a string.
_LENGTH_14_BITS = 0x40  # A lower byte is the length itself. From here on, its low six bits and the next byte are.
_LENGTH_32_BITS, _LENGTH_64_BITS = 0x80, 0x81
_INTEGER_BYTES = {0xC0: 1, 0xC1: 2, 0xC2: 4}  # The string is stored as a signed number of this size.
_COMPRESSED = 0xC3

_SPECIAL_SCORES = {253: b"nan", 254: b"inf", 255: b"-inf"}  # in place of the length of a score's text
_ZIPMAP_LONG_LENGTH, _ZIPMAP_END = 0xFE, 0xFF
_SINGLE_ELEMENT_NODE = 1  # A node of a list holds one large element instead of a listpack.
_EXPIRY_MS_LIMIT = 1 << 62

# The tags of the fields in a module's value.
_MODULE_END, _MODULE_SIGNED, _MODULE_UNSIGNED, _MODULE_FLOAT, _MODULE_DOUBLE, _MODULE_STRING = range(6)

# The tags of the elements of an array. The other two tags mark a string.
_ARRAY_NUMBER_TAGS = (1, 2)
_ARRAY_TAG_MAX = 3

_MODULE_LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_KINDS = {
    "STRING": STRING,
    "MODULE": STRING,
    "ARRAY": STRING,
    "LIST": LIST,
    "SET": SET,
    "ZSET": ZSET,
    "HASH": HASH,
    "STREAM": STREAM,
}
_KIND_OF = {int(code): _KINDS[code.name.split("_")[0]] for code in Code if code < Code.SLOT_SIZES}
"""The kind of key for each code that begins a key. A code's name begins with its kind."""


class _Input:
    """Reads the numbers and strings of a file. Raises ValueError for invalid input."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read
        self._buffer = b""
        self._at = 0
        self._passed, self._crc = 0, 0  # the size and the checksum of the input before the buffer

    @property
    def offset(self) -> int:
        return self._passed + self._at

    def checksum(self) -> int:
        """Return the CRC-64 of everything that was taken so far."""
        return crc64(self._buffer[: self._at], self._crc)

    def fill(self, size: int) -> bool:
        """Read until the buffer has `size` more bytes. Return False if the input ends before that."""
        self._passed, self._crc = self.offset, self.checksum()
        pieces = [self._buffer[self._at :]]
        missing = size - len(pieces[0])
        while missing > 0 and (piece := self._read(PIECE_BYTES)):
            pieces.append(piece)
            missing -= len(piece)
        self._buffer = b"".join(pieces)
        self._at = 0
        return missing <= 0

    def take(self, size: int) -> bytes:
        if self._at + size > len(self._buffer) and not self.fill(_bounded(size)):
            raise ValueError("the file ends too early")
        self._at += size
        return self._buffer[self._at - size : self._at]

    def signed(self, size: int) -> int:
        return int.from_bytes(self.take(size), "little", signed=True)

    def length(self, first: int | None = None) -> int:
        """Read a number in the encoding of lengths. `first` is its first byte, if the caller has taken that."""
        first = self.take(1)[0] if first is None else first
        if first < _LENGTH_14_BITS:
            return first
        if first < _LENGTH_32_BITS:
            return (first - _LENGTH_14_BITS) << 8 | self.take(1)[0]
        if first > _LENGTH_64_BITS:
            raise ValueError("a length has an unknown encoding")
        return int.from_bytes(self.take(4 if first == _LENGTH_32_BITS else 8))

    def times(self) -> range:
        """Read a count, and return a range for a loop over that many elements."""
        return range(self.length())

    def string(self) -> bytes:
        first = self.take(1)[0]
        if first < _LENGTH_14_BITS:
            return self.take(first)
        if first in _INTEGER_BYTES:
            return b"%d" % self.signed(_INTEGER_BYTES[first])
        if first == _COMPRESSED:
            compressed_size, size = self.length(), _bounded(self.length())
            return lzf_decompress(self.take(compressed_size), size)
        return self.take(self.length(first))

    def id(self) -> int:
        """Read the id of a stream's message that is stored as two lengths: its milliseconds and its sequence."""
        return self.length() << 64 | self.length()


def _bounded(size: int) -> int:
    if size > STRING_BYTES_LIMIT:
        raise ValueError(f"a string has {size:,} bytes, and the limit is {STRING_BYTES_LIMIT:,}")
    return size


class RdbReader:
    """Iterates over the keys of a file. The checksum is verified after the last key.

    Raises UsageError if it is not an RDB file, NotSupported for a newer version, and Corruption with the offset.
    """

    def __init__(self, read: Callable[[int], bytes], path: str) -> None:
        self._input = _Input(read)
        self._path = path
        self.function_libraries = 0
        self.is_log_base = False  # the file says that it is only the first part of an append-only log
        head = self._input.take(HEADER_BYTES) if self._input.fill(HEADER_BYTES) else b""
        if not (found := re.fullmatch(rb"(REDIS|VALKEY)(\d+)", head)):
            raise UsageError(f"{path} is not an RDB file", hint="redis-cli --rdb dump.rdb fetches one")
        self._maker = found[1]
        self._version = int(found[2])
        if self._version > VERSIONS_MAX[self._maker]:
            raise NotSupported(
                f"{path} has RDB version {self._version}, and this release reads up to {VERSIONS_MAX[self._maker]}",
                hint="update nokv",
            )

    @property
    def offset(self) -> int:
        return self._input.offset

    def __iter__(self) -> Iterator[Key]:
        return self._located(self._keys())

    def _located(self, items: Iterator[Any]) -> Iterator[Any]:
        """Yield the items, and turn an error in their bytes into Corruption with the present offset."""
        try:
            yield from items
        except (ValueError, struct.error) as error:
            hint = "copy the file again; redis-check-rdb examines it"
            raise Corruption(str(error)[:200], path=self._path, offset=self.offset, hint=hint) from None

    def _keys(self) -> Iterator[Key]:
        source = self._input
        db = 0
        expires_ms = 0
        while (code := source.take(1)[0]) != Code.END:
            # Only in a file of Valkey does the code HASH_EXPIRING_VALKEY have that meaning.
            if code in _KIND_OF and (code != Code.HASH_EXPIRING_VALKEY or self._maker == b"VALKEY"):
                key = Key(db, source.string(), _KIND_OF[code], expires_ms, ())
                items = self._located(_READERS[key.kind](source, code, key))
                key.items = items
                yield key
                deque(items, maxlen=0)  # Skip the items that the caller has not read.
                expires_ms = 0
            elif code in (Code.EXPIRY_MS, Code.EXPIRY_S):
                # 0 means no expiry, so a time that is not positive becomes 1, which has passed as well.
                expires_ms = max(source.signed(8) if code == Code.EXPIRY_MS else source.signed(4) * 1000, 1)
            elif code == Code.SELECT:
                db = source.length()
            else:
                self._pass_over(code)
        if self._version >= FIRST_WITH_CHECKSUM:
            expected = source.checksum()
            stored = int.from_bytes(source.take(CHECKSUM_BYTES), "little")
            if stored not in (expected, 0):  # Redis writes 0 with `rdbchecksum no`
                raise ValueError("the checksum is wrong")
        if source.fill(1):
            raise NotSupported(
                f"{self._path} has data after its end, as an append-only file does",
                hint="let Redis load it, and import from there with --from",
            )

    def _note(self) -> None:
        """Read an auxiliary field of the file, which is a name and a value."""
        name, value = self._input.string(), self._input.string()
        if name in (b"aof-base", b"aof-preamble") and value == b"1":
            self.is_log_base = True

    def _pass_over(self, code: int) -> None:
        """Read the fields of a record that is not imported."""
        source = self._input
        fields: dict[int, list[Callable[[], object]]] = {
            Code.NOTE: [self._note],
            Code.SIZES: [source.length] * 2,
            Code.SLOT_SIZES: [source.length] * 3,
            Code.IDLE: [source.length],
            Code.FREQUENCY: [lambda: source.take(1)],
            Code.FUNCTIONS: [source.string],
            Code.MODULE_DATA: [lambda: _pass_over_module(source)],
        }
        if code not in fields:
            raise NotSupported(
                f"{self._path} has a record of the unknown type {code} at offset {self.offset - 1}",
                hint="a newer Redis or Valkey may have written it: delete the keys of that type there, or update nokv",
            )
        for field in fields[code]:
            field()
        if code == Code.FUNCTIONS:
            self.function_libraries += 1


def is_dump_payload(payload: bytes) -> bool:
    """Return True if the result of a DUMP has a known version and the right checksum.

    A payload is a code, a value as a file stores it, and a trailer."""
    if len(payload) <= _DUMP_TRAILER.size:
        return False
    version, checksum = _DUMP_TRAILER.unpack(payload[-_DUMP_TRAILER.size :])
    is_known = version <= VERSIONS_MAX[b"REDIS"] or version == VERSIONS_MAX[b"VALKEY"]
    return bool(is_known and checksum == crc64(payload[:-CHECKSUM_BYTES], 0))


def read_dump_payload(payload: bytes) -> tuple[int, list[Any]]:
    """Return the kind and the items of a DUMP. Raises Corruption, or NotSupported for a type that cannot be stored."""
    if (code := payload[0]) not in _KIND_OF:
        raise NotSupported(f"the payload has the unknown type {code}")
    key = Key(db=0, name=b"", kind=_KIND_OF[code], expires_ms=0, items=())
    source = _Input(io.BytesIO(payload[1 : -_DUMP_TRAILER.size]).read)
    try:
        items = list(_READERS[key.kind](source, code, key))
    except (ValueError, struct.error) as error:
        raise Corruption(f"the payload is damaged: {error}") from None
    if key.obstacle or not items:
        raise NotSupported(f"the payload holds {key.obstacle or 'an empty collection'}")
    return key.kind, items


def _pass_over_array(source: _Input) -> None:
    """Skip an array of Redis 8.8. Each element has an index, a tag, and either a number of 8 bytes or a string."""
    count = source.length()
    has_insert_index = source.length()
    if has_insert_index:
        _insert_index = source.length()
    for _ in range(count):
        _index, tag = source.length(), source.length()
        if tag > _ARRAY_TAG_MAX:
            raise ValueError("an element of an array has an unknown encoding")
        _element = source.take(8) if tag in _ARRAY_NUMBER_TAGS else source.string()


def _pass_over_module(source: _Input) -> str:
    """Skip the value of a module, and return the name of its type."""
    type_id = source.length()
    while (tag := source.length()) != _MODULE_END:
        if tag in (_MODULE_SIGNED, _MODULE_UNSIGNED):
            source.length()
        elif tag in (_MODULE_FLOAT, _MODULE_DOUBLE):
            source.take(4 if tag == _MODULE_FLOAT else 8)
        elif tag == _MODULE_STRING:
            source.string()
        else:
            raise ValueError("a module's value has an unknown field")
    # The id has nine letters of six bits each, above ten bits for the version of the encoding.
    return "".join(_MODULE_LETTERS[(type_id >> shift) & 0x3F] for shift in reversed(range(10, 64, 6)))


def _grouped(items: Iterable[bytes], size: int) -> Iterator[tuple[bytes, ...]]:
    """Return tuples of `size` consecutive items. Iterating raises ValueError if some are left over."""
    shared = iter(items)  # `zip` takes each slot of a tuple from this one iterator.
    return zip(*[shared] * size, strict=True)


# -- the items of each kind of key ------------------------------------------------------------------------------------
def _string(source: _Input, code: int, key: Key) -> Iterator[bytes]:
    """Yield a string in pieces. Skip a type that cannot be stored, and name it in `key.obstacle`."""
    if code == Code.MODULE:
        key.obstacle = f"the module type {_pass_over_module(source)}"
        return
    if code == Code.ARRAY:
        _pass_over_array(source)
        key.obstacle = "the type array of Redis 8.8"
        return
    value = source.string()
    for at in range(0, len(value) or 1, PIECE_BYTES):
        yield value[at : at + PIECE_BYTES]


def _list(source: _Input, code: int, _key: Key) -> Iterator[bytes]:
    node_count = 1 if code == Code.LIST_ZIPLIST else source.length()
    for _ in range(node_count):
        if code in (Code.LIST_ZIPLIST, Code.LIST_ZIPLISTS):
            yield from read_ziplist(source.string())
        elif code == Code.LIST:
            yield source.string()
        else:
            node_kind, node = source.length(), source.string()
            yield from [node] if node_kind == _SINGLE_ELEMENT_NODE else read_listpack(node)


def _set(source: _Input, code: int, _key: Key) -> Iterator[bytes]:
    if code == Code.SET:
        yield from (source.string() for _ in source.times())
    elif code == Code.SET_LISTPACK:
        yield from read_listpack(source.string())
    else:
        data = source.string()
        width, count = _INTSET_HEADER.unpack_from(data)
        numbers = data[_INTSET_HEADER.size :]
        if width not in _INTSET_FORMATS or len(numbers) != width * count:
            raise ValueError("a set of integers does not have its declared size")
        yield from (b"%d" % number for (number,) in struct.iter_unpack(_INTSET_FORMATS[width], numbers))


def _sorted_set(source: _Input, code: int, _key: Key) -> Iterator[tuple[bytes, float]]:
    pairs: Iterator[tuple[Any, ...]]
    if code == Code.ZSET:
        pairs = ((source.string(), *struct.unpack("<d", source.take(8))) for _ in source.times())
    elif code == Code.ZSET_TEXT:
        pairs = ((source.string(), _score_text(source)) for _ in source.times())
    else:
        pairs = _grouped((read_ziplist if code == Code.ZSET_ZIPLIST else read_listpack)(source.string()), 2)
    for member, given in pairs:
        if math.isnan(score := float(given)):
            raise ValueError("a score is not a number")
        yield member, score


def _score_text(source: _Input) -> bytes:
    size = source.take(1)[0]
    return _SPECIAL_SCORES.get(size) or source.take(size)


def _hash(source: _Input, code: int, _key: Key) -> Iterator[tuple[Any, ...]]:
    """Yield (field, value), or (field, value, expiry in ms) for a field that expires."""
    if code == Code.HASH:
        yield from ((source.string(), source.string()) for _ in source.times())
    elif code == Code.HASH_ZIPMAP:
        yield from _grouped(_zipmap(source.string()), 2)
    elif code in (Code.HASH_ZIPLIST, Code.HASH_LISTPACK):
        yield from _grouped((read_ziplist if code == Code.HASH_ZIPLIST else read_listpack)(source.string()), 2)
    else:
        for field, value, at_ms in _expiring_fields(source, code):
            if at_ms >= _EXPIRY_MS_LIMIT:
                raise ValueError("a field has an impossible expiry time")
            yield (field, value, at_ms) if at_ms > 0 else (field, value)


def _expiring_fields(source: _Input, code: int) -> Iterator[tuple[bytes, bytes, int]]:
    """Return each field with its value and its expiry in ms, which is not positive if it has none."""
    if code == Code.HASH_EXPIRING_VALKEY:
        return ((source.string(), source.string(), source.signed(8)) for _ in source.times())
    first_ms = source.signed(8)
    if code == Code.HASH_EXPIRING_LISTPACK:
        return ((field, value, int(at)) for field, value, at in _grouped(read_listpack(source.string()), 3))
    # Each field begins with its expiry: 0 for none, and otherwise 1 more than its distance from the earliest one.
    offsets = (source.length() for _ in source.times())
    return ((source.string(), source.string(), first_ms + offset - 1 if offset else 0) for offset in offsets)


def _zipmap(data: bytes) -> Iterator[bytes]:
    """Yield the fields and values of a hash of Redis 2.4 in turn. A value may be followed by unused bytes."""
    source = _Input(io.BytesIO(data[1:]).read)  # The first byte is a count, which is not needed.
    is_value = False
    while (size := source.take(1)[0]) != _ZIPMAP_END:
        if size == _ZIPMAP_LONG_LENGTH:
            size = int.from_bytes(source.take(4), "little")
        unused = source.take(1)[0] if is_value else 0
        yield source.take(size + unused)[:size]
        is_value = not is_value


def _stream(source: _Input, code: int, _key: Key) -> Iterator[Message | Totals | ConsumerGroup]:
    """Yield the messages of a stream, then its totals, and then its consumer groups."""
    count, newest = 0, -1
    for _ in source.times():
        for id_, fields in _messages(source.string(), read_listpack(source.string())):
            if id_ <= newest:
                raise ValueError("the messages of a stream are not in order")
            count += 1
            newest = id_
            yield id_, fields

    length = source.length()
    totals = Totals(last=source.id(), last_deleted=0, added=count)
    if length != count or totals.last < newest:
        raise ValueError("a stream does not have its declared messages")
    if code >= Code.STREAM_2:
        _first_id = source.id()
        totals.last_deleted = source.id()
        totals.added = source.length()
    yield totals

    for _ in source.times():
        yield _group(source, code)
    if code >= Code.STREAM_4:  # skip the state with which Redis detects a repeated XADD IDMP
        _duration, _capacity = source.length(), source.length()
        for _ in source.times():
            _producer = source.string()
            for _ in source.times():
                _token, _message = source.string(), source.id()
        _added, _repeated = source.length(), source.length()


def _messages(base: bytes, elements: list[bytes]) -> Iterator[Message]:
    """Decode one node of a stream. Ids are stored relative to `base`, and its first field names only once."""
    base_ms, base_sequence = struct.unpack(">QQ", base)
    unread = iter(elements)

    def take(count: int) -> list[bytes]:
        taken = list(islice(unread, count))
        if len(taken) != count:
            raise ValueError("a node of a stream ends too early")
        return taken

    live, deleted, name_count = map(int, take(3))
    names = take(name_count + 1)[:-1]  # A zero ends the names.
    for _ in range(live + deleted):
        flags, ms_delta, sequence_delta = map(int, take(3))
        if flags & SAME_FIELDS:
            fields = [word for pair in zip(names, take(name_count), strict=True) for word in pair]
        else:
            field_count = int(take(1)[0])
            fields = take(2 * field_count)
        take(1)  # the number of the message's elements, with which Redis reads a node backwards
        if not flags & DELETED:
            # The differences are signed, and wrap around at 64 bits.
            ms = (base_ms + ms_delta) & SEQUENCE_MAX
            sequence = (base_sequence + sequence_delta) & SEQUENCE_MAX
            yield ms << 64 | sequence, fields


def _group(source: _Input, code: int) -> ConsumerGroup:
    """Read a consumer group: first all its pending messages, and then each consumer with the ids of its own."""
    group = ConsumerGroup(source.string(), source.id(), read=None, pending={}, consumers={})
    if code >= Code.STREAM_2:
        read = source.length()
        group.read = read if read < 1 << 63 else UNKNOWN  # Redis writes -1 as an unsigned number.
    for _ in source.times():
        id_ = int.from_bytes(source.take(MESSAGE_ID_BYTES))
        group.pending[id_] = Pending(b"", source.signed(8), source.length())
    for _ in source.times():
        name = source.string()
        group.consumers[name] = source.signed(8)
        if code >= Code.STREAM_3:
            source.take(8)  # when it last got a message
        for _ in source.times():
            id_ = int.from_bytes(source.take(MESSAGE_ID_BYTES))
            if (pending := group.pending.get(id_)) is None:
                raise ValueError("a consumer has a message that is not pending in its group")
            pending.consumer = name
    if code >= Code.STREAM_5:
        # Skip the ids of the messages that XNACK has returned. They stay with the unnamed consumer.
        source.take(MESSAGE_ID_BYTES * source.length())
    return group


_READERS: dict[int, Callable[[_Input, int, Key], Iterator[Any]]] = {
    STRING: _string,
    LIST: _list,
    SET: _set,
    ZSET: _sorted_set,
    HASH: _hash,
    STREAM: _stream,
}
