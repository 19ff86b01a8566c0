"""Lets `dict(db)` and `{**db}` read one snapshot.

Python copies a mapping by calling `keys()`, and then `db[key]` for each key. If these calls read the live database, the
copy would mix different moments, and would fail with KeyError on a key that expires or is deleted in between. So the
key view scans the pairs, and `db[key]` takes its answer from them.

A program that calls `keys()` and `db[key]` by itself must get current values instead. Two things tell a copy from it:

- A copy makes all these calls while its caller stays at one instruction. That rules out Python code.
- Compiled code has no instructions, but a copy also runs `list(iter(keys))` before its first lookup. A loop,
  `list(keys)` and `sorted(keys)` call `iter` only once.

Compiled code could still do exactly the same. The pairs therefore answer only for their own mapping and in their own
order, and are dropped when the thread assigns or deletes an item. Writes of other threads must not drop them. A copy
that is not recognised is still correct as long as nothing is written meanwhile.
"""

import sys
from collections import deque
from collections.abc import Iterator, KeysView
from threading import get_ident
from types import FrameType
from typing import Any, NamedTuple, cast

_CallSite = tuple[FrameType, int] | None
"""A running function and the offset of its current instruction, or None if only compiled code runs in the thread."""


class _Copy(NamedTuple):
    """A copy in progress. `pairs` are those that it has not asked for yet, in the order in which it will ask."""

    mapping: object
    call_site: _CallSite
    pairs: deque[tuple[Any, Any]]


copies: dict[int, _Copy] = {}
"""The copy in progress of each thread that has one. Writers check that it is not empty, which saves them a call."""


class CopyableKeys[K](KeysView[K]):
    """The keys of a mapping whose `scan()` yields its pairs. Create it directly in the mapping's `keys` method."""

    __slots__ = ("_call_site",)
    _mapping: Any

    def __init__(self, mapping: Any) -> None:
        super().__init__(mapping)
        self._call_site = _caller_of(sys._getframe(1))

    def __iter__(self) -> Iterator[K]:
        if _caller_of(sys._getframe()) != self._call_site:
            return cast("Iterator[K]", iter(self._mapping))
        return _KeysForCompiledCode(self._mapping, self._call_site)


class _KeysForCompiledCode(Iterator[Any]):
    """An iterator of keys. It prepares a copy if `iter` is called on it before `next`."""

    def __init__(self, mapping: Any, call_site: _CallSite) -> None:
        self._mapping = mapping
        self._call_site = call_site
        self._keys: Iterator[Any] | None = None

    def __next__(self) -> Any:
        if self._keys is None:
            self._keys = iter(self._mapping)
        return next(self._keys)

    def __iter__(self) -> Iterator[Any]:
        if self._keys is None:
            is_copy = _caller_of(sys._getframe()) == self._call_site
            self._keys = _list_for_copy(self._mapping, self._call_site) if is_copy else iter(self._mapping)
        return self._keys


def _list_for_copy(mapping: Any, call_site: _CallSite) -> Iterator[Any]:
    """Yield the keys. The copy begins after the last one, so a lookup between two keys reads the current value."""
    pairs = deque(mapping.scan())
    for key, _ in pairs:
        yield key
    if pairs:
        copies[get_ident()] = _Copy(mapping, call_site, pairs)


def pair_for_copy(mapping: object, key: object) -> tuple[Any, Any] | None:
    """Return the pair of `key` if a copy asks for it, and otherwise None. Call this directly from `__getitem__`."""
    if not copies:
        return None
    copy = copies.get(get_ident())
    if copy is None:
        return None
    next_key, _ = copy.pairs[0]
    if mapping is not copy.mapping or key is not next_key or _caller_of(sys._getframe(1)) != copy.call_site:
        drop_copy()
        return None
    pair = copy.pairs.popleft()
    if not copy.pairs:
        drop_copy()
    return pair


def drop_copy() -> None:
    """Forget this thread's copy in progress, if it has one."""
    copies.pop(get_ident(), None)


def _caller_of(frame: FrameType) -> _CallSite:
    caller = frame.f_back
    return None if caller is None else (caller, caller.f_lasti)
