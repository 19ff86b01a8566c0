"""Turns the arguments of `typed` into functions that encode and decode (docs/internals/formats/typed.md).

`nokv/_ext/typed/parts.pyx` has the ordered encodings, `records.py` the JSON of annotated types, and `arrays.py` those
of numpy. Each is loaded on first use.
"""

import enum
import sys
import typing
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from nokv._ext.typed.rows import StartsWith, decode_int, encode_int, encode_text
from nokv.api.aliases import without_alias
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.parts import Part, Parts

_OTHERS = "a module such as json, or a pair of functions (encode, decode)"


class Codec(NamedTuple):
    """The functions that turn one kind of key or value into bytes and back."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    encode_bound: Callable[[Any], bytes] | None = None  # keys only: it also takes the beginning of a key
    find_times: Callable[[bytes], list[int]] | None = None  # keys with datetimes only: their offsets in a bound
    encoding: str = "other"  # one of ENCODINGS in encodings.py
    is_record: bool = False  # values only: it writes JSON by the annotations of a class


def key_codec(kind: Any) -> Codec:
    """Return the codec for `typed(key=kind)`. Raise UsageError if there is none."""
    kind = _underlying(kind)
    if (codec := _common_codec(kind)) is not None:
        return _with_beginnings(codec) if kind is str or kind is bytes else codec

    # A single float, date or the like is stored as a tuple of one part.
    if (single := parts_of((kind,))) is not None:
        return Codec(single.encode_single, single.decode_single, None, _time_finder(single), "parts")

    # `tuple[str, int]` and a NamedTuple with such fields store the same bytes as `(str, int)`.
    if (parts := parts_of(tuple(tuple_items(kind).values()))) is not None:
        codec, make = _composite_codec(parts), getattr(kind, "_make", None)
        return codec if make is None else codec._replace(decode=lambda data: make(parts.decode(data)))
    raise UsageError(
        f"{kind!r} is not a codec of keys",
        hint="str, bytes, int, float, bool, date, datetime, UUID, Decimal, an enum, any of these or None, "
        f"a tuple or a NamedTuple of these, {_OTHERS}",
    )


def tuple_items(kind: Any) -> dict[str, Any]:
    """Return the annotations of a composite key by their names or positions. There are none for any other kind."""
    if isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_make"):
        try:
            return typing.get_type_hints(kind)
        except NameError as error:
            raise UsageError(f"{kind!r} is not a codec of keys: {error}") from error
    items = kind if isinstance(kind, tuple) else typing.get_args(kind) if typing.get_origin(kind) is tuple else ()
    return {str(position): item for position, item in enumerate(items)}


def parts_of(kinds: tuple[Any, ...]) -> Parts | None:
    """Return the encoding of tuples with these annotations, or None unless a part of a key can have each."""
    from nokv._ext.typed.parts import Parts

    parts = [_part_of(kind) for kind in kinds]
    return Parts(parts) if parts and None not in parts else None


def _part_of(annotation: Any, *, is_optional: bool = False) -> Part | None:
    from nokv._ext.typed.parts import Part, is_part

    kind = _underlying(annotation)
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Union:
        others = [each for each in arguments if each is not type(None)]
        return _part_of(others[0], is_optional=True) if len(others) == 1 else None
    if origin is typing.Literal:
        members = {each: each for each in arguments if each is not None}
        return _choice_part(members, _among(members), repr(kind), is_optional=is_optional or None in arguments)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        members = {member.value: member for member in kind.__members__.values() if type(member.value) in (str, int)}
        is_uniform = len(members) == len({id(member) for member in kind.__members__.values()})
        return _choice_part(members, kind, kind.__name__, is_optional=is_optional) if is_uniform else None
    return Part(kind, is_optional=is_optional) if is_part(kind) else None


def _choice_part(
    members: dict[Any, Any], member_of: Callable[[Any], Any], name: str, *, is_optional: bool
) -> Part | None:
    """Return the part for an enum or a Literal, which is stored as its value. All values must be texts, or all ints."""
    from nokv._ext.typed.parts import Part

    def value_of(item: Any) -> Any:
        member = member_of(item)
        return member.value if isinstance(member, enum.Enum) else member

    for base in (str, int):
        if members and all(type(value) is base for value in members):
            return Part(base, is_optional=is_optional, to_stored=value_of, from_stored=member_of, name=name)
    return None


def _among(members: dict[Any, Any]) -> Callable[[Any], Any]:
    def member_of(item: Any) -> Any:
        if item not in members:
            raise ValueError(f"it is none of {', '.join(map(repr, members)):.200}")
        return members[item]

    return member_of


def _underlying(kind: Any) -> Any:
    """Return a type of keys without the aliases, NewTypes and notes around it."""
    while True:
        kind = without_alias(kind)
        if isinstance(kind, typing.NewType):
            kind = kind.__supertype__
        elif typing.get_origin(kind) is typing.Annotated:
            kind = kind.__origin__
        else:
            return kind


def value_codec(kind: Any) -> Codec:
    """Return the codec for `typed(value=kind)`. Raise UsageError if there is none."""
    kind = without_alias(kind)
    if (codec := _common_codec(kind)) is not None:
        is_composite = codec.encode_bound is not None
        return _without_lists(codec) if is_composite else codec

    # A numpy array.
    if "numpy" in sys.modules and (typing.get_origin(kind) or kind) is sys.modules["numpy"].ndarray:
        from nokv.api.arrays import decode_array, encode_array

        return Codec(encode_array, decode_array)

    # A record, or an annotation such as `list[int]`, is stored as JSON.
    if isinstance(kind, type) or typing.get_origin(kind) is not None:
        from nokv.api.records import record_codec

        if (functions := record_codec(kind)) is not None:
            encode, decode = functions
            return Codec(encode, decode, encoding="json", is_record=True)
    raise UsageError(
        f"{kind!r} is not a codec of values",
        hint=f"str, bytes, int, numpy.ndarray, a dataclass, a msgspec struct, a pydantic model, {_OTHERS}",
    )


def _common_codec(kind: Any) -> Codec | None:
    """Return the codec of a kind that keys and values may both have, or None."""
    if kind is bytes:
        return Codec(_same, bytes, encoding="any")
    if kind is str:
        return Codec(encode_text, bytes.decode, encoding="str")
    if kind is int:
        return Codec(encode_int, decode_int, encoding="int")
    if isinstance(kind, tuple):
        return _tuple_codec(tuple(map(without_alias, kind)))
    if callable(getattr(kind, "dumps", None)) and callable(getattr(kind, "loads", None)):

        def dump(value: Any) -> bytes:
            data = kind.dumps(value)
            return data.encode() if isinstance(data, str) else data

        return Codec(dump, kind.loads, encoding="json" if kind is sys.modules.get("json") else "other")
    return None


def _tuple_codec(kinds: tuple[Any, ...]) -> Codec | None:
    """Return the codec for the types of a composite key or for a pair of functions (encode, decode), or None."""
    if (parts := parts_of(kinds)) is not None:
        codec = _composite_codec(parts)
        return _or_plain_bytes(codec) if kinds == (bytes, bytes) else codec
    if len(kinds) == 2 and all(map(callable, kinds)):
        # Types are callable too. Of the types that a part can have, only `bytes` can serve as an encoder.
        encode, decode = kinds
        if encode is bytes or _part_of(encode) is None:
            return Codec(encode, decode)
    return None


def _composite_codec(parts: Parts) -> Codec:
    return Codec(parts.encode, parts.decode, parts.encode_leading, _time_finder(parts), "parts")


def _with_beginnings(plain: Codec) -> Codec:
    """Let a key of text or bytes take a `StartsWith` as its prefix, which means the same as the text itself."""
    encode = plain.encode
    return plain._replace(encode_bound=lambda bound: encode(bound.beginning if type(bound) is StartsWith else bound))


def _time_finder(parts: Parts) -> Callable[[bytes], list[int]] | None:
    return parts.find_times if parts.times else None


def _without_lists(composite: Codec) -> Codec:
    """Return a codec that refuses lists. A list may name a composite key, but a value would come back as a tuple."""

    def encode(value: Any) -> bytes:
        if isinstance(value, list):
            raise TypeError("expected a tuple, not a list")
        return composite.encode(value)

    return Codec(encode, composite.decode, encoding=composite.encoding)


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

    return Codec(encode, decode, either(composite.encode_bound), encoding="any")


def _same(value: Any) -> bytes:
    return cast(bytes, value)  # the store checks it
