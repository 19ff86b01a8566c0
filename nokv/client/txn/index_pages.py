"""Fetches the rows of an index, a page at a time: first the entries, and then their records, at one timestamp.

The index may have been dropped or built again since the client has read its declaration. So the first request for
records also reads the declaration at that timestamp, and no row is handed out before it has been checked.
"""

from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any

from nokv._ext.typed.entries import IndexPlan, IndexQuery, IndexRange
from nokv.api.hidden import declaration_key
from nokv.api.schema.keepers import keeper_to_read, plan_to_read
from nokv.api.types import Timeout
from nokv.client.backend import Backend, Scan
from nokv.client.declarations import Declarations
from nokv.client.hold import Hold
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.txn.pages import PAUSE
from nokv.client.txn.readpoint import ReadPoint
from nokv.cluster.keyspace import Keyspace
from nokv.engine.own_entries import OwnEntries, missing_keys, page_rows, page_size


@dataclass(frozen=True, slots=True)
class IndexRead:
    """What a caller wants from an index of the family `space`, of which it has declared `version`."""

    space: Keyspace
    version: int
    query: IndexQuery
    timeout_s: Timeout
    follower: bool = False
    reads: ReadSet | None = None
    """The record of a transaction."""
    own: Callable[[], OwnEntries] | None = None
    """Returns the writes of a transaction as they were at the call. It may be called twice."""


class IndexPages:
    """The rows that an `IndexRead` finds at `point`. It has the methods of `Pages`."""

    def __init__(self, backend: Backend, read: IndexRead, point: ReadPoint) -> None:
        self.deadlines = backend.deadlines
        self._backend = backend
        self._read = read
        self._point: ReadPoint | None = point  # None once the last page has arrived or the scan is closed
        self._walk: _Walk | None = None
        self._page: list[Any] | None = None  # fetched, and not yet handed out
        self._run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None] | None = None

    def make_blocking(self, run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]) -> None:
        self._run = run

    def rows(self) -> Iterator[Any]:
        """Yield the rows, and PAUSE whenever `load` must be awaited first."""
        return chain.from_iterable(self._pages())

    def _pages(self) -> Iterator[list[Any]]:
        while self._page is not None or self._point is not None:
            page, self._page = self._page, None
            if page is None and self._run is not None:
                self._run(self.load)
            else:
                yield [PAUSE] if page is None else page

    def close(self) -> None:
        self._point = self._page = None

    async def load(self) -> None:
        """Fetch the next page. After an error or a cancellation, another call continues at the same entry."""
        if self._point is None or self._page is not None:
            return
        hold = await self._point.hold()
        await self.deadlines.on_loop()
        read, declarations = self._read, Declarations.of(self._backend)
        deadline = self.deadlines.deadline(read.timeout_s)
        if self._walk is None:
            hidden = await declarations.hidden(deadline)
            if hidden is None:
                plan_to_read(None, read.space.name, read.query.plan)  # This raises.
            assert hidden is not None
            keeper = declarations.known.keepers.get(read.space.id)
            likely = (keeper and keeper.find(read.query.plan)) or read.query.plan
            self._walk = _Walk(self._backend, read, hidden, likely)
        page = await self._walk.next_rows(hold, deadline)
        if isinstance(page, IndexPlan):
            await declarations.reload(deadline)
            self._walk = _Walk(self._backend, read, self._walk.hidden, page)
            return await self.load()
        if self._point is not None:  # The scan may have been closed meanwhile.
            self._page = page
            if self._walk.has_ended:
                self._point = None


class _Walk:
    """Goes through the entries that are stored under the prefix of one plan."""

    def __init__(self, backend: Backend, read: IndexRead, hidden: Keyspace, plan: IndexPlan) -> None:
        self.hidden = hidden
        self.has_ended = False
        self._backend = backend
        self._read = read
        self._wanted = wanted = IndexRange(plan, read.query)
        self._own = None if read.own is None else read.own()
        self._is_checked = False
        self._size = 0  # the number of entries that the last request has asked for
        low, high = hidden.wrap(wanted.low), hidden.wrap(wanted.high)
        self._left = Scan(low, high, read.query.reverse, values=plan.is_unique, follower=read.follower)
        self._record = RangeRead(low, high, reverse=read.query.reverse, values=plan.is_unique)
        if read.reads is not None:
            read.reads.ranges.append(self._record)
        self._entries: tuple[list[bytes], list[bytes | None] | None] | None = None  # they wait for their records

    async def next_rows(self, hold: Hold, deadline: float) -> list[Any] | IndexPlan:
        """Return the next rows, or the plan with which to begin again if the index is stored under another prefix."""
        read, wanted = self._read, self._wanted
        if self._entries is None:
            self._entries = await self._next_entries(hold)
        entries, own_records = self._entries
        keys = read.space.wrap_keys(missing_keys(wanted, entries, own_records))
        asked = keys if self._is_checked else [*keys, self.hidden.wrap(declaration_key(read.space.name))]
        values = await self._backend.read_keys(asked, hold.timestamp, deadline, read.follower) if asked else []
        if not self._is_checked:
            data = values.pop()
            keeper = None if data is None else keeper_to_read(read.space.name, data)
            plan = plan_to_read(keeper, read.space.name, read.query.plan, read.version)
            if plan.prefix != wanted.plan.prefix:
                return plan
            self._is_checked = True
        if read.reads is not None:
            read.reads.values.update(zip(keys, values, strict=True))
        self._entries = None
        return page_rows(wanted, entries, own_records, values)

    async def _next_entries(self, hold: Hold) -> tuple[list[bytes], list[bytes | None] | None]:
        wanted, left = self._wanted, self._left
        size = page_size(wanted, self._size)
        asked = left._replace(limit=size if wanted.left else 0)
        pairs = [pair async for pair in self._backend.scan(asked, hold, self._read.timeout_s)]
        self._size, is_last = size, len(pairs) < size
        if self._read.reads is not None and wanted.left:
            for key, value in pairs:
                self._record.add(key, value)
            self._record.complete = is_last
        if pairs:
            last, _ = pairs[-1]
            self._left = left._replace(high=last) if left.reverse else left._replace(low=last + b"\0")
        unwrap = self.hidden.unwrap
        entries = wanted.entries([(unwrap(key), owner) if left.values else unwrap(key) for key, owner in pairs])
        found = (
            (wanted.limited(entries), None) if self._own is None else self._own.merged(wanted, entries, is_last=is_last)
        )
        self.has_ended = is_last or not wanted.left
        return found
