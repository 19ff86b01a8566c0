"""plyvel's iterators. `Iterator` is positioned between entries, and `RawIterator` on one."""

from types import TracebackType
from typing import Any, Literal, NoReturn, Protocol, cast

from nokv.api.arguments import successor
from nokv.compat.plyvel.arguments import checked_bytes, flag, read_flags
from nokv.compat.plyvel.errors import ITERATOR_CLOSED, IteratorInvalidError, iterator_errors
from nokv.compat.plyvel.owner import Owner


class Position(Protocol):
    """nokv.Iterator or order.OrderPosition."""

    @property
    def valid(self) -> bool: ...
    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...
    @property
    def closed(self) -> bool: ...
    def seek_first(self) -> bool: ...
    def seek_last(self) -> bool: ...
    def seek(self, key: bytes, /) -> bool: ...
    def next(self) -> bool: ...
    def prev(self) -> bool: ...
    def close(self) -> None: ...


def between(
    db: Owner, source: Any, low: bytes | None, high: bytes | None, include_low: bool, include_high: bool
) -> Position:
    """Return a bounded position on `source`, which is a database or a snapshot with either kind of order."""
    if db._order is not None:  # an order by a comparator takes the bounds as they are
        return cast(Position, source.iterator(low, high, include_low, include_high))
    # The engine's range includes its start and excludes its end. The key after any key is that key with a zero byte.
    low = low or b""
    if not include_low:
        low += b"\0"
    if high is not None and include_high:
        high += b"\0"
    if high is not None and low > high:
        low = high  # reversed bounds are an empty range
    return cast(Position, source.iterator(low, high))


class Iterated:
    """The `iterator` method that DB, PrefixedDB and Snapshot share."""

    def _data(self) -> tuple[Owner, Any, bytes | None]:
        """Return the database, the engine's object to read from, and the prefix of its keys.

        Even an empty prefix is a bound, because a comparator may order other keys before it."""
        raise NotImplementedError

    def iterator(
        self,
        *,
        reverse: bool = False,
        start: bytes | None = None,
        stop: bytes | None = None,
        include_start: bool = True,
        include_stop: bool = False,
        prefix: bytes | None = None,
        include_key: bool = True,
        include_value: bool = True,
        verify_checksums: bool = False,
        fill_cache: bool = True,
    ) -> Iterator:
        """Return an iterator over the keys between `start` and `stop`, or over those with `prefix`."""
        db, source, head = self._data()  # `head` is the prefix of a PrefixedDB, which the caller's keys leave out

        # 1. Check the arguments. A missing start excludes no key, and a missing stop has none to include.
        for name, bound in (("start", start), ("stop", stop), ("prefix", prefix)):
            if bound is not None:
                checked_bytes(bound, name)
        backward, keys = flag(reverse, "reverse"), flag(include_key, "include_key")
        values = flag(include_value, "include_value")
        include_start = flag(include_start, "include_start") or start is None
        include_stop = flag(include_stop, "include_stop") and stop is not None
        read_flags(verify_checksums, fill_cache)
        if db.closed:
            raise RuntimeError(ITERATOR_CLOSED)

        # 2. Turn both prefixes into bounds on the whole keys. `successor` is the end of the keys with a prefix.
        if prefix is not None:
            if start is not None or stop is not None:
                raise TypeError("'prefix' cannot be used together with 'start' or 'stop'")
            start = prefix
            include_start = True
            include_stop = False
        low, high = start, stop
        if head is not None:
            low = head + (start or b"")
            high = successor(head) if stop is None else head + stop
        if prefix is not None:
            high = successor((head or b"") + prefix)

        # 3. Open the position.
        with iterator_errors:
            position = between(db, source, low, high, include_start, include_stop)
            last = high if include_stop else None
            return Iterator(db, position, head or b"", backward, keys, values, last)


