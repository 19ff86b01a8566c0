"""Writes keys as an RDB file of Redis 7.0, or one by one as RESTORE takes them. Pure.

Collections are written unpacked, which can be done member by member. Redis packs small ones when it loads them.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from nokv._ext.redis.packed import back_length_bytes
from nokv._ext.redis.strings import STRING_BYTES_LIMIT
from nokv.errors import NotSupported
from nokv.gateways.redis.rdb.keys import SAME_FIELDS, Code, ConsumerGroup, Key, crc64
from nokv.gateways.redis.storage.layout import HASH, LIST, SET, STREAM, STRING, ZSET
from nokv.gateways.redis.storage.stream import MESSAGE_ID_BYTES, SEQUENCE_MAX, UNKNOWN, Message

VERSION = 10
EXPIRING_FIELDS_VERSION = 12
"""The RDB version of Redis 7.4. It is used only for data with hash fields that expire."""
VALKEY_VERSION = 80
"""The RDB version of Valkey 9, which encodes such hashes in its own way."""
NODE_MESSAGES = 100
"""A stream is written in nodes, which are listpacks (Redis's packed lists) of this many messages."""
BUFFER_BYTES = 1 << 20
DISPUTED_BYTES = frozenset({16_378, 2_097_146})
"""Redis 7.0 and 8.8 pack a string of such a length in different ways, and 8.8 cannot read that of 7.0."""
_CODES = {STRING: Code.STRING, LIST: Code.LIST, SET: Code.SET, ZSET: Code.ZSET, HASH: Code.HASH, STREAM: Code.STREAM_2}
_DUMP_TRAILER_BYTES = 10  # the version and the checksum
_LISTPACK_HEADER = struct.Struct("<IH")  # the total size, and the number of elements
_LISTPACK_END = b"\xff"
_time = struct.Struct("<q").pack


def write_rdb(keys: Iterable[Key], write: Callable[[bytes], object], *, expiring_fields: bool = False) -> None:
    """Pass an RDB file with these keys to `write`, in pieces. Set `expiring_fields` if any hash field expires."""
    buffer, checksum = bytearray(), 0
    for piece in _records(keys, EXPIRING_FIELDS_VERSION if expiring_fields else VERSION):
        buffer += piece
        if len(buffer) >= BUFFER_BYTES:
            data = bytes(buffer)
            write(data)
            checksum = crc64(data, checksum)
            buffer.clear()
    write(_sealed(bytes(buffer), checksum))


def restore_payload(key: Key, *, for_valkey: bool = False) -> bytes:
    """Return the reply of DUMP. Raise NotSupported if it is larger than a request to Redis may be."""
    code, pieces = _code(key), _value(key)
    version = EXPIRING_FIELDS_VERSION if key.field_expiry_ms else VERSION
    if key.field_expiry_ms and for_valkey:
        code, pieces, version = Code.HASH_EXPIRING_VALKEY, _expiring_fields_of_valkey(key), VALKEY_VERSION
    buffer = bytearray([code])
    for piece in pieces:
        buffer += piece
        if len(buffer) + _DUMP_TRAILER_BYTES > STRING_BYTES_LIMIT:
            raise NotSupported(f"the key {key.name[:64]!r} is too large for RESTORE", hint="export to a file")
    return _sealed(bytes(buffer + struct.pack("<H", version)), checksum=0)


def _expiring_fields_of_valkey(key: Key) -> Iterator[bytes]:
    """Encode a hash in Valkey's form, in which each field ends with its expiry time, or with -1 for none."""
    yield _length(key.size)
    for field, value, *at_ms in key.items:
        yield _string(field) + _string(value) + _time(at_ms[0] if at_ms else -1)


def _code(key: Key) -> int:
    return Code.HASH_EXPIRING if key.field_expiry_ms else _CODES[key.kind]


def _sealed(data: bytes, checksum: int) -> bytes:
    """Return the last `data` with the checksum of everything, given the `checksum` of what came before."""
    return data + struct.pack("<Q", crc64(data, checksum))


def _records(keys: Iterable[Key], version: int) -> Iterator[bytes]:
    """Yield the whole file except for its checksum."""
    yield b"REDIS%04d" % version
    db = None
    for key in keys:
        if key.db != db:
            db = key.db
            yield bytes([Code.SELECT]) + _length(db)
        if key.expires_ms:
            yield bytes([Code.EXPIRY_MS]) + _time(key.expires_ms)
        yield bytes([_code(key)]) + _string(key.name)
        yield from _value(key)
    yield bytes([Code.END])


def _length(number: int) -> bytes:
    """Encode a number as a length. Its first bits tell whether it has 6, 14, 32 or 64 bits."""
    if number < 1 << 6:
        return number.to_bytes(1)
    if number < 1 << 14:
        return (0x4000 | number).to_bytes(2)
    return b"\x80" + number.to_bytes(4) if number < 1 << 32 else b"\x81" + number.to_bytes(8)


def _string(value: bytes) -> bytes:
    return _length(len(value)) + value


def _id(id_: int) -> bytes:
    """Encode the id of a stream message as two lengths: its milliseconds and its sequence."""
    return _length(id_ >> 64) + _length(id_ & SEQUENCE_MAX)


def _value(key: Key) -> Iterator[bytes]:
    """Encode the contents of a key, which follow its code and its name."""
    if key.kind == STREAM:
        yield from _stream(key)
        return

    # A hash with fields that expire begins with the earliest expiry time.
    if key.field_expiry_ms:
        yield _time(key.field_expiry_ms) + _length(key.size)
        for field, value, *at_ms in key.items:
            # An expiry is 0 for none, and otherwise 1 more than its distance from the earliest one.
            yield _length(at_ms[0] - key.field_expiry_ms + 1 if at_ms else 0) + _string(field) + _string(value)
        return

    # Every other key is its size, followed by its items.
    yield _length(key.size)
    if key.kind == STRING:
        yield from key.items
    elif key.kind == HASH:
        yield from (_string(field) + _string(value) for field, value in key.items)
    elif key.kind == ZSET:
        yield from (_string(member) + struct.pack("<d", score) for member, score in key.items)
    else:
        yield from map(_string, key.items)


def _stream(key: Key) -> Iterator[bytes]:
    """Encode a stream. `Key.items` gives its parts in the order in which the file needs them."""
    items = iter(key.items)
    starts = range(0, key.size, NODE_MESSAGES)
    first = 0  # the id of the first message, or 0 if there is none

    # 1. The messages, in nodes. Each node follows the id of its first message.
    yield _length(len(starts))
    for start in starts:
        messages = list(islice(items, min(NODE_MESSAGES, key.size - start)))
        base, _ = messages[0]
        first = first or base
        yield _string(base.to_bytes(MESSAGE_ID_BYTES)) + _string(_node(messages))

    # 2. The counters, and the consumer groups.
    totals, *groups = items
    yield _length(key.size) + _id(totals.last) + _id(first) + _id(totals.last_deleted) + _length(totals.added)
    yield _length(len(groups))
    for group in groups:
        yield from _group(group)


def _group(group: ConsumerGroup) -> Iterator[bytes]:
    """Encode a consumer group: its position, its pending messages, and each consumer with the ids that it owns."""
    # A length has no sign, so the mask below turns UNKNOWN, which is -1, into 64 set bits.
    read = UNKNOWN if group.read is None else group.read
    yield _string(group.name) + _id(group.delivered) + _length(read & SEQUENCE_MAX) + _length(len(group.pending))
    owned: dict[bytes, list[bytes]] = {name: [] for name in group.consumers}
    for id_, pending in group.pending.items():
        owned[pending.consumer].append(id_.to_bytes(MESSAGE_ID_BYTES))
        yield id_.to_bytes(MESSAGE_ID_BYTES) + _time(pending.delivered_ms) + _length(pending.deliveries)
    yield _length(len(owned))
    for name, ids in owned.items():
        yield _string(name) + _time(group.consumers[name]) + _length(len(ids)) + b"".join(ids)


def _node(messages: list[Message]) -> bytes:
    """Encode the messages as one listpack. `reader._messages` reads it."""
    # The header: the numbers of live and of deleted messages, and the first message's field names, which a 0 ends.
    base, first_fields = messages[0]
    names = first_fields[::2]
    elements: list[int | bytes] = [len(messages), 0, len(names), *names, 0]

    # Each message has its flags, its id as differences from the first one, its fields, and the number of these
    # elements. If its field names are those of the header, it has only their values.
    for id_, fields in messages:
        has_same_names = fields[::2] == names
        start = [SAME_FIELDS if has_same_names else 0, (id_ >> 64) - (base >> 64), (id_ - base) & SEQUENCE_MAX]
        body: list[int | bytes] = [*fields[1::2]] if has_same_names else [len(fields) // 2, *fields]
        elements += [*start, *body, len(start) + len(body)]

    packed = b"".join(map(_element, elements)) + _LISTPACK_END
    count = min(len(elements), 0xFFFF)  # The highest count means that the elements have to be counted.
    return _LISTPACK_HEADER.pack(_LISTPACK_HEADER.size + len(packed), count) + packed


def _element(value: int | bytes) -> bytes:
    """Encode an element of a listpack. Its first bits tell its form, and it ends with its own size."""
    if isinstance(value, bytes):  # a string with a length of 6 or 32 bits
        data = (bytes([0x80 | len(value)]) if len(value) < 64 else struct.pack("<BI", 0xF0, len(value))) + value
    elif value < 1 << 12:  # a number of 7 bits, or a signed one of 13
        data = bytes([value]) if value < 128 else (0xC000 | value).to_bytes(2)
    else:  # a number of 64 bits
        data = struct.pack("<BQ", 0xF4, value)
    size = len(data)
    if size < 128:
        return data + bytes([size])
    # The size is read backwards, in groups of seven bits. Each group but the first has its high bit set.
    first, *others = ((size >> 7 * group) & 0x7F for group in reversed(range(back_length_bytes(size))))
    return data + bytes([first, *(0x80 | bits for bits in others)])
