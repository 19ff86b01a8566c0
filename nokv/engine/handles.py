"""Databases, families and snapshots as mappings of bytes to bytes, built on their compiled methods.

Each handle has two base classes. The compiled one (_ext/db) has `get`, `put`, `scan` and the other frequent calls. The
one from this file derives everything else from those:

    ReadMapping        the reads of a dict; for snapshots
    StoredMapping      and its writes; the blocking client of a cluster uses this too
    DirectoryMapping   and counters, expiry and key versions; for `DB` and `Family`

These classes cannot declare the compiled methods without hiding them from type checkers, so they call them through
`cast(Any, self)`. Methods that read and then write are small transactions.

The concrete classes repeat `__hash__` and `__reduce__`, because the compiled base class comes first in the lookup.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import functools
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from operator import methodcaller
from typing import TYPE_CHECKING, Any, NoReturn, cast, overload

from nokv._ext.db import db as compiled
from nokv._ext.db.handles import use_composed_writes
from nokv._ext.db.transaction import increment, run
from nokv.api.arguments import as_bytes, check_same_database, missing_key
from nokv.api.derived import MISSING, Change, count_rows, update_batches
from nokv.api.merging import copies, drop_copy, pair_for_copy
from nokv.api.typed_method import blocking_typed
from nokv.api.types import UNREAD, Ttl
from nokv.engine import composed_writes
from nokv.engine.keyversions import get_versioned
from nokv.engine.mapping_views import Items, Keys, Values
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv._ext.typed.queries import IndexQuery
    from nokv.api.encodings import Notes
    from nokv.api.protocols import Watcher
    from nokv.engine.encodings import Notebook
    from nokv.env.ports import Buffer

use_composed_writes(composed_writes)


class ReadMapping(Mapping[bytes, bytes]):
    """A mapping built on `get` and `scan`. It is true even if empty, and equal to a dict with the same items."""

    __slots__ = ()
    _can_summarize = False

    def __getitem__(self, key: Buffer) -> bytes:
        # `dict(db)` lists the keys and then asks for each. It gets the values of that same scan (api/merging.py).
        pair = pair_for_copy(self, key)
        if pair is not None:
            _, listed_value = pair
            return cast(bytes, listed_value)
        value = self.get(cast(bytes, key))
        if value is None:
            raise NotFound(f"no key {key!r}")
        return value

    def __contains__(self, key: object) -> bool:
        return self.get(cast(bytes, key), UNREAD) is not UNREAD

    def __iter__(self) -> Iterator[bytes]:
        return cast("Iterator[bytes]", iter(cast(Any, self).scan(values=False)))

    def __reversed__(self) -> Iterator[bytes]:
        return cast("Iterator[bytes]", iter(cast(Any, self).scan(values=False, reverse=True)))

    def __len__(self) -> int:
        """Return the number of keys. This scans them."""
        return self.count()

    def count(self, start: Buffer | None = None, end: Buffer | None = None, *, prefix: Buffer | None = None) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        return count_rows(cast(Any, self).scan(start, end, prefix=prefix, values=False))

    def keys(self) -> KeysView[bytes]:
        """Return a view of the keys, in their order. An iteration reads one snapshot."""
        return Keys(self)

    def items(self) -> ItemsView[bytes, bytes]:
        """Return a view of the pairs, in the order of the keys. An iteration reads one snapshot."""
        return Items(self)

    def values(self) -> ValuesView[bytes]:
        """Return a view of the values, in the order of the keys. An iteration reads one snapshot."""
        return Values(self)

    typed = blocking_typed  # the method `typed`, which the other blocking handles share (api/typed_method.py)

    def __dir__(self) -> list[str]:
        """List only the public names."""
        return sorted(name for name in object.__dir__(self) if name.startswith("__") or not name.startswith("_"))

    def __bool__(self) -> bool:
        return True

    def __eq__(self, other: object) -> bool:
        if isinstance(other, ReadMapping):
            return self is other  # otherwise a list that holds closed handles could not be searched
        if not isinstance(other, Mapping):
            return NotImplemented
        return dict(cast(Any, self).scan()) == dict(other.items())

    __hash__ = object.__hash__  # a handle hashes by identity, whatever it holds

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)


def refuse_copy(handle: object) -> NoReturn:
    """Raise the error that `pickle` and `copy` give for an open handle."""
    error = TypeError(f"{type(handle).__name__}: an open handle cannot be pickled or copied")
    error.add_note("hint: pass the path, and open it there; other processes read with nokv.open(path, read_only=True)")
    raise error


class StoredMapping(ReadMapping, MutableMapping[bytes, bytes]):
    """A mapping that can be written. `pop`, `popitem` and `setdefault` are atomic."""

    __slots__ = ()

    def _atomically[T](self, step: Callable[[Any, Any], T], sync: bool | None = None) -> T:
        """Call `step(transaction, family)` and commit, again after each conflict."""
        raise NotImplementedError

    def _modify[T](
        self, key: bytes | None, change: Change[T], *, ttl: Ttl = None, ttl_ms: int | None = None, **options: Any
    ) -> T:
        """Apply a `Change` atomically."""
        result: T = self._atomically(
            lambda txn, family: txn._modify(key, change, ttl=ttl, ttl_ms=ttl_ms, family=family), **options
        )
        return result

    def __setitem__(self, key: bytes, value: bytes) -> None:
        # `copies` is not empty while a `dict(db)` may be running. `__getitem__` then answers from that call's scan,
        # which would not show this write.
        if copies:
            drop_copy()
        handle: Any = self
        handle.put(key, value)

    def __delitem__(self, key: bytes) -> None:
        if copies:
            drop_copy()
        if key not in self:
            raise NotFound(f"no key {key!r}")
        handle: Any = self
        handle.delete(key)

    @overload
    def pop(self, key: bytes, *, sync: bool | None = None) -> bytes: ...
    @overload
    def pop[T](self, key: bytes, default: T, *, sync: bool | None = None) -> bytes | T: ...
    def pop(self, key: bytes, default: Any = MISSING, *, sync: bool | None = None) -> Any:
        """Delete `key` and return its value. If it is missing, return `default` or raise NotFound (a KeyError)."""
        return self._atomically(lambda txn, family: txn.pop(key, default, family=family), sync)

    def popitem(self, *, sync: bool | None = None) -> tuple[bytes, bytes]:
        """Delete the first key and return it with its value. Raise NotFound if there is none."""
        return cast("tuple[bytes, bytes]", self._atomically(lambda txn, family: txn.popitem(family=family), sync))

    def setdefault(
        self,
        key: bytes,
        default: bytes | None = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: bool | None = None,
    ) -> bytes:
        """Return the value of `key`. If it is missing, store `default` with this time to live and return that."""
        value: bytes = self._atomically(
            lambda txn, family: txn.setdefault(key, default, ttl=ttl, ttl_ms=ttl_ms, family=family), sync
        )
        return value

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs, in batches. Only `put_many` is atomic as a whole."""
        for batch in update_batches(other, more):
            cast(Any, self).put_many(batch)

    def clear(self, *, sync: bool | None = None) -> None:
        """Delete every key atomically. The cost does not depend on their number."""
        cast(Any, self).delete_range(prefix=b"", sync=sync)


