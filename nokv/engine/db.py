"""`DB`, the public face of one directory with one LSM tree and one log.

The engine is a log-structured merge tree, like LevelDB and RocksDB. A write gets the next sequence number, is appended
to the log, and enters the memtable. A full memtable is flushed to a sorted table, and compactions merge the tables in
the background. A read searches the memtables and then the tables, newest first, and ignores sequences above its own.

The problem that is peculiar to Python is that a call of a Python function costs a good part of a whole put. The class
is therefore divided by how often its code runs:

- `put`, `get` and `scan` are compiled (_ext/db/db.pyx), and take one call into C. A write that the compiled code cannot
  finish goes to `Writer` (write/writer.py).
- All other methods are here. They check their arguments and call the *parts*: a `Background` (parts.py), which owns the
  log, the tables and the threads, or a `Reader` (reader.py) if the database is read-only.
- The operations that only servers need are functions in server_api.py.

The compiled base class is called the *store*. Its fields are declared in _ext/read/view.pxd and _ext/db/apply.pxd.
Among them, `_ready` allows compiled writes, and `_port` is the object that gets the writes which they cannot finish.

These invariants hold:

1. A write is in the log before a reader can see it, unless its caller has asked for no log. A log segment is freed only
   when its writes are in tables, so a crash loses at most what was not synced.
2. A reader takes no lock. It reads `_view`, which names the memtables and the tables, and is replaced as a whole.
3. If a sync fails, or memory runs out in the middle of a write, the log may disagree with the memory. The database then
   becomes read-only: reads continue, and writes raise ReadOnly until it is closed.
4. No part refers to the database. One that the program drops is therefore freed at once, and releases its directory.

Unlike a library in C++, this code can be interrupted anywhere: by Ctrl-C, a signal handler or a finalizer. So a method
with several steps on disk comes as a pair. The public one checks that it has not interrupted other work of the engine
(`check_not_inside`), and runs the private one where Ctrl-C cannot reach it (`undisturbed`). access.py explains both,
and has the locks and their order. The end of this file handles forks and the exit of the interpreter.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, cast

import nokv
from nokv._ext.base.batch import StaleBatch, WriteBatch
from nokv._ext.base.scopes import Outside, check_write
from nokv._ext.db.apply import WritableStore
from nokv._ext.db.db import Core, coarse_ns
from nokv._ext.db.transaction import run
from nokv._ext.read.iterator import family_bounds
from nokv._ext.read.view import Store
from nokv.api.arguments import as_bytes, check_isolation, check_same_database, check_sequence
from nokv.api.declare_method import blocking_declare
from nokv.api.hidden import RECORDS_FAMILY, check_not_hidden, ranges_of
from nokv.api.types import FamilyLike, Isolation
from nokv.engine.access import Access, is_held
from nokv.engine.claims import Claims
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.encodings import Notebook
from nokv.engine.handles import DirectoryMapping, Family, Snapshot, mark_dropped, refuse_copy
from nokv.engine.keyversions import VERSIONS_FAMILY
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.manifest.log import CURRENT
from nokv.engine.options import DURABILITIES, EngineOptions
from nokv.engine.sst.options import LsmOptions
from nokv.engine.transaction import Transaction
from nokv.engine.tree.versions import FAMILY_NAME_BYTES_MAX, FIRST_FREE_FAMILY, VersionSet
from nokv.engine.validation import Validator
from nokv.engine.wal import Wal
from nokv.env.executor import Undisturbed, call_on_new_thread
from nokv.env.exit import after_atexit
from nokv.env.files import absolute
from nokv.env.locks import interrupt_safe
from nokv.env.paths import expand_home
from nokv.env.ports import Buffer, Clock, DirectoryLock, Executor, Files
from nokv.env.signals import finish_first
from nokv.errors import NoKVError, NotFound, NotSupported, UsageError

if TYPE_CHECKING:
    from nokv._ext.typed.kinds import Kind
    from nokv.api.stats import Stats
    from nokv.engine.attempts import Attempts
    from nokv.engine.background.compactor import Merge
    from nokv.engine.copies import Ticket
    from nokv.engine.parts import Background
    from nokv.engine.reader import ReadOnlyPort
    from nokv.engine.sst.external import CheckedTable, ExportedFile
    from nokv.engine.tree.ingest import FamilyRanges
    from nokv.engine.tree.size_estimates import Piece
    from nokv.engine.tree.verify import VerifyReport
    from nokv.engine.wal.index import LogIndex
    from nokv.engine.watch import Source, Watcher


_OPEN, _CLOSED = 0, 1  # values of the compiled store's `_state`; see _ext/read/view.pxd
_PLAIN_FAMILY = 0  # the id of the family that every database has
_PATH_TYPES = (str, bytes, os.PathLike)
FOLLOW_NS = 10_000_000  # a read-only handle catches up this long after it last did, or one step of the clock later


def _deletion_of(family: int) -> WriteBatch:
    """Return a batch that deletes every key of a family."""
    batch = WriteBatch()
    batch.delete_range(prefix=b"", family=family)
    batch._as_is = True
    return batch


def _check_family_name(name: object) -> None:
    if not isinstance(name, str) or not name or len(name.encode()) > FAMILY_NAME_BYTES_MAX:
        raise UsageError(f"bad family name {name!r}", hint=f"a text of 1 to {FAMILY_NAME_BYTES_MAX} bytes")


_open_databases: weakref.WeakSet[DB] = weakref.WeakSet()


class Parts(Protocol):
    """The parts of an open directory behind its compiled methods: a `Background`, or a `Reader` if it is read-only.

    No part refers to the database, which is passed as an argument instead."""

    versions: VersionSet

    def family_id(self, name: str) -> int: ...
    def refresh(self, store: WritableStore, /) -> bool: ...
    def snapshot_store(self, store: Store, /) -> Store:
        """Return the store that a new snapshot reads."""
        ...

    def stats(self, db: DB, /) -> Stats: ...
    def forked(self) -> None:
        """Allow only reads from now on. This is called in the child of a fork."""
        ...

    @property
    def idle(self) -> bool:
        """True if no thread was ever started."""
        ...

    def stop_threads(self) -> None:
        """Stop the background threads. When this returns, only the calling thread can still write."""
        ...

    def close(self, store: WritableStore, /) -> None:
        """Release files and memory after the threads have stopped. This may be repeated after an interrupt."""
        ...

    def end_snapshots(self, store: Store, /) -> None:
        """Close the snapshots of a store that has been closed."""
        ...

    def abandon(self) -> None:
        """Release the files of a database that was garbage collected without a close. The threads have stopped."""
        ...


# The compiled core is a base class instead of a member, so that put and get do not pay for an indirection.
class DB(Core, DirectoryMapping):
    """An open directory, as returned by `nokv.open`. Any thread may use it, and a `with` block closes it.

    It is also a mapping of bytes to bytes, which holds the plain family."""

    _kind = "store"
    _wal: Wal
    _log_type: type[Wal] = Wal
    _background: Background | None = None  # the parts, unless the database is read-only
    _location: frozenset[str] = frozenset()  # no other handle writes here; see _ext/base/scopes.pyx
    _family_type = Family
    _transaction_type = Transaction
    _validator = Validator()
    _log_index: LogIndex | None = None  # the first watcher creates it
    _version_marker: tuple[int, int] | None = None  # see keyversions.py
    _dropping: int | None = None  # the id of the family that is being dropped
    _has_news = False  # a read-only database has seen changes that `refresh` has not reported yet
    _ticket: Ticket | None = None  # identifies this handle to its pickled copies (copies.py)

    def __init__(
        self,
        path: str,
        *,
        files: Files,
        clock: Clock,
        executor: Executor | None,
        durability: str,
        mode: str,
        options: EngineOptions,
        lsm_options: LsmOptions,
        lock: DirectoryLock,
        read_only: bool,
        lender: DB | None = None,
    ) -> None:
        """Recover the directory, or read it if `read_only`. opening.py has checked it and taken its `lock`.

        A read-only database with a `lender` uses the open tables and the copy of the log that the lender has."""
        self.path = path
        self._absolute_path = path if os.path.isabs(path) else absolute(files, path)
        self._home = frozenset([os.path.realpath(self._absolute_path)])  # see `check_same_database`
        self._files = files
        self._clock = clock
        self._lock = lock
        self._claimed_mode = mode
        has_threads = executor is None and not read_only
        self._access = Access(path, read_only=read_only, calls=Undisturbed() if has_threads else None)
        self._family_handles: weakref.WeakValueDictionary[object, Family] = weakref.WeakValueDictionary()
        self._claims = Claims()
        self._on_flush: list[Callable[[], None]] = []
        self.durability = durability
        self._room_bytes = options.write_buffer_bytes
        self._now_ms = clock.time_ms

        # The state of `close`. It first sets `_state`, which refuses new calls, and then runs `_finish_close`.
        self._close_mutex = interrupt_safe(threading.RLock())  # held during `_finish_close`
        self._closed_synced = False  # True once a close has made all writes durable
        self._close_finished = False  # True once a close has released the directory's lock

        if read_only:
            from nokv.engine.reader import Borrower, Reader, ReadOnlyPort

            if lender is None:
                self._parts: Parts = Reader(self, self._access, files=files, clock=clock, lsm_options=lsm_options)
            else:
                self._parts = Borrower(self, self._access, lender, cast(Reader, lender._parts))
            self._port = ReadOnlyPort(self._access)
        else:
            from nokv.engine.parts import Background

            background = Background(
                self,
                self._access,
                files=files,
                clock=clock,
                executor=executor,
                options=options,
                lsm_options=lsm_options,
                on_flush=self._on_flush,
                log_type=self._log_type,
                records_stretch=mode == STANDALONE and self._log_type is Wal,
            )
            self._background = background
            self._parts = background
            self._port = background.writer

        # The store can be used from here on, which the work that `begin` starts relies on.
        self._family_id = self._parts.family_id
        self._state = _OPEN
        self._ready = not read_only
        _open_databases.add(self)
        if not read_only:
            try:
                background.begin(self)
                self._see_declarations()
            except BaseException:
                self._stop_threads()  # the caller releases the directory's lock
                raise

    @property
    def _versions(self) -> VersionSet:
        return self._parts.versions

    def _writable(self) -> Background:
        """Return the parts that change the directory. Raise Closed, Forked or ReadOnly if it cannot be written."""
        self._access.check_writable(self)
        assert self._background is not None  # a reader's access refuses every write
        return self._background

    def flush(self) -> None:
        """Write all data in memory to tables, which are durable when this returns.

        After an interrupt (Ctrl-C) the flush continues in the background.
        """
        self._access.check_not_inside()
        self._access.undisturbed(self._flush_now, finish=False)

    def _flush_now(self) -> None:
        background = self._writable()
        with self._access.write:
            background.cleaner.prepare_flush(self)
        try:
            background.writer.flush(self)
        except OSError as error:
            raise self._access.failed(self, "flush", error) from error

    def compact(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Flush, and merge all tables into one compressed level without overwritten, deleted and expired values.

        With a bound, compact only the tables that overlap start <= key < end of the plain family, level by level."""
        if start is None and end is None:
            self._compact_with(self._versions.compact_all)
        else:
            self._compact_family(_PLAIN_FAMILY, start, end)

    def _compact_reporting(self, progress: Callable[[int, int], None]) -> None:
        """Like `compact()`, but call `progress(replaced_bytes, total_bytes)` after each step.

        Both numbers count only the tables that existed when the compaction began."""

        def table_sizes() -> dict[int, int]:
            return {meta.number: meta.size for level in self._versions.current.files() for meta in level}

        self.flush()
        initial_sizes = table_sizes()

        def report() -> None:
            replaced = initial_sizes.keys() - table_sizes().keys()
            progress(sum(initial_sizes[number] for number in replaced), sum(initial_sizes.values()))

        def merge(snapshots: Iterable[int], expired_ms: int, after_step: Callable[[], None]) -> bool:
            def after_step_and_report() -> None:
                after_step()
                report()

            return self._versions.compact_all(snapshots, expired_ms, after_step_and_report)

        report()
        self._compact_with(merge)
        self._writable().cleaner.forget_growth()
        report()

    def _compact_family(self, number: int, start: Buffer | None, end: Buffer | None) -> None:
        lower, upper = family_bounds(number, start, end)
        self._compact_with(partial(self._versions.compact_range, lower, upper))

    def _compact_with(self, merge: Merge) -> None:
        """Flush, and run a manual compaction. After an interrupt (Ctrl-C) it continues in the background."""
        self._access.check_not_inside(self._access.compaction)
        self._access.undisturbed(partial(self._compact_now, merge), finish=False)

    def _compact_now(self, merge: Merge) -> None:
        compactor = self._writable().compactor
        self.flush()
        compactor.merge(self, merge)

    def _reclaim(self) -> None:
        """Start to compact away deleted, overwritten and expired data now, without waiting for it to grow old.

        The amount that compaction/cleanup.py tolerates may stay."""
        background = self._writable()
        background.cleaner.hurried = True
        background.compactor.submit(self)
        background.versions.remove_obsolete()

    def _nears_stall(self) -> bool:
        """Return True if writes are about to wait for a flush or a compaction. An event loop should hold them back."""
        return self._background is not None and self._state == _OPEN and self._background.writer.nears_stall(self)

    def _call_after_flush(self, callback: Callable[[], None]) -> None:
        """Register `callback()` to run on the thread that finishes a flush, after its manifest edit is durable."""
        self._on_flush.append(callback)

    # -- writes -------------------------------------------------------------------------------------------------------
    @contextlib.contextmanager
    def write_batch(self, sync: bool | None = None) -> Iterator[WriteBatch]:
        """Collect writes in a `with` block, and apply them atomically at its end unless it raises."""
        self._check_open()
        batch = self._new_batch()
        yield batch
        self.write(batch, sync=sync)

    def _new_batch(self) -> WriteBatch:
        return WriteBatch(find=self._find_family, now_ms=self._now_ms)

    def write_if(self, batch: WriteBatch, check: Callable[[], None], *, sync: bool | None = None) -> None:
        """Call `check()` and then write the batch, with no other write in between.

        If `check` raises, nothing is written and the exception propagates. `check` may read, but must not write. This
        also raises ReadOnly, Closed, and NotFound for a family that does not exist.
        """
        self._check_open()
        check_write(self)
        batch._check_owner(self)
        while True:
            with contextlib.suppress(StaleBatch):
                self._see_families()
                if not self._must_keep(batch):
                    return self._write_if(batch, check, sync)
                from nokv.engine.declarations import write_if

                return write_if(self, batch, check, sync)

    def _write_if(self, batch: WriteBatch, check: Callable[[], None], sync: bool | None) -> None:
        """Make one attempt of `write_if`. Raise StaleBatch if the batch has not been held to the declarations."""
        writer = self._writable().writer
        writer.admit(self, batch)
        if writer.is_nested():  # a nested write cannot keep other writers out, so `check` may be called again
            writer.commit(self, batch, check)
        else:
            with self._access.alone(self):
                check()
                writer.append(self, batch)
        writer.logged(self, sync)

    def _commit(self, batch: WriteBatch, check: Callable[[], None], *, sync: bool | None = None) -> None:
        """Like `write_if`, but `check` may be called more than once. Transactions commit with this."""
        writer = self._writable().writer
        writer.admit(self, batch)
        writer.commit(self, batch, check)
        writer.logged(self, sync)

    @property
    def _stored_sequence(self) -> int:
        """An upper bound of the sequence numbers in tables."""
        return self._versions.last_sequence

    def watch(self, *, prefix: Buffer = b"", family: FamilyLike = None, after: int | None = None) -> Watcher:
        """Return a blocking iterator of the changes to keys with this prefix, in order.

        It begins now, or `after` the `sequence` of an earlier watcher. It raises FellBehind if changes have left the
        log, which keeps four times `wal_segment_bytes` for open watchers, and NotFound after the family has been
        dropped. Expiry is not a change."""
        from nokv.engine.wal.index import LogIndex
        from nokv.engine.watch import Watcher

        self._check_open()
        after = check_sequence(after)
        number = self._family_number(family)
        prefix = as_bytes(prefix, "prefix")
        handle = self._find_family(number if family is None else family)
        if handle is None:
            raise NotFound(f"family {number} does not exist")
        check_family = partial(self._family_number, handle)  # raises NotFound after a drop
        log = f"{self.path}/{WAL_DIRECTORY}"
        self._log_index = self._log_index or LogIndex(self._files, log)
        watcher = Watcher(self._watch_source(), self._files, log, number, prefix, check_family, after, self._log_index)

        # A watcher learns of a drop from the logged deletion of the family's keys. Another thread may have logged that
        # before the watcher's position. If its drop is still running, tell the watcher. If it has ended, raise.
        watcher._cursor.emptied = self._dropping == number
        was_dropped = self._family_number(family) != number or check_family() != number
        if was_dropped:
            raise NotFound(f"the family {handle.name!r} was dropped")
        return watcher

    def _watch_source(self) -> Source:
        from nokv.engine.watch import OwnLog

        background = self._writable()
        return OwnLog(self, background.wal, background.writer, self._writable)

    # -- transactions -------------------------------------------------------------------------------------------------
    def transaction(self, *, sync: bool | None = None, isolation: Isolation = None) -> Transaction:
        """Begin an optimistic, serializable transaction over all families.

            with db.transaction() as txn:
                txn.put(b"balance", str(int(txn.get(b"balance", b"0")) + 1).encode())

        The end of the block commits. That raises Conflict, and writes nothing, if something that the transaction read
        has been written since. A block that raises writes nothing. Writes in the block that bypass `txn` raise
        UsageError. `isolation` is accepted as on a cluster, but a directory is always serializable."""
        if isolation is not None:
            check_isolation(isolation)
        return self._transaction_type(self, sync)

    def run[T](
        self,
        function: Callable[[Transaction], T],
        *,
        attempts_max: int = 1000,
        sync: bool | None = None,
        isolation: Isolation = None,
    ) -> T:
        """Call `function(transaction)`, commit, and return its result.

        After a Conflict the function runs again, so it must be safe to repeat. After a few it has priority, and writes
        of the keys that it reads wait for it. Any other exception is raised at once, and nothing is written."""
        if isolation is not None:
            check_isolation(isolation)
        return run(self, function, (), attempts_max, sync, is_program=True)

    def _attempts(self, attempts_max: int | None, began_ns: int, lost: int = 0) -> Attempts:
        """Return the object that goes on with a call of `run` after its first conflict."""
        from nokv.engine.attempts import Attempts

        return Attempts(self, attempts_max, began_ns, lost)

    def sync(self) -> None:
        """Write to disk everything that has been written so far.

        After a clean close this does nothing, because `shelve` may sync that late."""
        if self._closed_synced:
            return
        background = self._writable()
        background.wal.sync()
        if background.writer.has_unlogged_writes:
            self.flush()

    # -- families -----------------------------------------------------------------------------------------------------
    def family(self, name: str, *, create: bool = False) -> Family:
        """Return the family with this name. Raise NotFound if it does not exist, unless `create` is true."""
        self._check_open()
        self._follow()
        _check_family_name(name)
        if create and name not in self._versions.families:
            self._make_families((name,))
        # A drop invalidates only the handle that is in `_family_handles`, so all callers must get that same handle.
        # Another thread may drop the family while a new handle is being registered. The id is therefore looked up again
        # afterwards. If it has changed, the next pass raises NotFound, or finds a new family with this name.
        while True:
            number = self._family_id(name)
            handle = self._family_handles.get(name)
            if handle is None:
                fresh = self._family_type(self, name, number)
                with self._access.handles:
                    handle = self._family_handles.setdefault(name, fresh)
                number = self._family_id(name)
            if not handle._dropped and handle.id == number:
                return handle
            mark_dropped(self._family_handles, self._versions.families)

    @cached_property
    def _notebook(self) -> Notebook:
        return Notebook(self)

    def _twin_of(self, family: Family, known: Kind | None, version: int) -> Family:
        """Return the handle of `Family._for_class`. It is registered like the family's own, so that it ends with
        that."""
        if family._dropped:
            return family  # It refuses every call.
        key = family.name, known, version
        twin = self._family_handles.get(key)
        if twin is None or twin._dropped:
            twin = self._family_type(self, family.name, family.id)
            twin._known, twin._version = known, version
            with self._access.handles:
                registered = self._family_handles.get(key)
                if registered is not None and not registered._dropped:
                    return registered
                self._family_handles[key] = twin
            if family._dropped:  # meanwhile
                twin._refusal, twin._dropped = family._refusal, True
        return twin

    def _find_family(self, family: object) -> Family | None:
        """Return the handle for a name, an id or a handle. Raise NotFound, or return None for an unknown id."""
        if not isinstance(family, (str, int)):
            return self._own_family(family)
        if isinstance(family, str):
            self._family_id(family)  # so that even a malformed name raises NotFound
            return self.family(family)
        name = next((name for name, number in self._stored_families().items() if number == family), None)
        return None if name is None else self.family(name)

    def _own_family(self, handle: object) -> Family:
        """Return this database's handle of a family. Raise UsageError if that belongs to another database.

        One from another handle of this directory is found by its name, because its id may be out of date."""
        family = getattr(handle, "_family", handle)  # an asyncio family wraps a blocking one
        if isinstance(family, Family) and family._db is self:
            return family
        check_same_database(handle, self)
        if not isinstance(family, Family):
            raise UsageError(f"{handle!r} is not a family of this database", hint="pass db.family(name), or the name")
        if family._dropped:
            raise NotFound(f"the family {family.name!r} was dropped")
        return self.family(family.name)

    def _family_number(self, family: object) -> int:
        is_handle = family is not None and not isinstance(family, (str, int))
        return self._own_family(family).id if is_handle else super()._family_number(family)

    def _make_families(self, names: Iterable[str]) -> None:
        """Create all these families. Raise UsageError, and create none, if there is no room for all."""
        names = list(names)
        for name in names:
            _check_family_name(name)
        if any(name not in self._versions.families for name in names):
            self._access.check_not_inside()
            self._access.undisturbed(partial(self._name_families, names))

    def _name_families(self, names: list[str]) -> None:
        """Give ids to the new names among these, and record them in the manifest."""
        with self._access.write:
            background = self._writable()
            versions = background.versions
            numbers = versions.free_family_ids(names)
            if not numbers:  # another thread has just created them
                return
            self._family_count = max(self._family_count, *(number + 1 for number in numbers.values()))
            # A family may be dropped, and created again under another id. A watcher that resumes from before the drop
            # reads only the records of the new id, and would miss that the old keys are gone. So while the log still
            # reaches back to the last drop, each new family begins with a logged deletion of all its keys.
            log_has_drop = self.mode == STANDALONE and background.wal.segments()[0] <= versions.drop_log_number
            try:
                for number in numbers.values():
                    # The id may be that of a dropped family. A batch that names its family by id, and not by a
                    # handle, may have written to it after the drop.
                    has_stale_keys = any(Family(self, "", number).scan(limit=1))
                    if has_stale_keys:
                        self._empty_family(background, number)
                    elif log_has_drop:
                        background.writer.append(self, _deletion_of(number))
                versions.apply(VersionEdit(families=numbers))
                background.compactor.show(self)
            except OSError as error:
                raise self._access.failed(self, "naming a family", error) from error

    def drop_family(self, name: str) -> None:
        """Delete a family and everything in it. The cost does not depend on the number of its keys.

        Its name is free afterwards, and it no longer counts towards the limit of 240 families. Its handles raise
        NotFound. The disk space is freed as after `delete_range`.

        Raises NotFound if there is no such family, UsageError for the plain family, and NotSupported if the directory
        is part of a cluster. Also raises ReadOnly and Closed.
        """
        self._check_open()
        check_write(self)
        check_not_hidden(name)
        if self._family_id(name) < FIRST_FREE_FAMILY:
            raise UsageError(f"the family {name!r} belongs to every database", hint="clear() empties the plain one")
        if self.mode != STANDALONE:
            raise NotSupported(f"{self.path} is {self.mode}: its families belong to the cluster")
        self._access.check_not_inside()
        self._access.undisturbed(partial(self._drop_family, name))
        self._notebook.forget(name)

    def _drop_family(self, name: str) -> None:
        """Delete the keys first and the name second, so that a crash cannot leave keys under a free id."""
        with self._access.alone(self):
            background = self._writable()
            self._dropping = self._family_id(name)
            try:
                self._empty_family(background, self._dropping, declared_as=name)
                background.versions.drop_family(name)
            except OSError as error:
                raise self._access.failed(self, "dropping a family", error) from error
            mark_dropped(self._family_handles, background.versions.families)
            self._dropping = None
            self._see_declarations()
            background.writer.wake_watchers()
            background.compactor.show(self)

    def _empty_family(self, background: Background, number: int, declared_as: str | None = None) -> None:
        """Delete all keys of a family durably, even against a power loss. The caller holds the write lock."""
        batch = _deletion_of(number)
        hidden = background.versions.families.get(RECORDS_FAMILY)
        if declared_as is not None and hidden is not None:
            for first, end in ranges_of(declared_as):
                batch.delete_range(first, end, hidden)
        background.writer.append(self, batch)
        background.writer.flush(self)

    def families(self) -> dict[str, int]:
        """Return the id of each family by its name, including the plain one."""
        return {name: number for name, number in self._stored_families().items() if name != RECORDS_FAMILY}

    def _stored_families(self) -> dict[str, int]:
        """Like `families`, with the hidden one that has the declarations. A copy of the database needs all of these."""
        self._follow()
        return {name: number for name, number in self._versions.families.items() if name != VERSIONS_FAMILY}

    # -- declarations (nokv/api/schema/procedures.py calls the private methods) ---------------------------------------
    declare = blocking_declare

    def _outside(self) -> contextlib.AbstractContextManager[None]:
        return Outside()

    def _check_can_declare(self) -> None:
        self._check_open()
        if self.mode != STANDALONE:
            raise NotSupported(f"{self.path} is {self.mode}: its families belong to the cluster")

    def _hidden_family(self) -> Family:
        """Return the family of the declarations, in order to change one. A refusal of that must leave no family."""
        check_write(self)
        return self.family(RECORDS_FAMILY, create=True)

    def _catch_up_alone(self) -> bool:
        """Return True if a read need not wait for another process. Only one of a shared directory may have to."""
        return True

    def _see_families(self) -> None:
        """Learn what other processes have done to the families. Only a shared directory has to."""

    def _see_declarations(self) -> None:
        """Hold all later writes to the declarations that are stored now, and end the handles of earlier versions."""
        families = self._versions.families
        # The directory of a store, and the maintainer of a shared directory, get only writes that have been checked.
        if RECORDS_FAMILY in families and self._claimed_mode == STANDALONE and self._log_type is Wal:
            from nokv.engine.declarations import end_upgraded_handles, install_keepers

            if self._background is None:
                end_upgraded_handles(self)
            else:
                with self._access.write:  # so that no family is created or dropped meanwhile
                    install_keepers(self, self, self._versions.families)

    def _announce(self, family: Family, *, outlasts_readers: bool) -> None:
        """See to it that no write commits any more that was made under an earlier declaration."""
        self._see_declarations()

    def table_bytes(self) -> int:
        """Return the size on disk of the tables and value files."""
        self._follow()
        return self._versions.current.stored_bytes()

    def _outline(self, ranges: FamilyRanges, pieces: int = 1, *, quick: bool = False) -> list[Piece]:
        """Estimate the size and key distribution of the tables in each (family, start, end).

        Only tables that refer to value files may be read, and with `quick` only small ones.
        """
        self._check_open()
        from nokv.engine.tree.size_estimates import outline

        return outline(self._versions, ranges, pieces, quick=quick)

    # -- exporting and ingesting tables -------------------------------------------------------------------------------
    def export_sst(
        self,
        directory: str | os.PathLike[str],
        ranges: Sequence[tuple[str, bytes | None, bytes | None]] | None = None,
        *,
        snapshot: Snapshot | None = None,
        tombstones: bool = False,
    ) -> list[ExportedFile]:
        """Write data as external tables into `directory`, which must not hold any tables yet.

        `ranges` lists (family, start, end) triples, and None selects everything. The data is read at `snapshot`, or
        else at the time of the call. With `tombstones`, the tables delete these keys instead, and are meant to be
        ingested before the data that replaces them. Only the owner may read them, unless every user can read the
        database.

        Raises UsageError for an invalid path or range, PreconditionFailed if the directory holds tables, and NotFound
        for an unknown family. Raises Unavailable, and leaves no table behind, if the directory's disk fails or is full.
        Also raises ReadOnly and Closed.
        """
        from nokv.engine.directory.checks import directory_name, typed_os_errors

        self._check_open()
        check_same_database(snapshot, self)
        directory = directory_name(directory)
        if ranges is None:
            families = self._stored_families()
            if snapshot is not None:  # leave out those that were created after it
                families = {name: number for name, number in families.items() if snapshot.family(name).id == number}
            ranges = [(name, None, None) for name in families]
        if any(not isinstance(item, (tuple, list)) or len(item) != 3 for item in ranges):
            raise UsageError("a range to export is (family, start, end)", hint='[("plain", b"a", None)]')
        with typed_os_errors(directory, "exported to"):
            return self._export(directory, ranges, snapshot, tombstones)

    def _export(
        self, directory: str, ranges: FamilyRanges, snapshot: Snapshot | None, tombstones: bool
    ) -> list[ExportedFile]:
        from nokv.engine.tree.ingest import export_tables

        with contextlib.ExitStack() as stack:
            if snapshot is None:
                snapshot = stack.enter_context(self.snapshot())
            for name, *_ in ranges:
                if snapshot.family(name).id != self._family_id(name):
                    raise NotFound(f"the family {name!r} was made after the snapshot", hint="leave it out of `ranges`")
            self.flush()
            return export_tables(
                self._versions,
                directory,
                ranges,
                snapshot.sequence,
                files=self._files_for_copy(self._versions),
                version=self._view.version,
                tombstones=tombstones,
            )

    def _files_for_copy(self, versions: VersionSet) -> Files:
        """Return the port through which to copy the tables of `versions`. A copy of private data is private."""
        from nokv.engine.directory.privacy import files_for_copy

        return files_for_copy(versions.files, self._absolute_path)

    def _link_tables(self, directory: str) -> list[ExportedFile]:
        """Flush, and hard-link every live table into `directory`. The errors are those of `export_sst`."""
        from nokv.engine.directory.checks import directory_name, typed_os_errors
        from nokv.engine.tree.ingest import link_tables

        directory = directory_name(directory)
        self._access.check_not_inside(self._access.compaction)

        def link() -> list[ExportedFile]:
            self.flush()
            # Block compactions, which could remove a table between listing and linking it.
            with self._access.compaction, typed_os_errors(directory, "linked to"):
                return link_tables(self._versions, directory)

        return self._access.undisturbed(link)

    def ingest_sst(self, tables: Sequence[str | os.PathLike[str] | Sequence[str | CheckedTable]]) -> None:
        """Add external tables to the database, atomically and durably. After an error, nothing has changed.

        Each table overrides the earlier ones in the list and everything that was written before. A nested list is a
        group of tables that do not overlap. Writers wait meanwhile.

        Raises UsageError if a file is missing, unreadable or not an exported table, and Corruption if it is damaged.
        Raises PreconditionFailed if its families have other ids here, and Unavailable if its disk fails. Raises
        ReadOnly if the database's own disk fails or is full, and Closed.
        """
        from nokv.engine.sst.external import CheckedTable

        def as_group(item: Any) -> list[str | CheckedTable]:
            group = [item] if isinstance(item, _PATH_TYPES) else item
            return [table if isinstance(table, CheckedTable) else expand_home(os.fsdecode(table)) for table in group]

        try:
            if isinstance(tables, _PATH_TYPES):
                raise TypeError(f"one path, {tables!r}")
            groups = [as_group(item) for item in tables]
        except TypeError as error:
            raise UsageError(f"ingest_sst takes a list of paths, not {error}", hint='["tables/000001.sst"]') from error
        check_write(self)
        self._access.check_not_inside()
        self._access.undisturbed(partial(self._ingest, groups))

    def _ingest(self, groups: list[list[str | CheckedTable]]) -> None:
        """Do the work of `ingest_sst`. A shared directory overrides this."""
        self._ingest_clearing(groups, cleared=())

    def _ingest_clearing(self, groups: Sequence[Sequence[str | CheckedTable]], cleared: FamilyRanges) -> None:
        """Ingest the groups, each at a sequence of its own, and delete the older contents of `cleared`."""
        from nokv.engine.tree.ingest import check_groups, first_sequence, ingest_tables

        checked = check_groups(self._writable().versions, groups)  # before the flush, which changes the directory
        with self._access.alone(self):
            background = self._writable()
            if RECORDS_FAMILY in background.versions.families and self._claimed_mode == STANDALONE:
                from nokv.engine.declarations import check_undeclared

                tables = [each.table.properties for group in checked for each in group]
                spans = [(table["smallest"], table["largest"]) for table in tables]
                check_undeclared(self, background.versions.families, spans)
            stage = "flush"  # for the message of an error
            try:
                # Reads search the memtable first, so its older writes would hide the new tables.
                background.writer.flush(self)
                first = first_sequence(checked, self.sequence)
                sequences = list(range(first, first + len(groups)))
                stage = "ingest"
                ingest_tables(background.versions, checked, sequences, cleared)
                self._expiring = self._expiring or background.versions.expiring
                self._family_count = max(self._family_count, max(background.versions.families.values()) + 1)
                background.compactor.show(self)
                if sequences:  # last, so that no snapshot has these sequences without the tables
                    self.sequence = sequences[-1]
            except OSError as error:
                raise self._access.failed(self, stage, error) from error
            self._see_declarations()
        background.compactor.submit(self)

    def refresh(self) -> bool:
        """Make a read-only database catch up with the writer at once. Return False if nothing has changed since the
        last call, or since the open.

        Reads catch up by themselves within 20 ms. A database that is open for writing is always up to date."""
        self._catch_up_with_writer()
        changed, self._has_news = self._has_news, False
        return changed

    def _catch_up_with_writer(self) -> None:
        self._check_open()
        if self._parts.refresh(self):
            self._has_news = True
            self._see_declarations()
        mark_dropped(self._family_handles, self._versions.families)
        if self._follow_due_ns:
            if self._claimed_mode == STANDALONE:  # After a promotion, its keys no longer show the writes.
                check_open(self.path, STANDALONE, read_mode(self.path, self._files))
            self._start_following()

    def _start_following(self) -> None:
        """Make the first read after FOLLOW_NS catch up with the writer."""
        self._follow_due_ns = coarse_ns() + FOLLOW_NS

    def _follow(self) -> None:
        """Catch up if this handle follows the writer, and that is due."""
        if self._follow_due_ns:
            cast("ReadOnlyPort", self._port).follow(self)

    def _is_destroyed(self) -> bool:
        """Return True if the database has been removed. One whose files cannot be reached may still be written."""
        try:
            self._files.size(f"{self.path}/{CURRENT}")
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        return False

    def verify(self) -> VerifyReport:
        """Read and check every byte of every table and value file, and return a report.

        Damage is listed in the report instead of being raised. Raises Unavailable if the system cannot read a file.
        """
        from nokv.engine.directory.checks import typed_os_errors
        from nokv.engine.tree.verify import verify

        self._check_open()
        with typed_os_errors(self.path, "read"):
            return verify(self._versions)

    def check(self) -> VerifyReport:
        """Like `verify`, but raise the first damage as Corruption, with its path and offset."""
        report = self.verify()
        if report.damaged:
            raise report.damaged[0]
        return report

    def checkpoint(self, directory: str | os.PathLike[str]) -> None:
        """Create an independent database in `directory`, with everything that was written before this call.

        Tables are hard-linked, and are copied only if `directory` is on another file system. The checkpoint is durable
        when this returns. Reads and writes continue meanwhile. Only the owner may read it, unless every user can read
        this database.

        Raises PreconditionFailed if the directory exists and is not empty, and NotSupported if the database is part of
        a cluster. Raises Unavailable, and leaves nothing behind, if the directory's disk fails or is full. Also raises
        ReadOnly and Closed.
        """
        from nokv.engine.directory.checks import directory_name, typed_os_errors

        self._check_open()
        target = directory_name(directory)
        if self.mode != STANDALONE:
            raise NotSupported(
                f"{self.path} is {self.mode}: a store's data is not a database without its cluster",
                hint="replicas and region snapshots serve this purpose",
            )
        self._access.check_not_inside(self._access.compaction)
        with typed_os_errors(target, "made"):
            self._access.undisturbed(partial(self._write_checkpoint, target))

    def _write_checkpoint(self, target: str) -> None:
        self.flush()
        # No table may be dropped between listing and linking.
        with self._access.flush, self._access.compaction:
            self._write_checkpoint_of(self._versions, target)

    def _write_checkpoint_of(self, versions: VersionSet, target: str) -> None:
        from nokv.engine.directory.ancestry import copy_stretches
        from nokv.engine.directory.checkpoint import write_checkpoint

        tables = [meta for level in versions.current.files() for meta in level]
        families = dict(versions.families)
        value_files = list(versions.values.metas.values())
        files = self._files_for_copy(versions)
        sequence = versions.last_sequence
        write_checkpoint(files, self.path, target, tables, families, sequence, value_files, versions.database_id)
        copy_stretches(self._files, self.path, files, absolute(files, target), sequence)

    def __reduce__(self) -> Any:
        """Pickle a read-only handle. A copy begins at the state of its unpickling, and follows if this handle does."""
        from nokv.engine.copies import ticket_of

        if self._background is not None:
            refuse_copy(self)
        self._check_open()
        options = {"mode": self._claimed_mode, **self._versions.options._asdict()}
        return _unpickled if self._follow_due_ns else _unpickled_frozen, (ticket_of(self), self._absolute_path, options)

    def _withdraw_ticket(self) -> None:
        """Stop keeping the directory open for this process's unpickled copies of the handle (copies.py)."""
        if self._ticket is not None:
            from nokv.engine.copies import withdraw

            withdraw(self._ticket)

    def _place(self) -> tuple[DB, Family | None]:
        """Return the database and the family on which the methods of `DirectoryMapping` work. None is the plain one."""
        return self, None

    def snapshot(self) -> Snapshot:
        """Return a view of the present state. Close it, because it keeps overwritten values alive."""
        snapshot = Snapshot(self._fresh())
        snapshot._home, snapshot._notebook = self._home, self._notebook
        return snapshot

    def _fresh(self) -> Store:
        """Return the store that a new snapshot or transaction reads."""
        self._check_open()
        self._follow()
        return self._parts.snapshot_store(self)

    # -- properties and statistics ------------------------------------------------------------------------------------
    @property
    def closed(self) -> bool:
        """True after `close`."""
        return self._state != _OPEN

    @property
    def durability(self) -> str:
        """The durability of a write without `sync=True`: "process", "interval" or "sync"."""
        return DURABILITIES[self._durability]

    @durability.setter
    def durability(self, durability: str) -> None:
        if durability not in DURABILITIES:
            raise UsageError(f"unknown durability {durability!r}", hint=" | ".join(DURABILITIES))
        self._durability = DURABILITIES.index(durability)
        self._dirty = False  # the next write schedules its sync with the new setting

    @property
    def mode(self) -> str:
        """The mode of the directory, which is "standalone" unless it has been promoted."""
        return read_mode(self.path, self._files).mode

    def stats(self) -> Stats:
        """Return counters and gauges, grouped by subject. This does not read from disk."""
        self._check_open()
        return self._parts.stats(self)

    def __repr__(self) -> str:
        return f"<nokv.DB {self.path!r} {'closed' if self.closed else 'open'}>"

    # -- closing ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Release the directory, and all memory and files that no open iterator uses. Closing twice is harmless.

        The memtable is flushed. If it is small or the flush fails, its data stays in the synced log for the next open.
        Writes with `bulk=True` or `log=False` are not in the log, so this raises ReadOnly if it cannot flush them.

        An interrupt (Ctrl-C) ends the wait but not the close. The directory stays locked until no background thread can
        write to it, and another `close` resumes the wait."""
        self._withdraw_ticket()
        if self._access.in_child:
            self._state = _CLOSED  # do nothing else, because the directory belongs to the parent
            self._parts.end_snapshots(self)
            return
        # If this thread holds the mutex, the caller is a signal handler or a finalizer that has interrupted a close.
        if self._close_finished or is_held(self._close_mutex):
            return
        self._wal.check_outside_sync()  # check this before anything is released
        self._access.check_not_inside(self._access.compaction)
        with self._access.write:
            self._state = _CLOSED
            self._ready = False
        self._claims.end_waits()

        # No write can begin any more. Do the remaining work where Ctrl-C cannot interrupt it.
        if self._access.calls is None:  # there are no threads
            self._finish_close()
        elif self._close_is_quick():
            finish_first(self._finish_close)
        else:
            call_on_new_thread("nokv-close", self._finish_close)

    def _close_is_quick(self) -> bool:
        """Return True if a close has nothing to write or wait for, so that it needs no separate thread."""
        return self._parts.idle and not len(self._view.mem) and not self._view.immutables

    def _finish_close(self) -> None:
        """Do the work of `close`. Every step is safe to repeat, which happens after an interrupt."""
        with self._close_mutex:
            if self._close_finished:
                return
            try:
                self._stop_threads()
                with self._access.flush, self._access.compaction:
                    self._on_flush.clear()
                    self._parts.close(self)
                    self._closed_synced = not self._access.refusal
            except Exception:  # not after an interrupt, when a thread may still write to the directory
                self._unlock_directory()
                raise
            self._unlock_directory()

    def _stop_threads(self) -> None:
        """Stop the background threads. When this returns, only the calling thread can still write."""
        self._parts.stop_threads()
        if self._access.calls is not None:
            self._access.calls.close()

    def _unlock_directory(self) -> None:
        self._on_flush.clear()
        _open_databases.discard(self)
        self._lock.release()
        self._close_finished = True  # now another `close` need not wait any more

    def __del__(self) -> None:
        """Release the threads, memory and lock of a database that was not closed. This performs no further I/O."""
        if self._state != _OPEN or self._access.in_child:
            return  # a close in progress would still hold a reference
        if self._access.exiting_thread or sys.is_finalizing():
            return  # the finalizers of other objects may run later, and write
        self._state = _CLOSED
        self._ready = False
        with contextlib.suppress(NoKVError, OSError):  # there is no caller to report to
            self._stop_threads()
            self._parts.abandon()
        self._lock.release()

    def _exit(self) -> None:
        """Prepare for the end of the interpreter, where no other thread runs any more.

        The disk gets what a close would give it. But the database stays open for this thread, because the finalizers of
        the program's remaining objects run later, and may write."""
        access = self._access
        background = self._background
        if self.closed or access.in_child:
            self.close()
        elif background is not None:
            with access.write:
                access.exiting_thread = threading.get_ident()
                self._ready = False
            self._stop_threads()
            # From now on, `undisturbed` and `close` do their work on the calling thread.
            access.calls = None
            with access.flush, access.compaction:
                self._on_flush.clear()
                background.exit(self)

    def _forked(self) -> None:
        """Detach from the directory in the child of a fork. The data that the parent had open can still be read."""
        self._access.forked()
        self._parts.forked()
        self._ready = False
        # The child must not keep the directory locked after the parent's close. Not every kind of lock needs this.
        abandon = getattr(self._lock, "abandon", None)
        if abandon is not None:
            abandon()

    def __enter__(self) -> DB:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _unpickled(ticket: Ticket, path: str, options: dict[str, Any]) -> DB:
    copy = _unpickled_frozen(ticket, path, options)
    copy._start_following()
    return copy


