"""The locks of an open directory, and the checks of whether the current thread may change it.

    following    held by the one thread that makes a read-only database catch up before a read
    write        held to replace the memtable, rotate the log, or append to a log that is not mapped
    flush        allows one flush at a time
    compaction   allows one compaction at a time
    manifest     held to change the set of tables, or to refresh a read-only database
    view         held briefly to replace the view

A thread acquires them in this order, and the log's own locks after them. A background task never acquires `write`,
because a writer may hold it while it waits for that task.

A finalizer or a signal handler may interrupt any code, and a finalizer may run on any thread. A write that it makes
while its thread holds one of these locks, or on a background thread, is *nested*. A nested write acquires none of these
locks and waits for no background task. It goes into the current memtable, however full that is. Flushes, compactions
and similar operations cannot be nested, and call `check_not_inside`. The few sections that no write may enter (`alone`,
and the log's own locks) pause the garbage collector, so that no finalizer runs there.

The compiled store has two flags for writers. While `_ready` is false, each write first asks for room and is checked.
`_exclusive` is true during `alone`.
"""

import contextlib
import errno
import threading
from collections.abc import Callable, Iterator

from nokv._ext.db.apply import WritableStore
from nokv._ext.threads.process import QuietLock
from nokv.engine.events import ERROR, Repeated, report
from nokv.env.executor import DaemonThread, Undisturbed
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.errors import Closed, Forked, ReadOnly, UsageError

NEEDS_REOPEN = "the manifest takes no further edit until the database is reopened"
"""The note on an error that has happened while the manifest was written."""
_OPEN = 0  # the compiled store's `_state` before a close; see _ext/read/view.pxd
ALONE_WAIT_S = 30.0  # how long a nested write waits for an `alone` of another thread, which may be waiting for it


