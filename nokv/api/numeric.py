"""Numbers: the arithmetic of `increment`, and the Python equals of numpy's scalars. Pure.

This module never imports numpy. A program that has not imported it cannot have one of its objects.
"""

import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any

from nokv.errors import UsageError

DECIMAL_BYTES = b"+-.0123456789eE"


class CounterFormat(Enum):
    """The encodings of counters that the stores of a cluster know."""

    DECIMAL = "decimal text, as a handle without a codec stores it"
    INT64 = "the eight bytes of `typed(value=int)`"


class Addition:
    """The argument `by` of an increment, with the encoding of the counter. A typed view passes one to its handle."""

    def __init__(
        self,
        by: Any,
        decode: Callable[[bytes, bytes], Any],
        encode: Callable[[Any], bytes],
        format: CounterFormat | None = None,
    ) -> None:
        """`decode` takes the key and its stored value. `format` names the encoding, unless only they know it."""
        self.by, self._decode, self._encode, self.format = by, decode, encode, format
        if type(by) is not int:
            self.by = python_scalar(by)
            if not _is_number(self.by):
                raise UsageError(f"by={by!r:.100} is not a finite number")

    def apply(self, key: bytes, stored: bytes | None) -> tuple[bytes, Any]:
        """Return the bytes to store in place of `stored`, and the sum as a later read returns it."""
        number = 0 if stored is None else self._decode(key, stored)
        try:
            total = number + self.by if _is_number(number) else None
        except (TypeError, OverflowError) as error:
            raise UsageError(f"{self.by!r:.100} cannot be added to {number!r:.100}: {error}") from None
        if not _is_number(total):
            raise UsageError(f"the key {key[:200]!r} holds {number!r:.100}, so the sum is not a finite number")
        data = self._encode(total)
        return data, self._decode(key, data)

    @property
    def addend(self) -> bytes:
        """The text that asks a store of a cluster for this addition."""
        return repr(self.by).encode()


class AtLeast(Addition):
    """Raises a decimal counter to the number `by`, unless it is higher already."""

    MARK = b">"

    def __init__(self, by: float) -> None:
        super().__init__(by, from_decimal, _to_decimal, CounterFormat.DECIMAL)

    def apply(self, key: bytes, stored: bytes | None) -> tuple[bytes, Any]:
        highest = max(0 if stored is None else from_decimal(key, stored), self.by)
        return _to_decimal(highest), highest

    @property
    def addend(self) -> bytes:
        return self.MARK + super().addend


def apply_all(additions: Iterable[Addition], key: bytes, stored: bytes | None) -> tuple[bytes | None, list[Any]]:
    """Make the additions one after another. Return the bytes to store, and the sum after each."""
    sums = []
    for each in additions:
        stored, total = each.apply(key, stored)
        sums.append(total)
    return stored, sums


def addition(by: Any) -> Addition:
    """Return the addition for the argument `by`. Without a typed view, a counter is decimal text such as b"42"."""
    return by if isinstance(by, Addition) else Addition(by, from_decimal, _to_decimal, CounterFormat.DECIMAL)


def _is_number(item: Any) -> bool:
    """Return True for a finite real number that is not a bool."""
    if type(item) is int:
        return True
    from numbers import Number

    return isinstance(item, Number) and not isinstance(item, bool | complex) and math.isfinite(item)  # type: ignore[arg-type]


def from_decimal(key: bytes, data: bytes) -> int | float:
    """Parse a counter. Raise UsageError, which names `key`, unless it is a decimal number."""
    try:
        # Nothing may be left after deleting the characters of a number.
        if not data.translate(None, DECIMAL_BYTES):  # Python would also take spaces, underscores and "nan"
            return int(data) if data.lstrip(b"+-").isdigit() else float(data)
    except ValueError:
        pass
    hint = 'a counter is decimal text such as b"42"; if a typed view has written it, call the increment of that view'
    raise UsageError(f"the key {key[:200]!r} holds {data[:40]!r}, which is not a number", hint=hint)


def _to_decimal(number: object) -> bytes:
    if type(number) not in (int, float):
        kind = type(number).__name__
        raise UsageError(f"by must be an int or a float, not a {kind}", hint=f"use typed(value={kind})")
    return repr(number).encode()


def python_scalar(item: Any) -> Any:
    """Return the object of a standard type that is equal to a scalar of numpy. Anything else is returned as it is."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(item, numpy.generic) or item.dtype.kind == "V":  # "V" is a record
        return item
    if item.dtype.char in "gG":  # `item()` of a long double is a long double
        shorter = float(item) if item.dtype.char == "g" else complex(item)
        return shorter if shorter == item else item
    if item.dtype.kind not in "mM":  # neither a timedelta64 nor a datetime64
        return item.item()
    if numpy.datetime_data(item.dtype)[0] == "generic" and not numpy.isnat(item):  # a number without a unit
        return item

    # Try the time in its own unit, and then in microseconds, which is the resolution of Python's types.
    for time in (item, item.astype(f"{item.dtype.kind}8[us]")):  # `item()` of nanoseconds is an int
        if time == item and not isinstance(time.item(), int):
            return time.item()
    return item


def whole_number(item: Any) -> Any:
    """Return the int that is equal to a number such as 2.0. Anything else is returned as it is."""
    item = python_scalar(item)
    return int(item) if _is_number(item) and int(item) == item else item


def converted(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a copy of nested collections and records in which each other object is replaced by `convert(object)`."""
    kind = type(value)

    # Collections are built again from their converted items.
    if kind is dict:
        return {converted(key, convert): converted(item, convert) for key, item in value.items()}
    if kind in (Counter, OrderedDict, defaultdict):
        mapping = value.copy()  # which keeps the factory of a defaultdict
        mapping.clear()
        for key, item in value.items():
            mapping[converted(key, convert)] = converted(item, convert)
        return mapping
    if kind in (list, tuple, set, frozenset, deque):
        return kind(converted(item, convert) for item in value)
    if isinstance(value, tuple) and hasattr(kind, "_make"):
        return kind._make(converted(item, convert) for item in value)

    # A pydantic model keeps its fields in its `__dict__`.
    if hasattr(kind, "__pydantic_fields_set__"):
        model = kind.model_copy(value)  # `update=` would also mark all fields as set
        vars(model).update(converted(vars(value), convert))
        return model

    # A msgspec struct or a dataclass is copied, and gets its converted fields. Anything else has no parts.
    names = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", ())
    if not names:
        return convert(value)
    from copy import copy

    record = copy(value)  # Unlike `replace`, this runs no `__post_init__` again.
    # Both functions also work on a frozen record.
    assign = sys.modules["msgspec"].structs.force_setattr if hasattr(kind, "__struct_fields__") else object.__setattr__
    for name in names:
        item = getattr(value, name, None)
        if (replacement := converted(item, convert)) is not item:
            assign(record, name, replacement)
    return record
