"""diskcache's `Deque` and `Index`. Each method that changes one item or several is one transaction, except those that
take an iterable."""

from __future__ import annotations

import contextlib
import operator
import os
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping, Sequence
from itertools import chain, islice, zip_longest
from typing import TYPE_CHECKING, Any, Self, cast

from nokv.cache import cache as native
from nokv.cache.keyspace import database_of
from nokv.cache.store import scan
from nokv.compat.diskcache.core import ENOVAL, Cache
from nokv.engine.shared.handles import SharedTransaction

if TYPE_CHECKING:
    from nokv.engine.shared.db import SharedDB

__all__ = ["Deque", "Index"]


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[Any, Any], Any]:
    def method(self: Deque, that: Any) -> Any:
        if not isinstance(that, Sequence):
            return NotImplemented
        for ours, theirs in zip(self, that, strict=False):
            if ours != theirs:
                return compare is operator.ne or (compare is not operator.eq and compare(ours, theirs))
        return compare(len(self), len(that))

    return method


class Deque(Sequence[Any]):
    """A persistent double-ended queue. It is the queue without a prefix of its cache."""

    def __init__(self, iterable: Iterable[Any] = (), directory: Any = None, maxlen: int | None = None) -> None:
        self._begin(Cache(directory, eviction_policy="none"), iterable, maxlen)

    @classmethod
    def fromcache(cls, cache: Cache, iterable: Iterable[Any] = (), maxlen: int | None = None) -> Self:
        deque = object.__new__(cls)
        deque._begin(cache, iterable, maxlen)
        return deque

    def _begin(self, cache: Cache, iterable: Iterable[Any], maxlen: int | None) -> None:
        self._cache = cache
        self._maxlen = float("inf") if maxlen is None else maxlen
        self._gapless: tuple[int, range] | None = None  # a sequence number at which all of these keys had an item
        self.extend(iterable)

    @property
    def cache(self) -> Cache:
        return self._cache

    @property
    def directory(self) -> str:
        return self._cache.directory

    @property
    def maxlen(self) -> float:
        """The length beyond which items leave at the other end. Lowering it removes items from the front."""
        return self._maxlen

    @maxlen.setter
    def maxlen(self, value: float | None) -> None:
        self._maxlen = float("inf") if value is None else value
        is_alone = self._cache._current.cache is self._cache._cache  # the transaction has no earlier writes
        self._cache._atomically(lambda view: self._trim("front", self._length_near_maxlen(view if is_alone else None)))

    def transact(self) -> contextlib.AbstractContextManager[None]:
        return self._cache.transact(retry=True)

    # -- the ends -----------------------------------------------------------------------------------------------------
    def append(self, value: Any) -> None:
        self._push(value, "back", "front")

    def appendleft(self, value: Any) -> None:
        self._push(value, "front", "back")

    def _push(self, value: Any, side: str, other_side: str) -> None:
        is_alone = self._cache._current.cache is self._cache._cache  # the transaction has no earlier writes

        def push(view: native.Cache) -> None:
            length = 0 if self._maxlen == float("inf") else self._length_near_maxlen(view if is_alone else None)
            self._cache.push(value, side=side)
            self._trim(other_side, length + 1)

        self._cache._atomically(push)

    def _length_near_maxlen(self, view: native.Cache | None) -> int:
        """Return the number of items, or a larger number that is still below `maxlen`. `view` is a transaction that has
        not written yet, if there is one.

        The items have consecutive keys, unless one was removed from the middle. Only counting shows that, so a count is
        reused for as long as the moves of the two ends account for every write to the database."""
        first, last = (next(self._cache._queue(None, side), (0,))[0] for side in ("front", "back"))
        keys = range(first, last + 1) if first else range(0)
        if len(keys) < self._maxlen:
            return len(keys)
        sequence = None if view is None else _sequence_of(view)
        if sequence is None:
            return len(self)
        known, self._gapless = self._gapless, None
        is_gapless = False
        if known is not None:
            known_sequence, known_keys = known
            moves = abs(keys.start - known_keys.start) + abs(keys.stop - known_keys.stop)
            writes = sequence - known_sequence
            # After as many writes as there are keys, the deque may have been emptied, and its keys begun again.
            is_gapless = moves == writes < len(keys)
        length = len(keys) if is_gapless else len(self)
        if length == len(keys):
            self._gapless = sequence, keys
        return length

    def extend(self, iterable: Iterable[Any]) -> None:
        for value in iterable:
            self.append(value)

    def extendleft(self, iterable: Iterable[Any]) -> None:
        for value in iterable:
            self.appendleft(value)

    def __iadd__(self, iterable: Iterable[Any]) -> Self:
        self.extend(iterable)
        return self

    def pop(self) -> Any:
        return _value(self._cache.pull(default=None, side="back", retry=True), "pop")

    def popleft(self) -> Any:
        return _value(self._cache.pull(default=None, side="front", retry=True), "pop")

    def peek(self) -> Any:
        return _value(self._cache.peek(default=None, side="back"), "peek")

    def peekleft(self) -> Any:
        return _value(self._cache.peek(default=None, side="front"), "peek")

    def _trim(self, side: str, length: int) -> None:
        if length > self._maxlen:
            for key, _ in list(islice(self._cache._queue(None, side), length - int(self._maxlen))):
                self._cache._current.cache.delete(key)

    # -- all items ----------------------------------------------------------------------------------------------------
    def __len__(self) -> int:
        return len(self._cache)

    def __bool__(self) -> bool:
        return next(self._cache._queue(None, "front"), None) is not None

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._pairs("front"))

    def __reversed__(self) -> Iterator[Any]:
        return (value for _, value in self._pairs("back"))

    def _pairs(self, side: str, skipped: int = 0) -> Iterator[tuple[Any, Any]]:
        for key in islice(self._cache.iterkeys(reverse=side == "back"), skipped, None):
            try:
                value = self._cache[key]
            except KeyError:  # another thread or process has taken it
                continue
            yield key, value

    def _at(self, index: int) -> tuple[Any, Any]:
        index = operator.index(index)
        for pair in self._pairs("front", index) if index >= 0 else self._pairs("back", ~index):
            return pair
        raise IndexError("deque index out of range")

    def __getitem__(self, index: Any) -> Any:
        return self._at(index)[1]

    def __setitem__(self, index: int, value: Any) -> None:
        self._cache._atomically(lambda _: self._cache.set(self._at(index)[0], value))

    def __delitem__(self, index: int) -> None:
        self._cache._atomically(lambda _: self._cache.delete(self._at(index)[0]))

    def remove(self, value: Any) -> None:
        def remove(cache: native.Cache) -> bool:
            return any(cache.delete(key) for key, item in self._pairs("front") if item == value)

        if not self._cache._atomically(remove):
            raise ValueError("deque.remove(value): value not in deque")

    def reverse(self) -> None:
        def reverse(cache: native.Cache) -> None:
            pairs = list(self._pairs("front"))
            for (key, _), (_, value) in zip(pairs, reversed(pairs), strict=True):
                cache.set(key, self._cache._stored_value(value))

        with self.transact():  # it reads every item, so it would lose each conflict
            self._cache._atomically(reverse)

    def rotate(self, steps: int = 1) -> None:
        """Move `steps` items from the back to the front, or the other way if it is negative."""
        steps = operator.index(steps)
        source, target = ("back", "front") if steps > 0 else ("front", "back")
        with self.transact():
            count = abs(steps) if abs(steps) <= 1 else abs(steps) % max(len(self), 1)
            moved = list(islice(self._pairs(source), count))
            for key, _ in moved:
                self._cache._current.cache.delete(key)
            for _, value in moved:
                self._cache.push(value, side=target)

    def clear(self) -> None:
        self._cache.clear(retry=True)

    def copy(self) -> Self:
        """Return another handle of the same deque."""
        return self.fromcache(self._cache, maxlen=self._maxlen)  # type: ignore[arg-type]

    __eq__, __ne__ = _comparison(operator.eq), _comparison(operator.ne)
    __lt__, __le__ = _comparison(operator.lt), _comparison(operator.le)
    __gt__, __ge__ = _comparison(operator.gt), _comparison(operator.ge)
    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"{type(self).__name__}(directory={self.directory!r})"


