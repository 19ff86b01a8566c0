"""The writes of a named family, or of a view's twin handle, which may have to be transactions.

`FamilyWrites` has the write methods of `Backend`, and stands in for it. It passes a write on as long as nothing is
known against that. If the family is declared, or the view's class lacks stored fields, it makes a small transaction
instead, whose commit does the rest (txn/keeping.py). A client learns that a family is declared when the stores refuse a
write.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.client.arguments import Write
from nokv.client.backend import Backend, Pair
from nokv.errors import Conflict, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.api.types import Timeout
    from nokv.client.cluster_backend import ClusterBackend
    from nokv.client.txn.transaction import AsyncClusterTransaction


class FamilyWrites:
    """The writes through one `handle`, in raw keys."""

    __slots__ = ("_backend", "_handle")

    def __init__(self, backend: Backend, handle: Any) -> None:
        self._backend = backend
        self._handle = handle

    def _is_governed(self) -> bool:
        declarations = self._backend.declarations
        return declarations is not None and declarations.governs(self._handle._space)

    def _lacks_fields(self) -> bool:
        known = self._handle._known
        return known is not None and bool(known.is_behind)

    async def either[T](self, plainly: Callable[[], Awaitable[T]], in_transaction: Callable[[], Awaitable[T]]) -> T:
        """Make a write in the first way if that is allowed, and otherwise in the second."""
        if not (self._handle._needs_transaction(self._backend)):
            try:
                return await plainly()
            except NotFound:
                if not await self._explains_refusal():
                    raise
        return await in_transaction()

    async def _explains_refusal(self) -> bool:
        from nokv.client.declarations import Declarations

        backend = self._backend
        return await Declarations.of(backend).explains_refusal([self._handle._space], backend.deadlines.deadline(None))

    def _begin(self, timeout_s: Timeout, *, lazy: bool = True) -> AsyncClusterTransaction:
        from nokv.client.txn.transaction import AsyncClusterTransaction

        return AsyncClusterTransaction(self._backend, timeout_s, lazy=lazy and self._backend.commits_by_value)

    def _collect(self, txn: AsyncClusterTransaction, writes: Sequence[Write], ttl_ms: int | None) -> None:
        unwrap = self._handle._space.unwrap
        txn._write([(unwrap(key), value) for key, value in writes], self._handle, txn._expiry(ttl_ms))

    async def _commit(self, writes: Sequence[Write], ttl_ms: int | None, deadline: float) -> None:
        txn = self._begin(self._backend.deadlines.left(deadline))
        self._collect(txn, writes, ttl_ms)
        await txn.commit()

    async def write_one(self, key: bytes, value: bytes | None, timeout_s: Timeout) -> None:
        backend = self._backend
        in_transaction = partial(self._commit, [(key, value)], None, backend.deadlines.deadline(timeout_s))
        await self.either(partial(backend.write_one, key, value, timeout_s), in_transaction)

    async def write(self, writes: Sequence[Write], deadline: float) -> None:
        await self.either(partial(self._backend.write, writes, deadline), partial(self._commit, writes, None, deadline))

    async def put_expiring(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        if len(pairs) == 1 and self._is_governed() and await self._put_alone(pairs[0], ttl_ms, deadline):
            return
        plainly = partial(self._backend.put_expiring, pairs, ttl_ms, deadline)
        await self.either(plainly, partial(self._commit, pairs, ttl_ms, deadline))

    async def _put_alone(self, pair: Pair, ttl_ms: int | None, deadline: float) -> bool:
        """Try to put a record that needs no stored value, without the timestamp that a transaction takes for a time to
        live. Return False, and write nothing, if anything stands against that. A transaction then finds the reason."""
        from nokv.client.declarations import Declarations

        backend: ClusterBackend = self._backend  # type: ignore[assignment]  # Only a cluster has declarations.
        handle, (key, value) = self._handle, pair
        if declared_ts := Declarations.of(backend).admit(handle, handle._space.unwrap(key), value, ttl_ms):
            with contextlib.suppress(NotFound, UsageError):
                return await backend.put_one_by_value(pair, ttl_ms, deadline, declared_ts)
        return False

    async def put_whole(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        plainly = partial(self._backend.put_whole, pairs, ttl_ms, deadline)
        await self.either(plainly, partial(self._commit, pairs, ttl_ms, deadline))

    async def delete_range(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        plainly = partial(self._backend.delete_range, low, high, timeout_s)
        await self.either(plainly, partial(self._delete_in_transactions, low, high, timeout_s))

    async def _delete_in_transactions(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        """Delete a range in one transaction, or from its start on in several if its entries do not fit into one."""
        from nokv.client.txn.keeping import RangeTooLarge

        space, end = self._handle._space, high
        _, family_end = space.bounds(b"", b"")
        while low < high:
            txn = self._begin(timeout_s)
            txn.delete_range(space.unwrap(low), None if end == family_end else space.unwrap(end), self._handle)
            try:
                await txn.commit()
                low, end = end, high
            except RangeTooLarge as error:
                end = error.end

    async def write_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        backend = self._backend
        if not self._is_governed():
            whole = value
            if value is not None and self._lacks_fields():
                from nokv.api.schema.unknown import keep_unknown

                # If this is not the expected value, the write is refused anyway.
                (old,) = await backend.read_keys([key], 0, deadline, follower=False)
                whole = value if old is None else keep_unknown(self._handle._known, value, old)
            try:
                return await backend.write_expecting(key, whole, expected, ttl_ms, deadline)
            except NotFound:
                if not await self._explains_refusal():
                    raise
        return await self._commit_expecting(key, value, expected, ttl_ms, deadline)

    async def _commit_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        from nokv.client.txn.versions import check_version_at, version_after

        backend: ClusterBackend = self._backend  # type: ignore[assignment]  # Only a cluster has declarations.
        unique, backoff = backend.unique_versions, backend.deadlines.backoff()
        while True:
            txn = self._begin(backend.deadlines.left(deadline), lazy=False)
            try:
                own_key = self._handle._space.unwrap(key)
                await txn.get(own_key, family=self._handle)
                # This read makes a write of the same value a conflict too.
                await txn.stored_versions([own_key], self._handle)
                read_ts = (await txn._check().hold()).timestamp
                count = await check_version_at(backend.sender, key, expected, read_ts, deadline, unique=unique)
                self._collect(txn, [(key, value)], ttl_ms)
                try:
                    await txn.commit()
                except Conflict as error:  # The next attempt finds out whether the key has another version now.
                    await backend.deadlines.pause(backoff, deadline, error)
                    continue
                return 0 if value is None else version_after(count, txn.commit_ts, unique=unique)
            finally:
                txn.forget()
