"""A process's membership in a shared directory: joining, finding or starting the maintainer, and leaving.

db.py explains the design. This module solves one part of it: at most one process may be the maintainer, any process may
die or be stopped at any time, and most programs should never pay for starting a maintainer.

The kernel decides who the maintainer is. It is the owner of a lock on one byte of the control page's file, so the role
is free as soon as its process has died, without an election or a timeout. A member that needs the maintainer sends its
request (`ask`). If no process listens, it starts a helper process, which claims the role, and sends the request again.
Two members may do that at once, and then one of the helpers finds the byte locked and exits. For short work, such as
the recovery of the log or a new segment, a member claims the role itself and gives it back at once (`_resume`).

A member with `in_process` starts no helper, and runs the maintainer on threads of its own. The helper process is itself
such a member. So is a program that has passed its own clock, or that cannot start a Python interpreter.

A member normally has no thread. It gets one if it runs the maintainer, or if it has mapped so much that it must let go
of removed files while it is idle. That thread wakes ten times a second while processes write, and otherwise sleeps on
the control page. The modules for maintainers, helpers and requests are imported on first use, because a short program
pays for each import. `Member.check` states the invariants.
"""

import contextlib
import enum
import os
import threading
import time
import warnings
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import TYPE_CHECKING, Any

from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.background.signal import Signal, Wakeup
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.arguments import MaintainerKind, Setup
from nokv.engine.shared.folder import Folder, Word
from nokv.engine.shared.resume import resume_log
from nokv.engine.wal.reserve import Reserve
from nokv.env.hosts import threads_are_safe
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.env.signals import finish_first
from nokv.env.threads import ShieldedThread
from nokv.errors import Busy, Closed, NoKVError, ReadOnly

if TYPE_CHECKING:
    from nokv.engine.shared.maintainer import Maintainer

WATCH_S = 0.1  # how often a member's thread looks at the control page while processes write
SLEEP_S_MAX = 20.0  # a process that has lost the control page on a full disk cannot wake a thread that sleeps on it
RETRY_S = 2.0  # the pause after a failed takeover, unless a caller is waiting
PAUSE_S = 0.005
RESUME_PAUSES = 100  # a member waits this many PAUSE_S for another one's recovery before it asks for a maintainer
# A member that is starting a helper writes the time to Word.STARTING ten times a second. When that time is this old,
# other members no longer wait for it, and start a helper themselves.
START_MS = 500


class _Resumed(enum.Enum):
    """The outcome of a member's attempt to open the log without a maintainer."""

    FAILED = enum.auto()  # the caller has to ask a maintainer
    DONE = enum.auto()  # this member or another one has done it
    LOG_IS_LONG = enum.auto()  # this member has done it, and a maintainer should now flush the log


