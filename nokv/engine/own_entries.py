"""Lets the scan of an index show the writes of its own transaction, in a directory and on a cluster. Pure.

The real entries are derived only at the commit. Until then a scan leaves out the stored entries of every record that
the transaction has written, and merges in those of the pending values. That needs no stored record. The pending entries
are kept in order, and each scan adds only those of the writes since the last one.
"""

from typing import Any

from nokv._ext.base.pending import PendingWrites
from nokv._ext.typed.entries import IndexPlan
from nokv._ext.typed.queries import IndexQuery, IndexRange
from nokv.api.types import Completer

PAGE_ROWS_FIRST = 64
PAGE_ROWS_MAX = 1024


class _Preview:
    """The entries of the pending values in one index. Each has its record as its value."""

    def __init__(self, plan: IndexPlan) -> None:
        self.entries: PendingWrites[None] = PendingWrites()
        self._plan = plan
        self._by_key: dict[bytes, list[bytes]] = {}
        self._seen = 0  # the length of the journal at the last update

    def update(self, pending: PendingWrites[Any]) -> None:
        journal = pending.journal()
        for key in dict.fromkeys(journal[self._seen :]):
            value = pending.values.get(key)
            following = [] if value is None else self._plan.entries_of(key, value, is_stored=False)
            for entry in self._by_key.pop(key, ()):
                self.entries.write(entry, None)
            for entry in following:
                self.entries.write(entry, value)
            self._by_key[key] = following
        self._seen = len(journal)


class OwnEntries:
    """The writes of a transaction to one family, as they are when a scan of one of its indexes begins."""

    def __init__(self, pending: PendingWrites[Any], query: IndexQuery, complete: Completer | None) -> None:
        self.complete = complete
        preview = pending.previews.get(query.plan)
        if preview is None:
            preview = pending.previews[query.plan] = _Preview(query.plan)
        preview.update(pending)
        self._records = pending.walk(b"", None, False)
        self._own = preview.entries.walk(query.first, query.last, query.reverse)
        self._next = next(self._own, None)

    def merged(
        self, wanted: IndexRange, stored: list[bytes], *, is_last: bool
    ) -> tuple[list[bytes], list[bytes | None]]:
        """Merge the next stored entries with the transaction's own, as far as the limit allows.

        Return the entries, and for each its pending record, or None if the stored one counts."""
        rows: list[tuple[bytes, bytes | None]] = []
        reverse, records = wanted.query.reverse, self._records
        for entry, key in zip(stored, wanted.keys(stored), strict=True):
            while self._has_room(wanted, rows) and self._next is not None and (self._next[0] > entry) == reverse:
                rows.append(self._take())
            if not records.has_replaced(key) and records.hidden_around(key) is None:
                rows.append((entry, None))
        while is_last and self._has_room(wanted, rows) and self._next is not None:
            rows.append(self._take())
        entries = wanted.limited([entry for entry, _ in rows])
        return entries, [record for _, record in rows[: len(entries)]]

    @staticmethod
    def _has_room(wanted: IndexRange, rows: list[Any]) -> bool:
        return wanted.left < 0 or len(rows) < wanted.left

    def _take(self) -> tuple[bytes, bytes]:
        assert self._next is not None
        row, self._next = self._next, next(self._own, None)
        return row


def missing_keys(
    wanted: IndexRange, entries: list[bytes], own: list[bytes | None] | None, complete: Completer | None
) -> list[bytes]:
    """Return the keys of the stored records that a page needs."""
    if not wanted.needs_records:
        return []
    keys = wanted.keys(entries)
    if own is None or complete is not None:
        return keys
    return [key for key, record in zip(keys, own, strict=True) if record is None]


def page_rows(
    wanted: IndexRange,
    entries: list[bytes],
    own: list[bytes | None] | None,
    complete: Completer | None,
    stored: list[bytes | None],
) -> list[Any]:
    """Return the rows of a page, given the records of `missing_keys`."""
    if not wanted.needs_records:
        return wanted.rows(entries, None, None)
    keys, records = wanted.keys(entries), stored
    if own is not None and complete is not None:
        rows = zip(keys, own, stored, strict=True)
        records = [old if record is None else complete(key, record, old) for key, record, old in rows]
    elif own is not None:
        found = iter(stored)
        records = [next(found) if record is None else record for record in own]
    return wanted.rows(entries, keys, records)


def page_size(wanted: IndexRange, previous: int) -> int:
    """Return how many stored entries to fetch next. A program may stop early, so the pages begin small."""
    size = min(4 * previous, PAGE_ROWS_MAX) or PAGE_ROWS_FIRST
    return min(size, wanted.left) if wanted.left > 0 and not previous else size
