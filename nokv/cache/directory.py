"""The store of a cache in a directory. It opens the database again after a release, notices when files are removed or
damaged, and then follows the other processes to a new database or makes one (healing.py).

People delete cache directories while programs run, and disks damage files. Other processes may still have a damaged
database mapped, so it is not repaired in place. Its successor is a new *generation* in a folder of its own (layout.py),
and the highest generation counts. Each process notices by itself that its database is no longer the current one: from
an error of a call (`recover`), or from the periodic look at the files (`attend`).

All of this applies only to a cache with a size limit, whose entries may be lost anyway. A cache without one keeps its
database, and raises the error.
"""

import contextlib
import errno
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from time import monotonic
from typing import Any

import nokv
from nokv._ext.base.scopes import Outside
from nokv.cache.codec import Malformed
from nokv.cache.diskcache_files import require_no_entries
from nokv.cache.keyspace import database_of, is_family, run_in, within
from nokv.cache.layout import Label, generation_path, generations, survey
from nokv.cache.placement import FAMILY, find_keyspace
from nokv.cache.settings import Settings, cull_limit_of, encode_settings, limit_of
from nokv.cache.space import DiskSpace
from nokv.cache.store import ATTEMPTS_MAX, NAMESPACE_DEFAULT, NOTE_S, UNOPENED, Batch, Store, log
from nokv.cache.sweeper import QUANTA_PER_LIMIT, Sweeper, engine_options
from nokv.engine import cache_api
from nokv.engine.copies import forget
from nokv.engine.directory.cache_only import record_cache_only
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import (
    SHARED_DIRECTORY,
    SHARED_FILES,
    WAL_DIRECTORY,
    find_other_store,
    holds_database,
    refuse_inside_cluster,
)
from nokv.engine.directory.lock_owner import has_shared_lock
from nokv.engine.manifest.log import CURRENT
from nokv.engine.opening import FOR_CACHE
from nokv.env.files import OsFiles
from nokv.env.ownership import in_the_way
from nokv.errors import (
    Busy,
    Closed,
    Corruption,
    Indeterminate,
    InvariantError,
    Locked,
    NoKVError,
    NotFound,
    PreconditionFailed,
    ReadOnly,
    Unavailable,
)

FOLDER_MODE = 0o700  # of a folder that the cache creates, because it may hold sessions
PAGE_FILE = f"{SHARED_DIRECTORY}/{SHARED_FILES[0]}"
CULL_BYTES_MIN = 1024  # `cull` treats a smaller size limit as this one
LIST_S = 1.0  # the directory is listed at most this often, to find a later generation
REOPEN_S = 1.0  # after a failed open, calls fail at once for this long
NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
# These errors come from the circumstances of a process. The files may be intact, so they must not be replaced.
NOT_DAMAGE = (*NO_SPACE, errno.EACCES, errno.EPERM, errno.EROFS, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN)


