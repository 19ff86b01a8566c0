"""An executor without threads, which runs background steps immediately or when the test tells it to."""

from collections import deque
from collections.abc import Callable


class StepExecutor:
    """A `nokv.env.Executor` that runs every step on the caller's thread.

    With `inline=True`, `submit` runs the step itself. Steps never overlap, so one that is submitted by another runs
    after it. With `inline=False`, steps are queued until `run_one`, `run_all` or `drain` is called.
    """

    def __init__(self, *, inline: bool = False) -> None:
        self.inline = inline
        self.ran = 0
        self._queue: deque[Callable[[], None]] = deque()
        self._running = False
        self._closed = False

    @property
    def pending(self) -> int:
        return len(self._queue)

    def submit(self, step: Callable[[], None]) -> None:
        if self._closed:
            raise RuntimeError("the executor is closed")
        self._queue.append(step)
        if self.inline:
            self.run_all()

    def run_one(self) -> bool:
        """Run the oldest step. Return False if there is none, or if one is already running."""
        if self._running or not self._queue:
            return False
        step = self._queue.popleft()
        self._running = True
        try:
            step()
        finally:
            self._running = False
        self.ran += 1
        return True

    def run_all(self) -> int:
        """Run steps until none is left, and return their number."""
        count = 0
        while self.run_one():
            count += 1
        return count

    def drain(self) -> None:
        self.run_all()

    def close(self) -> None:
        """Run the remaining steps, and refuse further ones."""
        self.run_all()
        self._closed = True