def _unpickled_frozen(ticket: Ticket, path: str, options: dict[str, Any]) -> DB:
    """Return a new read-only handle. All copies in this process borrow from one handle, which opens the directory."""
    from nokv.engine.copies import directory_identity, kept
    from nokv.engine.reader import NoLock

    open_lender = partial(nokv.open, path, read_only=True, **options)  # Nothing reads it, so only copies refresh it.
    lender = kept((path, "read-only"), ticket, directory_identity(path), open_lender)
    return DB(
        path,
        files=lender._files,
        clock=lender._clock,
        executor=None,
        durability=lender.durability,
        mode=lender._claimed_mode,
        options=EngineOptions(),
        lsm_options=lender._versions.options,
        lock=NoLock(None),
        read_only=True,
        lender=lender,
    )


def _before_fork() -> None:
    """Finish sorting the memtables, because the child could not finish a sort that another thread has begun.

    A memtable sorts its keys when a scan first needs them, so a scan of one key does this."""
    for db in list(_open_databases):
        if not db._access.in_child:
            with contextlib.suppress(NoKVError):
                next(db.scan(limit=1), None)


def _after_fork_in_child() -> None:
    for db in list(_open_databases):
        db._forked()


def _at_exit() -> None:
    for db in list(_open_databases):
        with contextlib.suppress(NoKVError, OSError):  # the process is exiting, so there is no caller to report to
            db._exit()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
after_atexit(_at_exit)
