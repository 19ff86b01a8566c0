"""The event loop of all blocking clients. There is one per process, on its own thread, until the process ends."""

import asyncio
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any

from nokv._ext.base.scopes import exempt_inherited
from nokv.client.forks import register
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.locks import interrupt_safe
from nokv.env.threads import ShieldedThread
from nokv.errors import Closed, Forked, UsageError


class LoopThread:
    """An event loop on a thread. Any other thread may call `run`. A forked child cannot use its parent's instance."""

    _shared: LoopThread | None = None
    _making = interrupt_safe(threading.Lock())

    @classmethod
    def shared(cls) -> LoopThread:
        """Return the loop of this process, after starting it if there is none."""
        thread = cls._shared
        if thread is None or thread.pid != os.getpid():
            with cls._making:
                thread = cls._shared
                if thread is None or thread.pid != os.getpid():
                    thread = cls._shared = cls("nokv clients")
        return thread

    def __init__(self, name: str) -> None:
        self.pid = os.getpid()
        fill_standard_descriptors()
        # Callers compute their deadlines with `time.monotonic`, so the loop must use that clock too. The loop of the
        # program's policy might not: on macOS, uvloop's clock is ahead by the time that the machine has slept.
        self._loop = asyncio.SelectorEventLoop()
        self._thread = ShieldedThread(target=self._main, name=name, daemon=True)
        self._thread.start()
        self.ident = self._thread.ident
        register(self)

    def left_behind(self) -> None:
        """Do nothing. The child of a fork keeps this loop, which it must not free, and `shared` makes another."""

    def _main(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result.

        Ctrl-C cancels it. Raise Closed if another thread closes the client.
        """
        problem = self._problem()
        if problem is not None:
            coroutine.close()
            raise problem
        exempt_inherited()
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except CancelledError:
            raise Closed("the client was closed during this call; a write may have happened") from None
        except BaseException:
            future.cancel()
            raise

    def start_here[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Like `run`, but the calling thread runs the coroutine until that awaits `Deadlines.on_loop`.

        The caller must have checked that this loop belongs to its process."""
        if threading.get_ident() != self.ident:
            # The coroutine either finishes here, or yields once in `on_loop`, and the event loop then resumes it.
            try:
                coroutine.send(None)
            except StopIteration as done:
                return done.value  # type: ignore[no-any-return]
        return self.run(coroutine)

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Schedule the coroutine without waiting.

        This also works on the loop's own thread, where a finalizer may run.
        """
        if self.pid == os.getpid():
            asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        else:
            coroutine.close()

    def _problem(self) -> Exception | None:
        """Return the error for a caller that would wait forever: in a forked child, or on the loop itself."""
        if os.getpid() != self.pid:
            return Forked("the process forked after this connection was made", hint="connect in the child, too")
        if threading.current_thread() is self._thread:
            return UsageError("a blocking call from the clients' own event loop")
        return None


def _new_lock() -> None:
    LoopThread._making = interrupt_safe(threading.Lock())  # the parent's may have been held


os.register_at_fork(after_in_child=_new_lock)
