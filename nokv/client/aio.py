"""The asyncio client of a NoKV cluster, of etcd and of TiKV. It belongs to one event loop.

This is the public face of the client, with the methods of a directory. It checks arguments and turns the keys of
families into raw keys, and a `Backend` for the kind of server does the work. The blocking client (`blocking.py`) wraps
these classes.

In a directory, a scan or a snapshot is fixed at its call. Here its timestamp arrives later, so each write first waits
for the timestamps that are still missing (`fix_read_points`). Otherwise an earlier scan could see that write.

A raw key is a key as the servers store it, which in a named family begins with the family's id
(nokv/cluster/keyspace.py). A hold is a timestamp whose versions the cluster keeps (`hold.py`).
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import os
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self, cast, overload

from nokv._ext.base.batch import KEY_BYTES_LIMIT, WriteBatch, checked_pairs, checked_slices, decode_batch, expiry_after
from nokv._ext.base.scopes import Outside, check_write
from nokv.api.arguments import (
    IN_MEMORY,
    as_bytes,
    check_bulk,
    check_same_database,
    check_version,
    copied,
    deleted_range,
    missing_key,
    scan_range,
)
from nokv.api.declare_method import async_declare
from nokv.api.derived import DONE, MISSING, Change, Done
from nokv.api.hidden import DECLARATIONS, RECORDS_FAMILY
from nokv.api.numeric import Addition, addition
from nokv.api.ttl import milliseconds
from nokv.api.types import Buffer, BytesLike, FamilyLike, Isolation, Pairs, Timeout, Ttl, timedelta
from nokv.api.units import seconds
from nokv.client.absent import AbsentMethods
from nokv.client.arguments import ReadFrom, Versions, are_unique, from_follower
from nokv.client.backend import Backend
from nokv.client.bulk import BulkLoad, update_pairs
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.family_writes import FamilyWrites
from nokv.client.hold import Hold
from nokv.client.keyspaces import (
    BatchFamily,
    batch_family,
    family_of_batch_id,
    raw_range,
    resolve,
    unwrap_conflict,
)
from nokv.client.txn.attempts import Attempts, modifying
from nokv.client.txn.readpoint import ReadPoint, fix_read_points
from nokv.client.txn.snapshot import AsyncClusterSnapshot, AsyncReads
from nokv.cluster.keyspace import PLAIN_NAME, Keyspace, check_family_name
from nokv.env.pacing import paced
from nokv.errors import Conflict, NotFound, NotSupported, UsageError
from nokv.rpc.tls import Tls

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv.api.zones import ZoneCheck
    from nokv.client.txn.transaction import AsyncClusterBatch, AsyncClusterTransaction
    from nokv.client.watch import AsyncClusterWatcher

ATTEMPTS_MAX = 1000
"""The default limit on the attempts of `run`, and of the methods that use a transaction."""
KIND_DELETE, KIND_PUT, KIND_EXPIRING_PUT, KIND_RANGE_DELETE = range(4)
"""The kinds of operations in an encoded `WriteBatch` (docs/internals/formats/wal.md)."""
EXPIRY_BYTES = 8
"""In an encoded batch, the value of an expiring put begins with an expiry time of this size."""
ANY_SEQUENCE = 1
"""Encoding a batch needs a sequence number, which the client then ignores."""


class AsyncWrites(AsyncReads):
    """The methods that a client and its families have in common.

    A write returns when a majority of the replicas has it on disk. `sync` is accepted as in a directory, and
    ignored."""

    _space: Keyspace
    _backend: Backend
    _known: Kind | None = None
    """The fields of the class with which a typed view writes through this handle."""

    def _writes(self, backend: Backend) -> Backend | FamilyWrites:
        """Return the object that takes this handle's plain writes."""
        return backend

    def _needs_transaction(self, backend: Backend) -> bool:
        """Return True if the family is known to be declared, or if this handle's class lacks stored fields."""
        declarations, known = backend.declarations, self._known
        if self._version or (known is not None and known.is_behind):
            return True
        return declarations is not None and declarations.governs(self._space)

    @property
    def backend(self) -> Backend:
        """The connections of this process. The child of a fork gets its own at their first use."""
        if self._backend.deadlines.forked:
            self._backend = self._backend.successor()
        return self._backend

    @backend.setter
    def backend(self, backend: Backend) -> None:
        self._backend = backend

    @overload
    async def get(self, key: Buffer, *, timeout_s: Timeout = None, read: ReadFrom | None = None) -> bytes | None: ...
    @overload
    async def get[D](
        self, key: Buffer, default: D, *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> bytes | D: ...
    async def get(
        self, key: Buffer, default: Any = None, *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        follower = self.reads_from_follower if read is None else from_follower(read)
        raw = self._space.wrap(key if type(key) is bytes else as_bytes(key))
        value = await self.backend.get(raw, timeout_s, follower)
        if self._version:
            await self._confirm(timeout_s)
        return default if value is None else value

    async def get_versioned(self, key: Buffer, *, timeout_s: Timeout = None) -> tuple[bytes | None, int]:
        """Return the value of `key` and its version, which `expect` takes. A missing key gives (None, 0)."""
        deadline = self.backend.deadlines.deadline(timeout_s)
        found = await self.backend.get_versioned(self._space.wrap(as_bytes(key)), deadline)
        if self._version:
            await self._confirm(timeout_s)
        return found

    async def ttl(self, key: Buffer, *, timeout_s: Timeout = None) -> int | None:
        """Return the milliseconds until `key` expires, or None if it does not. Raise NotFound if it is missing."""
        backend = self.backend
        deadline = backend.deadlines.deadline(timeout_s)
        raw = self._space.wrap(as_bytes(key))

        async def read() -> int | None:
            hold = await backend.hold(deadline)
            (value,) = await backend.read_keys([raw], hold.timestamp, deadline, follower=False)
            if value is None:
                raise missing_key(key)
            expires_at_ms = (await backend.expiries(raw, raw + b"\0", hold, deadline)).get(raw)
            # The key was found, so at least a millisecond is left.
            return None if expires_at_ms is None else max(expires_at_ms - hold.time_ms, 1)

        return await self._unambiguous(read, timeout_s)

    @overload
    async def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> None: ...
    @overload
    async def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> int: ...
    async def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> int | None:
        """Store `value` under `key`.

        `ttl` (a `timedelta`) or `ttl_ms` makes the key expire. With `expect`, raise Conflict unless the key
        has that version (0 for a missing key), and return the new version."""
        if ttl is not None:
            ttl_ms = milliseconds(ttl, ttl_ms)
        if type(key) is not bytes or type(value) is not bytes:
            key, value = as_bytes(key), as_bytes(value, "value")
        backend = self.backend
        check_write(backend)
        raw = self._space.wrap(key)
        if backend.unfixed:
            await fix_read_points(backend)
        if expect is not None:
            return await self._write_expecting(raw, value, expect, ttl_ms, timeout_s)
        # Concurrent puts share their requests, so the detour through `_writes` would be a large part of their cost.
        if not self._needs_transaction(backend):
            try:
                if ttl_ms is None:
                    await backend.write_one(raw, value, timeout_s)
                else:
                    await backend.put_expiring([(raw, value)], ttl_ms, backend.deadlines.deadline(timeout_s))
                return None
            except NotFound:  # The family may have been declared, which the detour finds out.
                pass
        if ttl_ms is None:
            await self._writes(backend).write_one(raw, value, timeout_s)
        else:
            await self._writes(backend).put_expiring([(raw, value)], ttl_ms, backend.deadlines.deadline(timeout_s))
        return None

    async def delete(
        self, key: Buffer, *, expect: int | None = None, sync: object = None, timeout_s: Timeout = None
    ) -> None:
        """Delete `key`, which need not exist. With `expect`, raise Conflict unless it has that version."""
        backend = self.backend
        check_write(backend)
        raw = self._space.wrap(as_bytes(key))
        if backend.unfixed:
            await fix_read_points(backend)
        if expect is not None:
            await self._write_expecting(raw, None, expect, None, timeout_s)
            return
        if not self._needs_transaction(backend):
            try:
                return await backend.write_one(raw, None, timeout_s)
            except NotFound:  # The family may have been declared, as in `put`.
                pass
        await self._writes(backend).write_one(raw, None, timeout_s)

    async def _write_expecting(
        self, raw: bytes, value: bytes | None, expect: int, ttl_ms: int | None, timeout_s: Timeout
    ) -> int:
        """Put a raw key, or delete it if `value` is None, if it has the version `expect`. Return its new version."""
        backend = self.backend
        expect = check_version(expect)
        try:
            version = await self._writes(backend).write_expecting(
                raw, value, expect, ttl_ms, backend.deadlines.deadline(timeout_s)
            )
        except Conflict as error:
            unwrap_conflict(backend, error)
            raise
        return version

    async def put_many(
        self,
        pairs: Pairs,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        atomic: bool = True,
        bulk: bool = False,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> None:
        """Store a dict or (key, value) pairs atomically, all with the same `ttl`.

        With `atomic=False` any number of pairs is written in slices, while they are being read. The client's timeout
        then applies to each slice, and `timeout_s` to the whole call. `bulk=True` requires `atomic=False`, and has no
        further effect here."""
        check_bulk(bulk=bulk, atomic=atomic)
        if (ttl_ms := milliseconds(ttl, ttl_ms)) is not None:
            expiry_after(0, ttl_ms)  # raises for an invalid ttl
        if not atomic:
            await self._bulk_load(ttl_ms, timeout_s).run(pairs)
            return

        check_write(self.backend)
        given: Any = pairs.items() if isinstance(pairs, Mapping) else pairs
        if not isinstance(given, IN_MEMORY):  # It may be slow, so it is read one pair at a time.
            given = [pair async for (pair,) in paced(checked_slices(given, 1, 1))]
        items = self._space.wrap_pairs(checked_pairs(given))
        backend, deadline = self.backend, self.backend.deadlines.deadline(timeout_s)
        if backend.unfixed:
            await fix_read_points(backend)
        if len(items) > 1:
            await self._writes(backend).put_whole(items, ttl_ms, deadline)
        elif ttl_ms is None:  # A single pair is atomic on every server.
            await self._writes(backend).write(items, deadline)
        else:
            await self._writes(backend).put_expiring(items, ttl_ms, deadline)

    _put_stream = put_many

    def _bulk_load(self, ttl_ms: int | None, timeout_s: Timeout) -> BulkLoad:
        return BulkLoad(self.backend, self._space, ttl_ms, timeout_s, self._writes(self.backend))

    async def update(self, other: Any = (), /) -> None:
        """Store the items of a mapping or an iterable of pairs, in batches. Only `put_many` is atomic as a whole."""
        pairs, is_small = update_pairs(other, {})
        # Even a small update may have more keys than etcd writes atomically.
        await self.put_many(pairs, atomic=is_small and self.backend.small_updates_are_atomic)

    async def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> None:
        """Delete every key with start <= key < end, or with this prefix, atomically. One bound may be None."""
        self.backend.deadlines.check_open()
        if (bounds := raw_range(self._space, deleted_range(start, end, prefix))) is not None:
            check_write(self.backend)
            await fix_read_points(self.backend)
            await self._writes(self.backend).delete_range(*bounds, timeout_s)

    async def clear(self, *, sync: object = None, timeout_s: Timeout = None) -> None:
        """Delete every key, as `delete_range` deletes a range."""
        await self.delete_range(prefix=b"", timeout_s=timeout_s)

    async def compact(
        self, start: Buffer | None = None, end: Buffer | None = None, *, timeout_s: Timeout = None
    ) -> None:
        """Ask the stores to compact start <= key < end, and wait for them.

        Without bounds, a client compacts all families.
        """
        self.backend.deadlines.check_open()
        if (bounds := raw_range(self._space, scan_range(start, end, None))) is not None:
            await self.backend.compact(*bounds, timeout_s)

    @overload
    async def pop(self, key: Buffer, *, sync: object = None, timeout_s: Timeout = None) -> bytes: ...
    @overload
    async def pop[D](self, key: Buffer, default: D, *, sync: object = None, timeout_s: Timeout = None) -> bytes | D: ...
    async def pop(self, key: Buffer, default: Any = MISSING, *, sync: object = None, timeout_s: Timeout = None) -> Any:
        """Atomically delete `key` and return its value. If it is missing, return `default` or raise NotFound."""
        key = copied(key)
        return await self._atomically(lambda txn, family: txn.pop(key, default, family=family), timeout_s)

    async def popitem(self, *, sync: object = None, timeout_s: Timeout = None) -> tuple[bytes, bytes]:
        """Atomically delete the first key and return it with its value. Raise NotFound if there is none."""
        return await self._atomically(lambda txn, family: txn.popitem(family=family), timeout_s)

    async def setdefault(
        self,
        key: Buffer,
        default: Buffer | None = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> bytes:
        """Return the value of `key`. If it is missing, atomically store `default` with `ttl` and return that."""
        key, default, ttl_ms = copied(key), copied(default), milliseconds(ttl, ttl_ms)
        return await self._atomically(
            lambda txn, family: txn.setdefault(key, default, ttl_ms=ttl_ms, family=family), timeout_s
        )

    async def increment(
        self,
        key: Buffer,
        by: float = 1,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> Any:
        """Atomically add `by` to the decimal number at `key`, and return the sum. A missing key counts as 0.

        `ttl` or `ttl_ms` applies only to a new counter. One that exists keeps its expiry. A client commits its
        concurrent increments of one key together, usually in one request. `timeout_s` bounds each request."""
        key = as_bytes(key)
        added = addition(by)
        ttl_ms = milliseconds(ttl, ttl_ms)
        backend, space = self.backend, self._space
        check_write(backend)
        if backend.counters is None:
            from nokv.client.counters import Counters

            backend.counters = Counters(backend.add, backend.deadlines, backend.unfixed)
        if backend.unfixed:
            await fix_read_points(backend)
        together = partial(
            backend.counters.increment,
            (space, key, added, ttl_ms),
            backend.deadlines.timeout(timeout_s),
            lambda function: self._run(function, ATTEMPTS_MAX, timeout_s, isolation=None, tells_time=False),
        )
        writes = self._writes(backend)
        if isinstance(writes, Backend):
            return await together()
        return await writes.either(together, partial(together, declared=self))

    async def touch(
        self, key: Buffer, *, ttl: Ttl = None, ttl_ms: int | None = None, sync: object = None, timeout_s: Timeout = None
    ) -> bool:
        """Give `key` a new time to live, or none if neither is given. Return False if it is missing."""
        key, ttl_ms = copied(key), milliseconds(ttl, ttl_ms)
        return await self._atomically(lambda txn, family: txn.touch(key, ttl_ms=ttl_ms, family=family), timeout_s)

    async def delete_many(self, keys: Iterable[Buffer], *, sync: object = None, timeout_s: Timeout = None) -> None:
        """Delete these keys atomically. They need not exist."""
        from nokv.client.txn.transaction import AsyncClusterBatch

        async with AsyncClusterBatch(self.backend, timeout_s) as batch:
            batch.delete_many(keys, cast(FamilyLike, self))

    def watch(self, *, prefix: Buffer = b"", after: int | None = None) -> AsyncClusterWatcher:
        """Return an iterator of the changes to keys with this prefix, in commit order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        from nokv.client.watch import AsyncClusterWatcher, new_feed

        return AsyncClusterWatcher(new_feed(self.backend, prefix, self._space, after))

    def _for_class(self, known: Kind | None, version: int = 0) -> AsyncClusterFamily:
        """Return a twin whose puts keep the fields that the class `known` lacks, and that ends after this `version`."""
        twin = AsyncClusterFamily(self.backend, self.reads_from_follower, self._space)
        twin._known, twin._version = known, version or self._version
        return twin

    async def _modify[T](
        self, key: bytes | None, change: Change[T], *, sync: object = None, timeout_s: Timeout = None, **options: Any
    ) -> T:
        """Apply a `Change` atomically."""
        return cast(T, await self._atomically(modifying(key, change, options), timeout_s))

    def _check_zones(self, begin: Callable[[Any], ZoneCheck | None], batch: AsyncClusterBatch | WriteBatch) -> Done:
        """Check a range against this handle's keys. If the batch read them itself, it could conflict."""
        if not isinstance(batch, WriteBatch):
            return batch._commit_after(begin(self))
        begin(None)  # Nothing can be awaited for such a batch, so this refuses a range that needs the check.
        return DONE

    async def _atomically[T](
        self, function: Callable[[AsyncClusterTransaction, Any], Awaitable[T]], timeout_s: Timeout = None
    ) -> T:
        """Run `function(transaction, family)` in a transaction that is repeated after a conflict."""
        check_write(self.backend)
        isolation = self.backend.one_key_isolation
        return await self._run(lambda txn: function(txn, self), ATTEMPTS_MAX, timeout_s, isolation, tells_time=False)

    def _run[T](
        self,
        function: Callable[[Any], Awaitable[T]],
        attempts_max: int,
        timeout_s: Timeout,
        isolation: Isolation,
        *,
        tells_time: bool = True,
    ) -> Awaitable[T]:
        backend = self.backend
        attempts = Attempts(backend, backend.task_turns, attempts_max, timeout_s, isolation, tells_time=tells_time)
        return attempts.run_async(function)


class AsyncClusterFamily(AsyncWrites):
    """A named keyspace of a cluster, with the same read and write methods as the client."""

    _kind = "family"

    def __init__(self, backend: Backend, follower: bool, space: Keyspace) -> None:
        super().__init__(backend, follower, space, None)
        self.name, self.id = space.name, space.id

    @property
    def _family(self) -> BatchFamily:
        """The object that a `WriteBatch` stores for this handle."""
        return batch_family(self._space, self._home, self._version)

    def _writes(self, backend: Backend) -> FamilyWrites:
        return FamilyWrites(backend, self)

    def _check_version(self) -> None:
        """Raise SchemaMismatch if this client knows that the family has been upgraded beyond this handle's version."""
        if (declarations := self.backend.declarations) is not None:
            declarations.check_known(self._space, self._version)

    def __repr__(self) -> str:
        return f"<Family {self.name!r} id={self.id}>"


class AsyncClient(AsyncWrites, AbsentMethods):
    """A client for asyncio. Its own read and write methods work on the plain family. `async with` closes it."""

    _kind = "store"

    def __init__(self, backend: Backend, read: ReadFrom = "leader", versions: Versions = "unique") -> None:
        super().__init__(backend, from_follower(read), backend.plain, None)
        backend.unique_versions = are_unique(versions)
        self.coordinators = backend.deadlines.servers

    @property
    def stats(self) -> dict[str, int]:
        """The numbers of attempts, retries, route lookups and follower reads of this client in this process."""
        return self.backend.stats

    def __reduce__(self) -> Any:
        """Pickle the address and the options. Each copy is a new client, because it belongs to one event loop."""
        url, options = arguments_of(self)
        return partial(import_module("nokv.client").connect_async, url, **options), ()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self.coordinators)}{' closed' if self.closed else ''}>"

    @property
    def mode(self) -> str:
        """One of "cluster", "etcd" and "tikv"."""
        return self.backend.mode

    @property
    def keeps_ttl(self) -> bool:
        """True if values can expire on this kind of server."""
        return self.backend.keeps_ttl

    @property
    def timeout_s(self) -> float:
        """The timeout of calls that do not give one."""
        return self.backend.deadlines.timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float | timedelta) -> None:
        self.backend.deadlines.timeout_s = seconds(timeout_s, "timeout_s")

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def snapshot(self, *, timeout_s: Timeout = None) -> AsyncClusterSnapshot:
        """Return a view of the present state that later writes do not change. Await it, or use `async with`."""
        self.backend.deadlines.timeout(timeout_s)  # raises now for a bad timeout or a closed client
        point = ReadPoint(self.backend, timeout_s, take=self.backend.snapshot).start()
        return AsyncClusterSnapshot(self.backend, self.reads_from_follower, point)

    async def timestamp(self, *, timeout_s: Timeout = None) -> int:
        """Return a timestamp of the present. `at` can read at it for ten minutes, also in another program."""
        return await self.backend.timestamp(self.backend.deadlines.deadline(timeout_s))

    def at(self, timestamp: int) -> AsyncClusterSnapshot:
        """Return a snapshot at a result of `timestamp()`. Its reads raise PreconditionFailed if that is too old."""
        if not hasattr(timestamp, "__index__") or not 0 < timestamp < 1 << 64:
            raise UsageError(f"a timestamp is a positive integer below 2**64, not {timestamp!r}")
        point = ReadPoint(self.backend, hold=Hold(timestamp))
        return AsyncClusterSnapshot(self.backend, self.reads_from_follower, point)

    def watch(
        self, *, prefix: Buffer = b"", family: FamilyLike = None, after: int | None = None
    ) -> AsyncClusterWatcher:
        """Return an iterator of the changes to keys with this prefix, in commit order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        from nokv.client.watch import AsyncClusterWatcher, new_feed

        return AsyncClusterWatcher(new_feed(self.backend, prefix, family, after))

    # -- transactions -------------------------------------------------------------------------------------------------
    def transaction(
        self, *, sync: object = None, timeout_s: Timeout = None, isolation: Isolation = None
    ) -> AsyncClusterTransaction:
        """Begin a serializable transaction over all keys and families. An `async with` block commits it.

        The commit raises Conflict if something that the transaction read has changed. With `isolation="snapshot"`,
        only the keys that it writes are checked."""
        from nokv.client.txn.transaction import AsyncClusterTransaction

        return AsyncClusterTransaction(self.backend, timeout_s, isolation).start()

    async def run[T](
        self,
        function: Callable[[AsyncClusterTransaction], Awaitable[T]],
        *,
        attempts_max: int = ATTEMPTS_MAX,
        sync: object = None,
        timeout_s: Timeout = None,
        isolation: Isolation = None,
    ) -> T:
        """Await `function(transaction)`, commit, and return its result.

        After a Conflict the function runs again, so it must be safe to repeat. Any other error is raised at once."""
        return await self._run(function, attempts_max, timeout_s, isolation)

    def write_batch(self, sync: object = None, *, timeout_s: Timeout = None) -> AsyncClusterBatch:
        """Collect writes in a `with` block, and apply them atomically at its end. A batch never conflicts."""
        from nokv.client.txn.transaction import AsyncClusterBatch

        return AsyncClusterBatch(self.backend, timeout_s)

    async def write(
        self, batch: WriteBatch, *, sync: object = None, log: bool = True, timeout_s: Timeout = None
    ) -> None:
        """Apply the operations of a `nokv.WriteBatch` atomically, in their order. `sync` and `log` are ignored."""
        if not isinstance(batch, WriteBatch):
            raise TypeError(f"write takes a WriteBatch, not {type(batch).__name__}")
        for family in batch._handles:
            check_same_database(family, self)
        async with self.write_batch(timeout_s=timeout_s) as txn:
            for handle in batch._handles:
                txn._note_twin(handle.name, None, handle._version)
            for family_id, classes in batch._classes.items():
                for known in classes:
                    txn._written_by(known, await txn.keyspace(family_of_batch_id(family_id)))
            # Decode the batch, and repeat each operation in a transaction. `spaces` caches its families by id.
            spaces: dict[int, Keyspace] = {}
            _, operations = decode_batch(batch.payload(ANY_SEQUENCE)) if len(batch) else (0, [])
            for kind, family_id, key, stored in operations:
                if family_id not in spaces:
                    spaces[family_id] = await txn.keyspace(family_of_batch_id(family_id))
                space, value = spaces[family_id], cast(bytes, stored)
                if kind == KIND_DELETE:
                    txn.delete(key, space)
                elif kind == KIND_PUT:
                    txn.put(key, value, space)
                elif kind == KIND_EXPIRING_PUT:
                    expires_at_ms = int.from_bytes(value[:EXPIRY_BYTES], "little")
                    txn.put(key, value[EXPIRY_BYTES:], space, expires_at_ms=expires_at_ms)
                else:
                    # The value of a range delete is its end, which begins with a family id. An open end is the next
                    # id, or longer than any key.
                    bounded = value[0] == family_id and len(value) <= KEY_BYTES_LIMIT + 1
                    txn.delete_range(key, value[1:] if bounded else None, space)

    # -- families -----------------------------------------------------------------------------------------------------
    async def family(self, name: str, *, create: bool = False, timeout_s: Timeout = None) -> AsyncClusterFamily:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        backend, deadline = self.backend, self.backend.deadlines.deadline(timeout_s)
        check_family_name(name)
        space = await (backend.create_family(name, deadline) if create else resolve(backend, name, deadline))
        backend.family_names[space.id] = name
        return AsyncClusterFamily(backend, self.reads_from_follower, space)

    async def families(self, *, timeout_s: Timeout = None) -> dict[str, int]:
        """Return the id of each family by its name, including the plain one."""
        ids = await self._stored_families(timeout_s)
        return {name: number for name, number in ids.items() if name != RECORDS_FAMILY}

    async def _stored_families(self, timeout_s: Timeout = None) -> dict[str, int]:
        """Like `families`, with the hidden one that has the declarations. A copy of the database needs all of these."""
        ids = (await self.backend.catalog(0, self.backend.deadlines.deadline(timeout_s))).ids
        self.backend.family_names.update((number, name) for name, number in ids.items())
        return {PLAIN_NAME: 0, **ids}

    async def drop_family(self, name: str, *, timeout_s: Timeout = None) -> None:
        """Delete a family and all its keys atomically. Its handles raise NotFound afterwards."""
        deadline = self.backend.deadlines.deadline(timeout_s)
        check_write(self.backend)
        await fix_read_points(self.backend)
        await self.backend.drop_family(name, deadline)
        self.backend.notes.pop(name, None)

    # -- declarations (nokv/api/schema/procedures.py calls the private methods) ---------------------------------------
    declare = async_declare

    def _outside(self) -> contextlib.AbstractContextManager[None]:
        return Outside()

    def _joined(self, function: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], Awaitable[None]]:
        """Return a function whose concurrent callers share one call of this one."""
        from nokv.env.joined import JoinedCall

        return JoinedCall(function)

    async def _reserve(
        self, family: AsyncClusterFamily, additions: Sequence[Addition]
    ) -> tuple[bytes | None, list[bytes]]:
        """See `reserve` in reserving.py."""
        from nokv.client.reserving import reserve

        check_write(self.backend)
        return await reserve(family, additions)

    def _check_can_declare(self) -> None:
        if self.mode != "cluster":
            raise NotSupported(f"declare() is not supported on {self.mode}, which has no families", hint="use typed()")

    async def _hidden_family(self) -> AsyncClusterFamily:
        """Return the hidden family, which gets its own fence before it gets the first declaration."""
        check_write(self.backend)
        await self.backend.check_can_fence(self.backend.deadlines.deadline(None))
        hidden = await self.family(RECORDS_FAMILY, create=True)
        if not await hidden.scan(prefix=DECLARATIONS, limit=1, values=False):
            await self._announce(hidden, outlasts_readers=False)
        return hidden

    async def _see_declarations(self) -> None:
        from nokv.client.declarations import Declarations

        await Declarations.of(self.backend).reload(self.backend.deadlines.deadline(None))

    async def _announce(self, family: Any, *, outlasts_readers: bool) -> None:
        from nokv.client.declarations import Declarations

        await Declarations.of(self.backend).announce(family._space, outlasts_readers=outlasts_readers)

    # -- methods of a directory that do nothing here ------------------------------------------------------------------
    async def sync(self) -> None:
        """Do nothing, because every write is on disk when it returns."""
        self.backend.deadlines.check_open()

    async def flush(self) -> None:
        """Do nothing, because every write is on disk when it returns and the stores flush by themselves."""
        self.backend.deadlines.check_open()

    async def refresh(self) -> bool:
        """Return False, because every read sees the newest values."""
        self.backend.deadlines.check_open()
        return False

    # -- closing ------------------------------------------------------------------------------------------------------
    @property
    def closed(self) -> bool:
        return self.backend.deadlines.closed

    async def close(self) -> None:
        """Close the connections. Calls in progress end with Closed, Unavailable or Indeterminate."""
        await self.backend.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class AsyncClusterClient(AsyncClient):
    """A client of a NoKV cluster, with the methods of a directory as coroutines. It belongs to one event loop.

    `coordinators` is one "host:port" or several. `timeout_s` bounds each call as a whole. `tls_dir` is a directory with
    ca.crt, tls.crt and tls.key. With `read="follower"`, followers answer reads by default. With
    `versions="counted"`, the version of a key is the number of its writes, and begins again after a delete.

    A call raises NotTrusted at once if the TLS handshake fails with every coordinator. If it fails with a store, the
    call is retried, and the error at the deadline gives the reason."""

    backend: ClusterBackend

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float | timedelta = 5.0,
        tls_dir: str | os.PathLike[str] | Tls | None = None,
        read: ReadFrom = "leader",
        versions: Versions = "unique",
        randrange: Callable[[int], int] = random.randrange,
    ) -> None:
        backend = ClusterBackend(coordinators, timeout_s=timeout_s, tls_dir=tls_dir, randrange=randrange)
        super().__init__(backend, read, versions)
        self.tls = backend.tls
        self.cluster = backend.cluster

    @property
    def seen_ts(self) -> int:
        """The newest timestamp that this client has read or committed at."""
        return self.backend.sender.seen_ts


def arguments_of(client: AsyncClient) -> tuple[str, dict[str, Any]]:
    """Return the address and the options with which another process makes such a client. Raise Closed."""
    backend = client.backend
    backend.deadlines.check_open()
    if backend.tls is not None and backend.tls.directory is None:
        raise TypeError("a client can be pickled only if its certificate was given as a directory")
    return backend.url, {
        "timeout_s": backend.deadlines.timeout_s,
        "tls_dir": None if backend.tls is None else str(backend.tls.files.certificate.parent),
        "read": "follower" if client.reads_from_follower else "leader",
        "versions": "unique" if backend.unique_versions else "counted",
    }
