"""Stores dataclasses, msgspec structs, pydantic models and other annotated types as JSON.

Neither library checks a value when it writes it. A value that is not certain to be preserved (shapes.py) is therefore
read back and compared before it is stored, so that a mistake raises at the `put` that makes it, instead of giving
another value to some later `get`.

See docs/internals/formats/typed.md.
"""

import contextlib
import dataclasses
import functools
import json
import math
from collections.abc import Callable
from typing import Any

from nokv._ext.typed.shapes import JsonCodec, Shape
from nokv.api.declared import Declared
from nokv.api.equality import difference
from nokv.api.shapes import msgspec_shape, pydantic_shape
from nokv.api.unix_times import msgspec_times, pydantic_times
from nokv.errors import UsageError

Functions = tuple[Callable[[Any], bytes], Callable[[bytes], Any]]


@functools.lru_cache(maxsize=256)
def record_codec(kind: Any, *, exact: bool = False) -> Functions | None:
    """Return the functions (encode, decode) for values of the type `kind`, or None if it has no form in JSON.

    `encode` raises ValueError if data would be lost that `kind` declares, or with `exact` if anything would change."""
    declared = None if exact else Declared([kind])
    if hasattr(kind, "model_validate_json"):
        return _pydantic_codec(kind, declared)

    # msgspec handles all other types. It reports one that it cannot encode as a CustomType.
    try:
        import msgspec
    except ModuleNotFoundError:
        raise UsageError(f"values of {kind!r} need msgspec", hint="pip install msgspec") from None
    try:
        info = msgspec.inspect.type_info(kind)
        if isinstance(info, msgspec.inspect.CustomType):
            return None
        decoder = msgspec.json.Decoder(kind, strict=False)  # it takes "nan", and the quoted numbers of an imported CSV
    except (TypeError, NameError) as error:
        raise UsageError(f"{kind!r} is not a codec: {error}") from error
    except RecursionError:
        message = f"{kind!r} is not a codec: msgspec does not support recursive aliases"
        raise UsageError(message, hint="let a dataclass refer to itself instead, or use a pydantic model") from None
    is_record = isinstance(kind, type) and (dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct))

    def decode(data: bytes) -> Any:
        try:
            return decoder.decode(data)
        except msgspec.DecodeError as error:
            # An imported record may need one of two corrections before it can be decoded.
            if (filled := _empty_cells_as_null(data, kind)) is not None:
                return decode(filled)
            if b"NaN" in data or b"Infinity" in data:  # An imported file from Python's `json` may have these.
                with contextlib.suppress(RecursionError, msgspec.DecodeError):
                    return decoder.decode(json.dumps(json.loads(data, parse_constant=str)))
            raise ValueError(str(error)) from None

    dump, load = msgspec.json.Encoder().encode, decoder.decode

    def encode(value: Any) -> bytes:
        if is_record and type(value) is not kind:
            _require_instance(value, kind)
        data = dump(value)
        if data.find(b"null") >= 0:  # msgspec also writes NaN and the infinities as null; `in` is slower than `find`
            spelled: list[float] = []
            plain = spell_floats(msgspec.to_builtins(value), spelled)
            if spelled:
                data = dump(plain)

        # Prove that a later read returns the same value.
        try:
            read_back = load(data)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        if not read_back == value:  # noqa: SIM201  (a dataclass has no `__ne__` of its own, so `!=` is slower)
            _require_same(value, read_back, declared)
        return data

    # A shape covers only the declared fields.
    shape = None if exact else msgspec_shape(info)
    times = () if exact else msgspec_times(info, dump)
    codec = JsonCodec(
        shape, dump=dump, load=load, checked_dump=encode, lenient_load=decode, refusal=msgspec.DecodeError, times=times
    )
    return codec.encode, codec.decode


def plain_json(value: Any) -> bytes | None:
    """Return the JSON of a msgspec struct if that is certain to preserve all of it, and otherwise None."""
    kind: type = type(value)
    shape = _whole_shape(kind)
    if shape is None or not shape.fits(value):
        return None
    import msgspec

    return msgspec.json.encode(value)


