"""Implements `BulkRows` for a NoKV cluster, given by its coordinators, and for etcd or TiKV, given by a URL.

A *family* is a column family. All families share one range of *raw* keys, and a `_space` wraps a family's keys into raw
ones. A `Hold` keeps the versions of one timestamp from being collected.
"""

import asyncio
import copy
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.api.encodings import Note
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.transfer.bulk import BulkRows, Pair, is_full, pages_of
from nokv.client.aio import AsyncClusterClient, AsyncClusterFamily
from nokv.client.arguments import check_sizes, check_step_sizes, key_range
from nokv.client.backend import Commit, Scan
from nokv.client.encodings import notes_of
from nokv.client.engines.base import EngineBackend
from nokv.client.family_writes import FamilyWrites
from nokv.client.hold import Hold
from nokv.client.loop_thread import LoopThread
from nokv.client.opening import connect_async
from nokv.client.txn.oracle import FOR_LONG
from nokv.cluster.keyspace import PLAIN_NAME, Catalog, own_ranges
from nokv.errors import Conflict, NoKVError

if TYPE_CHECKING:
    from nokv.api.types import Row


EXPIRING_AT_ONCE = 1024
EXPIRING_BYTES = 1 << 20
"""Values that expire are written in transactions, each of which ends at this many rows or bytes."""
ESTIMATE_S = 5.0
LISTING_S = 60.0
"""Timeout for listing the expiry times of one part of a region, which a store may have to read from its disk."""