class Access:
    """The locks and the writability of one open directory.

    `calls` runs the operations that Ctrl-C must not interrupt. If it is None, they run on the calling thread."""

    def __init__(self, path: str, *, read_only: bool, calls: Undisturbed | None) -> None:
        self.path = path
        self.read_only = read_only
        self.refusal = "it was opened with read_only=True" if read_only else ""  # why writes are refused, or ""
        self.has_refused = False  # a caller has been told that the database is read-only
        self.last_error: BaseException | None = None  # the last error of a background task, until a flush succeeds
        self.in_child = False  # the process forked after the directory was opened, and this is the child
        self.calls = calls
        self.threads: list[DaemonThread] = []  # the background threads, for which writers may be waiting
        self.exiting_thread = 0  # 0 until the interpreter exits; then the id of the only thread that may still write
        self.warnings = Repeated(path)
        self._make_locks()

    def _make_locks(self) -> None:
        self.following = interrupt_safe(threading.RLock())
        self.write = interrupt_safe(threading.RLock())
        self.flush = interrupt_safe(threading.RLock())
        self.compaction = interrupt_safe(threading.RLock())
        self.manifest = interrupt_safe(threading.RLock())
        self.view = interrupt_safe(threading.RLock())
        # held to register a family's handle; no other lock is acquired inside
        self.handles = interrupt_safe(QuietLock())

    def forked(self) -> None:
        """Replace the locks in the child of a fork, where the threads that held them do not exist."""
        self.in_child = True
        self.calls = None
        self.threads = []
        self._make_locks()

    # -- checks -------------------------------------------------------------------------------------------------------
    def check_writable(self, store: WritableStore) -> None:
        """Raise Closed, Forked or ReadOnly if nothing may be written."""
        store._check_open()
        if self.in_child:
            raise Forked(
                f"{self.path} was opened before this process forked: here it can only be read",
                hint="write in the process that opened it, or open it with shared=True",
            )
        if self.exiting_thread and self.exiting_thread != threading.get_ident():
            raise Closed("the database is closed, because the interpreter exits")
        if self.refusal:
            self.has_refused = True
            hint = "open it without read_only" if self.read_only else "close and reopen"
            raise ReadOnly(f"{self.path} is read-only: {self.refusal}", cause=self.refusal, hint=hint)
        if store._wal.failure is not None:
            self.has_refused = True
            raise ReadOnly(
                f"{self.path} is read-only: {store._wal.failure}", cause=store._wal.failure, hint="close and reopen"
            )

    def allows_background_work(self, store: WritableStore) -> bool:
        """Return False once the database is being closed, or has become read-only."""
        return store._state == _OPEN and not self.refusal

    def check_not_inside(self, *others: threading.RLock) -> None:
        """Raise UsageError if this thread holds a lock for writes or flushes, or one of `others`.

        The caller is then a signal handler or a finalizer, and its change would interleave with another one or wait for
        it forever. A lock that is just being acquired or released does not count, because it protects nothing at that
        point."""
        if self._is_inside() or any(map(is_held, others)):
            raise self._reentry_error()

    def _reentry_error(self) -> UsageError:
        return UsageError(
            f"{self.path}: this call has interrupted another one that it would have to wait for",
            hint="in a signal handler or finalizer, leave flush, compact, checkpoint and close to the main program",
        )

    def is_nested(self) -> bool:
        """Return True if a write of this thread must not wait for the locks or for a background task."""
        if self.exiting_thread or self._is_inside() or is_held(self.compaction):
            return True
        return any(thread.is_current for thread in self.threads)

    def admit_nested(self, store: WritableStore, log_is_held: bool) -> None:
        """Raise an error unless a nested write may proceed. `log_is_held` says that this thread holds a lock of the
        log."""
        self.check_writable(store)
        # The interrupted code of this very thread is in a section that no write may enter.
        if log_is_held or (store._exclusive and is_held(self.write)):
            raise self._reentry_error()
        if store._exclusive:  # another thread is in `alone`, so wait until it has released the write lock
            if not self.write.acquire(timeout=ALONE_WAIT_S):
                raise self._reentry_error()
            self.write.release()

    def _is_inside(self) -> bool:
        """Return True if this thread holds the write, flush, view or manifest lock."""
        return is_held(self.write) or is_held(self.flush) or is_held(self.view) or is_held(self.manifest)

    # -- changes ------------------------------------------------------------------------------------------------------
    def undisturbed[T](self, step: Callable[[], T], *, finish: bool = True) -> T:
        """Run `step` so that Ctrl-C cannot interrupt it halfway. A call from the main thread, where signal handlers
        run, is moved to another thread.

        An interrupt is raised when `step` has ended. Without `finish` it is raised at once, and `step` continues in the
        background."""
        if self.calls is None or self._is_inside():  # the other thread would wait for the locks that this one holds
            return step()
        return self.calls.call(step, finish=finish)

    @contextlib.contextmanager
    def alone(self, store: WritableStore) -> Iterator[None]:
        """Block all other writers, including nested ones, until the end of the block."""
        with self.write, collector_paused:
            self.check_writable(store)
            try:
                store._ready = False  # so every other writer asks for room, and waits for the lock
                store._exclusive = True
                yield
            finally:
                store._exclusive = False
                self.let_writers_in(store)

    def let_writers_in(self, store: WritableStore) -> None:
        """Reopen the compiled write path after a commit or `alone`, unless writes are refused by now."""
        store._ready = store._state == _OPEN and not self.refusal and not self.exiting_thread
        # Without the GIL, a close or a refusal may come between the test and the assignment above, so test again.
        if store._state != _OPEN or self.refusal:
            store._ready = False

    def refuse_writes(self, store: WritableStore, reason: str) -> None:
        """Make the database read-only, for this reason."""
        first = not self.refusal
        self.refusal = self.refusal or reason
        store._ready = False
        if first:
            report(ERROR, self.path, f"read-only until it is reopened: {reason}")

    def failed(self, store: WritableStore, what: str, error: OSError) -> ReadOnly:
        """Return the error to raise for an operation that failed with `error`. Refuse further writes unless the error
        is transient."""
        hint = remedy_for(error)
        if not is_transient(error):
            self.refuse_writes(store, f"{what} failed: {error}")
            self.has_refused = True
            hint = "close and reopen"
        return ReadOnly(f"{self.path}: {what} failed: {error}", cause=str(error), hint=hint)

    def step_failed(self, store: WritableStore, what: str, error: BaseException) -> None:
        """Record that a background task failed without changing anything. After a transient error the next task tries
        again."""
        self.last_error = without_tracebacks(error)
        if is_transient(error):
            self.warnings.warn(f"{what} failed, and will be tried again", error)
        else:
            self.refuse_writes(store, f"{what} failed: {error}")


def is_held(lock: threading.RLock | QuietLock) -> bool:
    """Return True if this thread holds the lock."""
    return bool(lock._is_owned())  # type: ignore[union-attr]  # threading.Condition asks it, too


def without_tracebacks(error: BaseException) -> BaseException:
    """Prepare an error for being kept. The frames of its traceback would keep tables, and so their files, alive."""
    error.__cause__ = error.__context__ = None
    return error.with_traceback(None)


def lacks_space(error: BaseException | None) -> bool:
    """Return True for the error of a full disk or an exhausted quota."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def remedy_for(error: BaseException) -> str:
    """Return what the user must do after a transient error of a flush, a compaction or another edit of the manifest."""
    needs_reopen = NEEDS_REOPEN in getattr(error, "__notes__", ())
    return f"reads go on; free some space, then {'close and reopen' if needs_reopen else 'retry'}"


def is_transient(error: BaseException) -> bool:
    """Return True if an error of a flush or a compaction is transient: no space, no descriptors or no memory.

    A failed sync, write or read is not. The state of the disk is unknown then, and a retry would only hide that."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return isinstance(error, MemoryError)
