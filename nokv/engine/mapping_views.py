"""The key, item and value views of a store, each of which reads one snapshot with one scan.

`list(db)` also asks for the length, in a separate call that the same bytecode instruction makes. The first scan answers
both, as it does for `dict(db)` (`nokv.api.merging`), so concurrent writes neither show up nor make the loop fail.
"""

from __future__ import annotations

import weakref
from collections.abc import ItemsView, Iterable, Iterator, KeysView, ValuesView
from threading import get_ident
from typing import Any, cast

from nokv._ext.db.db import KeyWalk
from nokv.api.merging import Instruction, begin_merge, instruction_of

__all__ = ["Items", "Keys", "Values", "begin_walk", "keys_of", "known_length"]

_MISSING: Any = object()
_walks: dict[int, tuple[weakref.ref[KeyWalk], int, int, int]] = {}
"""For each thread, its last iteration, the id of the mapping, and the instruction that began it."""


def begin_walk(owner: object, scan: Iterable[Any], depth: int = 2) -> Iterator[Any]:
    """Return the result of `iter(owner)`, and remember it in case the same instruction asks for the length."""
    walk = KeyWalk(scan)
    frame, at = instruction_of(depth)
    _walks[get_ident()] = (weakref.ref(walk), id(owner), id(frame), at)
    return walk


def known_length(owner: object) -> int | None:
    """Return `len(owner)` if the same instruction has just begun to iterate over it, and otherwise None."""
    found = _walks.pop(get_ident(), None)
    if found is not None:
        walk, (frame, at) = found[0](), instruction_of(2)
        if walk is not None and found[1:] == (id(owner), id(frame), at):
            return walk.count()
    return None


class Keys(KeysView[bytes]):
    __slots__ = ("_made_by",)
    _mapping: Any

    def __init__(self, mapping: Any, made_by: Instruction) -> None:
        super().__init__(mapping)
        self._made_by = made_by

    def __iter__(self) -> Iterator[bytes]:
        if instruction_of(1) == self._made_by:
            return begin_merge(self._mapping.scan(), self._made_by)
        return begin_walk(self, iter(self._mapping))

    def __len__(self) -> int:
        length = known_length(self)
        return len(self._mapping) if length is None else length

    def __reversed__(self) -> Iterator[bytes]:
        return cast("Iterator[Any]", self._mapping.scan(values=False, reverse=True))


class Items(ItemsView[bytes, bytes]):
    __slots__ = ()
    _mapping: Any

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return begin_walk(self, self._mapping.scan())

    def __len__(self) -> int:
        length = known_length(self)
        return self._mapping.count() if length is None else length

    def __reversed__(self) -> Iterator[tuple[bytes, bytes]]:
        return cast("Iterator[Any]", self._mapping.scan(reverse=True))

    def __contains__(self, item: object) -> bool:
        return isinstance(item, tuple) and len(item) == 2 and self._mapping.get(item[0], _MISSING) == item[1]

    def __eq__(self, other: object) -> bool:
        return set(self) == set(other) if isinstance(other, (set, frozenset, ItemsView)) else NotImplemented

    __hash__ = None  # type: ignore[assignment]


class Values(ValuesView[bytes]):
    __slots__ = ()
    _mapping: Any

    def __iter__(self) -> Iterator[bytes]:
        return begin_walk(self, self._mapping.scan(keys=False))

    def __len__(self) -> int:
        length = known_length(self)
        return self._mapping.count() if length is None else length

    def __reversed__(self) -> Iterator[bytes]:
        return cast("Iterator[Any]", self._mapping.scan(keys=False, reverse=True))

    def __contains__(self, value: object) -> bool:
        return any(value == found for found in self)


def keys_of(mapping: Any) -> KeysView[Any]:
    """Return the key view of `mapping`. Call this directly from its `keys` method."""
    return Keys(mapping, instruction_of(2))
