"""The model of nokv/_ext/typed/parts.pyx: the ordered encoding of keys, in plain Python.

Encoders raise TypeError, ValueError or OverflowError, and decoders ValueError.
"""

import struct
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from operator import index
from typing import Any

INT_BYTES_MAX = 127
_ZERO_LENGTH = 0x80  # the length byte of the integer 0
UUID_BYTES = 16
_DOUBLE = struct.Struct(">d")
_SIGN = 1 << 63
_ONES = (1 << 64) - 1
_MICROSECOND = timedelta(microseconds=1)
_EPOCH = datetime(1970, 1, 1)
_EPOCH_UTC = _EPOCH.replace(tzinfo=UTC)

Encoder = Callable[[Any], bytes]
Decoder = Callable[[bytes, int], tuple[Any, int]]
"""Takes a key and the offset after a part's tag. Returns the part and the offset after it."""


def _require(item: object, kind: type) -> None:
    if not isinstance(item, kind):
        raise TypeError(f"expected {kind.__name__}, not {type(item).__name__}")


def exact_int(item: Any) -> int:
    """Return the `int` that is equal to `item`, which may be one of numpy's integers, for example."""
    number = index(item)
    if number != item:
        raise ValueError("no int is equal to it")
    return number


def _take(data: bytes, offset: int, size: int) -> bytes:
    """Return `size` bytes from `offset`. Raise ValueError if `data` ends before."""
    if size > len(data) - offset:
        raise ValueError("it ends inside a part")
    return data[offset : offset + size]


def _escaped(data: bytes) -> bytes:
    """Return `data` with a zero byte at its end, and none before. The escapes for 0 and 1 keep the order."""
    return data.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1") + b"\0"


def _encode_bytes(item: Any) -> bytes:
    if not isinstance(item, (bytearray, memoryview)):
        _require(item, bytes)
    return b"b" + _escaped(bytes(item))


def _decode_bytes(data: bytes, offset: int) -> tuple[bytes, int]:
    end = data.find(b"\0", offset)
    if end < 0:
        raise ValueError("it ends inside a part")
    content = data[offset:end]
    if b"\1" in content:  # Undo the escapes. They were valid only if escaping the result gives the same bytes.
        content = content.replace(b"\1\1", b"\0").replace(b"\1\2", b"\1")
        if _escaped(content) != data[offset : end + 1]:
            raise ValueError("it has an unknown escape")
    return content, end + 1


def _encode_text(item: Any) -> bytes:
    _require(item, str)
    return b"s" + _escaped(item.encode())


def _decode_text(data: bytes, offset: int) -> tuple[str, int]:
    content, offset = _decode_bytes(data, offset)
    return content.decode(), offset


def _number(number: int) -> bytes:
    """Encode an integer as its signed length and its digits, so that a longer one sorts further from zero.

    A negative number is stored as its ones' complement, so that a larger magnitude sorts first.
    """
    size = (number.bit_length() + 7) // 8
    if size > INT_BYTES_MAX:
        raise OverflowError(f"an integer has at most {INT_BYTES_MAX} bytes")
    if number >= 0:
        return bytes((_ZERO_LENGTH + size,)) + number.to_bytes(size)
    return bytes((_ZERO_LENGTH - size,)) + (number + (1 << 8 * size) - 1).to_bytes(size)


