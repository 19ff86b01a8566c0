"""A pickle that identifies an argument of a memoized function in every process. It is never loaded."""

import enum
import io
import pickle
from collections.abc import Iterable, Iterator
from datetime import date, time
from pathlib import PurePath
from types import NoneType
from typing import Any

__all__ = ["stable_pickle"]

_NUMBERS = (int, float)
# The repr of these is the same in every process.
_SORTABLE = (*_NUMBERS, str, bytes, NoneType, enum.Enum, date, time, PurePath)


class _ListingPickler(pickle.Pickler):
    """Python 3.13.0 lets only an instance of a subclass have a `persistent_id` of its own."""


class _Pickler(pickle.Pickler):
    def persistent_id(self, value: Any) -> Any:
        """Sort a set whose order depends on the process's seed. Every pydantic model has such a set."""
        if type(value) in (set, frozenset) and len(value) > 1:
            kinds = set(_kinds(value))
            if all(issubclass(kind, _SORTABLE) for kind in kinds) and not kinds.issubset(_NUMBERS):
                return type(value), sorted(value, key=repr)
        return None


def _kinds(items: Iterable[Any]) -> Iterator[type]:
    """Yield the classes of the items. A tuple stands for its own items."""
    for item in items:
        yield from _kinds(item) if isinstance(item, tuple) else (type(item),)


def stable_pickle(value: Any, protocol: int) -> bytes:
    """Pickle `value`. `_Pickler` runs Python code for each object, so it is used only if there is a set."""
    objects: list[Any] = []
    pickler = _ListingPickler(file := io.BytesIO(), protocol)
    pickler.persistent_id = objects.append  # type: ignore[method-assign]
    pickler.dump(value)
    if not {set, frozenset}.isdisjoint(map(type, objects)):
        _Pickler(file := io.BytesIO(), protocol).dump(value)
    return file.getvalue()
