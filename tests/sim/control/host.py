"""An asyncio event loop in virtual time, with processes that can be killed, paused and restarted.

Inside the simulator, `asyncio.get_running_loop()` returns a `VirtualLoop`. It never waits: when no callback is ready,
time jumps to the next timer. The same calls produce the same order of callbacks, so runs are repeatable.

A `Life` is one run of a simulated process, from its start to its death. It owns everything that runs in its `context`,
which asyncio passes on to callbacks, tasks and timers. A life can be:

    killed  None of its callbacks runs again, not even `finally` blocks, as with kill -9.
    paused  Its callbacks are held, and run in order when it resumes. Its clocks keep running, as with SIGSTOP.
"""

import asyncio
import contextvars
import heapq
import inspect
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from math import ceil
from typing import Any

from tests.support.fakes.files import CrashPoint

_LIFE: contextvars.ContextVar[Life] = contextvars.ContextVar("life")
THREAD_HOP_NS = 1_000_000
"""The simulated delay of a call on another thread."""
WAY_OUT_MAX = 10


class Life:
    """One run of a process. `on_step` is called after each of its callbacks, outside the context of any life."""

    __slots__ = ("alive", "checks", "context", "held", "loop", "name", "node_id", "on_step", "paused", "tasks")

    def __init__(self, loop: VirtualLoop, name: str, node_id: int) -> None:
        self.loop = loop
        self.name = name
        self.node_id = node_id
        self.alive = True
        self.paused = False
        self.held: list[VirtualHandle] = []
        self.tasks: list[asyncio.Task[Any]] = []
        self.on_step: Callable[[], None] | None = None
        self.checks: list[Callable[[], None]] = []
        """The checks of the clients that run in this process, which are called after each of its callbacks."""
        self.context = contextvars.Context()
        self.context.run(_LIFE.set, self)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        """Schedule a callback that belongs to this life."""
        self.loop.call_soon(callback, *args, context=self.context)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return self.context.run(self.loop.create_task, work)

    def kill(self) -> None:
        self.alive = False
        self.held.clear()

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Run the callbacks that were held back, in the order in which they became due."""
        if self.paused:
            self.paused = False
            held, self.held = self.held, []
            self.loop.requeue(held)


class VirtualHandle:
    __slots__ = ("args", "callback", "cancelled_", "context", "when_ns")

    def __init__(
        self, callback: Callable[..., Any], args: tuple[Any, ...], context: contextvars.Context, when_ns: int
    ) -> None:
        self.callback = callback
        self.args = args
        self.context = context
        self.when_ns = when_ns
        self.cancelled_ = False

    def cancel(self) -> None:
        self.cancelled_ = True

    def cancelled(self) -> bool:
        return self.cancelled_

    def when(self) -> float:
        return self.when_ns / 1e9


class VirtualLoop:
    """The part of an event loop that coroutines without sockets need. It is also a `multiraft.Scheduler`."""

    def __init__(self) -> None:
        self.now_ns = 1_000_000_000
        self.events = 0
        self.problems: list[str] = []
        self._ready: deque[VirtualHandle] = deque()
        self._timers: list[tuple[int, int, VirtualHandle]] = []
        self._order = 0
        self._every: list[asyncio.Task[Any]] = []
        self._world = contextvars.Context()

    # -- what asyncio asks for ----------------------------------------------------------------------------------------
    def time(self) -> float:
        return self.now_ns / 1e9

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> VirtualHandle:
        handle = VirtualHandle(callback, args, context or contextvars.copy_context(), self.now_ns)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> VirtualHandle:
        return self._at(self.now_ns + max(0, ceil(delay * 1e9)), callback, args, context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> VirtualHandle:
        when_ns = max(self.now_ns, ceil(when * 1e9))
        if when_ns / 1e9 < when:  # if it was rounded down, a caller that checks the time would wait again, forever
            when_ns += 1
        return self._at(when_ns, callback, args, context)

    def _at(
        self, when_ns: int, callback: Callable[..., Any], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> VirtualHandle:
        if context is None:  # The world's context is empty, and so it is false.
            context = contextvars.copy_context()
        handle = VirtualHandle(callback, args, context, when_ns)
        self._order += 1
        heapq.heappush(self._timers, (when_ns, self._order, handle))
        return handle

    def world_later(self, delay_s: float, callback: Callable[..., Any], *args: Any) -> VirtualHandle:
        """Schedule a callback that belongs to no process, such as a network delivery or a fault."""
        return self._at(self.now_ns + max(0, ceil(delay_s * 1e9)), callback, args, self._world)

    def world_at(self, when_ns: int, callback: Callable[..., Any], *args: Any) -> VirtualHandle:
        return self._at(when_ns, callback, args, self._world)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    def create_task(self, coro: Any, *, name: object = None, context: Any = None) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self, name=None if name is None else str(name))  # type: ignore[arg-type]
        life = _LIFE.get(None)
        if life is not None:
            # Keep a reference, or a dead life's coroutines would be closed early and their `finally` blocks would run.
            if len(life.tasks) > 256:
                life.tasks = [each for each in life.tasks if not each.done()]
            life.tasks.append(task)
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Run `func` on this loop, all at once and after a short delay, in place of another thread."""
        future = self.create_future()

        def run() -> None:
            try:
                result = func(*args)
            except BaseException as error:
                if not future.done():
                    future.set_exception(error)
                return
            if not future.done():
                future.set_result(result)

        self._at(self.now_ns + THREAD_HOP_NS, run, (), None)
        return future

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is None or not isinstance(error, CrashPoint):
            self.problems.append(f"{context.get('message')}: {error!r}")

    # -- time ---------------------------------------------------------------------------------------------------------
    def requeue(self, handles: list[VirtualHandle]) -> None:
        self._ready.extend(handles)

    def run[T](self, work: Coroutine[Any, Any, T], seconds: float) -> T:
        """Run `work` and cancel the remaining tasks, like `asyncio.run`. Raise TimeoutError after `seconds`."""
        with self.running():
            try:
                return self._result_of(self.create_task(work), seconds)
            finally:
                while tasks := asyncio.all_tasks():  # A cancelled task may start new tasks to clean up.
                    for task in tasks:
                        task.cancel()
                    self._result_of(asyncio.gather(*tasks, return_exceptions=True), seconds)

    def _result_of[T](self, future: asyncio.Future[T], seconds: float) -> T:
        if not self.run_until(self.now_ns + ceil(seconds * 1e9), future.done):
            raise TimeoutError(f"{future!r} has not ended after {seconds:g} s of virtual time")
        return future.result()

    def run_until(self, end_ns: int, done: Callable[[], bool] | None = None) -> bool:
        """Run all callbacks due by `end_ns`. Return True early if `done()`, which is checked before time moves."""
        ready, timers = self._ready, self._timers
        while True:
            while ready:
                self._run(ready.popleft())
            if done is not None and done():
                return True
            while timers and timers[0][2].cancelled_:
                heapq.heappop(timers)
            if not timers or timers[0][0] > end_ns:
                self.now_ns = max(self.now_ns, end_ns)
                return False
            now = self.now_ns = timers[0][0]
            while timers and timers[0][0] == now:
                ready.append(heapq.heappop(timers)[2])

    def _run(self, handle: VirtualHandle) -> None:
        if handle.cancelled_:
            return
        life = handle.context.get(_LIFE)
        if life is None:
            self.events += 1
            handle.context.run(handle.callback, *handle.args)
            return
        if not life.alive:
            return
        if life.paused:
            life.held.append(handle)
            return
        self.events += 1
        try:
            handle.context.run(handle.callback, *handle.args)
        except CrashPoint:
            pass  # The process crashed in the callback. `on_step` detects the crashed disk.
        for check in life.checks:
            check()
        if life.on_step is not None:
            life.on_step()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make this the thread's running loop during the block."""
        before = asyncio.events._get_running_loop()
        asyncio.events._set_running_loop(self)  # type: ignore[arg-type]
        try:
            yield
        finally:
            asyncio.events._set_running_loop(before)


