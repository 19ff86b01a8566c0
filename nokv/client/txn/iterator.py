"""The iterator of a client, which reads ahead a page at a time."""

from typing import Any, Self

from nokv.api.arguments import as_bytes
from nokv.api.types import Buffer, Range, Timeout
from nokv.client.backend import Backend, LastingPairs, Pair, Scan
from nokv.client.keyspaces import Family, raw_range, resolve
from nokv.client.txn.pages import REQUEST_ROWS_MAX, unwrapped
from nokv.client.txn.readpoint import ReadPoint
from nokv.cluster.keyspace import Keyspace
from nokv.errors import Closed, UsageError

FIRST_ROWS = 16
"""The number of pairs that an iterator reads ahead after a seek or a change of direction."""
GROWTH = 4
"""Each further request in the same direction asks for this many times more pairs than the last."""


class AsyncClusterIterator:
    """A cursor that can seek and move in both directions. Each move returns True if it has found an entry.

    It reads ahead in the direction of the last move. `owner` is the snapshot that it ends with, if any.

    Expiry times need a request of their own. `expires_at_ms` cannot wait for it, so they are fetched with each page
    that may have some. A blocking iterator can wait, and fetches them only if the program asks."""

    reads_expiries_ahead = True

    def __init__(
        self, backend: Backend, point: ReadPoint, family: Family, keys: Range, timeout_s: Timeout, owner: Any
    ) -> None:
        self._backend = backend
        self._point: ReadPoint | None = point
        self._family = family
        self._keys = keys
        self._timeout_s = timeout_s
        self._owner = owner
        self._rows: list[Pair] = []  # the last page, in the order in which it was read
        self._expiries: dict[bytes, int] | None = None  # those of the page, or None until they are fetched
        self._position = 0
        self._reverse = False
        self._page_rows = FIRST_ROWS

    async def seek_first(self) -> bool:
        """Move to the first entry."""
        return await self._fill(b"", None, reverse=False)

    async def seek_last(self) -> bool:
        """Move to the last entry."""
        return await self._fill(b"", None, reverse=True)

    async def seek(self, key: Buffer) -> bool:
        """Move to the first entry whose key is >= `key`."""
        return await self._fill(as_bytes(key), None, reverse=False)

    async def seek_for_prev(self, key: Buffer) -> bool:
        """Move to the last entry whose key is <= `key`."""
        return await self._fill(b"", as_bytes(key) + b"\0", reverse=True)

    async def next(self) -> bool:
        """Move to the next entry. Raise UsageError if the iterator is not positioned on one."""
        if self.move_in_page(reverse=False):
            return True
        return await self._fill(self.key + b"\0", None, reverse=False, continues=True)

    async def prev(self) -> bool:
        """Move to the previous entry. Raise UsageError if the iterator is not positioned on one."""
        if self.move_in_page(reverse=True):
            return True
        return await self._fill(b"", self.key, reverse=True, continues=True)

    def move_in_page(self, *, reverse: bool) -> bool:
        """Move to the adjacent entry and return True, if that has been fetched. This does not need the event loop."""
        self._check()
        position = self._position + (1 if reverse == self._reverse else -1)
        if not 0 <= position < len(self._rows):
            return False
        self._position = position
        return True

    async def _fill(self, first: bytes, last: bytes | None, *, reverse: bool, continues: bool = False) -> bool:
        """Fetch a page of [first, last), and move to its first entry in this direction. Return False if it is empty.

        `continues` says that this is a move from the current entry, and not a seek.
        """
        backend = self._backend
        hold = await self._check().hold()
        deadline = backend.deadlines.deadline(self._timeout_s)
        space = self._family = await resolve(backend, self._family, deadline, hold.timestamp)
        own_first, own_last = self._keys
        ends = [end for end in (last, own_last) if end is not None]
        bounds = raw_range(space, (max(first, own_first), min(ends, default=None)))
        grows = continues and reverse == self._reverse
        page_rows = min(GROWTH * self._page_rows, REQUEST_ROWS_MAX) if grows else FIRST_ROWS
        page: list[Pair] = []
        if bounds is not None:
            scan = Scan(*bounds, reverse=reverse, limit=page_rows, notes_expiry=True)
            async for page in backend.pages(scan, hold, self._timeout_s):
                if page:
                    break
        behind = [self._current()] if page and continues else []  # for a move back
        rows = behind + list(unwrapped(space, page))

        # The expiry times are known if the store has said that the page has none, and the entry behind has none either.
        expiries: dict[bytes, int] | None = None
        is_behind_lasting = not behind or (self._expiries is not None and self.key not in self._expiries)
        if not page or (isinstance(page, LastingPairs) and is_behind_lasting):
            expiries = {}
        elif self.reads_expiries_ahead:
            expiries = await self._expiries_of(rows)
        self._rows, self._expiries = rows, expiries
        self._position = len(behind)
        self._reverse = reverse
        self._page_rows = page_rows
        return bool(rows)

    @property
    def lacks_expiries(self) -> bool:
        """True if `load_expiries` must be awaited before `expires_at_ms` is read."""
        return self.valid and self._expiries is None

    async def load_expiries(self) -> None:
        """Fetch the expiry times of the current page."""
        self._expiries = await self._expiries_of(self._rows)

    async def _expiries_of(self, rows: list[Pair]) -> dict[bytes, int]:
        backend, space = self._backend, self._family
        assert isinstance(space, Keyspace)  # `_fill` has looked it up
        hold = await self._check().hold()
        low, high = sorted(space.wrap(key) for key, _ in (rows[0], rows[-1]))
        found = await backend.expiries(low, high + b"\0", hold, backend.deadlines.deadline(self._timeout_s))
        return {key: found[raw] for key, _ in rows if (raw := space.wrap(key)) in found} if found else {}

    def _check(self) -> ReadPoint:
        if self._backend.deadlines.closed:
            self._backend.deadlines.check_open()
        if self._point is None:
            raise Closed("the iterator is closed")
        if self._owner is not None and self._owner.closed:
            raise Closed("the iterator's snapshot is closed")
        return self._point

    def _current(self) -> Pair:
        rows = self._rows  # before the check, because another thread may close the iterator
        self._check()
        if not rows:
            raise UsageError("the iterator stands on no entry", hint="seek first, and look at `valid`")
        return rows[self._position]

    @property
    def valid(self) -> bool:
        """True if the iterator is positioned on an entry."""
        self._check()
        return bool(self._rows)

    @property
    def key(self) -> bytes:
        key, _ = self._current()
        return key

    @property
    def value(self) -> bytes:
        _, value = self._current()
        return value

    @property
    def item(self) -> Pair:
        return self._current()

    @property
    def expires_at_ms(self) -> int | None:
        """The Unix time in milliseconds at which this entry expires, or None."""
        key, _ = self._current()
        assert self._expiries is not None
        return self._expiries.get(key)

    @property
    def closed(self) -> bool:
        return self._point is None

    def forget(self) -> None:
        """Close the iterator, from any thread."""
        self._point = None
        self._rows = []

    async def close(self) -> None:
        self.forget()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.forget()
