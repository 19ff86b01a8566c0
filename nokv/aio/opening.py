"""`nokv.aio.open` opens a directory on a thread. If the waiting task is cancelled, the directory is closed again."""

import asyncio
import concurrent.futures
import os
from collections.abc import Generator
from types import TracebackType
from typing import Any

from nokv.aio.db import AsyncDB
from nokv.aio.threads import Host, outcome
from nokv.engine.db import DB
from nokv.engine.opening import open_db
from nokv.env.paths import expand_home

Path = str | os.PathLike[str]

THREADS = 4

_abandoned: dict[concurrent.futures.Future[None], Path] = {}
"""The cancelled opens that have not released their directories yet."""
os.register_at_fork(after_in_child=_abandoned.clear)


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
        future = host.submit(self._open_on_thread, _abandoned.copy())
        try:
            db = await outcome(future)
        except asyncio.CancelledError:
            # A cancellation cannot stop the thread, so the directory is closed as soon as it is open.
            closing = host.submit(_close_when_open, future)
            _abandoned[closing] = self._path
            closing.add_done_callback(lambda ended: _abandoned.pop(ended, None))
            host.pool.shutdown(wait=False)
            if future.done():
                await outcome(closing)
            raise
        except BaseException:
            host.pool.shutdown(wait=False)
            raise
        return AsyncDB(host, db)

    def _open_on_thread(self, abandoned: dict[concurrent.futures.Future[None], Path]) -> DB:
        """Open the directory, after the cancelled opens that would keep it locked."""
        concurrent.futures.wait([ended for ended, path in abandoned.items() if _real(path) == _real(self._path)])
        return open_db(self._path, **self._options)

    async def __aenter__(self) -> AsyncDB:
        self._db = await self._open()
        return self._db

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._db is not None
        await self._db.close()


def _close_when_open(opening: concurrent.futures.Future[DB]) -> None:
    if opening.exception() is None:
        opening.result().close()


def _real(path: Path) -> str:
    return os.path.realpath(expand_home(os.fsdecode(path)))