class DirectoryMapping(StoredMapping):
    """The methods of a `DB` and of its families that are not compiled."""

    __slots__ = ()

    def _place(self) -> tuple[Any, Family | None]:
        """Return the `DB`, and the family if this is one."""
        raise NotImplementedError

    def _atomically[T](self, step: Callable[[Any, Any], T], sync: bool | None = None) -> T:
        db, family = self._place()
        return run(db, step, (family,), None, sync)  # no limit, because after each conflict a writer has made progress

    def _notes(self) -> Notes:
        db, family = self._place()
        return cast("Notes", db._notebook.of("plain" if family is None else family.name))

    def _modify[T](  # type: ignore[override]  # A directory has no other option than `sync`.
        self,
        key: bytes | None,
        change: Change[T],
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: bool | None = None,
    ) -> T:
        db, family = self._place()
        result: T = run(db, _modified, (key, change, ttl, ttl_ms, family), None, sync)
        return result

    def _for_class(self, known: Kind | None, version: int = 0) -> Family:
        """Return a twin whose puts keep the fields that the class `known` lacks, and that ends after this `version`."""
        db, family = self._place()
        if family is None:
            twin: Family = db._family_type(db, "plain", 0)
            twin._known = known
            return twin
        return cast(Family, db._twin_of(family, known, version or family._version))

    def ttl(self, key: Buffer) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        db, _ = self._place()
        key = as_bytes(key)
        now_ms: int = db._now_ms()
        with cast(Any, self).iterator(key, key + b"\0") as entry:
            if not entry.seek_first():
                raise missing_key(key)
            expires_at_ms: int | None = entry.expires_at_ms
        if expires_at_ms is None:
            return None
        return max(expires_at_ms - now_ms, 1)  # the key was found, so it has some time left

    def increment(
        self, key: Buffer, by: float = 1, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None
    ) -> Any:
        """Atomically add `by` to the decimal number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry."""
        db, family = self._place()
        return increment(db, family, key, by, ttl, ttl_ms, sync)

    def touch(self, key: Buffer, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: bool | None = None) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        return bool(self._atomically(lambda txn, family: txn.touch(key, ttl=ttl, ttl_ms=ttl_ms, family=family), sync))

    def delete_many(self, keys: Iterable[Buffer], *, sync: bool | None = None) -> None:
        """Delete these keys atomically. They need not exist."""
        db, family = self._place()
        batch = db._new_batch()
        batch.delete_many(keys, family)
        db.write(batch, sync=sync)

    def get_versioned(self, key: Buffer) -> tuple[bytes | None, int]:
        """Return the value of `key` and its version, which `expect` takes. A missing key gives (None, 0).

        Every write gives the key a higher version, which it has never had before."""
        db, _ = self._place()
        return get_versioned(db, self, as_bytes(key))