def _decode_int(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the result of `_number`: one byte with the signed length, and then the digits."""
    signed_size = _take(data, offset, 1)[0] - _ZERO_LENGTH
    size = abs(signed_size)
    number = int.from_bytes(_take(data, offset + 1, size))
    if signed_size < 0:
        number -= (1 << 8 * size) - 1  # undo the ones' complement
    if size > INT_BYTES_MAX or (number.bit_length() + 7) // 8 != size:
        raise ValueError("an integer is not in its shortest form")
    return number, offset + 1 + size


def _encode_bool(item: Any) -> bytes:
    if item not in (False, True):
        raise TypeError(f"expected bool, not {type(item).__name__}")
    return b"?\1" if item else b"?\0"


def _decode_bool(data: bytes, offset: int) -> tuple[bool, int]:
    (byte,) = _take(data, offset, 1)
    if byte > 1:
        raise ValueError("a bool is neither 0 nor 1")
    return bool(byte), offset + 1


def _encode_float(item: Any) -> bytes:
    if isinstance(item, (str, bytes)):
        _require(item, float)
    number = float(item) + 0.0  # -0.0 becomes 0.0, to which it is equal
    if number != item:
        raise ValueError("NaN has no place in an order" if number != number else "no float is equal to it")
    bits = int.from_bytes(_DOUBLE.pack(number))
    # IEEE 754 sorts as bytes once the sign of a positive number, and every bit of a negative one, is inverted.
    return b"f" + (bits ^ (_ONES if bits & _SIGN else _SIGN)).to_bytes(8)


def _decode_float(data: bytes, offset: int) -> tuple[float, int]:
    bits = int.from_bytes(_take(data, offset, 8))
    (number,) = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ONES)).to_bytes(8))
    if number != number or bits == _SIGN - 1:  # the latter would be the encoding of -0.0
        raise ValueError("a float is NaN or -0.0")
    return number, offset + 8


def _encode_date(item: Any) -> bytes:
    if isinstance(item, datetime):
        raise TypeError("expected date, not datetime")
    _require(item, date)
    return b"d" + _number(item.toordinal())


def _decode_date(data: bytes, offset: int) -> tuple[date, int]:
    day, offset = _decode_int(data, offset)
    return date.fromordinal(day), offset


def _encode_datetime(item: Any) -> bytes:
    """Encode the microseconds since 1970, with the tag "n" for a naive time, and "t" for one with a zone."""
    _require(item, datetime)
    tag, epoch = (b"n", _EPOCH) if item.utcoffset() is None else (b"t", _EPOCH_UTC)
    since = item - epoch
    microseconds = index(since // _MICROSECOND)
    if (epoch + microseconds * _MICROSECOND) - epoch != since:  # the sum overflows if UTC is outside the years 1-9999
        raise ValueError("it has a fraction of a microsecond")
    return tag + _number(microseconds)


def _decode_datetime(data: bytes, offset: int) -> tuple[datetime, int]:
    tag = data[offset - 1 : offset]
    epoch = _EPOCH if tag == b"n" else _EPOCH_UTC
    microseconds, offset = _decode_int(data, offset)
    return epoch + microseconds * _MICROSECOND, offset


# For each type: the tags that it may have, one byte each, and its functions.
_PARTS: dict[type, tuple[bytes, Encoder, Decoder]] = {
    str: (b"s", _encode_text, _decode_text),
    bytes: (b"b", _encode_bytes, _decode_bytes),
    int: (b"i", lambda item: b"i" + _number(exact_int(item)), _decode_int),
    bool: (b"?", _encode_bool, _decode_bool),
    float: (b"f", _encode_float, _decode_float),
    date: (b"d", _encode_date, _decode_date),
    datetime: (b"nt", _encode_datetime, _decode_datetime),
}


def _uuid_part(kind: type) -> tuple[bytes, Encoder, Decoder]:
    """Return the codec of UUIDs.

    The caller passes the class, because importing `uuid` takes as long as opening a directory.
    """

    def encode(item: Any) -> bytes:
        _require(item, kind)
        return b"u" + bytes(item.bytes)

    return b"u", encode, lambda data, offset: (kind(bytes=_take(data, offset, UUID_BYTES)), offset + UUID_BYTES)


_DECODERS = {tag: decode for tags, _, decode in _PARTS.values() for tag in tags}


def leading_parts(data: bytes) -> list[tuple[Any, int]]:
    """Decode a key of unknown types by its tags, as far as it is valid. Return each part with the offset after it."""
    from uuid import UUID

    _, _, decode_uuid = _uuid_part(UUID)
    parts: list[tuple[Any, int]] = []
    offset = 0
    while offset < len(data):
        try:
            decode = decode_uuid if data[offset] == ord("u") else _DECODERS[data[offset]]
            item, offset = decode(data, offset + 1)
        except KeyError, ValueError, OverflowError:
            break
        parts.append((item, offset))
    return parts


class Parts:
    """The encoding of tuples whose items have the types `kinds`."""

    def __init__(self, kinds: Sequence[type]) -> None:
        self._names = ", ".join(kind.__name__ for kind in kinds)
        self._parts = [_PARTS.get(kind) or _uuid_part(kind) for kind in kinds]

    def encode(self, key: Any) -> bytes:
        """Encode a whole key. Raise TypeError unless it has all its parts."""
        if not isinstance(key, (tuple, list)) or len(key) != len(self._parts):
            raise TypeError(f"expected a tuple ({self._names})")
        return self.encode_leading(key)

    def encode_leading(self, leading: Any) -> bytes:
        """Encode the first parts of a key, given as a tuple. Anything else is taken as the whole first part."""
        items = leading if isinstance(leading, (tuple, list)) else (leading,)
        if len(items) > len(self._parts):
            raise TypeError(f"it has more parts than ({self._names})")
        return b"".join([encode(item) for (_, encode, _), item in zip(self._parts, items, strict=False)])

    def decode(self, data: bytes) -> tuple[Any, ...]:
        """Decode a whole key. Raise ValueError unless it has exactly these parts."""
        items, offset = [], 0
        for tags, _, decode in self._parts:
            if offset == len(data) or data[offset] not in tags:
                raise ValueError(f"its parts are not ({self._names})")
            try:
                item, offset = decode(data, offset + 1)
            except OverflowError as error:
                raise ValueError(f"a date is out of range: {error}") from None
            items.append(item)
        if offset != len(data):
            raise ValueError(f"it has more parts than ({self._names})")
        return tuple(items)
