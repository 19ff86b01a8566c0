"""`put_many(bulk=True)`, which writes any number of pairs once, as unlogged batches followed by a flush.

Memtables are flushed in the order of their writes, so a crash keeps a prefix of the pairs. No lock is held between two
batches, so the iterable may be slow, and it and other threads may use the database. The batches leave a hole in the
log's sequences, by which watchers and backup followers know that they have missed writes.

The processes of a shared directory learn of all writes from the log, so there the batches are logged all the same.
"""

import threading
from collections.abc import Iterator
from typing import Any

from nokv._ext.base.batch import checked_slices, expiry_after
from nokv.api.arguments import check_bulk
from nokv.api.types import FamilyLike, Pairs

SLICE_PAIRS = 2048
SLICE_BYTES = 256 << 10  # a batch of this size is still in the CPU's cache when it is copied into the memtable


class BulkWrite:
    """One call of `put_many`. The caller passes each of the `slices` to `write`, and calls `finish` in any case.

    The asyncio handles make these calls on a pool of threads. After a cancellation, `finish` may therefore come while
    the last `write` is still running or about to begin. That slice must be either flushed too, or not written."""

    def __init__(self, db: Any, family: FamilyLike, ttl_ms: int | None, *, atomic: bool) -> None:
        check_bulk(bulk=True, atomic=atomic)
        if ttl_ms is not None:
            expiry_after(0, ttl_ms)  # raises for an invalid ttl
        db._check_open()
        db._access.check_not_inside()  # the flush would be refused, after the pairs have been written
        self._db = db
        self._family = family
        self._ttl_ms = ttl_ms
        self._batch = db._new_batch()
        self._lock = threading.Lock()
        self._has_written = self._has_finished = False

    @staticmethod
    def slices(pairs: Pairs) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the pairs in lists. Each pair is checked and copied before the next one is taken."""
        return checked_slices(pairs, SLICE_PAIRS, SLICE_BYTES)

    @staticmethod
    def is_whole_slice(pairs: int, size: int) -> bool:
        """Return True if `slices` would end a list that has this many pairs, with `size` bytes of keys and values."""
        return pairs >= SLICE_PAIRS or size >= SLICE_BYTES

    def write(self, pairs: list[tuple[bytes, bytes]]) -> None:
        self._batch.clear()
        if self._ttl_ms is None:
            self._batch.put_many(pairs, self._family)
        else:
            for key, value in pairs:
                self._batch.put(key, value, self._family, ttl_ms=self._ttl_ms)
        with self._lock:
            if not self._has_finished:
                self._has_written = True  # first, because an interrupt may come just after the write
                self._db.write(self._batch, sync=False, log=False)

    def finish(self) -> None:
        """Make the written pairs durable. After an error too, because readers have seen them.

        If this flush fails, the next `sync` or `close` repeats it, and raises if it fails again."""
        with self._lock:
            self._has_finished = True
        if self._has_written:
            self._db.flush()
