"""Turns the arguments of `typed` into functions that encode and decode (docs/internals/formats/typed.md).

`keys.py` has the ordered encodings, and `records.py` the JSON of annotated types. Both are loaded on first use.
"""

from __future__ import annotations

import io
import sys
import typing
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.api.keys import Parts

__all__ = ["Codec", "key_codec", "value_codec"]

INT_OFFSET = 1 << 63
"""Added to a signed integer, so that its bytes sort as the numbers do."""
DTYPES_CACHED_MAX = 64  # beyond this many dtypes of arrays, the one that was written least recently is checked again
_OTHERS = "a module such as json, or a pair of functions (encode, decode)"


class Codec(NamedTuple):
    """The functions that turn one kind of key or value into bytes and back."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    encode_bound: Callable[[Any], bytes] | None = None  # composite keys only: it also takes just the first parts
    find_times: Callable[[bytes], list[int]] | None = None  # keys with datetimes only: their offsets in a bound


def key_codec(kind: Any) -> Codec:
    """Return the codec for `typed(key=kind)`. Raise UsageError if there is none."""
    if (codec := _common_codec(kind)) is not None:
        return codec
    from nokv.api.keys import Parts, is_part

    # A single float, date or the like is stored as a tuple of one part.
    if is_part(kind):
        single = Parts([kind])
        return Codec(lambda key: single.encode((key,)), lambda data: single.decode(data)[0], None, _time_finder(single))

    # A NamedTuple is a composite key with the types of its fields.
    if isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_make"):
        kinds = list(typing.get_type_hints(kind).values())
        if kinds and all(map(is_part, kinds)):
            parts, make = Parts(kinds), kind._make
            return Codec(parts.encode, lambda data: make(parts.decode(data)), parts.encode_leading, _time_finder(parts))
    raise UsageError(
        f"{kind!r} is not a codec of keys",
        hint=f"str, bytes, int, float, bool, date, datetime, UUID, a tuple or a NamedTuple of these, {_OTHERS}",
    )


def value_codec(kind: Any) -> Codec:
    """Return the codec for `typed(value=kind)`. Raise UsageError if there is none."""
    if (codec := _common_codec(kind)) is not None:
        is_composite = codec.encode_bound is not None
        return _without_lists(codec) if is_composite else codec

    # A numpy array.
    origin = getattr(typing.get_origin(kind), "__value__", kind)  # `NDArray` may be an alias
    if "numpy" in sys.modules and (typing.get_origin(origin) or origin) is sys.modules["numpy"].ndarray:
        return Codec(_encode_array, _decode_array)

    # A record, or an annotation such as `list[int]`, is stored as JSON.
    if isinstance(kind, type) or typing.get_origin(kind) is not None:
        from nokv.api.records import record_codec

        if (functions := record_codec(kind)) is not None:
            encode, decode = functions
            return Codec(encode, decode)
    raise UsageError(
        f"{kind!r} is not a codec of values",
        hint=f"str, bytes, int, numpy.ndarray, a dataclass, a msgspec struct, a pydantic model, {_OTHERS}",
    )


def _common_codec(kind: Any) -> Codec | None:
    """Return the codec of a kind that keys and values may both have, or None."""
    if kind is bytes:
        return Codec(_same, bytes)
    if kind is str:
        return Codec(_encode_text, bytes.decode)
    if kind is int:
        return Codec(_encode_int, _decode_int)
    if isinstance(kind, tuple):
        return _tuple_codec(kind)
    if callable(getattr(kind, "dumps", None)) and callable(getattr(kind, "loads", None)):

        def dump(value: Any) -> bytes:
            data = kind.dumps(value)
            return data.encode() if isinstance(data, str) else data

        return Codec(dump, kind.loads)
    return None


def _tuple_codec(kinds: tuple[Any, ...]) -> Codec | None:
    """Return the codec for the types of a composite key or for a pair of functions (encode, decode), or None."""
    from nokv.api.keys import Parts, is_part

    if kinds and all(map(is_part, kinds)):
        parts = Parts(kinds)
        codec = Codec(parts.encode, parts.decode, parts.encode_leading, _time_finder(parts))
        return _or_plain_bytes(codec) if kinds == (bytes, bytes) else codec
    if len(kinds) == 2 and all(map(callable, kinds)):
        # Types are callable too. Of the types that a part can have, only `bytes` can serve as an encoder.
        encode, decode = kinds
        if encode is bytes or not is_part(encode):
            return Codec(encode, decode)
    return None


def _time_finder(parts: Parts) -> Callable[[bytes], list[int]] | None:
    return parts.find_times if parts.times else None


def _without_lists(composite: Codec) -> Codec:
    """Return a codec that refuses lists. A list may name a composite key, but a value would come back as a tuple."""

    def encode(value: Any) -> bytes:
        if isinstance(value, list):
            raise TypeError("expected a tuple, not a list")
        return composite.encode(value)

    return Codec(encode, composite.decode)


def _or_plain_bytes(composite: Codec) -> Codec:
    """`(bytes, bytes)` is also a pair of functions that changes nothing, so it takes plain bytes as well as tuples."""

    def either(encode: Any) -> Callable[[Any], bytes]:
        return lambda item: encode(item) if isinstance(item, tuple) else bytes(memoryview(item))

    def decode(data: bytes) -> Any:
        try:
            return composite.decode(data)
        except ValueError:
            return data

    encode_either = either(composite.encode)

    def encode(item: Any) -> bytes:
        data = encode_either(item)
        if not isinstance(item, tuple) and isinstance(decode(data), tuple):
            raise ValueError("these bytes are the encoding of a tuple, and would come back as one; use the type bytes")
        return data

    return Codec(encode, decode, either(composite.encode_bound))


def _same(value: Any) -> bytes:
    return cast(bytes, value)  # the store checks it


def _encode_text(text: str) -> bytes:
    return text.encode()


def _encode_int(number: int) -> bytes:
    if type(number) is not int:
        from nokv.api.keys import exact_int

        number = exact_int(number)
    if not -INT_OFFSET <= number < INT_OFFSET:
        raise OverflowError("an int has 64 bits with its sign; a part of a tuple, as in (int,), may be larger")
    return (number + INT_OFFSET).to_bytes(8, "big")


def _decode_int(data: bytes) -> int:
    if len(data) != 8:
        raise ValueError(f"{len(data)} bytes, not 8")
    return int.from_bytes(data, "big") - INT_OFFSET


def _encode_array(array: Any) -> bytes:
    """Return the content of numpy's own .npy file, which has the type and the shape. Objects are refused."""
    numpy = sys.modules["numpy"]
    if type(array) not in (numpy.ndarray, numpy.memmap):  # a mask or a unit would be lost
        raise TypeError(f"expected numpy.ndarray, not {type(array).__name__}")
    _check_dtype(array.dtype)
    return _npy_file(array)


