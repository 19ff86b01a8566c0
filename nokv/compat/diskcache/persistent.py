"""diskcache's `Deque` and `Index`. Each method that changes one item or several is one transaction, except those that
take an iterable.

Both are thin layers on a `Cache` that evicts nothing. A deque is one of its queues, so its items have consecutive
numbers as keys. An index stores a position beside each entry, because our keys are sorted and not in insertion order.
"""

import contextlib
import operator
import os
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping, Sequence
from itertools import chain, islice, zip_longest
from typing import Any, Self

from nokv._ext.typed.within import TransactionFamily
from nokv.cache import cache as native
from nokv.cache.entries import Entries
from nokv.compat.diskcache.core import ENOVAL, Cache
from nokv.compat.diskcache.ordering import scan_queue
from nokv.engine import cache_api
from nokv.engine.transaction import Transaction

# The rows of an Index, after the cache's prefix. A position is big-endian, so that a scan yields the keys in order.
POSITION_OF = b"o"  # followed by an encoded key, it has that key's position; alone, the last position that was given
KEY_AT = b"p"  # followed by a position, it has the encoded key
POSITION_BYTES = 8


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[Any, Any], Any]:
    """Return a method that compares sequences as lists are compared: by the first difference, or else by length."""

    def method(self: Deque, that: Any) -> Any:
        if not isinstance(that, Sequence):
            return NotImplemented
        for ours, theirs in zip(self, that, strict=False):
            if ours != theirs:
                if compare in (operator.eq, operator.ne):  # the difference already answers these two
                    return compare is operator.ne
                return compare(ours, theirs)
        return compare(len(self), len(that))

    return method


class Deque(Sequence[Any]):
    """A persistent double-ended queue. It is the queue without a prefix of its cache."""

    def __init__(self, iterable: Iterable[Any] = (), directory: Any = None, maxlen: int | None = None) -> None:
        self._begin(Cache(directory, eviction_policy="none"), iterable, maxlen)

    @classmethod
    def fromcache(cls, cache: Cache, iterable: Iterable[Any] = (), maxlen: int | None = None) -> Self:
        """Return a deque in an existing cache, after appending the items of `iterable`."""
        deque = object.__new__(cls)
        deque._begin(cache, iterable, maxlen)
        return deque

    def _begin(self, cache: Cache, iterable: Iterable[Any], maxlen: int | None) -> None:
        self._cache = cache
        self._maxlen = float("inf") if maxlen is None else maxlen
        # The last count that found no gap: the database's sequence number then, and the keys that all had an item.
        self._gapless: tuple[int, range] | None = None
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
        is_alone = not self._cache._is_inside_transact  # the transaction below then has no earlier writes
        self._cache._atomically(lambda view: self._trim("front", self._length_near_maxlen(view if is_alone else None)))

    def transact(self) -> contextlib.AbstractContextManager[None]:
        return self._cache.transact(retry=True)

    def import_diskcache(self, directory: Any = None) -> tuple[int, int]:
        """Copy the items of diskcache's `Deque`. See `Cache.import_diskcache`."""
        return self._cache.import_diskcache(directory)

    # -- the ends -----------------------------------------------------------------------------------------------------
    def append(self, value: Any) -> None:
        self._push(value, "back", "front")

    def appendleft(self, value: Any) -> None:
        self._push(value, "front", "back")

    def _push(self, value: Any, side: str, other_side: str) -> None:
        """Add an item at `side`, and remove the items beyond `maxlen` at `other_side`, in one transaction."""
        is_alone = not self._cache._is_inside_transact  # the transaction below then has no earlier writes

        def push(view: native.Cache) -> None:
            length = 0 if self._maxlen == float("inf") else self._length_near_maxlen(view if is_alone else None)
            self._cache.push(value, side=side)
            self._trim(other_side, length + 1)  # with the new item

        self._cache._atomically(push)

    def _length_near_maxlen(self, view: native.Cache | None) -> int:
        """Return the number of items, or a larger number that is still below `maxlen`. `view` is a transaction that has
        not written yet, if there is one.

        The items have consecutive keys, unless one was removed from the middle. Only counting shows that, so a count is
        reused for as long as the moves of the two ends account for every write to the database."""
        # 1. The keys from one end to the other are an upper bound. No item has the key 0, so that means empty.
        first, last = next(self._keys("front"), 0), next(self._keys("back"), 0)
        keys = range(first, last + 1) if first else range(0)
        if len(keys) < self._maxlen:
            return len(keys)

        # 2. Without a sequence number, nothing says what has been written since the last count.
        sequence = None if view is None else _sequence_of(view)
        if sequence is None:
            return len(self)

        # 3. Count, unless each write since the last count has moved one end by one key.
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

    def _keys(self, side: str) -> Iterator[int]:
        return (key for key, _ in scan_queue(self._cache._current_entries, None, side))

    def _trim(self, side: str, length: int) -> None:
        """Remove items from one side until a deque of `length` items has `maxlen`."""
        if length > self._maxlen:
            for key in list(islice(self._keys(side), length - int(self._maxlen))):
                self._cache._current.cache.delete(key)

    # -- all items ----------------------------------------------------------------------------------------------------
    def __len__(self) -> int:
        return len(self._cache)

    def __bool__(self) -> bool:
        return next(self._keys("front"), None) is not None

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._pairs("front"))

    def __reversed__(self) -> Iterator[Any]:
        return (value for _, value in self._pairs("back"))

    def _pairs(self, side: str, skipped: int = 0) -> Iterator[tuple[Any, Any]]:
        """Yield the keys and values from one side, after the first `skipped` keys."""
        for key in islice(self._cache.iterkeys(reverse=side == "back"), skipped, None):
            try:
                value = self._cache[key]
            except KeyError:  # another thread or process has taken it
                continue
            yield key, value

    def _at(self, index: int) -> tuple[Any, Any]:
        """Return the key and the value at an index."""
        index = operator.index(index)
        # Take the first pair after the skipped ones. The index -1 skips none from the back.
        for pair in self._pairs("front", index) if index >= 0 else self._pairs("back", -index - 1):
            return pair
        raise IndexError("deque index out of range")

    def __getitem__(self, index: Any) -> Any:
        _key, value = self._at(index)
        return value

    def __setitem__(self, index: int, value: Any) -> None:
        def replace(_view: native.Cache) -> None:
            key, _old = self._at(index)
            self._cache.set(key, value)

        self._cache._atomically(replace)

    def __delitem__(self, index: int) -> None:
        def delete(_view: native.Cache) -> None:
            key, _old = self._at(index)
            self._cache.delete(key)

        self._cache._atomically(delete)

    def remove(self, value: Any) -> None:
        def remove(cache: native.Cache) -> bool:
            # `any` stops at the first item that it has deleted.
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
            # Whole turns change nothing. A single step needs no length, which would count all items.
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
    keys = native.entries_of(view).store.db
    txn = keys.whole if isinstance(keys, TransactionFamily) else keys
    return cache_api.writes_seen(txn) if isinstance(txn, Transaction) else None