class ClusterRows(BulkRows):
    """The rows of one family of a server. It runs `inner` on the event loop of the blocking clients."""

    def __init__(self, inner: AsyncClusterRows) -> None:
        self.inner = inner
        self._run = LoopThread.shared().run

    @classmethod
    def connect(cls, coordinators: Sequence[str], *, timeout_s: float = 5.0, tls_dir: str | None = None) -> ClusterRows:
        """Return the rows of the default family. `timeout_s` bounds each call, and each page of a scan."""
        return cls(AsyncClusterRows(coordinators, timeout_s=timeout_s, tls_dir=tls_dir))

    def pin(self, timestamp: int = 0, prefix: bytes | None = None, *, renew_ms: int = FOR_LONG) -> int:
        """Make all reads use one timestamp, and return it. See `AsyncClusterRows.pin`."""
        return self._run(self.inner.pin(timestamp, prefix, renew_ms=renew_ms))

    @property
    def name(self) -> str:
        return self.inner.name

    def call[T](self, procedure: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        return self._run(procedure(self.inner.client))

    def put_many(self, rows: Sequence[Row]) -> None:
        self._run(self.inner.put_many(rows))

    def delete_many(self, keys: Sequence[bytes]) -> None:
        self._run(self.inner.delete_many(keys))

    def note(self, encodings: Note) -> None:
        if (notes := notes_of(self.inner._backend, self.inner._space, self._run)) is not None:
            notes.add(encodings)

    def sync(self) -> None:
        """Do nothing, because every write was durable when it returned."""

    def rows(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> Iterator[Row]:
        return self._items(self.inner.rows(start, end, prefix=prefix))

    def pairs(self, *, prefix: bytes | None = None, limit: int | None = None) -> Iterator[Pair]:
        return self._items(self.inner.pairs(prefix, limit))

    def has_keys(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        return self._run(self.inner.has_keys(start, end, prefix))

    def expiring(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> bool:
        return self._run(self.inner.expiring(start, end, prefix=prefix))

    def estimate_bytes(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        return self.inner.estimate_bytes(start, end, prefix=prefix)

    def families(self) -> list[str]:
        return self._run(self.inner.families())

    def family(self, name: str, *, create: bool = False) -> ClusterRows:
        return ClusterRows(self._run(self.inner.family(name, create=create)))

    def close(self) -> None:
        self._run(self.inner.close())

    def _items[T](self, pages: AsyncIterator[list[T]]) -> Iterator[T]:
        """Yield the items of all pages. No page may be empty."""

        async def next_page() -> list[T]:
            return await anext(pages, [])

        while page := self._run(next_page()):
            yield from page


class AsyncClusterRows:
    """The asyncio form of `ClusterRows`, which yields pages of rows. A backup reads several ranges at once with it."""

    def __init__(self, coordinators: Sequence[str], *, timeout_s: float = 5.0, tls_dir: str | None = None) -> None:
        self.client = connect_async(coordinators, timeout_s=timeout_s, tls_dir=tls_dir)
        self._backend = self.client.backend
        self._space = self._backend.plain
        self._pinned: Hold | None = None

    async def pin(self, timestamp: int = 0, prefix: bytes | None = None, *, renew_ms: int = FOR_LONG) -> int:
        """Make `rows`, `pairs` and `families` read at this timestamp, by default the present one, and return it.

        Raises PreconditionFailed if its versions are gone. A cluster keeps them for `renew_ms` after this store ends.
        """
        backend = self._backend
        if timestamp or renew_ms == FOR_LONG:
            hold = Hold(timestamp or await backend.timestamp(self._deadline()))
        else:
            hold = await backend.hold(self._deadline())
        hold.renew_ms = renew_ms
        backend.keep(hold)
        # One read shows whether the versions still exist. A user of etcd may be allowed to read this prefix only.
        probe = self._space.wrap(prefix or b"\0")
        await backend.read_keys([probe], hold.timestamp, self._deadline(), follower=False)
        self._pinned = hold
        return hold.timestamp

    @property
    def name(self) -> str:
        return self._space.name

    async def families(self) -> list[str]:
        return [name for name in (await self.catalog()).ids if name != RECORDS_FAMILY]

    async def family(self, name: str, *, create: bool = False) -> AsyncClusterRows:
        """Return the rows of another family, which share this object's client and pinned timestamp."""
        store = copy.copy(self)
        await store.select(name, create=create)
        return store

    async def select(self, name: str, *, create: bool = False) -> None:
        """Work on this family from now on."""
        if name == PLAIN_NAME:
            self._space = self._backend.plain
        elif create:
            self._space = await self._backend.create_family(name, self._deadline())
        else:
            self._space = (await self._backend.catalog(self._read_ts(), self._deadline())).find(name)

    async def catalog(self) -> Catalog:
        """Return the named families with their ids. etcd and TiKV have none."""
        if isinstance(self._backend, EngineBackend):
            return Catalog()
        return await self._backend.catalog(self._read_ts(), self._deadline())

    def _read_ts(self) -> int:
        """Return the pinned timestamp, or 0 for the latest data."""
        return 0 if self._pinned is None else self._pinned.timestamp

    def _deadline(self) -> float:
        """Return the deadline of a call that begins now, by the client's default timeout."""
        return self._backend.deadlines.deadline(None)

    def check_rows(self, rows: Sequence[Row]) -> None:
        """Raise the error that `put_many` would raise if a row cannot be stored."""
        if isinstance(self.client.backend, EngineBackend):
            self.client.backend.check_rows(rows)
        else:
            check_sizes([(self._space.wrap(key), value) for key, value, _ in rows])
            check_step_sizes([(key, value) for key, value, at_ms in rows if at_ms is not None])

    async def put_many(self, rows: Sequence[Row]) -> None:
        if isinstance(self._backend, EngineBackend):
            await self._backend.put_rows(rows)
            return
        self.check_rows(rows)
        family = self._handle()

        async def in_batches() -> None:
            for page in pages_of(rows):
                async with self.client.write_batch() as batch:
                    for key, value, at_ms in page:
                        batch.put(key, value, family, expires_at_ms=at_ms)

        # Only the commit of a batch keeps the indexes of a declared family. The stores refuse all other writes to it.
        await FamilyWrites(self._backend, family).either(partial(self._put_plainly, rows), in_batches)

    def _handle(self) -> AsyncClusterFamily:
        return AsyncClusterFamily(self._backend, False, self._space)

    async def _put_plainly(self, rows: Sequence[Row]) -> None:
        wrap = self._space.wrap

        # Expiring values are written last, whatever their position. So only the last row of each key may be kept.
        last_by_key = {row[0]: row for row in rows}
        rows = list(last_by_key.values())

        # 1. Write the values that never expire.
        await self._backend.write([(wrap(key), value) for key, value, at_ms in rows if at_ms is None], self._deadline())

        # 2. Write the others, in transactions of a bounded size.
        writes: dict[bytes, bytes] = {}
        expiries: dict[bytes, int] = {}
        size = 0
        for key, value, at_ms in rows:
            if at_ms is not None:
                raw = wrap(key)
                writes[raw] = value
                expiries[raw] = at_ms
                size += len(key) + len(value)
            if len(writes) >= EXPIRING_AT_ONCE or size >= EXPIRING_BYTES:
                await self._commit(writes, expiries)
                writes, expiries, size = {}, {}, 0
        if writes:
            await self._commit(writes, expiries)

    async def _commit(self, writes: dict[bytes, bytes], expiries: dict[bytes, int]) -> None:
        """Write values that expire at given times, as a transaction that reads nothing."""
        backend, deadline = self._backend, self._deadline()
        backoff = backend.deadlines.backoff()
        while True:
            began_s = asyncio.get_running_loop().time()
            commit = Commit(sorted(writes.items()), expiries, await backend.begin(deadline), began_s, has_read=False)
            try:
                await backend.commit(commit, deadline)
                return
            except Conflict as error:
                await backend.deadlines.pause(backoff, deadline, error)

    async def delete_many(self, keys: Sequence[bytes]) -> None:
        deletes = [(self._space.wrap(key), None) for key in keys]
        await FamilyWrites(self._backend, self._handle()).write(deletes, self._deadline())

    async def pairs(self, prefix: bytes | None, limit: int | None) -> AsyncIterator[list[Pair]]:
        scan = Scan(*self._space.bounds(*key_range(start=None, end=None, prefix=prefix)), limit=limit)
        unwrap = self._space.unwrap
        async for page in _pages(self._backend.scan(scan, self._pinned, timeout_s=None)):
            yield [(unwrap(key), value) for key, value in page]

    async def has_keys(self, start: bytes | None, end: bytes | None, prefix: bytes | None) -> bool:
        scan = Scan(*self._space.bounds(*key_range(start, end, prefix)), limit=1)
        return bool([pair async for pair in self._backend.scan(scan, self._pinned, timeout_s=None)])

    # -- values that expire -------------------------------------------------------------------------------------------
    async def rows(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> AsyncIterator[list[Row]]:
        """Read at the pinned timestamp, or else at the present one."""
        backend, unwrap = self._backend, self._space.unwrap
        hold = self._pinned or await backend.hold(self._deadline())
        if isinstance(backend, EngineBackend):
            async for rows in backend.rows(*key_range(start, end, prefix), hold.timestamp):
                yield rows
            return
        # Ask for the expiry times before reading the values, so that no value expires unnoticed in between.
        async for low, high, expiries in self._expiries(start, end, prefix, hold.timestamp):
            async for page in _pages(backend.scan(Scan(low, high), hold, timeout_s=None)):
                yield [(unwrap(key), value, expiries.get(key)) for key, value in page]

    async def expiring(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> bool:
        if isinstance(self._backend, EngineBackend):
            return await self._backend.expiring(*key_range(start, end, prefix))
        hold = await self._backend.hold(self._deadline())
        async for _, _, expiries in self._expiries(start, end, prefix, hold.timestamp):
            if expiries:
                return True
        return False

    def estimate_bytes(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        """See `BulkRows.estimate_bytes`. This blocks, so do not call it on the event loop."""
        from nokv.admin.core.system import connect_admin  # imported late, because it loads grpcio
        from nokv.admin.maintenance.usage import cluster_usage

        spans = own_ranges(*self._space.bounds(*key_range(start, end, prefix)))
        if isinstance(self._backend, EngineBackend):
            return 0
        try:
            admin = connect_admin(self.client.coordinators, self._backend.tls, timeout_s=ESTIMATE_S)
            usages = admin.run(cluster_usage, spans, prefix_bytes=0)
        except NoKVError:  # The work does not need the estimate, and reports a failure of the cluster by itself.
            return 0
        return round(sum(usage.bytes for usage in usages))

    async def _expiries(
        self, start: bytes | None, end: bytes | None, prefix: bytes | None, read_ts: int
    ) -> AsyncIterator[tuple[bytes, bytes, dict[bytes, int]]]:
        """Yield consecutive raw ranges, each with the expiry times of its keys. An empty end means no bound."""
        from nokv.client.txn.listings import first_expiries  # imported late, because a get does not need it

        assert isinstance(self.client, AsyncClusterClient)
        backend = self.client.backend
        for low, last in own_ranges(*self._space.bounds(*key_range(start, end, prefix))):
            while True:
                # A small read first gets past a silent leader sooner than the long timeout below would.
                await backend.read_keys([low], read_ts, self._deadline(), follower=False)
                deadline = max(self._deadline(), backend.deadlines.deadline(LISTING_S))
                expiries, high = await first_expiries(backend.sender, low, last, read_ts, deadline)
                yield low, high, expiries
                if high == last:
                    break
                low = high

    async def close(self) -> None:
        await self.client.close()


async def _pages(pairs: AsyncIterator[Pair]) -> AsyncIterator[list[Pair]]:
    """Group pairs into pages, none of which is empty."""
    page: list[Pair] = []
    size = 0
    async for pair in pairs:
        page.append(pair)
        _key, value = pair
        size += len(value)
        if is_full(len(page), size):
            yield page
            page, size = [], 0
    if page:
        yield page
