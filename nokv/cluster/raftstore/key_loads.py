"""Brings the records of keys into memory, for the gets and transaction steps that have missed the page cache.

The misses of one event-loop iteration form a batch, whatever their regions are. One thread asks the disk for all their
commit records together, and then for all values that are stored elsewhere. A load returns no data: its request runs
again on the event loop. So a load needs no consistent view of a region, and cannot make an answer wrong.
"""

import math
from collections import Counter
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from nokv._ext.cluster.mvcc import TS_MAX, Lifetimes, committed_many, encode_key, versioned_key
from nokv._ext.read.view import fetch_for_gets, fetch_for_seeks, fetch_value
from nokv.cluster.mvcc.view import RegionView
from nokv.engine.db import DB

BATCH_KEYS_MAX = 256
"""A load that would make a batch larger begins another one, so that a small request does not wait for a large one."""

LoadPages = Callable[[Callable[[], object], Callable[[], None]], None]
"""Calls a read on a thread that may wait for the disk, and then a callback on the store's thread."""
Row = tuple[int, bytes]
"""The id of an engine family, and a key in it."""


@dataclass(slots=True)
class KeyLoad:
    """The keys that one request will read from `view`, which is a view of the store's DB."""

    view: RegionView
    locked_keys: Container[bytes]
    keys: Sequence[bytes]
    done: Callable[[], None]
    """Is called on the store's thread, even if the load has failed or was skipped."""
    deadline_ns: float = math.inf
    """The load is skipped if no thread is free before this time."""
    ts: int = TS_MAX
    bytes_max: int = 0
    """The request reads no more values from a family once they have this size. 0 means no limit."""
    large_rows: list[Row] = field(default_factory=list, init=False)
    """The rows whose values the batch has found to be in value files."""


class KeyLoads:
    """The loads of one store. Only the store's thread may call `add`."""

    def __init__(
        self, load_pages: LoadPages, schedule: Callable[[Callable[[], None]], object], now_ns: Callable[[], int]
    ) -> None:
        self._load_pages = load_pages
        self._schedule = schedule
        self._now_ns = now_ns
        self._batch: list[KeyLoad] = []
        self._batch_keys = 0

    def add(self, load: KeyLoad) -> None:
        """Add a load to the current batch, which starts at the end of the event-loop iteration or when it is full."""
        if self._batch_keys + len(load.keys) > BATCH_KEYS_MAX:
            self._start()
        self._batch.append(load)
        self._batch_keys += len(load.keys)
        if len(self._batch) == 1:
            self._schedule(self._start)

    def _start(self) -> None:
        batch, self._batch, self._batch_keys = self._batch, [], 0
        if batch:
            self._load_pages(partial(self._read_tables, batch), partial(self._finish, batch))

    def _read_tables(self, batch: list[KeyLoad]) -> None:
        """Load what the tables hold for a batch. This runs on another thread."""
        view, now_ns = batch[0].view, self._now_ns()
        db = cast(DB, view.engine)
        _, write_family, _ = view.family_ids
        loads = [load for load in batch if now_ns < load.deadline_ns]

        # 1. Load the commit records, and learn from them which other rows the requests will read.
        fetch_for_seeks(db, [(write_family, versioned_key(key, load.ts)) for load in loads for key in load.keys])
        with db.snapshot() as snapshot:
            rows_by_load = [_further_rows(db, snapshot.sequence, load) for load in loads]

        # 2. Load those rows. The ones whose values are in value files are only noted, and `_finish` has them read.
        large = fetch_for_gets(db, [row for rows in rows_by_load for row in rows])
        if large:
            for load, rows in zip(loads, rows_by_load, strict=True):
                load.large_rows = [row for row in rows if row in large]

    def _finish(self, batch: list[KeyLoad]) -> None:
        for load in batch:
            if load.large_rows:  # These take long, so each request gets a thread of its own.
                self._load_pages(partial(_read_large_values, load), load.done)
            else:
                load.done()


def _further_rows(db: DB, sequence: int, load: KeyLoad) -> list[Row]:
    """Read the commit records of the keys, and return the rows of their locks, long values and promoted values."""
    lock_family, write_family, default_family = load.view.family_ids
    keys, locked, promoted = load.keys, load.locked_keys, load.view.promoted
    rows = [(lock_family, key) for key in map(encode_key, keys) if key in locked] if locked else []
    # This appends the rows of long values to `rows`. `missing` has the positions of the keys without a commit record.
    _, missing = committed_many(db, sequence, keys, load.ts, write_family, default_family, Lifetimes(0), unread=rows)
    return rows + [row for position in missing if (row := promoted.row_of(keys[position])) is not None]


def _read_large_values(load: KeyLoad) -> None:
    """Load the values that are in value files, up to the load's `bytes_max` for each family."""
    db, sizes = cast(DB, load.view.engine), Counter[int]()
    for family, key in load.large_rows:
        has_enough = 0 < load.bytes_max <= sizes[family]
        if not has_enough:
            sizes[family] += fetch_value(db, family, key)
