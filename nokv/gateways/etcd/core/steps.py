"""Pausable work, so that a request over many keys does not block the event loop.

Such work is a generator, which yields the cost of what it has done since its last yield and returns its result. One
unit of cost is about one key read and encoded. Costs are counted instead of timed, so a simulation pauses at the same
points as a real server.
"""

from collections.abc import Generator

type Steps[T] = Generator[int, None, T]

BYTES_PER_UNIT = 2048
NEEDS_DISK = 1 << 60
"""A cost that ends any slice, so that the work can move to a thread that may wait for the disk, or back."""


def advance[T](steps: Steps[T], budget: int) -> T | None:
    """Run the work until it has cost `budget`. Return its result, or None if it has not finished."""
    try:
        while budget > 0:
            budget -= next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
    return None


def complete[T](steps: Steps[T]) -> T:
    """Run the work to its end without a pause, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