class BaseIterator:
    """The base of both iterators. An iterator is closed with its database, but not with its snapshot."""

    def __init__(self, db: Owner, position: Position) -> None:
        self._db = db
        self._position = position

    def _open_position(self) -> Position:
        if self._position.closed or self._db.closed:
            raise RuntimeError(ITERATOR_CLOSED)
        return self._position

    def close(self) -> None:
        self._position.close()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> Literal[False]:
        self.close()
        return False

    def __reduce__(self) -> NoReturn:
        raise TypeError("an iterator cannot be pickled or copied")


class Iterator(BaseIterator):
    """An iterator that is positioned between entries. The underlying position is on the entry to its right, or invalid
    at the end.

    `prefix` is cut off the keys. `keys` and `values` say what an item contains. `last` is the stop key if that is
    included, and otherwise None. As in plyvel, a seek to a later key ends just before `last`."""

    def __init__(
        self,
        db: Owner,
        position: Position,
        prefix: bytes,
        reverse: bool,
        keys: bool,
        values: bool,
        last: bytes | None,
    ) -> None:
        super().__init__(db, position)
        self._head = prefix
        self._head_size = len(prefix)
        self._last = last
        self._reverse = reverse
        self._keys = keys
        self._values = values
        if not reverse:  # a new position is invalid, which is the end, where a reverse iterator begins
            position.seek_first()

    def __iter__(self) -> Iterator:
        return self

    def __next__(self) -> Any:
        return self._left() if self._reverse else self._right()

    def prev(self) -> Any:
        return self._right() if self._reverse else self._left()

    def _right(self) -> Any:
        """Step over the entry to the right, and return it. Raises StopIteration at the end."""
        it = self._open_position()
        try:
            if it.valid:
                item = self._item(it)
                it.next()
                return item
        except Exception:
            with iterator_errors:  # Entering it for each entry would take longer than the step.
                raise
        raise StopIteration

    def _left(self) -> Any:
        """Step over the entry to the left, and return it. Raises StopIteration at the start."""
        it = self._open_position()
        try:
            has_moved = it.prev() if it.valid else it.seek_last()
            if has_moved:
                return self._item(it)
            it.seek_first()  # an invalid position would mean the end, and this iterator is at the start
        except Exception:
            with iterator_errors:
                raise
        raise StopIteration

    def _item(self, it: Position) -> Any:
        """Return the entry as (key, value), as one of the two, or as None if neither was asked for."""
        if not self._keys:
            return it.value if self._values else None
        key = it.key[self._head_size :]
        return (key, it.value) if self._values else key

    def seek_to_start(self) -> None:
        it = self._open_position()
        with iterator_errors:
            it.seek_first()

    def seek_to_stop(self) -> None:
        it = self._open_position()
        with iterator_errors:
            if it.seek_last():
                it.next()  # the position becomes invalid, which means the end

    def seek(self, target: bytes) -> None:
        target = self._head + checked_bytes(target, "target")
        it = self._open_position()
        with iterator_errors:
            if self._last is not None and self._db._compare(target, self._last) > 0:
                target = self._last
            it.seek(target)


class RawIterator(BaseIterator):
    """LevelDB's own iterator, which is either on an entry or invalid."""

    def valid(self) -> bool:
        return self._open_position().valid

    def seek_to_first(self) -> None:
        it = self._open_position()
        with iterator_errors:
            it.seek_first()

    def seek_to_last(self) -> None:
        it = self._open_position()
        with iterator_errors:
            it.seek_last()

    def seek(self, target: bytes) -> None:
        checked_bytes(target, "target")
        it = self._open_position()
        with iterator_errors:
            it.seek(target)

    def _valid_position(self) -> Position:
        it = self._open_position()
        if not it.valid:
            raise IteratorInvalidError
        return it

    def next(self) -> None:
        it = self._valid_position()
        with iterator_errors:
            it.next()

    def prev(self) -> None:
        it = self._valid_position()
        with iterator_errors:
            it.prev()

    def key(self) -> bytes:
        it = self._valid_position()
        with iterator_errors:
            return it.key

    def value(self) -> bytes:
        it = self._valid_position()
        with iterator_errors:
            return it.value

    def item(self) -> tuple[bytes, bytes]:
        return self.key(), self.value()
