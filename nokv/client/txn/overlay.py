"""The scan of a transaction that has written to the family: the stored pairs, as its own writes change them.

A transaction that takes the first rows and deletes them would fetch all its earlier rows again with each scan. So a
scan reports the ranges in which it has met only keys that the transaction has written, and later scans jump over these
*hidden* ranges (_ext/base/pending.pyx). The commit still checks them, as a part of the scan that has reported them.
"""

from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any

from nokv._ext.base.pending import Walk
from nokv.api.arguments import is_empty
from nokv.api.types import Completer, Range
from nokv.client.backend import Backend, Pair
from nokv.client.txn.pages import PAUSE, Pages, Query
from nokv.client.txn.readpoint import ReadPoint

HIDDEN_ROWS_MIN = 8
"""A scan that has passed this many stored rows in succession lets later scans jump over them."""
JUMP_ROWS_MIN = 32
"""A jump costs a request, so a scan first passes this many rows of a hidden range, which it may have fetched anyway."""


class OverlaidPages:
    """Stands for the `Pages` of a query. After each jump it uses new ones, for the rest of the range."""

    def __init__(self, backend: Backend, query: Query, point: ReadPoint, own: Walk, complete: Completer | None) -> None:
        self.deadlines = backend.deadlines
        self._backend = backend
        self._query = query
        self._point = point
        self._own = own
        self._complete = complete
        self._reverse = query.options.reverse
        self._pages: Pages | None = None
        self._run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None] | None = None
        self._is_closed = False

    def make_blocking(self, run: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]) -> None:
        self._run = run

    async def load(self) -> None:
        if self._pages is not None:
            await self._pages.load()

    def close(self) -> None:
        self._is_closed = True
        if self._pages is not None:
            self._pages.close()

    def pairs(self) -> Iterator[Pair]:
        """Yield the transaction's puts and the stored pairs that it has left alone, in order. Pass each PAUSE on."""
        own, reverse = self._own, self._reverse
        complete = self._complete if self._query.options.values else None
        put = next(own, None)
        for pair, is_replaced in self._stored():
            if pair is not PAUSE:
                key, value = pair
                while put is not None and (put[0] >= key if reverse else put[0] <= key):
                    yield (key, complete(key, put[1], value)) if complete is not None and put[0] == key else put
                    put = next(own, None)
            if not is_replaced:
                yield pair
        if put is not None:
            yield put
            yield from own

    def _stored(self) -> Iterator[tuple[Any, bool]]:
        """Yield the stored pairs that are not jumped over, each with whether the transaction has replaced it."""
        own, reverse = self._own, self._reverse
        first, last = self._query.keys
        shown: bytes | None = None  # the last stored key that the transaction has left alone
        passed = 0  # the rows since then
        left: Range | None = self._query.keys
        if not reverse:
            left = self._beyond(own.hidden_around(first), self._query.keys)
        elif (hidden := own.hidden_before(last)) is not None:
            left = self._beyond(hidden, self._query.keys)

        while left is not None and not self._is_closed:
            keys, left = left, None
            self._pages = Pages(self._backend, replace(self._query, keys=keys), self._point)
            if self._run is not None:
                self._pages.make_blocking(self._run)
            hidden_rows = 0
            for pair in self._pages.pairs():
                if pair is PAUSE:
                    yield pair, False
                    continue
                key, _ = pair
                hidden = own.hidden_around(key)
                if hidden is None and not own.has_replaced(key):
                    shown, passed, hidden_rows = key, 0, 0
                    yield pair, False
                    continue
                yield pair, True
                passed += 1
                if self._complete is not None and own.has_put(key):  # Later scans need this stored row too.
                    shown, passed = key, 0
                elif passed % HIDDEN_ROWS_MIN == 0 and reverse:
                    own.hide(key, last if shown is None else shown)
                elif passed % HIDDEN_ROWS_MIN == 0:
                    own.hide(first if shown is None else shown + b"\0", key + b"\0")
                hidden_rows += hidden is not None
                if hidden is not None and hidden_rows >= JUMP_ROWS_MIN:
                    left = self._beyond(hidden, keys)
                    break

    def _beyond(self, hidden: Range | None, keys: Range) -> Range | None:
        """Return the part of `keys` that the scan reaches after a hidden range, or None if there is none."""
        if hidden is None:
            return keys
        (hidden_first, hidden_end), (first, last) = hidden, keys
        if self._reverse:
            last = hidden_first
        elif hidden_end is None:
            return None
        else:
            first = hidden_end
        return None if is_empty(first, last) else (first, last)