class DirectoryStore(Store):
    """A `Store` in a shared directory, or in a read-only one. `db` is UNOPENED after a release or a failed open."""

    key_bytes_max = 1 << 16

    def __init__(self, location: str, namespace: str, changes: Settings, options: dict[str, Any]) -> None:
        super().__init__(location, namespace, changes, options)
        self._generation = 0
        self._listed_at = monotonic()  # when the directory was last listed
        self._listed_mtime_ns = 0  # the directory's modification time at that listing
        self._label: Label | None = None  # a copy of the label (layout.py), for healing if its file is lost too
        self._options_size_limit: int | None = None  # the size limit from which the engine's options were derived
        self._timeout_s: float | None = None  # see `set_timeout`
        self._transactions: set[object] = set()  # one token for each block of `reserved` that is running
        self._refusal: NoKVError | None = None  # the error of a failed open
        self._refused_at = 0.0
        self._space = DiskSpace(self.prefix)
        self._is_importing = False  # see `importing`

    @property
    def hides_failures(self) -> bool:  # type: ignore[override]
        return self.size_limit is not None

    # -- opening ------------------------------------------------------------------------------------------------------
    def open(self) -> None:
        """Open the database. A cache with a size limit also starts on a full disk, and then only has misses."""
        try:
            self._open()
        except NoKVError as error:
            damaged = self.read_only and isinstance(error, Corruption)
            if self.size_limit is None or not (damaged or _caused_by(error, NO_SPACE)):
                raise
            self.report("its open", error)

    @contextlib.contextmanager
    def importing(self) -> Iterator[None]:
        """Let the block use a folder that has entries of diskcache. Unless it stores the setting "imported", the folder
        is refused again afterwards."""
        self._is_importing, self._refusal = True, None
        try:
            self.attend()
            yield
        finally:
            self._is_importing = False
            if not self.settings.get("imported"):
                self.release()

    def _open(self) -> None:
        """Open the newest generation. If it is damaged, make the next one and open that."""
        if self._refusal is not None and monotonic() < self._refused_at + REOPEN_S:
            raise self._refusal.with_traceback(None)
        try:
            for attempt in range(ATTEMPTS_MAX):
                self._generation = self._newest_generation()
                try:
                    if self._open_generation():
                        self._refusal = None
                        return
                except NoKVError as error:
                    if attempt == ATTEMPTS_MAX - 1:
                        raise
                    if attempt == 0 and _caused_by(error, (errno.ENOENT,)):
                        continue  # the directory was removed during the open, and a new one may be intact
                    # If another process has made a later generation meanwhile, the next attempt opens that.
                    if self._newest_generation() != self._generation:
                        continue
                    healed = self._heal(error)
                    if not healed:
                        raise
            raise Busy(f"the cache {self.location} is replaced faster than it can be opened", hint="try again")
        except NoKVError as error:
            self._refused_at = monotonic()
            self._refusal = error
            raise

    def _newest_generation(self) -> int:
        return generations(self.location)[-1]

    def _open_generation(self) -> bool:
        """Open the database. Return False if it has been replaced meanwhile."""
        path = generation_path(self.location, self._generation)
        if not self._loaded:  # The engine's options depend on the size limit, so take it from the label for now.
            self.settings |= Label(self.location).limits.get(self.namespace, {}) | self.pending
            self.size_limit = limit_of(self.settings)
        options: dict[str, Any] = engine_options(self.size_limit) | self.options | {FOR_CACHE: True}
        if self._generation:  # only healing.py creates a later generation
            options["create"] = False
        elif not os.path.lexists(f"{path}/{CURRENT}"):  # There is no database yet.
            self._check_hides_nothing()
            if not self.read_only and options.get("create", True):
                self._prepare_folder(path, has_families=bool(options.get("families")))
                options["families"] = options.get("families") or (FAMILY,)
        db: Any = nokv.open(path, shared=not self.read_only, read_only=self.read_only, **options)
        try:
            self._options_size_limit = self.size_limit
            if self._timeout_s is not None and not self.read_only:
                cache_api.set_reserved_timeout(db, self._timeout_s)
            if not self._is_current(db):
                _close(db)
                return False
            keyspace = self.locate(db)
            self.load_settings(keyspace)
            self._update_label(db)
            self._check_hides_nothing()
        except BaseException:
            _close(db)
            raise
        self.db = keyspace
        return True

    @staticmethod
    def _prepare_folder(path: str, *, has_families: bool) -> None:
        """Create the folder of a new database, and record that it is the cache's."""
        if not os.path.lexists(path):
            with typed_os_errors(path):
                refuse_inside_cluster(OsFiles(), path)
                OsFiles().makedirs(path, FOLDER_MODE)
        # Files of the engine without CURRENT are what is left of a database, and another writer's may be among them.
        if not has_families and _has_no_database(path):
            record_cache_only(path, partial(_has_no_database, path))

    def _check_hides_nothing(self) -> None:
        """Raise NotImported if this cache takes the place of one that diskcache has written."""
        if self.namespace == NAMESPACE_DEFAULT and not (self._is_importing or self.settings.get("imported")):
            require_no_entries(self.location)

    # -- caches of earlier releases (conversion.py) -------------------------------------------------------------------
    def locate(self, db: Any) -> Any:
        """Also move a cache out of the plain family. While other processes use it there, this one does so too."""
        keyspace = super().locate(db)
        if keyspace is not db or self.read_only:
            return keyspace
        from nokv.cache.conversion import move_marked

        is_in_use = partial(cache_api.others_use_plain_cache, db)
        with typed_os_errors(self.location), Outside():
            # If another process keeps the log reserved, or the disk is full, a later open moves it.
            with contextlib.suppress(Busy, ReadOnly):
                if not is_in_use():
                    with cache_api.reserved(db):
                        move_marked(db, self.prefix, self.key_bytes_max, is_in_use)
            if find_keyspace(db, self.prefix) is db:
                cache_api.mark_plain_cache(db)
            else:
                self._record_if_cache_only(db)
        return super().locate(db)  # after the mark, because a move may have ended just before it

    def _copy_unmarked(self, db: Any) -> None:
        from nokv.cache.conversion import copy_unmarked, is_unmarked_cache

        # Such a process would go on in the old place, and neither would see the other's writes.
        if is_unmarked_cache(db, self.prefix) and cache_api.has_earlier_members(db):
            raise PreconditionFailed(
                f"the cache {self.location} has the layout of release 0.4.0, and a process of 0.10.0 has it open",
                hint="stop those processes once; the next open converts the cache, and they can then use it too",
            )
        with cache_api.reserved(db):
            copy_unmarked(db, self.prefix, encode_settings(self.settings), is_only_writer=True)

    def _convert_unmarked(self, db: Any) -> None:
        is_new = not self.read_only and find_keyspace(db, self.prefix) is None
        super()._convert_unmarked(db)
        if is_new:
            self._record_if_cache_only(db)

    def _record_if_cache_only(self, db: Any) -> None:
        """Make the record that earlier releases did not keep, if the database shows that it is true."""

        def is_true() -> bool:
            return cache_api.is_alone(db) and not survey(db)[1]

        if is_true():
            record_cache_only(db.path, is_true)

    def _may_move(self) -> bool:
        return True

    # -- settings -----------------------------------------------------------------------------------------------------
    def load_settings(self, db: Any, changes: Settings | None = None) -> None:
        before = self.settings
        super().load_settings(db, changes)
        self.large_bytes = sys.maxsize if self.size_limit is None else self.size_limit // QUANTA_PER_LIMIT
        if db is self.db and self.settings != before:
            self._update_label(database_of(db))

    def _update_label(self, db: Any) -> None:
        """Copy this cache's limits to the label. A new namespace also records what else the database holds."""
        if self.read_only:
            return
        label = Label(self.location)
        if self.namespace not in label.limits:
            caches, other_data = survey(db)
            label.other_data = other_data or any(settings is None for settings in caches.values())
            for name, settings in caches.items():
                if settings is not None:
                    label.note(name, settings)
        label.note(self.namespace, self.settings)
        label.save()
        self._label = label

    def set_timeout(self, timeout_s: float) -> None:
        """Set how long a write waits for a block of `reserved`."""
        self._timeout_s = timeout_s
        if (db := self.db) is not UNOPENED and not self.read_only:
            cache_api.set_reserved_timeout(database_of(db), timeout_s)

    # -- calls --------------------------------------------------------------------------------------------------------
    def write[T](self, operation: Callable[[Any], T]) -> T:
        if self.options.get("durability") != "sync":
            return super().write(operation)

        # The sync is separate, because after its failure the write has happened, and `run` must not repeat it.
        def commit(db: Any) -> T:
            answer = run_in(db, operation, sync=False)
            _sync_written(db)
            return answer

        self.check_writable()
        return self.run(commit)

    @contextlib.contextmanager
    def reserved(self) -> Iterator[Batch]:
        """Yield a transaction during which all other writers wait. It cannot be repeated, so an error of the database
        is raised, although the cache heals."""

        def begin(db: Any) -> tuple[Any, Any]:
            """Reserve the log and begin the transaction. `run` may repeat this, so a failure releases the log."""
            with contextlib.ExitStack() as undo:
                undo.enter_context(cache_api.reserved(database_of(db)))
                txn = database_of(db).transaction(sync=False)
                stack.push(undo.pop_all())
                return db, txn

        self.check_writable()
        self.run(lambda _: None)  # Let `attend` reopen the database now, which it cannot do during the block.
        db = UNOPENED
        try:
            with contextlib.ExitStack() as stack:
                with self.mutex:
                    self._transactions.add(stack)
                stack.callback(self._transactions.discard, stack)
                db, txn = self.run(begin)
                stack.callback(txn.rollback)
                batch = Batch(self, within(txn, db))
                yield batch
                with Outside():
                    txn.commit()
        except (Corruption, ReadOnly) as error:
            # The program's block may have used another database, whose errors say nothing about this one.
            is_ours = self.location in f"{error} {getattr(error, 'path', '')}"
            if db is not UNOPENED and is_ours:
                with contextlib.suppress(NoKVError):  # the caller gets the first error
                    self.recover(db, error)
            raise
        if self.options.get("durability") == "sync":
            _sync_written(db)
        self.wrote(batch.written)

    def is_reserved(self) -> bool:
        """Return True if a write might have to wait, or would happen beside this thread's block of `reserved`."""
        with contextlib.suppress(NoKVError, OSError):
            if self._transactions or self.read_only:
                return bool(self._transactions)
            return bool(cache_api.control_page(database_of(self.db)).is_reserved())
        return False

    def _pay(self, sweeper: Sweeper, db: Any) -> None:
        if self.size_limit is None:
            sweeper.pay(db)
        else:
            self._space.pay(db, sweeper, self.size_limit)

    @contextlib.contextmanager
    def room_for(self, name: bytes, size: int) -> Iterator[None]:
        """Free the space for a large entry, and keep other processes from making room until the block has ended."""
        sweeper, limit = self.sweeper, self.size_limit
        with contextlib.ExitStack() as stack:
            if sweeper is not None and limit is not None and size <= limit // 4:  # a larger one is not stored
                try:
                    self.run(lambda db: stack.enter_context(self._space.turn(db)))
                    self.run(lambda db: self._space.make_room(db, sweeper, limit, size, len(db.get(name) or b"")))
                except NoKVError as error:
                    self.report("an eviction", error)
            yield

    def cull(self) -> int:
        """If the data exceeds the size limit, evict down to half of that and free the space. Return the number of
        entries that were removed."""
        self.look(self.load_settings, None)
        limit = cull_limit_of(self.settings)

        def cull(db: Any) -> int:
            entries_prefix = self.prefix + b"e"
            before = db.count(prefix=entries_prefix)
            Sweeper(self.prefix, max(limit or 0, CULL_BYTES_MIN)).cull(db)
            database_of(db).compact()
            return max(int(before - db.count(prefix=entries_prefix)), 0)

        return 0 if limit is None or self.volume() <= limit else self.run(cull)

    def volume(self) -> int:
        """Return the size of the tables and of the data that is only in the log. Spare room in the log is left out."""

        def volume(db: Any) -> int:
            whole = database_of(db)
            return int(whole.table_bytes() + cache_api.memtable_bytes(whole, is_shared=not self.read_only))

        return self.look(volume, 0)

    def check(self, *, heal: bool) -> list[str]:
        """Read all stored data, and return the damage."""
        db, report = self.run(lambda db: (db, database_of(db).verify()))
        if report.damaged and heal:
            self.recover(db, report.damaged[0])
        return [str(error) for error in report.damaged]

    def attend(self) -> None:
        """Check that the database is still the cache's, and do the work of `Store.attend`. A failure is left to the
        call that follows."""
        self.due = monotonic() + NOTE_S
        try:
            self.run(self._attend)
        except NoKVError as error:
            if self.closed or (self.size_limit is None and (self.db is UNOPENED or isinstance(error, Corruption))):
                self.due = 0.0
                raise
            self.report("a write", error)

    def _attend(self, db: Any) -> None:
        # A new size limit needs other engine options. After the release, `db` raises Closed, and `run` reopens it.
        if db is not UNOPENED and self._options_size_limit != self.size_limit and not self._transactions:
            self.release()
            self.due = monotonic() + NOTE_S
        if not self._is_current(db):
            hint = "restore it from a backup" if self.size_limit is None else ""
            raise Corruption("files were removed while the cache was open", path=self.location, hint=hint)
        if not self.read_only and not is_family(db):  # The child of a fork has no mark yet.
            with typed_os_errors(self.location):
                cache_api.mark_plain_cache(db)
        if not self.is_reserved():
            self._exchange(db)

    def _is_current(self, db: Any) -> bool:
        """Return False if a process that opens the cache now would get another database. A store that does not evict
        stays with its database when the directory is moved."""
        db = database_of(db)
        cache_api.check_open(db)
        if self.size_limit is None and not self.read_only:
            return not cache_api.is_folder_removed(db)
        if self._has_successor():
            return False
        if self.read_only:
            return self.size_limit is None or not cache_api.is_destroyed(db)
        try:  # The path must still lead to the control page that this process has open.
            at_path = os.stat(f"{generation_path(self.location, self._generation)}/{PAGE_FILE}")
            page = cache_api.control_page(db)
            return os.path.samestat(at_path, os.fstat(page.descriptor.fileno()))
        except OSError as error:
            cache_api.check_open(db)  # another thread may have closed the descriptor
            # Such an error says nothing about the files. The process may have given up its privileges, for example.
            return error.errno in NOT_DAMAGE

    def _has_successor(self) -> bool:
        """Return True if there is a later generation. It is the next one, unless the directory was emptied while a
        process repaired it. Only a listing shows that, so the directory is listed now and then if it has changed."""
        if monotonic() > self._listed_at + LIST_S:
            with contextlib.suppress(OSError):
                changed_ns = os.stat(self.location).st_mtime_ns
                if changed_ns != self._listed_mtime_ns and self._newest_generation() > self._generation:
                    return True
                self._listed_at = monotonic()
                self._listed_mtime_ns = changed_ns
        return os.access(generation_path(self.location, self._generation + 1), os.F_OK)

    # -- healing ------------------------------------------------------------------------------------------------------
    def recover(self, db: Any, error: NoKVError, attempt: int = 0) -> bool:
        """Open the database again after an error of `db`. Return True if the failed call should be repeated."""
        if self.closed or not _may_be_damage(error):
            return False
        try:
            if super().recover(db, error, attempt):
                return True
        except NoKVError as again:  # It is the database that is missing, and not only the cache's family.
            if not _may_be_damage(again):
                raise
            error = again
        with self.mutex:
            if self.closed:
                return False
            if db is not self.db:  # another thread has replaced it already
                return True
            if db is not UNOPENED and not self._abandon(db, error, attempt):
                return False
            self._open()
            return True

    def _abandon(self, db: Any, error: NoKVError, attempt: int) -> bool:
        """Give up a database that is damaged or has been replaced. Return False if it is neither, or has to stay."""
        if database_of(db).closed or self.size_limit is None:
            return False
        if self.read_only:  # It cannot heal, but a writer may have done so: open the directory again, once.
            if attempt > 0 or isinstance(error, ReadOnly):
                return False
        elif not self._seems_current(db):
            cache_api.retire_if_removed(database_of(db))
            if self._newest_generation() <= self._generation:
                log("the cache %s was removed while it was open, and starts again", self.location)
        elif not self._heal(error, db):
            return False
        self.db = UNOPENED
        _close(db)
        return True

    def _seems_current(self, db: Any) -> bool:
        """Like `_is_current`, but an error counts as False."""
        try:
            return self._is_current(db)
        except NoKVError:  # the child of a fork cannot join, and its open will show why
            return False

    def _heal(self, error: NoKVError, db: Any = None) -> bool:
        """Replace the current generation if `error` shows damage, and all that it holds may be lost.

        Return True if the caller should open the directory again. `db` is None if the error came from an open."""
        if self.read_only or self.size_limit is None or not self._shows_damage(error, opening=db is None):
            return False
        if not os.path.isdir(self.location):  # the next open creates it
            return True
        from nokv.cache.healing import replace_generation

        label = Label(self.location)
        if not label.limits and self._label is not None:  # the file is lost too, so use this process's copy
            label.decode(self._label.encode())
        may_be_foreign = not label.limits and not self._generation and _is_in_the_way(error)  # it never was a cache
        if label.must_keep or may_be_foreign:
            return False
        try:
            outcome = replace_generation(self.location, self._generation, self.namespace, label)
        except (Unavailable, Corruption, ReadOnly, NotFound) as failure:
            if _caused_by(failure, NOT_DAMAGE):
                raise
            if _caused_by(failure, (errno.EIO,)) and self._newest_generation() > self._generation:
                raise  # The name of the new generation may not be on the disk.
            return True  # more files were removed meanwhile, so look at the directory again
        if outcome is not None:
            log("the cache %s is damaged (%s): %s", self.location, error, outcome)
        return outcome is not None

    def _shows_damage(self, error: NoKVError, *, opening: bool) -> bool:
        """Return True if `error` means that the files are damaged, so that a new database would work."""
        path = generation_path(self.location, self._generation)
        if isinstance(error, Locked):  # by processes whose control page has been removed
            return not os.path.lexists(f"{path}/{PAGE_FILE}") and has_shared_lock(path)
        if isinstance(error, NotFound):  # unless the program has opened a missing cache with create=False
            return self._generation > 0 or not opening or bool(self.options.get("create", True))
        if isinstance(error, (ReadOnly, Unavailable, InvariantError)):
            return not _caused_by(error, NOT_DAMAGE)
        return isinstance(error, Corruption) or _is_in_the_way(error)

    # -- the handle ---------------------------------------------------------------------------------------------------
    def note_reads(self) -> None:
        if self.read and self.db is not UNOPENED and not self.is_reserved():
            super().note_reads()

    def mark_sent(self) -> None:
        if (db := self.db) is not UNOPENED and not self.read_only:
            cache_api.mark_sent(database_of(db))

    def keep_while_sent(self, copy: object) -> None:
        if not self.read_only:
            try:
                cache_api.keep_while_sent(database_of(self.db), copy)
            except NoKVError:  # the database is not open, and the copy's first call deals with that
                forget(weakref.ref(copy))

    def release(self) -> None:
        with self.mutex:
            if self._transactions and not self.closed:  # a transaction still needs the database
                return
            self._refusal = None
            try:
                super().release()
            except NoKVError as error:
                if self.size_limit is None:
                    raise
                self.report("its close", error)

    def forked(self) -> None:
        super().forked()
        self._transactions = set()
        self.due = 0.0


