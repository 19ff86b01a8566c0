"""The blocking client, with its families, snapshots, transactions, scans and iterators.

The protocol exists only once, in the asyncio client. Each class here wraps the asyncio object `_inner`, takes its
methods' signatures and docstrings from that, and runs its coroutines on an event loop in a background thread
(`loop_thread.py`). Any thread may use a client, and concurrent calls share messages.

A switch to that thread and back costs more than a small call. So the common calls begin on the caller's thread
(`Wrapper._here`), send their request from there (`direct.py`), and move to the event loop only if they need more.
Iterables are consumed on the caller's thread too, because they may call the client themselves.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import functools
import inspect
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, Self, cast, overload

from nokv._ext.base.batch import checked_pairs
from nokv._ext.base.scopes import Outside, check_write
from nokv._ext.typed.scans import WrappedScan
from nokv._ext.typed.within import TransactionFamily
from nokv.api.arguments import check_bulk, copied
from nokv.api.declare_method import blocking_declare
from nokv.api.derived import MISSING, Change, TransactionMethods
from nokv.api.ttl import milliseconds
from nokv.api.typed_method import blocking_typed
from nokv.api.types import Buffer, BytesLike, FamilyLike, Isolation, Pairs, Timeout, Ttl, timedelta
from nokv.client.absent import AbsentMethods
from nokv.client.address import parse_address
from nokv.client.aio import ATTEMPTS_MAX, AsyncClient, AsyncClusterFamily, AsyncWrites, arguments_of
from nokv.client.arguments import ReadFrom, Versions
from nokv.client.bulk import BulkLoad, update_pairs
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.direct import DirectCalls
from nokv.client.forks import notice_fork
from nokv.client.keyspaces import family_of
from nokv.client.loop_thread import LoopThread
from nokv.client.opening import connect_async
from nokv.client.routing.deadlines import Deadlines
from nokv.client.txn.attempts import Attempts, modifying
from nokv.client.txn.iterator import AsyncClusterIterator
from nokv.client.txn.scans import AsyncClusterScan
from nokv.client.txn.snapshot import AsyncClusterSnapshot, AsyncReads
from nokv.client.txn.transaction import AsyncClusterBatch, AsyncClusterTransaction
from nokv.cluster.keyspace import Keyspace
from nokv.engine.copies import Ticket, is_last_copy, shared_copy, ticket_of, withdraw
from nokv.engine.handles import ReadMapping, StoredMapping, refuse_copy
from nokv.env.locks import interrupt_safe
from nokv.errors import Closed

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv._ext.typed.queries import IndexQuery
    from nokv.api.numeric import Addition
    from nokv.client.watch import ClusterWatcher
    from nokv.cluster.keyspace import Keyspace


_locks: dict[int, threading.RLock] = {}  # by process id, because a fork may find the parent's lock held


class Wrapper:
    """The base of the blocking wrappers around an asyncio object.

    `live()` returns the thread of the event loop, or raises Closed. It also keeps the client from being garbage
    collected.
    """

    _inner: Any
    _live: Callable[[], LoopThread]

    def __init__(self, live: Callable[[], LoopThread], inner: Any) -> None:
        self._live = live
        self._inner = inner

    @property
    def _home(self) -> frozenset[str] | None:
        """See `check_same_database`."""
        return getattr(self._inner, "_home", None)

    @property
    def _kind(self) -> str:
        return cast(str, self._inner._kind)

    def _notes(self, *family: FamilyLike) -> Any:
        return self._inner._notes(*family, wait=_wait_on_shared_loop)

    def _here[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result.

        On a NoKV cluster it begins on the caller's thread, and moves to the event loop only if it has to. On other
        servers all of it runs on the event loop.
        """
        try:
            thread = self._live()
        except BaseException:
            call.close()
            raise
        return thread.start_here(call) if self._inner.backend.deadlines.calls_begin_off_loop else thread.run(call)


