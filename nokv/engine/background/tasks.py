"""Submits background tasks to an executor: flushes, compactions and maintenance of the log.

A task receives the store as its argument. The parts of a database do not refer to the database itself, so that it is
freed as soon as the program drops its last reference.
"""

from collections.abc import Callable
from functools import partial

from nokv._ext.db.apply import WritableStore
from nokv.env.ports import Executor
from nokv.errors import Closed

Step = Callable[[WritableStore], None]


def submit(executor: Executor, store: WritableStore, step: Step) -> bool:
    """Submit a task. Return False if the database is closing or the interpreter is exiting. Raise RuntimeError if no
    thread can be started."""
    try:
        executor.submit(partial(step, store))
    except Closed:
        return False
    except RuntimeError:
        if store._state == 0:
            raise
        return False
    return True


class StepQueue:
    """Submits one kind of task, so that at most one of them waits in the executor's queue."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self._queued = False

    def submit(self, store: WritableStore, step: Step) -> None:
        if self._queued:
            return
        self._queued = True  # set first, because the task may run at once
        submitted = False
        try:
            submitted = submit(self.executor, store, partial(self._run, step))
        finally:
            if not submitted:
                self._queued = False

    def _run(self, step: Step, store: WritableStore) -> None:
        self._queued = False
        step(store)
