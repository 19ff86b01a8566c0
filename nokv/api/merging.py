"""Lets `dict(db)` and `{**db}` read one snapshot.

Python copies a mapping by calling `keys()`, and then `db[key]` for each key. If these calls read the live database, the
copy would mix different moments, and would fail with KeyError on a key that expires or is deleted in between. So the
key view scans the pairs, and `db[key]` takes its answer from them.

A program that calls `keys()` and `db[key]` by itself must get current values instead. The calls are the same in both
cases. The only difference is that a copy makes them all while its caller stays at one instruction, so that is what
this module compares. A copy that is not recognised is still correct as long as nothing is written meanwhile.
"""

import sys
from collections import deque
from collections.abc import Iterator, KeysView
from threading import get_ident
from types import FrameType
from typing import Any, NamedTuple, TypeVar

__all__ = ["CopyableKeys", "pair_for_copy"]

K = TypeVar("K")

_CallSite = tuple[FrameType, int]
"""A running function, and the offset of its current instruction."""


class _Copy(NamedTuple):
    """A copy in progress. `pairs` are those that it has not asked for yet, in the order in which it will ask."""

    call_site: _CallSite
    pairs: deque[tuple[Any, Any]]


_copies: dict[int, _Copy] = {}
"""The copy in progress of each thread that has one."""


class CopyableKeys(KeysView[K]):
    """The keys of a mapping whose `scan()` yields its pairs. Create it directly in the mapping's `keys` method."""

    __slots__ = ("_call_site",)
    _mapping: Any

    def __init__(self, mapping: Any) -> None:
        super().__init__(mapping)
        self._call_site = _call_site_of(sys._getframe(2))  # the caller of `keys`

    def __iter__(self) -> Iterator[K]:
        if _call_site_of(sys._getframe(1)) != self._call_site:
            return iter(self._mapping)
        pairs = deque(self._mapping.scan())
        if pairs:
            _copies[get_ident()] = _Copy(self._call_site, pairs)
        return iter([key for key, _ in pairs])


def pair_for_copy(key: object) -> tuple[Any, Any] | None:
    """Return the pair of `key` if a copy asks for it, and otherwise None. Call this directly from `__getitem__`."""
    if not _copies:
        return None
    thread = get_ident()
    copy = _copies.get(thread)
    if copy is None:
        return None
    next_key, _ = copy.pairs[0]
    if key is not next_key or _call_site_of(sys._getframe(2)) != copy.call_site:
        del _copies[thread]  # the copy has been abandoned
        return None
    pair = copy.pairs.popleft()
    if not copy.pairs:
        del _copies[thread]
    return pair


def _call_site_of(frame: FrameType) -> _CallSite:
    return frame, frame.f_lasti