def discard(life: Life) -> None:
    """Dispose of a life's remaining tasks without warnings. Call this only when nothing uses the life any more."""
    life.kill()
    for task in life.tasks:
        if not task.done():
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            coroutine = task.get_coro()
            if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
        elif not task.cancelled():
            task.exception()  # Mark the exception as retrieved.
    life.tasks.clear()


def unwind(life: Life) -> None:
    """Run the cleanup of a dead process's coroutines, which the garbage collector would otherwise run with warnings.

    Call this only at the end of a run, within `VirtualLoop.running`."""
    for task in life.tasks:
        coroutine = task.get_coro()
        if task.done() or not inspect.iscoroutine(coroutine):
            continue
        for _ in range(WAY_OUT_MAX):
            try:
                coroutine.close()
            except RuntimeError:  # The coroutine awaited something during its cleanup.
                continue
            except BaseException:  # the cleanup may fail, because its disk and its peers are gone
                continue
            break


class SimClock:
    """The `nokv.env.Clock` of one machine. It has its own rate, and a wall clock that may jump."""

    __slots__ = ("_base_ns", "_loop", "rate", "wall_ms")

    def __init__(self, loop: VirtualLoop, *, rate: float = 1.0, wall_ms: int = 1_700_000_000_000) -> None:
        self._loop = loop
        self._base_ns = loop.now_ns
        self.rate = rate
        self.wall_ms = wall_ms

    def monotonic_ns(self) -> int:
        return self._base_ns + int((self._loop.now_ns - self._base_ns) * self.rate)

    def time_ms(self) -> int:
        return self.wall_ms + self.monotonic_ns() // 1_000_000

    def jump_ms(self, delta_ms: int) -> None:
        self.wall_ms = max(0, self.wall_ms + delta_ms)
