"""A pickle that identifies an argument of a memoized function in every process. It is never loaded.

An ordinary pickle lists a set in the order of its hashes, which differs between processes. Here each such set is
replaced by its *form*: its sorted items, or a hash of them.
"""

import enum
import hashlib
import io
import pickle
from collections.abc import Collection, Iterable, Iterator
from datetime import date, time
from pathlib import PurePath
from types import NoneType
from typing import Any

__all__ = ["SetForms", "stable_pickle"]

SetForms = dict[int, tuple[object, Any]]
"""Maps the id of a set to the set, which keeps that id in use, and to what stands for it in a key."""

HASHED_ITEMS_MIN = 64  # a set of this size is replaced by a hash, which costs little in each pickle that refers to it

_NUMBERS = (int, float)
# The repr of these is the same in every process.
_SORTABLE = (*_NUMBERS, str, bytes, NoneType, enum.Enum, date, time, PurePath)


class _ListingPickler(pickle.Pickler):
    """Python 3.13.0 lets only an instance of a subclass have a `persistent_id` of its own."""


class _Pickler(pickle.Pickler):
    """Pickles the form of a set in its place."""

    sets: SetForms

    def persistent_id(self, value: Any) -> Any:
        """Return what to pickle instead of `value`, or None to pickle it as usual."""
        if type(value) not in (set, frozenset) or len(value) < 2:
            return None
        if id(value) not in self.sets:
            self.sets[id(value)] = value, _sorted(value)
        _, form = self.sets[id(value)]
        return form


def _sorted(items: Collection[Any]) -> Any:
    """Return what stands for a set whose order depends on the process's seed, or None. Every pydantic model has one."""
    kinds = set(_kinds(items))
    # Other items cannot be sorted reliably, and numbers need not be, because their hashes are the same everywhere.
    if not all(issubclass(kind, _SORTABLE) for kind in kinds) or kinds.issubset(_NUMBERS):
        return None
    listed = type(items), sorted(items, key=repr)
    return listed if len(items) < HASHED_ITEMS_MIN else hashlib.sha256(pickle.dumps(listed, protocol=5)).digest()


def _kinds(items: Iterable[Any]) -> Iterator[type]:
    """Yield the classes of the items. A tuple stands for its own items."""
    for item in items:
        yield from _kinds(item) if isinstance(item, tuple) else (type(item),)


def stable_pickle(value: Any, protocol: int, sets: SetForms | None = None) -> bytes:
    """Pickle `value`. `_Pickler` runs Python code for each object, so it is used only once a set has been seen.

    Calls that pass the same `sets` compute the form of each set only once."""
    # 1. Make an ordinary pickle, and list its objects. `append` returns None, so none of them is replaced.
    if not sets:
        objects: list[Any] = []
        file = io.BytesIO()
        listing = _ListingPickler(file, protocol)
        listing.persistent_id = objects.append  # type: ignore[method-assign]
        listing.dump(value)
        if {set, frozenset}.isdisjoint(map(type, objects)):
            return file.getvalue()

    # 2. There are sets, so pickle their forms.
    file = io.BytesIO()
    pickler = _Pickler(file, protocol)
    pickler.sets = {} if sets is None else sets
    pickler.dump(value)
    return file.getvalue()
