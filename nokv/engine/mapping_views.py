"""The key, item and value views of a database, a family or a snapshot.

The views of `collections.abc` list the keys and then look up each value, so a concurrent write could show up in a loop
or make it fail. Each loop over these views is one scan instead, which reads one snapshot.
"""

from collections.abc import ItemsView, Iterator, ValuesView
from typing import Any, cast

from nokv.api.merging import CopyableKeys

_MISSING: Any = object()


class Keys(CopyableKeys[bytes]):
    __slots__ = ()

    def __reversed__(self) -> Iterator[bytes]:
        return cast("Iterator[bytes]", iter(self._mapping.scan(values=False, reverse=True)))


class Items(ItemsView[bytes, bytes]):
    __slots__ = ()
    _mapping: Any

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return cast("Iterator[tuple[bytes, bytes]]", iter(self._mapping.scan()))

    def __reversed__(self) -> Iterator[tuple[bytes, bytes]]:
        return cast("Iterator[tuple[bytes, bytes]]", iter(self._mapping.scan(reverse=True)))

    def __contains__(self, item: object) -> bool:
        if not isinstance(item, tuple) or len(item) != 2:
            return False
        key, value = item
        return bool(self._mapping.get(key, _MISSING) == value)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, (set, frozenset, ItemsView)):
            return NotImplemented
        return set(self) == set(other)

    __hash__ = None  # type: ignore[assignment]


class Values(ValuesView[bytes]):
    __slots__ = ()
    _mapping: Any

    def __iter__(self) -> Iterator[bytes]:
        return cast("Iterator[bytes]", iter(self._mapping.scan(keys=False)))

    def __reversed__(self) -> Iterator[bytes]:
        return cast("Iterator[bytes]", iter(self._mapping.scan(keys=False, reverse=True)))

    def __contains__(self, value: object) -> bool:
        return any(value == found for found in self)
