"""Runs a call that may stall in a thread of its own, so that a signal or a timeout can end the wait for it."""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from nokv.env.clock import SystemClock
from nokv.env.ports import Clock
from nokv.env.threads import ShieldedThread

SIGNAL_CHECK_S = 0.2
# `in_parallel` starts no further item while this many, or more than this many bytes of them, are under way.
PARALLEL_MAX = 16
PARALLEL_BYTES_MAX = 32 << 20


def in_background[T](work: Callable[[], T]) -> Future[T]:
    """Start `work`. Unlike a thread pool's, its thread does not keep the process from exiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # the future raises it
            future.set_exception(error)

    ShieldedThread(target=run, name="nokv-backup", daemon=True).start()
    return future


class Start(Protocol):
    """Begins work that may block, and returns its future. The work runs once: on another thread, later, or at once."""

    def __call__[T](self, work: Callable[[], T], /) -> Future[T]: ...


@dataclass(slots=True, frozen=True)
class Ports:
    """The clock and the background work of a backup, which a simulator replaces. The repository is a port as well."""

    clock: Clock = field(default_factory=SystemClock)
    start: Start = in_background
    """For the work of a follower, which never waits for it."""
    start_transfer: Start = in_background
    """For the requests of an upload, which waits for them."""

    def monotonic_s(self) -> float:
        return self.clock.monotonic_ns() / 1e9


def has_ended[T](future: Future[T], timeout_s: float = math.inf) -> bool:
    """Wait for the work, and return False if it has not ended within `timeout_s`.

    The wait is cut into slices, because a signal does not wake it if another thread has received the signal, or if the
    signal came just before the wait began.
    """
    deadline = time.monotonic() + timeout_s
    while not future.done() and time.monotonic() < deadline:
        wait([future], SIGNAL_CHECK_S)
    return future.done()


def result_of[T](future: Future[T]) -> T:
    """Like `future.result()`, but a signal can always end the wait."""
    has_ended(future)
    return future.result()


def in_parallel[Item, T](
    work: Callable[[Item], T], items: Iterable[Item], size: Callable[[Item], int] = lambda _item: 0
) -> Iterator[T]:
    """Yield the result for each item, in order, while the next ones are under way. This hides a bucket's latency.

    `size` returns the number of bytes that an item counts towards PARALLEL_BYTES_MAX."""
    running: deque[tuple[Future[T], int]] = deque()  # each with the size of its item

    def oldest_result() -> T:
        future, _ = running.popleft()
        return result_of(future)

    for item in items:
        while len(running) >= PARALLEL_MAX or sum(item_bytes for _, item_bytes in running) > PARALLEL_BYTES_MAX:
            yield oldest_result()
        running.append((in_background(partial(work, item)), size(item)))
    while running:
        yield oldest_result()