def _sequence_of(view: native.Cache) -> int | None:
    """Return the number of writes that a transaction sees. Return None if entries can also vanish by expiring, or if
    the cache is not in a directory."""
    txn = database_of(view._store.db)
    if not isinstance(txn, SharedTransaction) or cast("SharedDB", txn._db)._expiring:
        return None
    return txn._snapshot.sequence


def _value(pair: tuple[Any, Any] | None, verb: str) -> Any:
    if pair is None:
        raise IndexError(f"{verb} from an empty deque")
    return pair[1]


class Index(MutableMapping[Any, Any]):
    """A persistent mapping that keeps the order of insertion. The first argument may be its directory.

    Each key has a position, which is stored in both directions beside its entry. Keys that were written through the
    cache have none, and come after the others."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        directory = None
        if args and (args[0] is None or isinstance(args[0], (str, bytes, os.PathLike))):
            directory, args = args[0], args[1:]
        self._cache = Cache(directory, eviction_policy="none")
        self.update(*args, **kwargs)

    @classmethod
    def fromcache(cls, cache: Cache, *args: Any, **kwargs: Any) -> Self:
        index = object.__new__(cls)
        index._cache = cache
        index.update(*args, **kwargs)
        return index

    @property
    def cache(self) -> Cache:
        return self._cache

    @property
    def directory(self) -> str:
        return self._cache.directory

    def transact(self) -> contextlib.AbstractContextManager[None]:
        return self._cache.transact(retry=True)

    def memoize(
        self, name: str | None = None, typed: bool = False, ignore: Collection[int | str] = ()
    ) -> Callable[[Any], Any]:
        return self._cache.memoize(name, typed, ignore=ignore)

    def import_diskcache(self, directory: Any = None) -> tuple[int, int]:
        """Copy the items of diskcache's `Index` in their order. See `Cache.import_diskcache`."""
        return self._cache._import(directory, _place)

    # -- single keys --------------------------------------------------------------------------------------------------
    def __getitem__(self, key: Any) -> Any:
        return self._cache[key]

    def __contains__(self, key: object) -> bool:
        return key in self._cache

    def __setitem__(self, key: Any, value: Any) -> None:
        stored, value = self._cache._stored_key(key), self._cache._stored_value(value, False, key)

        def put(cache: native.Cache) -> None:
            if stored not in cache:
                _place(cache, stored)
            cache.set(stored, value)

        self._cache._atomically(put)

    def __delitem__(self, key: Any) -> None:
        stored = self._cache._stored_key(key)
        if not self._cache._atomically(lambda cache: _remove(cache, stored)):
            raise KeyError(key)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        def fill(_cache: native.Cache) -> Any:
            if key not in self:
                self[key] = default
            return self[key]

        return self._cache._atomically(fill)

    def pop(self, key: Any, default: Any = ENOVAL) -> Any:
        def pop(cache: native.Cache) -> Any:
            value = self._cache.get(key, default)
            _remove(cache, self._cache._stored_key(key))
            return value

        if (value := self._cache._atomically(pop)) is ENOVAL:
            raise KeyError(key)
        return value

    def push(self, value: Any, prefix: str | None = None, side: str = "back") -> Any:
        def push(cache: native.Cache) -> Any:
            _place(cache, key := self._cache.push(value, prefix, side))
            return key

        return self._cache._atomically(push)

    def pull(self, prefix: str | None = None, default: Any = (None, None), side: str = "front") -> Any:
        def pull(cache: native.Cache) -> Any:
            if (pair := self._cache.peek(prefix, None, side)) is None:
                return default
            _remove(cache, pair[0])
            return pair

        return self._cache._atomically(pull)

    # -- all keys -----------------------------------------------------------------------------------------------------
    def peekitem(self, last: bool = True) -> tuple[Any, Any]:
        return self._end(last)[1]

    def popitem(self, last: bool = True) -> tuple[Any, Any]:
        def pop(cache: native.Cache) -> tuple[Any, Any]:
            stored, item = self._end(last)
            _remove(cache, stored)
            return item

        return self._cache._atomically(pop)

    def _end(self, last: bool) -> tuple[Any, tuple[Any, Any]]:
        cache = self._cache._current.cache
        stored, found = self._cache._first(chain(_placed(cache, last), _unplaced(cache, last)))
        if found is None:
            raise KeyError("dictionary is empty")
        return stored, (self._cache._key(stored), found[0])

    def __iter__(self) -> Iterator[Any]:
        cache = self._cache._current.cache
        return (self._cache._key(key) for key, _ in chain(_placed(cache, False), _unplaced(cache, False)))

    def __reversed__(self) -> Iterator[Any]:
        cache = self._cache._current.cache
        return (self._cache._key(key) for key, _ in chain(_unplaced(cache, True), _placed(cache, True)))

    def __len__(self) -> int:
        return len(self._cache)

    def clear(self) -> None:
        self._cache.clear(retry=True)

    def __eq__(self, other: object) -> bool:
        """Compare the items. Their order counts if `other` is an Index or an OrderedDict."""
        if isinstance(other, (Index, OrderedDict)):
            return all(ours == theirs for ours, theirs in zip_longest(self.items(), other.items()))
        if not isinstance(other, Mapping):
            return NotImplemented
        return len(self) == len(other) and all(other.get(key, ENOVAL) == value for key, value in self.items())

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.directory!r})"