class Member:
    """One handle's membership. Any thread may call the methods.

    The member's thread calls `on_wake` whenever it wakes, and periodically for as long as that returns True. `kind` is
    MEMBER except in a helper process."""

    def __init__(self, setup: Setup, on_wake: Callable[[], bool], kind: MaintainerKind = MaintainerKind.MEMBER) -> None:
        self.pid = os.getpid()
        self.in_process = setup.in_process  # also becomes True if no helper process can be started
        self.maintainer: Maintainer | None = None  # set while this member's thread is the maintainer
        self._folder: Folder | None = None
        self._setup = setup
        self._kind = kind
        self._is_helper = kind is not MaintainerKind.MEMBER
        self._spawned_in_term = -1  # the term in which this member last started a helper without waiting
        self._leaving = False  # once set, it stays set, and requests raise Closed

        # The member's thread. The mutex is held while it is started, and while a member without one leaves.
        self._thread: threading.Thread | None = None
        self._mutex = interrupt_safe(threading.RLock())
        self._on_wake = on_wake
        self._wakes = Wakeup()
        self._last_activity: tuple[int, ...] = ()  # the result of `_activity` at the last tick
        self._has_ticked = Signal()  # the thread has finished its first tick, or has ended
        self._left = Signal()  # the thread has left the directory
        self._error: Exception | None = None  # the error that ended the thread
        self._takeover_error: Exception | None = None  # the error of the last takeover

    @property
    def has_entered(self) -> bool:
        """Whether `join` has got as far as locking the directory. This stays True after `leave`."""
        return self._folder is not None

    @property
    def folder(self) -> Folder:
        """The member's locks and control page. They exist once it `has_entered`."""
        assert self._folder is not None
        return self._folder

    def check(self) -> None:
        """Assert the invariants of a member that has joined. The models call this after every step."""
        page = self.folder.page
        with self._mutex:
            has_thread, maintainer = self._thread is not None, self.maintainer
        assert self.in_process or not self._is_helper, "a helper process would start another one"
        assert maintainer is None or self.in_process, "a member that leaves the work to helpers is the maintainer"
        assert maintainer is None or has_thread, "no thread ticks the maintainer"
        if self._left.is_set():
            assert self._leaving, "the thread has ended, but requests are still accepted"
            assert self.maintainer is None, "the maintainer has outlived the member's thread"
        if self._leaving:
            return
        assert not self.folder.has_left, "the member has lost its slot"
        if maintainer is not None:
            assert page.has_maintainer(), "the maintainer has lost its lock"
            assert page[Word.MAINTAINER] == self.pid, "the control page names another maintainer"

        with page:  # Other members append meanwhile, so the words are consistent only under the lock.
            assert page[Word.SETTLED] <= page[Word.EPOCH], "a future epoch counts as synced"
            assert page[Word.CLOSED] <= page[Word.EPOCH], "a future epoch counts as closed"
            if page[Word.OPEN]:
                assert page[Word.SEGMENT], "members may append, but there is no segment"
                assert page[Word.END] <= page[Word.PENDING] <= page[Word.CAPACITY], "the log ends outside its segment"

    # -- joining and leaving ------------------------------------------------------------------------------------------
    def join(self) -> ControlPage:
        """Join, and return the control page once the directory can be read. After an error or an interrupt, no lock is
        held."""
        try:
            # 1. Take a slot, and recover the log if that has not been done. A finalizer that used the handle here
            # would wait for this very join.
            with typed_os_errors(self._setup.path), collector_paused:
                finish_first(self._enter)
                page = self.folder.page
                wants_maintainer = self._replace_limited_helper()
                if not wants_maintainer and not self.in_process:
                    wants_maintainer = self._resume() is _Resumed.LOG_IS_LONG

            # 2. A member that runs maintainers itself tries to become one in the first tick of its thread.
            if self.in_process:
                self._start_thread()
                _wait(self._has_ticked)
                if self._error is not None:
                    raise self._error

            # 3. See to it that the log is open.
            if self._is_helper:  # It has one attempt, and the member that started it gets the error.
                if self._takeover_error is not None:
                    raise self._takeover_error
            elif not page[Word.SEGMENT]:  # No process has recovered the log yet.
                self.await_maintainer()
            elif wants_maintainer:
                # The log can be read even after an error, and the write that needs a maintainer raises it again.
                with contextlib.suppress(NoKVError):
                    self.provide_maintainer()
        except BaseException:
            self._error = None
            self.leave()
            raise
        return page

    def _enter(self) -> None:
        files, path = self._setup.files, self._setup.path
        reserve = Reserve(files, f"{path}/{WAL_DIRECTORY}")  # the control page needs room, even on a full disk
        self._folder = reserve.spend(lambda: Folder(files, path, helper=self._is_helper))

    def _resume(self, room: int | None = None, epoch: int = 0) -> _Resumed:
        """Recover the log as a temporary maintainer, or wait briefly while another process does so.

        With `room`, add a segment that takes a record of this size, unless the `epoch` is over."""
        folder = self.folder
        own_outcome: _Resumed | None = None  # stays None unless this member does the work

        def is_done() -> bool:
            return bool(folder.page[Word.SEGMENT]) if room is None else folder.page[Word.EPOCH] != epoch

        def resume() -> None:
            nonlocal own_outcome
            if (page := folder.claim()) is not None:
                with contextlib.closing(page.descriptor):  # this gives the maintainer's role back
                    if not is_done():
                        log_is_long = resume_log(self._setup, page, room)
                        own_outcome = _Resumed.LOG_IS_LONG if log_is_long else _Resumed.DONE

        # This process may have a resource limit that a helper can lift. Otherwise the helper reports the same error.
        with contextlib.suppress(OSError):
            for _ in range(RESUME_PAUSES):
                if is_done():
                    return own_outcome or _Resumed.DONE
                finish_first(resume)
                if own_outcome is None:
                    time.sleep(PAUSE_S)
        return _Resumed.FAILED

    def make_room_alone(self, epoch: int, size: int) -> bool:
        """Add a segment to the log, if there has been no maintainer or the last one has closed. Return False if the
        caller has to ask a maintainer instead. A log that has become long gets a helper."""
        page = self.folder.page
        if self.in_process or page[Word.FAILED] or self._is_starting():
            return False
        # A maintainer that has died, unlike one that has closed, may have left work that only the next one can finish.
        if page[Word.MAINTAINER] and (page[Word.CLOSED] != epoch or page.has_maintainer()):
            return False
        self._check_joined()
        with collector_paused:  # a finalizer that wrote here would wait for this very call
            self._await_other_member()
            resumed = self._resume(size, epoch)
        try:
            if resumed is _Resumed.LOG_IS_LONG:
                self.provide_maintainer()
            elif page[Word.MAINTAINER]:  # the members have needed one before, and their next writes may leave garbage
                self.provide_maintainer_soon()
        except ImportError as error:  # a deployment has removed NoKV's files, and the segment is there without them
            message = f"{self._setup.path}: no helper process ({error}), so the log grows until this program restarts"
            warnings.warn(message, RuntimeWarning, stacklevel=1)
        return resumed is not _Resumed.FAILED and bool(page[Word.OPEN])

    def _await_other_member(self) -> None:
        """Wait briefly while another member adds a segment. It then has the role, but leaves MAINTAINER at 0."""
        page = self.folder.page
        for _ in range(RESUME_PAUSES):
            if page[Word.MAINTAINER] or not page.has_maintainer():
                return
            time.sleep(PAUSE_S)

    def leave(self, *, wait: bool = True) -> None:
        """Leave the directory, and raise any error of the maintainer's close. An interrupt ends the wait for that
        close, which continues in the background."""
        with self._mutex:
            was_leaving, self._leaving = self._leaving, True
            if self._thread is None:
                if not was_leaving and self.has_entered:
                    with typed_os_errors(self._setup.path):
                        self.folder.leave(self._continue_helper)
                return

        # The thread closes the maintainer and leaves the folder, so that an interrupt cannot stop that halfway.
        if (maintainer := self.maintainer) is not None:
            maintainer.hurry()
        self._wake()
        if wait:
            _wait(self._left)
            error, self._error = self._error, None
            if error is not None:
                raise error

    def has_left(self, timeout_s: float) -> bool:
        """Wait for up to `timeout_s` until the member's thread has left the directory."""
        self._left.wait(timeout_s)
        return self._left.is_set()

    # -- the member's thread ------------------------------------------------------------------------------------------
    @property
    def has_thread(self) -> bool:
        return self._thread is not None

    def watch(self) -> None:
        """Start the member's thread if that is possible, so that `on_wake` is called."""
        if self._thread is None and threads_are_safe():
            with contextlib.suppress(RuntimeError):  # Python is shutting down, or has no threads left
                self._start_thread()

    def _start_thread(self) -> None:
        def start() -> None:
            with self._mutex:
                if self._thread is None and not self._leaving:
                    thread = ShieldedThread(target=self._run, name="nokv-member", daemon=True)
                    thread.start()
                    self._thread = thread

        with collector_paused:
            finish_first(start)

    def _wake(self) -> None:
        self._wakes.send()
        self.folder.page.wake()

    def _run(self) -> None:
        """Tick until the member leaves. Then close the maintainer, if this is it, and leave the folder."""
        try:
            with typed_os_errors(self._setup.path), contextlib.ExitStack() as stack:
                stack.callback(self.folder.leave, self._continue_helper)
                stack.callback(self._resign)
                with collector_paused:  # a finalizer that used the handle here would wait for this very tick
                    pause_s = self._tick()
                    self._has_ticked.set()
                while not self._leaving or (self.maintainer is not None and not self.maintainer.may_close()):
                    self._pause(pause_s)
                    pause_s = self._tick()
        except Exception as error:  # `join`, `ask` or `leave` raises it
            self._error = error
        finally:
            self._leaving = True
            self._left.set()
            self._has_ticked.set()

    def _pause(self, pause_s: float | None) -> None:
        """Sleep for this long, or with None until something happens on the control page. `_wake` ends both."""
        page = self.folder.page
        if pause_s is None:
            ticket = page.arm()  # first, so that anything that happens after the checks below ends the sleep
            is_retiring = self.maintainer is not None and self.maintainer.retiring
            if not self._wakes.is_pending() and self._last_activity == self._activity() and not is_retiring:
                sleep_on(page, ticket, SLEEP_S_MAX)
        self._wakes.take(pause_s or 0)

    def _activity(self) -> tuple[int, ...]:
        """Return the control page's counters that change with each write, flush and new segment of any process."""
        page = self.folder.page
        return page[Word.SEQUENCE], page[Word.MANIFEST], page[Word.EPOCH]

    def _tick(self) -> float | None:
        """Do the maintainer's periodic work, or try to become the maintainer.

        Return the time until the next tick, or None if there is nothing to do until a process writes."""
        is_first_tick = not self._has_ticked.is_set()
        earlier_activity = self._last_activity
        self._last_activity = self._activity()
        busy = self._on_wake() or earlier_activity != self._last_activity or self._leaving
        if self.maintainer is not None:
            busy = self.maintainer.tick() or busy
            self._leaving = self._leaving or self.maintainer.retiring
        elif self._is_helper and not is_first_tick:
            return WATCH_S  # a helper that has not become the maintainer in its first tick is about to leave
        elif self.in_process and not self._leaving and not self.folder.page.has_maintainer():
            try:
                self._take_over()
            except Busy:  # a member is stopped with the control page's lock: `ask` waits for that
                return WATCH_S
            except Exception as error:  # `ask` raises it
                self._takeover_error = error
                return RETRY_S
            busy = True

        if not busy:
            return None
        if self.maintainer is None or self._leaving:
            return WATCH_S
        return self._setup.options.sync_interval_ms / 1000  # the maintainer's tick is the members' background sync

    def _take_over(self) -> None:
        """Become the maintainer, unless another process is faster."""
        from nokv.engine.shared.maintainer import Maintainer

        with typed_os_errors(self._setup.path):
            if (page := self.folder.claim()) is not None:
                page[Word.STARTING] = 0
                self.maintainer = Maintainer(self._setup, self.folder, page, self._kind)
                self.maintainer.begin()  # only now, so that a caller that gets an answer finds `maintainer` set

    def _resign(self) -> None:
        if self.maintainer is not None:
            try:
                self.maintainer.close()
            finally:
                self.maintainer = None

    # -- helper processes ---------------------------------------------------------------------------------------------
    def provide_maintainer(self) -> None:
        """Start a helper if there is no maintainer, or let this member's thread become the maintainer. Raises the
        errors of the helper's open. Another process may still be starting one when this returns."""
        if not self.in_process and not self.folder.page.has_maintainer():
            self.folder.page.position()  # raises Busy behind a stopped writer, which a helper could not pass either
            self._start_helper()
        if self.in_process:  # `_start_helper` sets this if it cannot start one
            self._start_thread()
            self._wake()

    def provide_maintainer_soon(self) -> None:
        """Start a helper if there is no maintainer, without waiting for it.

        If the last helper that was started this way never took the role, this waits, so that its error shows."""
        page = self.folder.page
        if self.in_process or self._spawned_in_term == page[Word.TERM]:
            self.provide_maintainer()
        elif not page.has_maintainer() and not self._is_starting():
            from nokv.engine.shared.launch import spawn_helper

            self._spawned_in_term = page[Word.TERM]
            self._announce_start()
            if spawn_helper(self._setup, page.slot):
                # Nothing will renew the announcement, so it is dated ahead, which makes it last twice as long.
                page[Word.STARTING] = _monotonic_ms() + START_MS - 1
            else:
                page[Word.STARTING] = 0
                self.provide_maintainer()

    def _is_starting(self) -> bool:
        """Return True if some member has recently announced that it is starting a helper."""
        since = self.folder.page[Word.STARTING]
        return bool(since) and abs(_monotonic_ms() - since) < START_MS

    def _start_helper(self) -> None:
        """Start a helper unless another member is doing so. Members coordinate through a timestamp, because a stopped
        member would keep a lock. If two helpers start at once, one of them exits."""
        from nokv.engine.shared.launch import start_helper

        page = self.folder.page
        if not self._is_starting():
            self._announce_start()
            try:
                has_started = start_helper(self._setup, self._announce_start, page.slot)
                self.in_process = not has_started
            finally:
                page[Word.STARTING] = 0

    def _announce_start(self) -> None:
        self.folder.page[Word.STARTING] = _monotonic_ms()

    def _continue_helper(self) -> None:
        from nokv.engine.shared.asking import continue_helper

        continue_helper(self.folder)

    def _replace_limited_helper(self) -> bool:
        """End a helper whose resource limits this process does not have. Return True if there was one."""
        page = self.folder.page
        if page[Word.HELPER] != MaintainerKind.LIMITED_HELPER or self._is_helper:
            return False
        from nokv.engine.shared.asking import StallTimer, send
        from nokv.engine.shared.launch import is_limited
        from nokv.engine.shared.requests import encode

        if is_limited() or not page.has_maintainer():
            return False
        with contextlib.suppress(OSError, Busy):
            self._announce_start()  # so that the limited member leaves it to us
            send(self.folder, encode("retire"), "retire", StallTimer(page))
            for _ in range(int(RETRY_S / PAUSE_S)):
                if not page.has_maintainer():
                    break
                self._announce_start()
                time.sleep(PAUSE_S)
        page[Word.STARTING] = 0
        return True

    # -- asking the maintainer ----------------------------------------------------------------------------------------
    def ask(self, operation: str, *arguments: object) -> Any:
        """Send a request to the current or next maintainer, and return its answer. There is no time limit while the
        maintainer sends heartbeats.

        Raises the error of the maintainer or of a failed takeover. Raises Busy if the maintainer or a writer is
        stopped. Raises Indeterminate if that happens, or the maintainer dies, during a request that cannot be
        repeated."""
        from nokv.engine.shared.asking import StallTimer, send
        from nokv.engine.shared.requests import encode, outcome

        request, page = encode(operation, *arguments), self.folder.page
        earlier_error = self._takeover_error  # its cause may be gone, so only a later failure counts
        timer = StallTimer(page)
        while True:
            self._check_joined()
            if self._takeover_error is not earlier_error and self._takeover_error is not None:
                raise self._takeover_error
            with typed_os_errors(page.path, "reached"):
                if (answer := send(self.folder, request, operation, timer)) is not None:
                    return outcome(answer)

                # There is no maintainer, or it has ended before it answered. Provide one, and send the request again.
                try:
                    if page[Word.FAILED] and not self.in_process and not page.has_maintainer():
                        cause, hint = "a write or a sync failed", "close it in all processes and reopen"
                        raise ReadOnly(f"{page.path} is read-only: {cause}", cause=cause, hint=hint)
                    self._check_joined()
                    self.provide_maintainer()
                    page.wake()  # a maintainer whose socket has been removed notices that
                except OSError:
                    self._check_joined()  # another thread has closed the descriptors
                    raise
            time.sleep(PAUSE_S)
            timer.spend(PAUSE_S, connected=False)

    def await_maintainer(self) -> None:
        """Start a maintainer if there is none, and wait until it lets members append. Raises the errors of `ask`."""
        self.ask("wait")

    def _check_joined(self) -> None:
        """Raise if this member has left, or can no longer reach the other processes."""
        if self._leaving:
            raise Closed("the database is closed", hint="open it again with nokv.open") from self._error
        self.folder.check_page()
        if self.folder.is_removed:
            raise ReadOnly(f"{self._setup.path} was removed while it was open", hint="close it, and open it again")


def sleep_on(page: ControlPage, ticket: int, timeout_s: float = -1) -> None:
    """Call `ControlPage.wait`. Sleep briefly instead if gevent or eventlet has turned threads into greenlets, which
    must not block."""
    if isinstance(time.sleep, BuiltinFunctionType):  # those libraries replace it
        page.wait(ticket, timeout_s)
    else:
        time.sleep(WATCH_S if timeout_s < 0 else min(timeout_s, WATCH_S))


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def _wait(flag: Signal) -> None:
    while not flag.is_set():
        flag.wait(WATCH_S)
