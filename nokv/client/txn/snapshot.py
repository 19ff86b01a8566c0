"""The read methods of a client, of its families and of its snapshots.

A `ReadPoint` is the timestamp that a snapshot or a scan reads at, and a `Hold` makes the cluster keep its versions.
A *raw* key is one with the prefix of its family, as the stores have it.
"""

from collections.abc import Awaitable, Callable, Generator, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Self, cast, overload

from nokv.api.arguments import as_bytes, range_after, scan_range
from nokv.api.typed_method import async_typed
from nokv.api.types import Buffer, Range, Timeout
from nokv.client.arguments import ReadFrom, from_follower
from nokv.client.backend import Backend, Scan
from nokv.client.hold import Hold
from nokv.client.keyspaces import Family, family_of, resolve
from nokv.client.txn.iterator import AsyncClusterIterator
from nokv.client.txn.pages import FIRST_ROWS, Pages, Query, sizing_for
from nokv.client.txn.readpoint import ReadPoint
from nokv.client.txn.scans import AsyncClusterScan, selected
from nokv.cluster.keyspace import Keyspace
from nokv.errors import AmbiguousTimestamp, Closed, UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.fields import Summarizer
    from nokv._ext.typed.queries import IndexQuery
    from nokv.api.encodings import Notes
    from nokv.api.schema.reading import SummaryPlan
    from nokv.client.txn.tallies import Tally

READ_AT_ONCE = 32_768
"""A `get_many` of more keys reads them in slices of this size, and the client's timeout applies to each."""