# -- the positions of an Index: `o` KEY has the position, `p` POSITION has the key, and `o` alone the last position ---
def _place(cache: native.Cache, key: Any) -> None:
    """Give a key the last position. `cache` is the view of a transaction."""
    txn, prefix, encoded = cache._store.db, cache._entries[:-1], cache._name(key)[cache._cut :]
    if old := txn.get(prefix + b"o" + encoded):
        txn.delete(prefix + b"p" + old)
    position = (int.from_bytes(txn.get(prefix + b"o") or b"") + 1).to_bytes(8)
    txn.put(prefix + b"o", position)
    txn.put(prefix + b"o" + encoded, position)
    txn.put(prefix + b"p" + position, encoded)


def _remove(cache: native.Cache, key: Any) -> bool:
    txn, prefix, encoded = cache._store.db, cache._entries[:-1], cache._name(key)[cache._cut :]
    if position := txn.get(prefix + b"o" + encoded):
        txn.delete(prefix + b"o" + encoded)
        txn.delete(prefix + b"p" + position)
    return cache.delete(key)


def _placed(cache: native.Cache, reverse: bool) -> Iterator[tuple[Any, bytes]]:
    prefix = cache._entries[:-1]
    names = (cache._entries + name for _, name in scan(cache._store, prefix + b"p", prefix + b"q", reverse=reverse))
    return cache._decoded((name, entry) for name in names if (entry := cache._fetch(name)))


def _unplaced(cache: native.Cache, reverse: bool) -> Iterator[tuple[Any, bytes]]:
    pairs = scan(cache._store, cache._entries, cache._entries + b"\xff", reverse=reverse)
    positions = cache._entries[:-1] + b"o"
    yield from cache._decoded(pair for pair in pairs if not cache._fetch(positions + pair[0][cache._cut :]))