def _modified[T](txn: Any, key: bytes | None, change: Change[T], ttl: Ttl, ttl_ms: int | None, family: Any) -> T:
    result: T = txn._modify(key, change, ttl=ttl, ttl_ms=ttl_ms, family=family)
    return result


class Family(compiled.Family, DirectoryMapping):
    """A named keyspace of a database, with the same read and write methods as the database."""

    __slots__ = ("__weakref__", "_db", "_home")
    _kind = "family"

    def __init__(self, db: Any, name: str, number: int) -> None:
        self._db = db  # the compiled base class has stored the other arguments
        self._home = getattr(db, "_home", None)
        self._follow_due_ns = getattr(db, "_follow_due_ns", 0)

    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        sync: bool | None = None,
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix, atomically. One bound may be None."""
        super().delete_range(start, end, prefix=prefix, sync=sync)

    def compact(self, start: Buffer | None = None, end: Buffer | None = None) -> None:
        """Rewrite the tables that overlap start <= key < end without overwritten, deleted and expired values."""
        self._db._compact_family(self.id, start, end)

    def watch(self, *, prefix: Buffer = b"", after: int | None = None) -> Watcher:
        """Return a blocking iterator of the changes to this family's keys with this prefix, as `DB.watch` does."""
        watcher: Watcher = self._db.watch(prefix=prefix, family=self, after=after)
        return watcher

    def _place(self) -> tuple[Any, Family | None]:
        return self._db, self

    def _check_version(self) -> None:
        """Raise if the family has been dropped, or upgraded beyond the version that this handle has declared."""
        self._db._see_families()
        self._db._follow()
        self._check()

    def _scan_index(self, query: IndexQuery) -> Any:
        db, declarations = self._db, _declarations()
        return (declarations.scan_followed if db._access.read_only else declarations.scan_index)(db, self, query)

    __hash__ = object.__hash__

    def __reduce__(self) -> Any:
        """Pickle the family by its name, if its database can be pickled."""
        self._db.__reduce__()  # raises if it cannot
        return methodcaller("family", self.name), (self._db,)


def mark_dropped(handles: MutableMapping[Any, Family], families: Mapping[str, int]) -> None:
    """Remove the handles of families that no longer exist. They raise NotFound from now on, and so do the batches and
    transactions that have used them."""
    for key, handle in list(handles.items()):
        if handle._dropped or families.get(handle.name) != handle.id:
            handle._dropped = True
            handles.pop(key, None)


@functools.cache
def _declarations() -> Any:
    """Return engine/declarations.py, which only a directory with declared families has to load."""
    from nokv.engine import declarations

    return declarations


class SnapshotFamily(compiled.SnapshotFamily, ReadMapping):
    """One family as a snapshot sees it."""

    __slots__ = ()
    _kind = "snapshot"

    def _notes(self) -> Notes | None:
        """A family that the snapshot has found by its id is read without notes."""
        return cast(Snapshot, self._snapshot)._notebook.of(self.name) if isinstance(self.name, str) else None

    def _scan_index(self, query: IndexQuery) -> Any:
        return _declarations().scan_snapshot(self._snapshot, self, query)

    __hash__ = object.__hash__

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)


class Snapshot(compiled.Snapshot, ReadMapping):
    """A read-only view that later writes do not change. A `with` block closes it; then reads raise Closed."""

    __slots__ = ("_home", "_notebook")
    _home: frozenset[str]
    _notebook: Notebook
    _kind = "snapshot"

    def _notes(self) -> Notes:
        return self._notebook.of("plain")

    def _part_for(self, family: Family) -> SnapshotFamily:
        """Like `family`, but raise SchemaMismatch if the snapshot has another version than the handle has declared."""
        if family._version:
            _declarations().check_snapshot(self, family)
        return self.family(family.name)

    def family(self, name: str | int) -> SnapshotFamily:
        """Return a view of one family at this snapshot."""
        check_same_database(name, self)
        return SnapshotFamily(self, name, self._family_number(name))

    __hash__ = object.__hash__

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)