def _value(pair: tuple[Any, Any] | None, operation: str) -> Any:
    """Return the value of a queue's (key, value). For None, raise the IndexError of `operation`."""
    if pair is None:
        raise IndexError(f"{operation} from an empty deque")
    _key, value = pair
    return value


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
        """Return an index in an existing cache, after an `update` with the other arguments."""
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
        stored, value = self._cache._stored_key(key), self._cache._stored_value(value, key=key)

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
            key = self._cache.push(value, prefix, side)
            _place(cache, key)
            return key

        return self._cache._atomically(push)

    def pull(self, prefix: str | None = None, default: Any = (None, None), side: str = "front") -> Any:
        def pull(cache: native.Cache) -> Any:
            if (pair := self._cache.peek(prefix, default=None, side=side)) is None:
                return default
            key, _ = pair
            _remove(cache, key)
            return pair

        return self._cache._atomically(pull)

    # -- all keys -----------------------------------------------------------------------------------------------------
    def peekitem(self, last: bool = True) -> tuple[Any, Any]:
        _, item = self._end(last)
        return item

    def popitem(self, last: bool = True) -> tuple[Any, Any]:
        def pop(cache: native.Cache) -> tuple[Any, Any]:
            stored, item = self._end(last)
            _remove(cache, stored)
            return item

        return self._cache._atomically(pop)

    def _end(self, last: bool) -> tuple[Any, tuple[Any, Any]]:
        """Return the stored key and the item at one end. Keys without a position count only if no key has one."""
        entries = self._cache._current_entries
        stored, found = self._cache._first(chain(_placed(entries, reverse=last), _unplaced(entries, reverse=last)))
        if found is None:
            raise KeyError("dictionary is empty")
        value, _expiry, _tag = found
        return stored, (self._cache._key(stored), value)

    def __iter__(self) -> Iterator[Any]:
        entries = self._cache._current_entries
        return (self._cache._key(key) for key, _ in chain(_placed(entries), _unplaced(entries)))

    def __reversed__(self) -> Iterator[Any]:
        entries = self._cache._current_entries
        pairs = chain(_unplaced(entries, reverse=True), _placed(entries, reverse=True))
        return (self._cache._key(key) for key, _ in pairs)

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


# -- the positions of an Index ----------------------------------------------------------------------------------------
def _place(view: native.Cache, key: Any) -> None:
    """Give a key the last position. `view` is that of a transaction."""
    entries = native.entries_of(view)
    txn, encoded = entries.store.db, entries.name(key).removeprefix(entries.name_prefix)
    position_of, key_at = entries.prefix + POSITION_OF, entries.prefix + KEY_AT
    if old := txn.get(position_of + encoded):
        txn.delete(key_at + old)
    last_position = int.from_bytes(txn.get(position_of) or b"")  # 0 in a new index
    position = (last_position + 1).to_bytes(POSITION_BYTES)
    txn.put(position_of, position)
    txn.put(position_of + encoded, position)
    txn.put(key_at + position, encoded)


def _remove(view: native.Cache, key: Any) -> bool:
    """Remove a key and its position. Return False if it was missing."""
    entries = native.entries_of(view)
    txn, row = entries.store.db, _position_row(entries, entries.name(key))
    if position := txn.get(row):
        txn.delete(row)
        txn.delete(entries.prefix + KEY_AT + position)
    return view.delete(key)


def _position_row(entries: Entries, name: bytes) -> bytes:
    """Return the database key of an entry's position. `name` is the database key of the entry."""
    return entries.prefix + POSITION_OF + name.removeprefix(entries.name_prefix)


def _placed(entries: Entries, *, reverse: bool = False) -> Iterator[tuple[Any, bytes]]:
    """Yield the keys that have a position, with their entries, in the order of insertion."""
    names = (entries.name_prefix + encoded for _, encoded in entries.rows(entries.prefix + KEY_AT, reverse=reverse))
    return entries.with_keys((name, entry) for name in names if (entry := entries.fetch(name)))


def _unplaced(entries: Entries, *, reverse: bool = False) -> Iterator[tuple[Any, bytes]]:
    """Yield the other keys with their entries."""
    rows = entries.rows(entries.name_prefix, reverse=reverse)
    return entries.with_keys((name, entry) for name, entry in rows if not entries.fetch(_position_row(entries, name)))
