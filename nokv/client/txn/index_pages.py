"""Fetches the rows of an index, a page at a time: first the entries, and then their records, at one timestamp.

The index may have been dropped or built again since the client has read its declaration. So the declaration is read at
that timestamp too, beside the first entries, and no row is handed out before it has been checked. So is a key of the
family, because declarations and entries are stored by name, and may belong to the successor of a dropped family.

A timestamp, the entries and their records would be three requests in a row. So while the client waits for the
timestamp, it reads the newest entries as a guess. It then asks for their records together with the entries, all at the
timestamp, and needs a third request only for a record that has entered the page in between.
"""

from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any

from nokv._ext.typed.entries import IndexPlan
from nokv._ext.typed.fields import Summarizer
from nokv._ext.typed.queries import IndexQuery, IndexRange
from nokv.api.hidden import declaration_key
from nokv.api.schema.keepers import keeper_to_read, plan_to_read
from nokv.api.schema.reading import SummaryPlan
from nokv.api.types import Timeout
from nokv.client.backend import Backend, Pair, Scan
from nokv.client.declarations import Declarations
from nokv.client.hold import Hold
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.together import together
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
        point, read, declarations = self._point, self._read, Declarations.of(self._backend)
        await self.deadlines.on_loop()
        if self._walk is None:
            self._walk = _Walk(self._backend, read, *await _likely_place(declarations, read, self._deadline()))
        if point.known is None:
            hold, _ = await together(point.hold(), self._walk.guess(self._deadline()))
        else:
            hold = await point.hold()
        deadline = self._deadline()
        page = await self._walk.next_rows(hold, deadline)
        if isinstance(page, IndexPlan):
            await declarations.reload(deadline)
            self._walk = _Walk(self._backend, read, self._walk.hidden, page)
            return await self.load()
        if self._point is not None:  # The scan may have been closed meanwhile.
            self._page = page
            if self._walk.has_ended:
                self._point = None

    def _deadline(self) -> float:
        return self.deadlines.deadline(self._read.timeout_s)


async def summarize_index(backend: Backend, read: IndexRead, summary: SummaryPlan, point: ReadPoint) -> Summarizer:
    """Summarize the entries that `read` finds at `point`."""
    from nokv.client.txn.tallies import Tally

    hold, query, deadlines = await point.hold(), read.query, backend.deadlines
    await deadlines.on_loop()
    hidden, plan = await _likely_place(Declarations.of(backend), read, deadlines.deadline(read.timeout_s))
    checked = [hidden.wrap(declaration_key(read.space.name)), _probe_key(read.space)]
    while True:
        wanted = IndexRange(plan, query)
        tally = Tally(summary, hidden, len(plan.prefix), (query.first, query.last) if plan.is_unique else None)
        scan = Scan(hidden.wrap(wanted.low), hidden.wrap(wanted.high), values=plan.is_unique, follower=read.follower)
        (data, _), _ = await together(
            backend.read_keys(checked, hold.timestamp, deadlines.deadline(read.timeout_s), read.follower),
            tally.add_scan(backend, scan, hold, read.timeout_s),
        )
        if (plan := _stored_plan(read, data)).prefix == wanted.plan.prefix:
            return tally.summarizer
        await Declarations.of(backend).reload(deadlines.deadline(read.timeout_s))


async def _likely_place(declarations: Declarations, read: IndexRead, deadline: float) -> tuple[Keyspace, IndexPlan]:
    """Return the hidden family, and the plan that the index has as far as the client knows."""
    hidden = await declarations.hidden(deadline)
    if hidden is None:
        _stored_plan(read, None)  # This raises.
    assert hidden is not None
    keeper = declarations.known.keepers.get(read.space.id)
    return hidden, (keeper and keeper.find(read.query.plan)) or read.query.plan


def _probe_key(space: Keyspace) -> bytes:
    """Return a raw key whose read raises NotFound if the family has been dropped."""
    return space.wrap(b"")


def _stored_plan(read: IndexRead, declaration: bytes | None) -> IndexPlan:
    """Return the plan of the index in a stored declaration. Raise unless it can answer."""
    keeper = None if declaration is None else keeper_to_read(read.space.name, declaration)
    return plan_to_read(keeper, read.space.name, read.query.plan, read.version)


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
        self._guessed: list[bytes] = []  # the raw keys of the records that the first page probably has
        self._size = 0  # the number of entries that the last request has asked for
        low, high = hidden.wrap(wanted.low), hidden.wrap(wanted.high)
        self._left = Scan(low, high, read.query.reverse, values=plan.is_unique, follower=read.follower)
        self._record = RangeRead(low, high, reverse=read.query.reverse, values=plan.is_unique)
        if read.reads is not None:
            read.reads.ranges.append(self._record)
        self._entries: tuple[list[bytes], list[bytes | None] | None] | None = None  # they wait for their records

    async def guess(self, deadline: float) -> None:
        """Note the keys of the newest entries of the first page, if one request can tell them."""
        wanted = self._wanted
        if wanted.needs_records and wanted.left and self._left.low < self._left.high:
            pairs = await self._backend.scan_newest(self._left._replace(limit=page_size(wanted, 0)), deadline)
            self._guessed = self._read.space.wrap_keys(wanted.keys(self._entries_of(pairs or [])))

    async def next_rows(self, hold: Hold, deadline: float) -> list[Any] | IndexPlan:
        """Return the next rows, or the plan with which to begin again if the index is stored under another prefix."""
        read, wanted = self._read, self._wanted
        records: dict[bytes, bytes | None] = {}
        if self._is_checked:
            await self._load_entries(hold)
        else:
            row = self.hidden.wrap(declaration_key(read.space.name))
            first_keys = [row, *(self._guessed or [_probe_key(read.space)])]
            _, records = await together(self._load_entries(hold), self._values(first_keys, hold, deadline))
            if (plan := _stored_plan(read, records[row])).prefix != wanted.plan.prefix:
                return plan
            self._is_checked = True

        assert self._entries is not None
        entries, own_records = self._entries
        complete = None if self._own is None else self._own.complete
        keys = read.space.wrap_keys(missing_keys(wanted, entries, own_records, complete))
        if missing := [key for key in keys if key not in records]:
            records |= await self._values(missing, hold, deadline)
        values = [records[key] for key in keys]
        if read.reads is not None:
            read.reads.values.update(zip(keys, values, strict=True))
        self._entries = None
        return page_rows(wanted, entries, own_records, complete, values)

    async def _values(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, bytes | None]:
        values = await self._backend.read_keys(keys, hold.timestamp, deadline, self._read.follower)
        return dict(zip(keys, values, strict=True))

    def _entries_of(self, pairs: list[Pair]) -> list[bytes]:
        unwrap, has_owners = self.hidden.unwrap, self._left.values
        return self._wanted.entries([(unwrap(key), owner) if has_owners else unwrap(key) for key, owner in pairs])

    async def _load_entries(self, hold: Hold) -> None:
        """Fetch the next entries, unless an earlier call has left some."""
        if self._entries is not None:
            return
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
        entries = self._entries_of(pairs)
        if self._own is None:
            self._entries = wanted.limited(entries), None
        else:
            self._entries = self._own.merged(wanted, entries, is_last=is_last)
        self.has_ended = is_last or not wanted.left