class AsyncReads:
    """Reads one family, at `snapshot` or else at the time of each call.

    `timeout_s` of a method replaces the client's timeout. `read="follower"` lets a follower answer."""

    _kind = "snapshot"
    _can_summarize = True
    _version = 0
    """The version that the handle's program has declared. Unless it is 0, each read ends with `_confirm`."""

    def __init__(self, backend: Backend, follower: bool, space: Family, snapshot: AsyncClusterSnapshot | None) -> None:
        self.backend = backend
        self.reads_from_follower = follower
        self._space = space
        self._snapshot = snapshot

    @property
    def _home(self) -> frozenset[str]:
        """See `check_same_database`."""
        return self.backend._home

    def _fixed_point(self) -> ReadPoint | None:
        """Return the read point of the snapshot, if there is one. Raise Closed."""
        self.backend.deadlines.check_open()
        return None if self._snapshot is None else self._snapshot._fixed_point()

    async def _confirm(self, timeout_s: Timeout = None) -> None:
        """Raise SchemaMismatch unless what has been read so far has the version that this handle has declared."""
        from nokv.client.declarations import Declarations

        declarations, space = Declarations.of(self.backend), cast(Keyspace, self._space)
        deadline, point = self.backend.deadlines.deadline(timeout_s), self._fixed_point()
        if point is None:
            await declarations.confirm(space, self._version, deadline)
        elif self._version:
            await declarations.confirm_at(space, self._version, (await point.hold()).timestamp, deadline)
            self._version = 0  # A snapshot does not change.

    def _scan_index(
        self, query: IndexQuery, *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> AsyncClusterScan:
        from nokv.client.txn.index_pages import IndexPages, IndexRead

        point = self._fixed_point() or ReadPoint(self.backend, timeout_s).start()
        follower = from_follower(read, self.reads_from_follower)
        pages = IndexPages(
            self.backend, IndexRead(cast(Keyspace, self._space), self._version, query, timeout_s, follower), point
        )
        return AsyncClusterScan(pages, pages.rows())

    def _notes(self, wait: Any = None) -> Notes | None:
        from nokv.client.encodings import notes_of

        return notes_of(self.backend, self._space, wait)

    def _checked_scan[T](self, begin: Callable[[Any], T]) -> T:
        return begin(self)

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
        (value,) = await self.get_many([key], timeout_s=timeout_s, read=read)
        return default if value is None else value

    async def get_many(
        self, keys: Iterable[Buffer], *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        point, follower = self._fixed_point(), from_follower(read, self.reads_from_follower)
        wanted = [key if type(key) is bytes else as_bytes(key) for key in keys]
        deadline = self.backend.deadlines.deadline(timeout_s)
        read_ts = 0 if point is None else (await point.hold()).timestamp  # 0 reads the newest values
        space = self._space = await resolve(self.backend, self._space, deadline, read_ts)  # a name is looked up once
        raw = space.wrap_keys(wanted)
        if len(raw) <= READ_AT_ONCE:
            values = await self.backend.read_keys(raw, read_ts, deadline, follower)
        else:  # Read many keys in slices. Only a timeout that the caller has given bounds all of them together.
            await self.backend.deadlines.on_loop()
            read_all = partial(self._read_slices, raw, point, None if timeout_s is None else deadline, follower)
            values = await self._unambiguous(read_all, timeout_s)
        if self._version:
            await self._confirm(timeout_s)
        return values

    async def _read_slices(
        self, keys: list[bytes], point: ReadPoint | None, deadline: float | None, follower: bool
    ) -> list[bytes | None]:
        """Read raw keys at one timestamp. Without a `deadline`, each slice gets its own."""
        backend = self.backend
        values: list[bytes | None] = []
        hold = await (backend.hold(deadline or backend.deadlines.deadline(None)) if point is None else point.hold())
        backend.keep(hold)
        for start in range(0, len(keys), READ_AT_ONCE):
            until = deadline or backend.deadlines.deadline(None)
            values += await backend.read_keys(keys[start : start + READ_AT_ONCE], hold.timestamp, until, follower)
        return values

    async def contains(self, key: Buffer, *, timeout_s: Timeout = None, read: ReadFrom | None = None) -> bool:
        """Return True if `key` has a value."""
        return await self.get(key, timeout_s=timeout_s, read=read) is not None

    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        timeout_s: Timeout = None,
        read: ReadFrom | None = None,
    ) -> AsyncClusterScan:
        """Iterate over the (key, value) pairs with start <= key < end and this prefix, as they are at the call.

        `reverse=True` goes backwards. `values=False` yields only keys, and `keys=False` only values. `after` continues
        behind that key, such as the last one of a page. `timeout_s` bounds each request, not the whole scan."""
        point = self._fixed_point()
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        wanted = scan_range(start, end, prefix, limit, keys=keys, values=values)
        follower = from_follower(read, self.reads_from_follower)
        # `Pages` sets the bounds.
        options = Scan(low=b"", high=b"", reverse=bool(reverse), limit=limit, values=bool(values), follower=follower)
        confirm = self._confirm if self._version else None
        pages = Pages(
            self.backend, Query(self._space, wanted, options, timeout_s, sizing_for(limit), confirm=confirm), point
        )
        return AsyncClusterScan(pages, selected(pages.pairs(), keys=keys, values=values))

    async def count(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        timeout_s: Timeout = None,
        read: ReadFrom | None = None,
    ) -> int:
        """Return the number of keys with start <= key < end and this prefix. This scans them."""
        tally = await self._tally(None, scan_range(start, end, prefix), timeout_s, read)
        return 0 if tally is None else tally.count

    async def _summarize(
        self,
        plan: SummaryPlan,
        start: bytes | None,
        end: bytes | None,
        prefix: bytes | None,
        *,
        timeout_s: Timeout = None,
        read: ReadFrom | None = None,
    ) -> Summarizer | None:
        if self.backend.mode != "cluster":
            return None
        tally = await self._tally(plan, scan_range(start, end, prefix), timeout_s, read)
        return plan.begin() if tally is None else tally.summarizer

    async def _tally(
        self, plan: SummaryPlan | None, keys: Range, timeout_s: Timeout, read: ReadFrom | None
    ) -> Tally | None:
        """Summarize a range, or count its keys without a `plan`. A short one takes one request, and no timestamp."""
        from nokv.client.txn.tallies import Tally

        has_values = plan is not None and plan.reads_records
        options = Scan(low=b"", high=b"", values=has_values, follower=from_follower(read, self.reads_from_follower))
        confirm = self._confirm if self._version and plan is not None else None
        query = Query(self._space, keys, options, timeout_s, FIRST_ROWS, confirm=confirm)
        return await self._unambiguous(
            lambda: Pages(self.backend, query, self._fixed_point()).summarize(partial(Tally, plan)), timeout_s
        )

    async def _summarize_index(
        self, plan: SummaryPlan, query: IndexQuery, *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> Summarizer | None:
        from nokv.client.txn.index_pages import IndexRead, summarize_index

        follower = from_follower(read, self.reads_from_follower)
        wanted = IndexRead(cast(Keyspace, self._space), self._version, query, timeout_s, follower)
        return await self._unambiguous(
            lambda: summarize_index(
                self.backend, wanted, plan, self._fixed_point() or ReadPoint(self.backend, timeout_s)
            ),
            timeout_s,
        )

    async def _unambiguous[D](self, read: Callable[[], Awaitable[D]], timeout_s: Timeout) -> D:
        """Await `read()`, which takes its own timestamp, again whenever a region refuses that as ambiguous."""
        deadlines = self.backend.deadlines
        deadline = deadlines.deadline(timeout_s)
        # A snapshot cannot take another timestamp, so there a repetition would not help.
        return await (read() if self._fixed_point() else deadlines.repeat(read, AmbiguousTimestamp, deadline))

    async def iterator(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        timeout_s: Timeout = None,
    ) -> AsyncClusterIterator:
        """Return a cursor over start <= key < end that can seek and move in both directions.

        It does not see later writes.
        """
        point = self._fixed_point() or ReadPoint(self.backend, timeout_s)
        wanted = scan_range(start, end, prefix)
        await point.hold()
        owner = self if isinstance(self, AsyncClusterSnapshot) else self._snapshot
        return AsyncClusterIterator(self.backend, point, self._space, wanted, timeout_s, owner)

    def __aiter__(self) -> AsyncClusterScan:
        """Iterate over the keys."""
        return self.scan(values=False)

    typed = async_typed


class AsyncClusterSnapshot(AsyncReads):
    """Reads at one timestamp. The cluster keeps its versions until it is closed or garbage collected."""

    def __init__(self, backend: Backend, follower: bool, point: ReadPoint) -> None:
        super().__init__(backend, follower, backend.plain, snapshot=None)
        self._point = point
        self.closed = False

    def _fixed_point(self) -> ReadPoint:
        if self.closed:
            raise Closed("the snapshot is closed")
        self.backend.deadlines.check_open()
        return self._point

    @property
    def timestamp(self) -> int:
        """The timestamp that it reads at. With asyncio, await the snapshot first."""
        if self._point.known is None:
            raise UsageError("the snapshot has no timestamp yet", hint="await db.snapshot()")
        return self._point.known.timestamp

    def family(self, name: str | int) -> AsyncReads:
        """Return a view of one family at this snapshot. Its first read raises NotFound if there is no such family."""
        self._fixed_point()  # raises Closed
        return AsyncReads(self.backend, self.reads_from_follower, family_of(self.backend, name), self)

    def _part_for(self, family: AsyncReads) -> AsyncReads:
        """Like `family`. Its reads raise SchemaMismatch if the snapshot has another version than the handle has
        declared."""
        space = cast(Keyspace, family._space)
        if not family._version:
            return self.family(space.name)
        part = AsyncReads(self.backend, self.reads_from_follower, space, self)
        part._version = family._version
        return part

    async def open(self) -> Self:
        """Wait for the timestamp. `await` and `async with` do this."""
        await self._fixed_point().hold()
        return self

    def forget(self) -> None:
        """Close the snapshot, from any thread. Scans that have been created keep the versions until they end."""
        known = self._point.known
        self.closed = True
        # The copy still tells the timestamp, but is never renewed.
        self._point = ReadPoint(self.backend, hold=known and Hold(known.timestamp, known.time_ms))

    async def close(self) -> None:
        """Close the snapshot. Its reads raise Closed from now on."""
        self.forget()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.open().__await__()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_error: object) -> None:
        self.forget()
