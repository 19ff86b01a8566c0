"""The timers of a directory, which run the interval sync (write/syncer.py) and the reclaimer (reclaim.py).

A timer normally has a thread. An injected executor replaces all threads, so the timer then submits its action to that
executor when the injected clock calls back. A timer refers to its store weakly, and ends with it.
"""

import weakref
from collections.abc import Callable
from typing import NamedTuple, Protocol

from nokv._ext.db.apply import WritableStore
from nokv._ext.threads import gilhandoff
from nokv._ext.threads.process import QuietLock
from nokv.engine.background.signal import Wakeup
from nokv.engine.background.tasks import submit
from nokv.env.executor import DaemonThread
from nokv.env.locks import interrupt_safe
from nokv.env.ports import Clock, Executor, SchedulingClock

IDLE_S = 10.0  # a timer's thread calls `on_idle` after this long without a start


class TimedAction(NamedTuple):
    """The work of a timer. `run` returns the seconds until its next run, or None to wait for the next start."""

    name: str
    delay_s: float  # from a start to the first run
    run: Callable[[WritableStore], float | None]
    urgent: bool = False  # writers hand the GIL to its thread
    on_idle: Callable[[], object] = lambda: None  # its thread calls this after IDLE_S without a start


class Timer(Protocol):
    def start(self) -> None:
        """Run the action after its delay at the latest. Raises RuntimeError if no thread can be started."""

    def stop(self) -> None:
        """End the timer. This is idempotent, and must be called again after an interrupt."""


class Timers:
    """Creates and stops the timers of one store.

    `can_wait` is false for an injected executor whose clock cannot call back. A start then submits its action at once.
    That only makes a sync early, but an action that repeats itself must not be started."""

    def __init__(self, store: WritableStore, clock: Clock, executor: Executor | None) -> None:
        self._store = weakref.ref(store)
        self._executor = executor
        self._call_after_ns: Callable[[int, Callable[[], None]], None] = _call_at_once
        self._timers: list[Timer] = []
        self.threads: list[DaemonThread] = []
        self.can_wait = executor is None
        if not self.can_wait and isinstance(clock, SchedulingClock):
            self._call_after_ns = clock.call_after_ns
            self.can_wait = True

    def add(self, action: TimedAction) -> Timer:
        timer: ThreadTimer | _ExecutorTimer
        if self._executor is None:
            timer = ThreadTimer(self._store, action)
            self.threads.append(timer.thread)
        else:
            timer = _ExecutorTimer(self._store, action, self._executor, self._call_after_ns)
        self._timers.append(timer)
        return timer

    def stop(self) -> None:
        for timer in self._timers:
            timer.stop()


class ThreadTimer:
    """A timer whose thread begins with the first start. `stop` waits for that thread.

    Writers call `start`, also from the main thread. Like nokv/env/executor.py, this uses no lock that is implemented in
    Python."""

    def __init__(self, store: weakref.ref[WritableStore], action: TimedAction) -> None:
        self._store = store
        self._action = action
        self._mutex = interrupt_safe(QuietLock())
        self._start_or_stop = Wakeup()  # ends the wait of an idle thread
        self._stop_request = Wakeup()  # ends the wait for the action's delay, which a start must not shorten
        self._stopping = False
        self.thread = DaemonThread(action.name, self._run)

    def start(self) -> None:
        with self._mutex:
            if not self._stopping:
                self.thread.ensure()
            self._start_or_stop.send()

    def stop(self) -> None:
        # This takes no lock, because a signal handler may close the database in the middle of `start`.
        self._stopping = True
        self._stop_request.send()
        self._start_or_stop.send()
        self.thread.join()

    def _run(self, in_charge: Callable[[], bool]) -> None:
        try:
            self._serve(in_charge)
        finally:
            # Each interrupted start leaves a thread that waits for the same wake-ups, so pass them on.
            if self._stopping:
                self._stop_request.send()
            self._start_or_stop.send()

    def _serve(self, in_charge: Callable[[], bool]) -> None:
        """Run the action whenever it is due.

        A start that Ctrl-C has interrupted can leave an extra thread. `in_charge()` is True for only one of them."""
        delay_s = None  # the time until the next run, or None while the timer waits for a start
        while in_charge():
            if delay_s is None:
                self._wait_for_start()
                delay_s = self._action.delay_s
                continue  # another thread may be in charge by now
            if self._stopping:
                return
            was_stopped = self._stop_request.take(delay_s)  # sleep for the delay
            if was_stopped:
                return
            self._start_or_stop.take()  # the coming run also serves the starts during the delay
            if self._stopping:  # the wake-up of `stop` may just have been taken, and none comes after it
                return
            store = self._store()
            if store is None:
                return
            delay_s = self._act(store)
            del store  # a waiting thread must not keep the store alive

    def _wait_for_start(self) -> None:
        was_woken = self._start_or_stop.take(IDLE_S)
        if not was_woken:
            self._action.on_idle()
            self._start_or_stop.take(None)

    def _act(self, store: WritableStore) -> float | None:
        if not self._action.urgent:
            return self._action.run(store)
        gilhandoff.begin()
        try:
            return self._action.run(store)
        finally:
            gilhandoff.end()


class _ExecutorTimer:
    """A timer without a thread. Each start leads to one task of the executor."""

    def __init__(
        self,
        store: weakref.ref[WritableStore],
        action: TimedAction,
        executor: Executor,
        call_after_ns: Callable[[int, Callable[[], None]], None],
    ) -> None:
        self._store = store
        self._action = action
        self._executor = executor
        self._call_after_ns = call_after_ns
        self._stopped = False

    def start(self) -> None:
        self._schedule(self._action.delay_s)

    def stop(self) -> None:
        self._stopped = True

    def _schedule(self, delay_s: float) -> None:
        self._call_after_ns(round(delay_s * 1e9), self._submit)

    def _submit(self) -> None:
        store = self._store()
        if store is not None and not self._stopped:
            submit(self._executor, store, self._act)

    def _act(self, store: WritableStore) -> None:
        delay_s = self._action.run(store)
        if delay_s is not None:
            self._schedule(delay_s)


def _call_at_once(_delay_ns: int, callback: Callable[[], None]) -> None:
    callback()
