"""`AsyncDB.watch`: the changes of a directory as an asynchronous iterator."""

from __future__ import annotations

import concurrent.futures
import threading
from typing import Self

from nokv.aio.threads import outcome
from nokv.api.changes import Change
from nokv.engine.watch import Watcher

__all__ = ["AsyncWatcher"]

BATCH_MAX = 256
BATCH_BYTES_MAX = 1 << 20
QUIET_S = 5.0
"""A wait begins again after this time, so that `sequence` follows the writes of other keys."""


class AsyncWatcher:
    """An asynchronous iterator of changes, for one task. A cancelled wait loses no change. `async with` closes it."""

    def __init__(self, inner: Watcher) -> None:
        self._inner = inner
        self._ready: list[Change] = []  # the newest first
        self._reading: concurrent.futures.Future[None] | None = None
        self._read_sequence = inner.sequence  # that of `inner` when `_ready` was last filled

    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been returned. `watch(after=sequence)` continues from here."""
        read_sequence = self._read_sequence
        return self._ready[-1].sequence - 1 if self._ready else read_sequence

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while self._reading is not None or not (self._ready or self._inner.closed):
            if self._reading is None:
                # Use a separate thread, because its long wait must delay neither other calls nor the exit.
                self._reading = concurrent.futures.Future()
                threading.Thread(target=self._read, args=(self._reading,), name="nokv-watch", daemon=True).start()
            await outcome(self._reading)
            self._reading = None
        if self._inner.closed:
            raise StopAsyncIteration
        return self._ready.pop()

    def _read(self, done: concurrent.futures.Future[None]) -> None:
        changes: list[Change] = []
        size = 0
        done.set_running_or_notify_cancel()
        try:
            while len(changes) < BATCH_MAX and size < BATCH_BYTES_MAX:
                change = self._inner.poll(0 if changes else QUIET_S)
                if change is None:
                    break
                changes.append(change)
                size += len(change.value or b"")
        except Exception as error:  # if there are changes, deliver them first; the next read fails again
            if not changes:
                done.set_exception(error)
                return
        self._ready = changes[::-1]
        self._read_sequence = self._inner.sequence
        done.set_result(None)

    @property
    def closed(self) -> bool:
        """True after `close`."""
        return self._inner.closed

    def close(self) -> None:
        self._inner.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()