def _has_no_database(path: str) -> bool:
    """Return True if `path` is a folder that has neither a file of a database nor another store."""
    files = OsFiles()
    with contextlib.suppress(OSError):  # the open reports it
        is_used = any(os.path.lexists(f"{path}/{name}") for name in (CURRENT, WAL_DIRECTORY))
        return not is_used and not holds_database(files, path) and find_other_store(files, path) is None
    return False


def _sync_written(db: Any) -> None:
    """Sync after a commit. Any failure is raised as Indeterminate, so that the write is not repeated."""
    try:
        database_of(db).sync()
    except NoKVError as error:
        raise Indeterminate(f"the write was done, but may not be on disk: {error}", hint=error.hint) from error


def _close(db: Any) -> None:
    with contextlib.suppress(NoKVError):  # it is damaged, or another error is on its way
        database_of(db).close()


def _is_in_the_way(error: NoKVError) -> bool:
    """Return True for the error that says that a file with one of our names is not ours. Only its hint shows that."""
    return error.hint == in_the_way("").hint


def _caused_by(error: NoKVError, numbers: tuple[int, ...]) -> bool:
    """Return True if an error names one of these causes. The helper's errors arrive as text."""
    return any(os.strerror(number) in str(error) for number in numbers)


def _may_be_damage(error: NoKVError) -> bool:
    """Return True for the errors of a database that may have been damaged, removed or replaced."""
    symptoms = (Closed, Corruption, ReadOnly, Unavailable, Locked, NotFound, InvariantError, Busy)
    return isinstance(error, symptoms) and not isinstance(error, (Indeterminate, Malformed))