@lru_cache(maxsize=DTYPES_CACHED_MAX)
def _check_dtype(dtype: Any) -> None:
    """Raise ValueError unless an array of this dtype comes back with it.

    numpy also writes the dtypes of other packages, such as bfloat16, but their names are not in the file."""
    empty = _npy_file(sys.modules["numpy"].ndarray((0,), dtype))
    try:
        comes_back = _decode_array(empty).dtype == dtype
    except (TypeError, ValueError):
        comes_back = False
    if not comes_back:
        raise ValueError(f"a .npy file cannot name the dtype {dtype}; convert it with astype() or view()")


def _npy_file(array: Any) -> bytes:
    file = io.BytesIO()
    sys.modules["numpy"].lib.format.write_array(file, array, allow_pickle=False)
    return file.getvalue()


def _decode_array(data: bytes) -> Any:
    from tokenize import TokenError

    read_array = sys.modules["numpy"].lib.format.read_array
    try:
        # By default numpy refuses a header with more than a few hundred fields, although it writes one.
        return read_array(io.BytesIO(data), allow_pickle=False, max_header_size=len(data))
    except (SyntaxError, TokenError, OverflowError, MemoryError, RecursionError) as error:  # numpy trusts the header
        raise ValueError(f"its header is invalid, or the array does not fit into memory: {error}") from None