def _wait_on_shared_loop[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine for an object that must not keep its client from being garbage collected."""
    return LoopThread.shared().run(call)


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], *, here: bool = False
) -> Callable[Concatenate[Any, P], T]:
    """Return a method that waits for the coroutine `method` of `_inner`. With `here`, it begins as in `_here`."""

    @functools.wraps(method)
    def call(self: Wrapper, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if here:
            return self._here(method(self._inner, *args, **kwargs))
        return self._live().run(method(self._inner, *args, **kwargs))

    return call


def _scanning[**P](method: Callable[Concatenate[Any, P], Any]) -> Callable[Concatenate[Any, P], WrappedScan[Any]]:
    """Return the blocking form of a method that starts a scan."""

    @functools.wraps(method, assigned=("__name__", "__doc__"))
    def call(self: BlockingReads | ClusterTransaction, /, *args: Any, **options: Any) -> WrappedScan[Any]:
        return self._scan(lambda: method(self._inner, *args, **options), options)

    call.__signature__ = inspect.signature(method).replace(return_annotation="Scan")  # type: ignore[attr-defined]
    return call


def _attribute(name: str, doc: str | None) -> Any:
    """Return a read-only property that shows an attribute of `_inner`."""
    return property(lambda self: getattr(self._inner, name), doc=doc)


def _rows(live: Callable[[], LoopThread], scan: AsyncClusterScan) -> WrappedScan[Any]:
    """Return a blocking iterator over `scan`, which waits for the event loop whenever it needs another page."""
    pages = scan.pages
    deadlines = pages.deadlines

    def run(load: Callable[[], Coroutine[Any, Any, None]]) -> None:
        thread = live()
        deadlines.check_process()
        thread.run(load())

    pages.make_blocking(run)
    return WrappedScan(_unless_forked(scan.items, deadlines), pages)


def _unless_forked[T](items: Iterator[T], deadlines: Deadlines) -> Iterator[T]:
    """Yield the items. The child of a fork gets Forked at once, and not only when the fetched rows run out."""
    deadlines.check_process()
    for item in items:
        yield item
        if deadlines.forked:
            deadlines.check_process()


class ClusterIterator(Wrapper):
    """A cursor that can seek and move in both directions. Each move returns True if it has found an entry."""

    _inner: AsyncClusterIterator

    seek_first = blocking(AsyncClusterIterator.seek_first)
    seek_last = blocking(AsyncClusterIterator.seek_last)
    seek = blocking(AsyncClusterIterator.seek)
    seek_for_prev = blocking(AsyncClusterIterator.seek_for_prev)
    valid: bool = _attribute("valid", "True if the iterator is positioned on an entry.")
    key: bytes = _attribute("key", "The key of the current entry.")
    value: bytes = _attribute("value", "The value of the current entry.")
    item: tuple[bytes, bytes] = _attribute("item", "The key and the value of the current entry.")
    closed: bool = _attribute("closed", "True after `close`.")

    @property
    def expires_at_ms(self) -> int | None:
        """The Unix time in milliseconds at which this entry expires, or None. This may need a request for each page."""
        if self._inner.lacks_expiries:
            self._live().run(self._inner.load_expiries())
        return self._inner.expires_at_ms

    def next(self) -> bool:
        """Move to the next entry. Raise UsageError if the iterator is not positioned on one."""
        thread = self._live()
        return self._inner.move_in_page(reverse=False) or thread.run(self._inner.next())

    def prev(self) -> bool:
        """Move to the previous entry. Raise UsageError if the iterator is not positioned on one."""
        thread = self._live()
        return self._inner.move_in_page(reverse=True) or thread.run(self._inner.prev())

    def close(self) -> None:
        self._inner.forget()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class BlockingReads(Wrapper, ReadMapping):
    """The blocking form of `AsyncReads`. It is a mapping of bytes to bytes."""

    _inner: AsyncReads
    _can_summarize = True

    def _scan(self, start: Callable[[], AsyncClusterScan], options: dict[str, Any]) -> WrappedScan[Any]:
        """Start a scan and fetch its first page, so that it sees the state at this call."""

        async def begin() -> AsyncClusterScan:
            scan = start()
            await scan.pages.load()
            return scan

        return _rows(self._live, self._here(self._inner._unambiguous(begin, options.get("timeout_s"))))

    def _scan_index(self, query: IndexQuery, **options: Any) -> WrappedScan[Any]:
        return self._scan(lambda: self._inner._scan_index(query, **options), options)

    _summarize = blocking(AsyncReads._summarize)
    _summarize_index = blocking(AsyncReads._summarize_index)

    def iterator(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        timeout_s: Timeout = None,
    ) -> ClusterIterator:
        """Return a cursor over start <= key < end that can seek and move in both directions.

        It does not see later writes.
        """
        inner = self._live().run(self._inner.iterator(start, end, prefix=prefix, timeout_s=timeout_s))
        inner.reads_expiries_ahead = False
        return ClusterIterator(self._live, inner)

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    def get(self, key: Buffer, *, timeout_s: Timeout = None, read: ReadFrom | None = None) -> bytes | None: ...
    @overload
    def get[D](
        self, key: Buffer, default: D, *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> bytes | D: ...
    def get(self, key: Buffer, default: Any = None, *, timeout_s: Timeout = None, read: ReadFrom | None = None) -> Any:
        """Return the value of `key`, or `default` if it is missing."""
        return self._here(self._inner.get(key, default, timeout_s=timeout_s, read=read))

    def get_many(
        self, keys: Iterable[Buffer], *, timeout_s: Timeout = None, read: ReadFrom | None = None
    ) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key. All come from one snapshot."""
        return self._here(self._inner.get_many(list(map(copied, keys)), timeout_s=timeout_s, read=read))

    scan = _scanning(AsyncReads.scan)
    count = blocking(AsyncReads.count)


class BlockingWrites(BlockingReads, StoredMapping):
    """The blocking form of `AsyncWrites`."""

    _inner: AsyncWrites

    compact = blocking(AsyncWrites.compact)

    def put_many(
        self,
        pairs: Pairs,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        atomic: bool = True,
        bulk: bool = False,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> None:
        """Store a dict or (key, value) pairs atomically, all with the same `ttl`.

        With `atomic=False` any number of pairs is written in slices, while they are being read. The client's timeout
        then applies to each slice, and `timeout_s` to the whole call. `bulk=True` requires `atomic=False`, and has no
        further effect here."""
        check_bulk(bulk=bulk, atomic=atomic)
        ttl_ms = milliseconds(ttl, ttl_ms)
        if atomic:
            items = checked_pairs(pairs.items() if isinstance(pairs, Mapping) else pairs)
            self._live().run(self._inner.put_many(items, ttl_ms=ttl_ms, timeout_s=timeout_s))
            return

        async def begin() -> BulkLoad:
            return self._inner._bulk_load(ttl_ms, timeout_s)

        self._here(begin()).run_blocking(pairs, self._live().run)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the items of a mapping or an iterable of pairs, in batches. Only `put_many` is atomic as a whole."""
        pairs, is_small = update_pairs(other, more)
        # Even a small update may have more keys than etcd writes atomically.
        self.put_many(pairs, atomic=is_small and self._inner.backend.small_updates_are_atomic)

    def watch(self, *, prefix: Buffer = b"", after: int | None = None) -> ClusterWatcher:
        """Return an iterator of the changes to keys with this prefix, in commit order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes are gone."""
        return self._watch(prefix, self._keyspace(), after)

    def _watch(self, prefix: Buffer, family: FamilyLike, after: int | None) -> ClusterWatcher:
        from nokv.client.watch import ClusterWatcher, new_feed, open_feed

        async def begin() -> ClusterWatcher:
            feed = new_feed(self._inner.backend, prefix, family, after)
            await open_feed(feed)
            return ClusterWatcher(self._live, feed)

        return self._live().run(begin())

    def _keyspace(self) -> Keyspace:
        """Return the keyspace of this handle's family."""
        return cast(Keyspace, family_of(self._inner.backend, cast(FamilyLike, self._inner)))

    def _for_class(self, known: Kind | None, version: int = 0) -> ClusterFamily:
        owner: ClusterClient = getattr(self, "_db", cast(Any, self))
        return ClusterFamily._of_client(owner, self._inner._for_class(known, version))

    def _modify[T](
        self, key: bytes | None, change: Change[T], *, ttl: Ttl = None, ttl_ms: int | None = None, **options: Any
    ) -> T:
        """Apply a `Change` atomically."""
        return cast(T, self._atomically(modifying(key, change, {"ttl": ttl, "ttl_ms": ttl_ms}), **options))

    def _atomically[T](
        self, function: Callable[[Any, Any], T], sync: bool | None = None, timeout_s: Timeout = None
    ) -> T:
        """Run `function(transaction, family)` in a transaction that is repeated after a conflict."""
        isolation = self._inner.backend.one_key_isolation
        check_write(self._inner.backend)
        with Outside():  # This is one write, which a signal handler may interrupt with its own.
            return self._run(
                lambda txn: function(txn, self._inner), ATTEMPTS_MAX, timeout_s, isolation, tells_time=False
            )

    def _begun(self, inner: AsyncClusterTransaction) -> ClusterTransaction:
        """Wait for the snapshot or the commit id of an asyncio transaction, and return its blocking form."""
        self._here(inner.begin())
        return ClusterTransaction(self._live, inner)

    def _run[T](
        self,
        function: Callable[[Any], T],
        attempts_max: int,
        timeout_s: Timeout,
        isolation: Isolation,
        *,
        tells_time: bool = True,
    ) -> T:
        """Run `function` in a transaction on the calling thread, and repeat it after a conflict."""
        thread = self._live()  # This raises Closed, and attaches the child of a fork to its own event loop.
        backend = self._inner.backend
        attempts = Attempts(backend, backend.thread_turns, attempts_max, timeout_s, isolation, tells_time=tells_time)
        return attempts.run(function, self._begun, thread.run)

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> None: ...
    @overload
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> int: ...
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int | None = None,
        sync: object = None,
        timeout_s: Timeout = None,
    ) -> int | None:
        """Store `value` under `key`.

        `ttl` (a `timedelta`) or `ttl_ms` makes the key expire. With `expect`, raise Conflict unless the key has that
        version (0 for a missing key), and return the new version."""
        call = self._inner.put(key, value, ttl=ttl, ttl_ms=ttl_ms, expect=expect, sync=sync, timeout_s=timeout_s)  # type: ignore[arg-type, misc]
        return self._here(call)

    delete = blocking(AsyncWrites.delete, here=True)
    delete_range = blocking(AsyncWrites.delete_range)
    get_versioned = blocking(AsyncWrites.get_versioned)
    ttl = blocking(AsyncWrites.ttl)

    @overload
    def pop(self, key: Buffer, *, sync: object = None, timeout_s: Timeout = None) -> bytes: ...
    @overload
    def pop[D](self, key: Buffer, default: D, *, sync: object = None, timeout_s: Timeout = None) -> bytes | D: ...
    def pop(self, key: Buffer, default: Any = MISSING, *, sync: object = None, timeout_s: Timeout = None) -> Any:
        """Atomically delete `key` and return its value. If it is missing, return `default` or raise NotFound."""
        return self._live().run(self._inner.pop(key, default, sync=sync, timeout_s=timeout_s))

    popitem = blocking(AsyncWrites.popitem)
    setdefault = blocking(AsyncWrites.setdefault)
    increment = blocking(AsyncWrites.increment)
    touch = blocking(AsyncWrites.touch)

    def delete_many(self, keys: Iterable[Buffer], *, sync: object = None, timeout_s: Timeout = None) -> None:
        """Delete these keys atomically. They need not exist."""
        self._live().run(self._inner.delete_many(list(map(copied, keys)), sync=sync, timeout_s=timeout_s))

    clear = blocking(AsyncWrites.clear)


class ClusterClient(BlockingWrites, AbsentMethods):
    """A blocking client of a cluster, of etcd or of TiKV, with the methods of a directory.

    `nokv.connect` returns one. It can be pickled, and keeps working in the child of a fork, which makes its own
    connections.
    """

    _inner: AsyncClient
    _ticket: Ticket | None = None  # see engine/copies.py
    _copies = 0  # the number of unpickled copies that share this object

    def __init__(
        self,
        coordinators: str | Sequence[str],
        *,
        timeout_s: float | timedelta = 5.0,
        tls_dir: str | os.PathLike[str] | None = None,
        read: ReadFrom = "leader",
        versions: Versions = "unique",
    ) -> None:
        self._thread: LoopThread | None = None
        servers = parse_address(coordinators).url
        self._inner = connect_async(servers, timeout_s=timeout_s, tls_dir=tls_dir, read=read, versions=versions)
        self._attach()

    def _attach(self) -> LoopThread:
        """Give the backend the event loop and the direct connections of this process, and return the loop's thread."""
        thread = LoopThread.shared()
        backend = self._inner.backend
        direct = None
        if isinstance(backend, ClusterBackend):  # only a NoKV cluster can be called from the caller's thread
            direct = DirectCalls(backend, thread)
            backend.deadlines.allow_calls_off_loop(loop_thread=cast(int, thread.ident))
            backend.batcher.direct = direct.send
        self._direct = direct
        # A client that is garbage collected without a close gives its connections back.
        self._finalizer = weakref.finalize(self, _abandon, thread, self._inner, direct)
        self._finalizer.atexit = False
        self._thread = thread
        return thread

    def __reduce__(self) -> Any:
        """Pickle the address and the options. The copies that one process unpickles share their connections."""
        self._check_open()
        return _unpickled, (ticket_of(self), *arguments_of(self._inner))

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
    declare = blocking_declare
    _stored_families = blocking(AsyncClient._stored_families)
    _see_declarations = blocking(AsyncClient._see_declarations)
    _announce = blocking(AsyncClient._announce)

    def _outside(self) -> contextlib.AbstractContextManager[None]:
        return Outside()

    def _reserve(self, family: ClusterFamily, additions: Sequence[Addition]) -> tuple[bytes | None, list[bytes]]:
        check_write(self._inner.backend)
        return self._live().run(self._inner._reserve(family._inner, additions))

    def _check_can_declare(self) -> None:
        self._inner._check_can_declare()

    def _hidden_family(self) -> ClusterFamily:
        check_write(self._inner.backend)
        return ClusterFamily._of_client(self, self._live().run(self._inner._hidden_family()))

    def family(self, name: str, *, create: bool = False, timeout_s: Timeout = None) -> ClusterFamily:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        inner = self._live().run(self._inner.family(name, create=create, timeout_s=timeout_s))
        return ClusterFamily._of_client(self, inner)

    def snapshot(self, *, timeout_s: Timeout = None) -> ClusterSnapshot:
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
        self, *, sync: object = None, timeout_s: Timeout = None, isolation: Isolation = None
    ) -> ClusterTransaction:
        """Begin a serializable transaction over all keys and families.

            with db.transaction() as txn:
                txn.put(b"balance", str(int(txn.get(b"balance", b"0")) + 1).encode())

        The end of the block commits. That raises Conflict if something that the transaction read has changed. With
        `isolation="snapshot"`, only the keys that it writes are checked."""
        self._live()
        return self._begun(AsyncClusterTransaction(self._inner.backend, timeout_s, isolation))

    def write_batch(self, sync: object = None, *, timeout_s: Timeout = None) -> ClusterBatch:
        """Collect writes in a `with` block, and apply them atomically at its end. A batch never conflicts."""
        self._live()
        return ClusterBatch(self._live, self._inner.write_batch(timeout_s=timeout_s))

    def run[T](
        self,
        function: Callable[[ClusterTransaction], T],
        *,
        attempts_max: int = ATTEMPTS_MAX,
        sync: object = None,
        timeout_s: Timeout = None,
        isolation: Isolation = None,
    ) -> T:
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
            return  # Other unpickled copies still use the connections.
        if self._ticket is not None:
            withdraw(self._ticket)

        # Only the caller that takes the thread away goes on to close the connections.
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
        """Return the thread of the event loop, or raise Closed. The child of a fork gets its own at the first call."""
        thread = self._thread
        if thread is not None and thread.pid == os.getpid():
            return thread

        # The client is closed, or this is the first call after a fork.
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


