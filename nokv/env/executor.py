"""The real `Executor`, which runs tasks on a background thread, and a way to shield calls from signal handlers.

Python runs signal handlers on the main thread between any two bytecodes, and Ctrl-C raises there. This module therefore
uses no lock that is implemented in Python: a KeyboardInterrupt inside `Condition.__enter__` would keep the lock
forever. It uses only `threading.Lock` in a `with`, and SimpleQueue, whose operations are atomic C calls.
"""

import contextlib
import queue
import sys
import threading
from collections.abc import Callable
from functools import partial

from nokv._ext.threads import gilhandoff
from nokv.env.locks import collector_paused, interrupt_safe
from nokv.env.threads import ShieldedThread
from nokv.errors import Closed

# A signal that arrives just before a wait does not interrupt it. So waits are repeated at this interval.
NOTICE_S = 0.2


class DaemonThread:
    """One daemon thread that is started on first use, and again if a start failed or was interrupted.

    `run` receives a function that returns whether its thread is still the current one. The thread of an interrupted
    start may begin later, beside its successor, and must then exit at once."""

    def __init__(self, name: str, run: Callable[[Callable[[], bool]], None]) -> None:
        self._name = name
        self._run = run
        self._token: object = None
        self._thread: threading.Thread | None = None

    def ensure(self) -> None:
        """Start the thread if it is not running. The caller serializes calls. Raises RuntimeError if no thread can be
        started."""
        if self._thread is not None and self._thread.is_alive():
            return
        token = self._token = object()
        in_charge = partial(self._is_in_charge, token)
        thread = ShieldedThread(target=self._run, args=(in_charge,), name=self._name, daemon=True)
        # A finalizer on the new thread must not run before `is_current` knows that thread. It could wait for a lock
        # of the caller, who waits for the thread to start.
        with collector_paused:
            thread.start()
            self._thread = thread

    def _is_in_charge(self, token: object) -> bool:
        return self._token is token

    @property
    def started(self) -> bool:
        return self._thread is not None

    @property
    def is_current(self) -> bool:
        return self._thread is not None and threading.get_ident() == self._thread.ident

    def join(self) -> None:
        """Wait for the thread to end, unless the caller is that thread."""
        thread = self._thread
        if thread is not None and not self.is_current:
            thread.join()


class ThreadExecutor:
    """A `nokv.env.Executor` with one daemon thread, which starts with the first task. Tasks run in order, one at a
    time.

    The queue is unbounded, because its users submit only a few tasks at a time (the engine one for each kind of work).
    An interrupt in any method leaves the executor working. Call `drain` or `close` again to continue waiting."""

    def __init__(self, name: str = "nokv-background") -> None:
        self._steps: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._mutex = interrupt_safe(threading.Lock())
        self._thread = DaemonThread(name, self._run)
        self._idle = False  # the thread is waiting for a task
        self._expected = False  # `submit` has told `gilhandoff` that the idle thread is about to need the GIL
        self._closed = False

    @property
    def thread(self) -> DaemonThread:
        return self._thread

    @property
    def started(self) -> bool:
        """Whether a task has ever been submitted."""
        return self._thread.started

    def submit(self, step: Callable[[], object]) -> None:
        """Queue a task. Raises Closed, or RuntimeError if no thread can be started, and then does not queue it."""
        with self._mutex:
            if self._closed:
                raise Closed("the executor is closed")
            self._thread.ensure()
            if self._idle and not self._expected:
                self._expected = True
                gilhandoff.expect()
            self._steps.put(step)  # last, so that the thread finds `_expected` set

    def drain(self) -> None:
        """Wait until no task is queued or running. A task must not call this, because it would wait for itself."""
        if self._thread.is_current:
            raise RuntimeError("drain() inside a background step would wait for itself")
        passed = _Mark()
        while self._thread.started:
            with self._mutex:
                ended = self._closed
                if not ended:
                    self._steps.put(passed)
            if ended:
                self._thread.join()
                return
            passed.wait()
            if self._steps.empty():  # otherwise a task has submitted another one
                return

    def close(self, *, finish: bool = False) -> None:
        """Discard the queued tasks, or run them if `finish` is true. Then wait for the running task and end the
        thread."""
        with self._mutex:
            self._closed = True
            with contextlib.suppress(queue.Empty):
                while not finish:
                    step = self._steps.get_nowait()
                    if isinstance(step, _Mark):
                        step()  # a `drain` is waiting for it
            self._steps.put(_end)
        self._thread.join()

    def _run(self, in_charge: Callable[[], bool]) -> None:
        """Run the queued tasks. A thread that is no longer in charge hands its task back and ends."""
        while True:
            self._idle = True
            step = self._steps.get()
            if not in_charge():
                self._steps.put(step)
                return
            self._idle = False
            if expected := self._expected:  # `submit` may be setting it right now
                self._expected = False
            gilhandoff.begin(expected)
            try:
                if step is _end:
                    return
                step()
            except Exception:  # tasks must not raise, so this is a bug: report it and continue
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
            finally:
                del step  # an idle thread must not keep the task's database alive
                gilhandoff.end()


