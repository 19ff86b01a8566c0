"""`nokv.aio.open` opens a directory on a thread. If the waiting task is cancelled, the directory is closed again."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Generator
from types import TracebackType
from typing import Any

from nokv.aio.db import AsyncDB
from nokv.aio.threads import Host, outcome
from nokv.engine.db import DB
from nokv.engine.opening import open_db

__all__ = ["async_form_of", "open"]

Path = str | os.PathLike[str]

THREADS = 4


def open(path: Path, *, threads: int = THREADS, **options: Any) -> Opening:
    """Open a directory with `async with` or `await`. The options and errors are those of `nokv.open`.

    `threads` is the maximum number of calls that run at the same time."""
    return Opening(path, threads, options)


def async_form_of(db: DB) -> AsyncDB:
    """Return an asyncio handle that takes over an open database. This needs no event loop."""
    return AsyncDB(Host(THREADS), db)


class Opening:
    """The result of `open`. Await it, or use it with `async with`."""

    def __init__(self, path: Path, threads: int, options: dict[str, Any]) -> None:
        self._path = path
        self._threads = threads
        self._options = options
        self._db: AsyncDB | None = None

    def __await__(self) -> Generator[Any, None, AsyncDB]:
        return self._open().__await__()

    async def _open(self) -> AsyncDB:
        host = Host(self._threads)
        # A cancellation cannot stop the thread. So whichever comes second, the end of the open or the cancellation,
        # closes the directory.
        mutex = threading.Lock()
        opened: list[DB] = []
        abandoned = False

        def open_on_thread() -> DB:
            db = open_db(self._path, **self._options)
            with mutex:
                opened.append(db)
                if abandoned:
                    db.close()
            return db

        future = host.submit(open_on_thread)
        try:
            db = await outcome(future)
        except asyncio.CancelledError:
            with mutex:
                abandoned = True
            if opened:
                await host.close(opened[0].close)
            host.pool.shutdown(wait=False)
            raise
        except BaseException:
            host.pool.shutdown(wait=False)
            raise
        return AsyncDB(host, db)

    async def __aenter__(self) -> AsyncDB:
        self._db = await self._open()
        return self._db

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._db is not None
        await self._db.close()