class ClusterFamily(BlockingWrites):
    """A named keyspace of a cluster, with the same read and write methods as the client."""

    _inner: AsyncClusterFamily
    _db: ClusterClient

    name: str = _attribute("name", "The name of the family.")
    id: int = _attribute("id", "The number that stands for the family. A cluster never uses it again.")
    _space = _attribute("_space", None)
    _family = _attribute("_family", None)
    _known = _attribute("_known", None)
    _version = _attribute("_version", None)

    def _check_version(self) -> None:
        self._inner._check_version()

    @classmethod
    def _of_client(cls, client: ClusterClient, inner: AsyncClusterFamily) -> Self:
        """Return the blocking form of `inner`, which is a family of `client`."""
        family = cls(client._live, inner)
        family._db = client
        return family

    def __reduce__(self) -> Any:
        """Pickle the family by its name, together with its client."""
        return methodcaller("family", self.name), (self._db,)

    def __repr__(self) -> str:
        return repr(self._inner)


class ClusterSnapshot(BlockingReads):
    """Reads at one timestamp. The cluster keeps its versions until it is closed or garbage collected."""

    _inner: AsyncClusterSnapshot

    timestamp: int = _attribute("timestamp", "The timestamp that it reads at.")
    closed: bool = _attribute("closed", "True after `close`.")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {self.timestamp}{' closed' if self.closed else ''}>"

    def family(self, name: str | int) -> BlockingReads:
        """Return a view of one family at this snapshot. Raise NotFound if there is no such family."""
        view = BlockingReads(self._live, self._inner.family(name))
        view.get_many([])  # looks the family up
        return view

    def _part_for(self, family: ClusterFamily) -> BlockingReads:
        view = BlockingReads(self._live, self._inner._part_for(family._inner))
        view.get_many([])  # looks the family up, or checks its version
        return view

    def close(self) -> None:
        """Close the snapshot. Its reads raise Closed from now on."""
        self._inner.forget()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