def _end() -> None:
    """The task that ends the thread."""


class _Mark:
    """A task that signals that the tasks before it have run."""

    def __init__(self) -> None:
        self._passed: queue.SimpleQueue[None] = queue.SimpleQueue()

    def __call__(self) -> None:
        self._passed.put(None)

    def wait(self) -> None:
        self._passed.get()


class _Call[T]:
    """A function that runs on another thread, and its outcome. `free` is called when that thread is free again."""

    def __init__(self, function: Callable[[], T], free: Callable[[], None]) -> None:
        self._function = function
        self._free = free
        self._done: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._answer: list[T] = []
        self._error: BaseException | None = None
        self._ended = False

    def run(self) -> None:
        try:
            self._answer.append(self._function())
        except BaseException as error:  # `outcome` raises it in the waiting thread
            self._error = error
        finally:
            self._free()
            self._ended = True
            self._done.put(None)

    def wait(self) -> None:
        """Wait for the call to end. This can be repeated after an interrupt, even one that came just after the end."""
        while not self._ended:
            with contextlib.suppress(queue.Empty):
                self._done.get(timeout=NOTICE_S)

    def outcome(self) -> T:
        error, self._error = self._error, None
        if error is not None:
            try:
                raise error
            finally:
                del error  # the traceback refers to this frame, which would make a cycle
        return self._answer[0]


class Undisturbed:
    """Runs calls from the main thread on other threads, where no signal handler interrupts them. Calls from other
    threads run in place.

    It keeps as many threads as calls have run at once. That is one, unless an interrupted call continues in the
    background."""

    def __init__(self) -> None:
        self._idle: list[ThreadExecutor] = []
        self._all: list[ThreadExecutor] = []

    def call[T](self, function: Callable[[], T], *, finish: bool = True) -> T:
        """Call `function` and return its result.

        With `finish`, a first interrupt is raised only after the call has ended, and a second one at once. Without it,
        the first one is raised at once. The call continues in any case, and `close` waits for it."""
        if threading.get_ident() != threading.main_thread().ident:
            return function()
        executor = self._idle.pop() if self._idle else self._another()
        call = _Call(function, partial(self._idle.append, executor))
        try:
            executor.submit(call.run)
        except RuntimeError, Closed:  # no thread can be started, or the executor is closed
            self._idle.append(executor)
            return function()
        try:
            call.wait()
        except BaseException:
            if finish:
                call.wait()
            raise
        return call.outcome()

    def _another(self) -> ThreadExecutor:
        executor = ThreadExecutor("nokv-call")
        self._all.append(executor)
        return executor

    def close(self) -> None:
        """Wait until every call has ended. A call may do this itself."""
        for executor in self._all:
            executor.close(finish=True)


def call_on_new_thread[T](name: str, function: Callable[[], T]) -> T:
    """Call `function` where no signal handler interrupts it, and return its result.

    A call from the main thread runs on a new thread, which ends with the call. An interrupt is raised at once, and the
    call continues in the background."""
    if threading.get_ident() != threading.main_thread().ident:
        return function()
    call = _Call(function, free=gilhandoff.end)

    def run() -> None:
        gilhandoff.begin()
        call.run()

    thread = ShieldedThread(target=run, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError:  # no thread can be started
        return function()
    call.wait()
    thread.join()
    return call.outcome()