@functools.lru_cache(maxsize=256)
def _whole_shape(kind: type) -> Shape | None:
    """Return the shape of a struct, unless a record in it can have attributes that are no fields."""
    if not hasattr(kind, "__struct_fields__"):
        return None
    import msgspec

    def is_whole(shape: Shape) -> bool:
        if shape.items is not None:
            return is_whole(shape.items)
        is_open_struct = issubclass(shape.kind, msgspec.Struct) and shape.kind.__dictoffset__ != 0
        if is_open_struct or dataclasses.is_dataclass(shape.kind):
            return False
        return all(is_whole(field) for _, field in shape.fields)

    shape = msgspec_shape(msgspec.inspect.type_info(kind))
    return shape if shape is not None and is_whole(shape) else None


def _empty_cells_as_null(data: bytes, kind: Any) -> bytes | None:
    """Return a record with null for the empty text of each optional field that takes no text, or None if it has none.

    An imported CSV file has such cells. Only the reader's type can tell a missing number from an empty text."""
    import msgspec

    try:
        cells = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:
        return None
    empty = [name for name in _optional_without_text(kind) if name in cells and bytes(cells[name]) == b'""']
    return msgspec.json.encode(cells | dict.fromkeys(empty)) if empty else None


@functools.lru_cache(maxsize=256)
def _optional_without_text(kind: Any) -> list[str]:
    """Return the JSON names of the fields that may be None but no text."""
    from msgspec import inspect

    def choices(field: Any) -> set[type]:
        """Return msgspec's classes for the members of a field's union, or none if its type is no union."""
        declared = field.type.type if isinstance(field.type, inspect.Metadata) else field.type
        return set(map(type, getattr(declared, "types", ())))

    fields = getattr(inspect.type_info(kind), "fields", ())
    return [
        field.encode_name
        for field in fields
        if inspect.NoneType in choices(field) and inspect.StrType not in choices(field)
    ]


def spell_floats(plain: Any, spelled: list[float]) -> Any:
    """Return a copy of `plain` with text in place of each float that is not finite. Add those floats to `spelled`."""
    if isinstance(plain, float) and not math.isfinite(plain):
        spelled.append(plain)
        return str(plain)
    if isinstance(plain, dict):
        return {name: spell_floats(item, spelled) for name, item in plain.items()}
    if isinstance(plain, (list, tuple)):
        return [spell_floats(item, spelled) for item in plain]
    return plain


def _require_instance(value: object, kind: type) -> None:
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, not {type(value).__name__}")


def _require_same(value: object, read_back: object, declared: Declared | None) -> None:
    if (problem := difference(value, read_back, declared)) is not None:
        raise ValueError(f"JSON does not preserve it: {problem}")


def _pydantic_codec(model: Any, declared: Declared | None) -> Functions:
    """Do the work of `record_codec` for a pydantic model, with pydantic's own JSON."""

    def unchecked(value: Any) -> bytes:
        data: bytes = value.model_dump_json(by_alias=True, round_trip=True, warnings="error").encode()
        return data

    def encode(value: Any) -> bytes:
        _require_instance(value, model)
        data = unchecked(value)
        _require_same(value, model.model_validate_json(data), declared)
        return data

    def decode(data: bytes) -> Any:
        try:
            return model.model_validate_json(data)
        except ValueError as error:  # an imported CSV file has empty text where a number or a date is missing
            # Find the top-level fields whose empty text was refused. If there are any, try again with null in them.
            places = [each["loc"] for each in getattr(error, "errors", list)() if each["input"] == "" and each["loc"]]
            cells = json.loads(data) if places else None
            empty = [name for name, *_ in places if isinstance(cells, dict) and cells.get(name) == ""]
            if not cells or not empty:
                raise
        return model.model_validate_json(json.dumps(cells | dict.fromkeys(empty)))

    if declared is None:
        return encode, decode
    shape, times = pydantic_shape(model), pydantic_times(model, unchecked)
    dump, load = unchecked, model.model_validate_json
    if shape is not None:
        dump = functools.partial(model.__pydantic_serializer__.to_json, warnings="error")
        load = model.__pydantic_validator__.validate_json
    codec = JsonCodec(
        shape, dump=dump, load=load, checked_dump=encode, lenient_load=decode, refusal=ValueError, times=times
    )
    return codec.encode, codec.decode