def _collecting[**P](method: Callable[Concatenate[Any, P], object]) -> Callable[Concatenate[Any, P], None]:
    """Return the blocking form of a write that is only collected."""
    # The family must be looked up first. This is the index of that argument in `args`, which lacks `self`.
    position = method.__code__.co_varnames.index("family") - 1

    @functools.wraps(method, assigned=("__name__", "__doc__"))
    def call(self: ClusterTransaction, /, *args: Any, **options: Any) -> None:
        self._find(args[position] if len(args) > position else options.get("family"))
        method(self._inner, *args, **options)

    return call


class ClusterTransaction(Wrapper, TransactionMethods):
    """A transaction that a `with` block commits, or rolls back if the block raises. One thread uses it at a time."""

    _inner: AsyncClusterTransaction
    _can_summarize = False

    closed: bool = _attribute("closed", "True after a commit, a rollback or a failed commit.")

    def _find(self, family: FamilyLike) -> None:
        """Look up a name or id now, so that the call raises NotFound as in a directory."""
        thread = self._live()
        if isinstance(family, (str, int)) and not self._inner.knows(family):
            thread.run(self._inner.keyspace(family))

    def _scan(self, start: Callable[[], AsyncClusterScan], options: dict[str, Any]) -> WrappedScan[Any]:
        self._find(options.get("family"))
        return _rows(self._live, start())

    def _replace(self, key: bytes, value: bytes, family: FamilyLike) -> None:
        """Store a new value for `key`, and keep its expiry time."""
        expiry = self._here(self._inner._expiry_of(key, family))
        self._inner._replace(key, value, family, expiry)

    typed = blocking_typed

    def family(self, name: FamilyLike) -> TransactionFamily:
        """Return a handle that reads and writes the family `name` in this transaction."""
        return TransactionFamily(self, name)

    def _for_class(self, known: Kind) -> TransactionFamily:
        return TransactionFamily(self, None, known)

    def _written_by(self, known: Kind, family: FamilyLike) -> None:
        self._find(family)
        self._inner._written_by(known, family)

    def _assume_missing(self, key: bytes) -> None:
        self._inner._assume_missing(key)

    def _expect_rewrite(self, space: Keyspace, key: bytes) -> None:
        self._inner._expect_rewrite(space, key)

    def _write_as_is(self) -> None:
        self._inner._write_as_is()

    _stored_expiries = blocking(AsyncClusterTransaction.stored_expiries)

    def _scan_index(self, query: IndexQuery, *, family: FamilyLike) -> WrappedScan[Any]:
        return _rows(self._live, self._inner._scan_index(query, family=family))

    def outside(self) -> contextlib.AbstractContextManager[None]:
        """Return a `with` block for deliberate writes outside this transaction, which stay after a rollback."""
        return self._inner.outside()

    def rollback(self) -> None:
        """Discard the writes and end the transaction. This does nothing if it has ended already."""
        self._inner.forget()

    def __reduce__(self) -> NoReturn:
        refuse_copy(self)

    def __enter__(self) -> Self:
        self._inner._enter_block()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None and not self.closed:
            self.commit()
        else:
            self.rollback()

    # The rest of this class is generated by scripts/dev/gen_api.py. Do not edit it.
    @overload
    def get(self, key: Buffer, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    def get[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    def get(self, key: Buffer, default: Any = None, *, family: FamilyLike = None) -> Any:
        """Return the value of `key` as this transaction sees it, or `default`."""
        return self._here(self._inner.get(key, default, family=family))

    def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]:
        """Return the values of `keys` in their order, with None for a missing key."""
        return self._here(self._inner.get_many(list(map(copied, keys)), family=family))

    scan = _scanning(AsyncClusterTransaction.scan)
    ttl = blocking(AsyncClusterTransaction.ttl)
    put = _collecting(AsyncClusterTransaction.put)
    put_many = _collecting(AsyncClusterTransaction.put_many)
    delete = _collecting(AsyncClusterTransaction.delete)
    delete_range = _collecting(AsyncClusterTransaction.delete_range)
    clear = _collecting(AsyncClusterTransaction.clear)
    delete_many = _collecting(AsyncClusterTransaction.delete_many)
    commit = blocking(AsyncClusterTransaction.commit, here=True)


class ClusterBatch(ClusterTransaction):
    """The result of `write_batch`: a transaction with the `clear` and `len` of a `WriteBatch`."""

    _inner: AsyncClusterBatch

    def __len__(self) -> int:
        return len(self._inner)

    def clear(self) -> None:  # type: ignore[override]
        """Discard the writes that have been collected."""
        self._inner.clear()


def _abandon(thread: LoopThread, client: AsyncClient, direct: DirectCalls | None) -> None:
    """Close the connections of a client that was garbage collected, without waiting for the event loop."""
    notice_fork()
    if direct is not None:
        direct.close()
    thread.start(client.close())


def _attaching() -> threading.RLock:
    """Return the lock under which clients get or lose their event loop. Each process has its own."""
    return _locks.setdefault(os.getpid(), interrupt_safe(threading.RLock()))


def _unpickled(ticket: Ticket, url: str, options: dict[str, Any]) -> ClusterClient:
    """Return the client for a pickle. Copies with the same address and options share one object."""
    return shared_copy((url, *options.values()), ticket, None, lambda: ClusterClient(url, **options))
