"""`ClusterClient` is the blocking form of `AsyncClient`. Any thread may use it, and concurrent calls share messages."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast

from nokv.api.types import Buffer, FamilyLike, Isolation
from nokv.client.absent import AbsentMethods
from nokv.client.address import parse_address
from nokv.client.aio import ATTEMPTS_MAX, AsyncClient
from nokv.client.arguments import ReadFrom, Versions
from nokv.client.blocking import (
    BlockingWrites,
    ClusterBatch,
    ClusterFamily,
    ClusterSnapshot,
    ClusterTransaction,
    blocking,
)
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.direct import DirectCalls
from nokv.client.forks import notice_fork
from nokv.client.loop_thread import LoopThread
from nokv.client.opening import connect_async
from nokv.client.txn.snapshot import AsyncClusterSnapshot
from nokv.client.txn.transaction import AsyncClusterTransaction
from nokv.engine.copies import Ticket, is_last_copy, shared_copy, ticket_of, withdraw
from nokv.env.locks import interrupt_safe
from nokv.errors import Closed

if TYPE_CHECKING:
    from nokv.client.watch import ClusterWatcher

__all__ = ["ClusterClient", "ClusterSnapshot", "ClusterTransaction"]

_T = TypeVar("_T")

_locks: dict[int, threading.RLock] = {}  # by process id, because a fork may find the parent's lock held


class ClusterClient(BlockingWrites, AbsentMethods):
    """A blocking client of a cluster, of etcd or of TiKV, with the methods of a directory.

    `nokv.connect` returns one. It can be pickled, and keeps working in the child of a fork, which makes its own
    connections.
    """

    _inner: AsyncClient
    _ticket: Ticket | None = None  # see engine/copies.py
    _copies = 0

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float = 5.0,
        tls_dir: str | os.PathLike[str] | None = None,
        read: ReadFrom = "leader",
        versions: Versions = "counted",
    ) -> None:
        self._thread: LoopThread | None = None
        servers = parse_address(coordinators).url
        self._inner = connect_async(servers, timeout_s=timeout_s, tls_dir=tls_dir, read=read, versions=versions)
        self._attach()

    def _attach(self) -> LoopThread:
        """Give the backend the event loop and the direct connections of this process, and return the loop's thread."""
        thread, backend, direct = LoopThread.shared(), self._inner.backend, None
        if isinstance(backend, ClusterBackend):
            direct = DirectCalls(backend, thread)
            backend.deadlines.loop_thread, backend.waves.direct = cast(int, thread.ident), direct.send
        self._direct = direct
        # A client that is garbage collected without a close gives its connections back.
        self._finalizer = weakref.finalize(self, _abandon, thread, self._inner, direct)
        self._finalizer.atexit = False
        self._thread = thread
        return thread

    def __reduce__(self) -> Any:
        """Pickle the address and the options. The copies that one process unpickles share their connections."""
        self._check_open()
        return _unpickled, (ticket_of(self), *self._inner._arguments())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self.coordinators)}{' closed' if self._thread is None else ''}>"

    @property
    def coordinators(self) -> tuple[str, ...]:
        return self._inner.coordinators

    @property
    def closed(self) -> bool:
        return self._thread is None

    @property
    def mode(self) -> str:
        """One of "cluster", "etcd" and "tikv"."""
        return self._inner.mode

    write = blocking(AsyncClient.write)
    families = blocking(AsyncClient.families)
    timestamp = blocking(AsyncClient.timestamp)
    sync = blocking(AsyncClient.sync)
    flush = blocking(AsyncClient.flush)
    refresh = blocking(AsyncClient.refresh)

    def family(self, name: str, *, create: bool = False, timeout_s: float | None = None) -> ClusterFamily:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        return ClusterFamily(self._live, self._live().run(self._inner.family(name, create=create, timeout_s=timeout_s)))

    def snapshot(self, *, timeout_s: float | None = None) -> ClusterSnapshot:
        """Return a view of the present state that later writes do not change."""

        async def take() -> AsyncClusterSnapshot:
            return await self._inner.snapshot(timeout_s=timeout_s)

        return ClusterSnapshot(self._live, self._live().run(take()))

    def watch(self, *, prefix: Buffer = b"", family: FamilyLike = None, after: int | None = None) -> ClusterWatcher:
        """Return an iterator of the changes to keys with this prefix, in commit order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        return self._watch(prefix, family, after)

    def at(self, timestamp: int) -> ClusterSnapshot:
        """Return a snapshot at a result of `timestamp()`. Its reads raise PreconditionFailed if that is too old."""
        self._live()
        return ClusterSnapshot(self._live, self._inner.at(timestamp))

    def transaction(
        self, *, sync: object = None, timeout_s: float | None = None, isolation: Isolation = None
    ) -> ClusterTransaction:
        """Begin a serializable transaction over all keys and families.

            with db.transaction() as txn:
                txn.put(b"balance", str(int(txn.get(b"balance", b"0")) + 1).encode())

        The end of the block commits. That raises Conflict if something that the transaction read has changed. With
        `isolation="snapshot"`, which is all that etcd and TiKV have, only the keys that it writes are checked."""
        self._live()
        return self._begun(AsyncClusterTransaction(self._inner.backend, timeout_s, isolation))

    def write_batch(self, sync: object = None, *, timeout_s: float | None = None) -> ClusterBatch:
        """Collect writes in a `with` block, and apply them atomically at its end. A batch never conflicts."""
        self._live()
        return ClusterBatch(self._live, self._inner.write_batch(timeout_s=timeout_s))

    def run(
        self,
        function: Callable[[ClusterTransaction], _T],
        *,
        attempts_max: int = ATTEMPTS_MAX,
        sync: object = None,
        timeout_s: float | None = None,
        isolation: Isolation = None,
    ) -> _T:
        """Call `function(transaction)`, commit, and return its result.

        After a Conflict the function runs again, so it must be safe to repeat. Any other error is raised at once."""
        return self._run(function, attempts_max, timeout_s, isolation)

    def stats(self) -> dict[str, int]:
        """Return the numbers of attempts, retries, route lookups and follower reads of this client."""
        if not self.closed:
            self._live()  # the child of a fork counts from zero
        stats = self._inner.stats
        return {**stats, "attempts": stats["attempts"] + (self._direct.done if self._direct else 0)}

    def close(self) -> None:
        """Close the connections. Any thread may call this, and closing twice is harmless."""
        if self._copies and not is_last_copy(self):
            return
        if self._ticket is not None:
            withdraw(self._ticket)
        with _attaching():
            thread, self._thread = self._thread, None
        if thread is None:
            return
        notice_fork()  # before the last reference to an inherited backend may go
        self._finalizer.detach()
        if thread.pid != os.getpid():  # the connections are the parent's, and this process has made none
            return
        if self._direct is not None:
            self._direct.close()
        with contextlib.suppress(Closed):
            thread.run(self._inner.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _live(self) -> LoopThread:
        thread = self._thread
        if thread is not None and thread.pid == os.getpid():
            return thread
        notice_fork()
        with _attaching():
            thread = self._check_open()
            if thread.pid == os.getpid():  # another thread of this child was first
                return thread
            self._finalizer.detach()
            return self._attach()

    def _check_open(self) -> LoopThread:
        thread = self._thread
        if thread is None:
            raise Closed("the client is closed")
        return thread

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    drop_family = blocking(AsyncClient.drop_family)


def _abandon(thread: LoopThread, client: AsyncClient, direct: DirectCalls | None) -> None:
    notice_fork()
    if direct is not None:
        direct.close()
    thread.start(client.close())


def _attaching() -> threading.RLock:
    """Return the lock under which clients get or lose their event loop. Each process has its own."""
    return _locks.setdefault(os.getpid(), interrupt_safe(threading.RLock()))


def _unpickled(ticket: Ticket, url: str, options: dict[str, Any]) -> ClusterClient:
    return shared_copy((url, *options.values()), ticket, None, lambda: ClusterClient(url, **options))
