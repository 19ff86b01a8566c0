"""A process's membership in a shared directory. A member joins, sends requests to the holder, starts one when there is
work for it, and leaves.

A member normally has no thread. It gets one if it runs the holder itself, or if it has mapped so much that it must let
go of removed files while it is idle. That thread wakes ten times a second while processes write, and otherwise sleeps
on the control page. The modules for holders, helpers and requests are imported on first use, because a short program
pays for each import.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.background.signal import Signal, Wakeup
from nokv.engine.directory.checks import typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.shared.arguments import HolderKind, Setup
from nokv.engine.shared.folder import Folder, Word
from nokv.engine.shared.resume import resume_log
from nokv.engine.wal.reserve import Reserve
from nokv.env.hosts import threads_are_safe
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.env.signals import finish_first
from nokv.errors import Busy, Closed, NoKVError, ReadOnly

if TYPE_CHECKING:
    from nokv.engine.shared.holder import Holder

__all__ = ["Member", "sleep_on"]

WATCH_S = 0.1  # how often a member's thread looks at the control page while processes write
SLEEP_S_MAX = 20.0  # a process that has lost the control page on a full disk cannot wake a thread that sleeps on it
RETRY_S = 2.0  # the pause after a failed takeover, unless a caller is waiting
PAUSE_S = 0.005
RESUME_PAUSES = 100  # how long a joining member polls for another one's recovery before it asks for a holder
START_MS = 500  # a member that starts a helper announces that ten times a second, and is replaced after this silence


class Member:
    """One handle's membership. Any thread may call the methods.

    The member's thread calls `on_wake` whenever it wakes, and periodically for as long as that returns True. `kind` is
    MEMBER except in a helper process."""

    folder: Folder

    def __init__(self, setup: Setup, on_wake: Callable[[], bool], kind: HolderKind = HolderKind.MEMBER) -> None:
        self._kind = kind
        self.in_process = setup.in_process
        self._seen: tuple[int, ...] = ()  # the control page's counters at the last check
        self.pid = os.getpid()
        self.holder: Holder | None = None
        self._setup = setup
        self._on_wake = on_wake
        self._wakes = Wakeup()
        self._leaving = False
        self._spawned_in = -1  # the term in which this member last started a helper without waiting
        self._error: Exception | None = None  # the error that ended the thread
        self._refusal: Exception | None = None  # the error of the last takeover
        self._stepped, self._left = Signal(), Signal()
        self._thread: threading.Thread | None = None
        # held while the thread is started, and while a member without one leaves
        self._mutex = interrupt_safe(threading.RLock())

    def join(self) -> ControlPage:
        """Join, and return the control page once the directory can be read. After an error or an interrupt, no lock is
        held."""
        try:
            # A finalizer that used the handle here would wait for this very join.
            with typed_os_errors(self._setup.path), collector_paused:
                finish_first(self._enter)
                page = self.folder.page
                has_work = self._replace_limited_helper() or (not self.in_process and bool(self._resume()))
            if self.in_process:
                self._start_thread()
                _wait(self._stepped)
                if self._error is not None:
                    raise self._error
            if self._kind:  # a helper has one attempt
                if self._refusal is not None:
                    raise self._refusal
            elif not page[Word.SEGMENT]:
                self.ask("wait")
            elif has_work:
                with contextlib.suppress(NoKVError):  # the log can be read, and the write that needs a holder raises it
                    self.provide_holder()
        except BaseException:
            self._error = None
            self.leave()
            raise
        return page

    def _enter(self) -> None:
        files, path = self._setup.files, self._setup.path
        reserve = Reserve(files, f"{path}/{WAL_DIRECTORY}")  # the control page needs room, even on a full disk
        self.folder = reserve.spend(lambda: Folder(files, path, helper=bool(self._kind)))

    def _resume(self, room: int | None = None, epoch: int = 0) -> bool | None:
        """Recover the log unless another process does so, and return True if there is work for a holder. Return None if
        the log could not be opened this way. With `room`, add a segment, unless the `epoch` is over."""
        folder, long = self.folder, []

        def is_done() -> bool:
            return bool(folder.page[Word.SEGMENT]) if room is None else folder.page[Word.EPOCH] != epoch

        def resume() -> None:
            if (page := folder.claim()) is not None:
                with contextlib.closing(page.descriptor):
                    if not is_done():
                        long.append(resume_log(self._setup, page, room))

        # This process may have a resource limit that a helper can lift. Otherwise the helper reports the same error.
        with contextlib.suppress(OSError):
            for _ in range(RESUME_PAUSES):
                if is_done():
                    return any(long)
                finish_first(resume)
                if not long:
                    time.sleep(PAUSE_S)
        return None

    def make_room_alone(self, epoch: int, size: int) -> bool:
        """Add a segment to the log, if there has been no holder or the last one has closed. Return False if the caller
        has to ask a holder instead. A log that has become long gets a helper."""
        page = self.folder.page
        if self.in_process or page[Word.FAILED] or self._is_starting():
            return False
        if page[Word.HOLDER] and (page[Word.CLOSED] != epoch or page.has_holder()):
            return False
        self._check_joined()
        with collector_paused:  # a finalizer that wrote here would wait for this very call
            self._await_other_member()
            has_work = self._resume(size, epoch)
        try:
            if has_work:
                self.provide_holder()
            elif page[Word.HOLDER]:  # the members have needed one before, and their next writes may leave garbage
                self.provide_holder_soon()
        except ImportError as error:  # a deployment has removed NoKV's files, and the segment is there without them
            message = f"{self._setup.path}: no helper process ({error}), so the log grows until this program restarts"
            warnings.warn(message, RuntimeWarning, stacklevel=1)
        return has_work is not None and bool(page[Word.OPEN])

    def _await_other_member(self) -> None:
        """Wait briefly while another member adds a segment."""
        page = self.folder.page
        for _ in range(RESUME_PAUSES):
            if page[Word.HOLDER] or not page.has_holder():
                return
            time.sleep(PAUSE_S)

    def leave(self, *, wait: bool = True) -> None:
        """Leave the directory, and raise any error of the holder's close. An interrupt ends the wait for that close,
        which continues in the background."""
        with self._mutex:
            first, self._leaving = not self._leaving, True
            if self._thread is None:
                if first and hasattr(self, "folder"):
                    with typed_os_errors(self._setup.path):
                        self.folder.leave(self._continue_helper)
                return
        if (holder := self.holder) is not None:
            holder.hurry()
        self._wake()
        if wait:
            _wait(self._left)
            error, self._error = self._error, None
            if error is not None:
                raise error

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
                    thread = threading.Thread(target=self._run, name="nokv-member", daemon=True)
                    thread.start()
                    self._thread = thread

        with collector_paused:
            finish_first(start)

    def _wake(self) -> None:
        self._wakes.send()
        self.folder.page.wake()

    # -- the member's thread ------------------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            with typed_os_errors(self._setup.path), contextlib.ExitStack() as stack:
                stack.callback(self.folder.leave, self._continue_helper)
                stack.callback(self._resign)
                with collector_paused:  # a finalizer that used the handle here would wait for this very step
                    pause_s = self._step()
                    self._stepped.set()
                while not self._leaving or (self.holder is not None and not self.holder.may_close()):
                    self._pause(pause_s)
                    pause_s = self._step()
        except Exception as error:  # `join`, `ask` or `leave` raises it
            self._error = error
        finally:
            self._leaving = True
            self._left.set()
            self._stepped.set()

    def _pause(self, pause_s: float | None) -> None:
        """Sleep for this long, or with None until something happens on the control page. `_wake` ends both."""
        page = self.folder.page
        if pause_s is None:
            ticket = page.arm()
            if (
                not self._wakes.is_pending()
                and self._seen == self._look()
                and not (self.holder and self.holder.retiring)
            ):
                sleep_on(page, ticket, SLEEP_S_MAX)
        self._wakes.take(pause_s or 0)

    def _look(self) -> tuple[int, ...]:
        page = self.folder.page
        return page[Word.SEQUENCE], page[Word.MANIFEST], page[Word.EPOCH]

    def _step(self) -> float | None:
        """Return the time until the next step, or None if there is nothing to do until a process writes."""
        seen, self._seen = self._seen, self._look()
        busy = self._on_wake() or seen != self._seen or self._leaving
        if self.holder is not None:
            busy = self.holder.tick() or busy
            self._leaving = self._leaving or self.holder.retiring
        elif self._kind and seen:
            return WATCH_S  # a helper that has not become the holder is about to leave
        elif self.in_process and not self._leaving and not self.folder.page.has_holder():
            try:
                self._take_over()
            except Busy:  # a member is stopped with the control page's lock: `ask` waits for that
                return WATCH_S
            except Exception as error:  # `ask` raises it
                self._refusal = error
                return RETRY_S
            busy = True
        if not busy:
            return None
        return WATCH_S if self.holder is None or self._leaving else self._setup.options.sync_interval_ms / 1000

    def _take_over(self) -> None:
        from nokv.engine.shared.holder import Holder

        with typed_os_errors(self._setup.path):
            if (page := self.folder.claim()) is not None:
                page[Word.STARTING] = 0
                self.holder = Holder(self._setup, self.folder, page, self._kind)
                self.holder.begin()  # only now, so that a caller that gets an answer finds `holder` set

    # -- helpers ------------------------------------------------------------------------------------------------------
    def provide_holder(self) -> None:
        """Start a helper if there is no holder, or let this member's thread become the holder. Raises the errors of the
        helper's open. Another process may still be starting one when this returns."""
        if not self.in_process and not self.folder.page.has_holder():
            self.folder.page.position()  # raises Busy behind a stopped writer, which a helper could not pass either
            self._start_helper()
        if self.in_process:
            self._start_thread()
            self._wake()

    def provide_holder_soon(self) -> None:
        """Like `provide_holder`, but do not wait for the helper, unless the last one that was started so never came."""
        page = self.folder.page
        if self.in_process or self._spawned_in == page[Word.TERM]:
            self.provide_holder()
        elif not page.has_holder() and not self._is_starting():
            from nokv.engine.shared.launch import spawn_helper

            self._spawned_in = page[Word.TERM]
            self._announce_start()
            if spawn_helper(self._setup, page.slot):
                page[Word.STARTING] = time.monotonic_ns() // 1_000_000 + START_MS - 1  # nothing will renew it
            else:
                page[Word.STARTING] = 0
                self.provide_holder()

    def _is_starting(self) -> bool:
        since = self.folder.page[Word.STARTING]
        return bool(since) and abs(time.monotonic_ns() // 1_000_000 - since) < START_MS

    def _start_helper(self) -> None:
        """Start a helper unless another member is doing so. Members coordinate through a timestamp, because a stopped
        member would keep a lock. If two helpers start at once, one of them exits."""
        from nokv.engine.shared.launch import start_helper

        page = self.folder.page
        if not self._is_starting():
            self._announce_start()
            try:
                self.in_process = not start_helper(self._setup, self._announce_start, page.slot)
            finally:
                page[Word.STARTING] = 0

    def _announce_start(self) -> None:
        self.folder.page[Word.STARTING] = time.monotonic_ns() // 1_000_000

    def _continue_helper(self) -> None:
        from nokv.engine.shared.asking import continue_helper

        continue_helper(self.folder)

    def _replace_limited_helper(self) -> bool:
        """End a helper whose resource limits this process does not have. Return True if there was one."""
        page = self.folder.page
        if page[Word.HELPER] != HolderKind.LIMITED_HELPER or self._kind:
            return False
        from nokv.engine.shared.asking import StallTimer, send
        from nokv.engine.shared.launch import is_limited
        from nokv.engine.shared.requests import encode

        if is_limited() or not page.has_holder():
            return False
        with contextlib.suppress(OSError, Busy):
            self._announce_start()  # so that the limited member leaves it to us
            send(self.folder, encode("retire"), "retire", StallTimer(page))
            for _ in range(int(RETRY_S / PAUSE_S)):
                if not page.has_holder():
                    break
                self._announce_start()
                time.sleep(PAUSE_S)
        page[Word.STARTING] = 0
        return True

    def has_left(self, timeout_s: float) -> bool:
        """Wait for up to `timeout_s` until the member's thread has left the directory."""
        self._left.wait(timeout_s)
        return self._left.is_set()

    def _resign(self) -> None:
        if self.holder is not None:
            try:
                self.holder.close()
            finally:
                self.holder = None

    # -- asking the holder --------------------------------------------------------------------------------------------
    def ask(self, operation: str, *arguments: object) -> Any:
        """Send a request to the current or next holder, and return its answer. There is no time limit while the holder
        sends heartbeats.

        Raises the error of the holder or of a failed takeover. Raises Busy if the holder or a writer is stopped. Raises
        Indeterminate if that happens, or the holder dies, during a request that cannot be repeated."""
        from nokv.engine.shared.asking import StallTimer, send
        from nokv.engine.shared.requests import encode, outcome

        request, page, refusal = encode(operation, *arguments), self.folder.page, self._refusal
        timer = StallTimer(page)
        while True:
            self._check_joined()
            if self._refusal is not refusal and self._refusal is not None:
                raise self._refusal
            with typed_os_errors(page.path, "reached"):
                if (answer := send(self.folder, request, operation, timer)) is not None:
                    return outcome(answer)
                try:
                    if page[Word.FAILED] and not self.in_process and not page.has_holder():
                        cause, hint = "a write or a sync failed", "close it in all processes and reopen"
                        raise ReadOnly(f"{page.path} is read-only: {cause}", cause=cause, hint=hint)
                    self._check_joined()
                    self.provide_holder()
                    page.wake()  # a holder whose socket has been removed notices that
                except OSError:
                    self._check_joined()  # another thread has closed the descriptors
                    raise
            time.sleep(PAUSE_S)
            timer.spend(PAUSE_S, connected=False)

    def _check_joined(self) -> None:
        if self._leaving:
            raise Closed("the database is closed", hint="open it again with nokv.open") from self._error
        self.folder.check_page()
        if self.folder.is_removed:
            raise ReadOnly(f"{self._setup.path} was removed while it was open", hint="close it, and open it again")


def sleep_on(page: ControlPage, ticket: int, timeout_s: float = -1) -> None:
    """Call `ControlPage.wait`. Sleep briefly instead if gevent or eventlet has turned threads into greenlets, which
    must not block."""
    if isinstance(time.sleep, type(len)):
        page.wait(ticket, timeout_s)
    else:
        time.sleep(WATCH_S if timeout_s < 0 else min(timeout_s, WATCH_S))


def _wait(flag: Signal) -> None:
    while not flag.is_set():
        flag.wait(WATCH_S)
