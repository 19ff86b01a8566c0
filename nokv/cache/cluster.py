"""The store of a cache in a cluster.

A cache *notes* its reads: it records which entries were read, so that eviction can spare them. That and fetching the
settings takes several requests and a replicated write. A thread does it here, so that a hit costs one request. The
thread starts with the first read, and ends when there has been none for a while.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import nokv
from nokv.cache.settings import Settings
from nokv.cache.store import REFRESH_S, UNOPENED, Store
from nokv.env.hosts import threads_are_safe
from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError

IDLE_ROUNDS_MAX = 20  # the thread ends after this many rounds without a read


class ClusterStore(Store):
    """A `Store` that reaches its database through a client.

    `_client` is UNOPENED until `open`, and `db` until a call has found the cache's keys. `release` resets both."""

    def __init__(self, location: str, namespace: str, changes: Settings, options: dict[str, Any]) -> None:
        super().__init__(location, namespace, changes, options)
        self._client: Any = UNOPENED
        self._stopping = threading.Event()
        self._noting = False  # the thread runs

    def open(self) -> None:
        """Connect. Nothing is sent yet, so a program can start while its cluster is unreachable."""
        self._client = nokv.connect(self.location, **self.options)

    def _exchange(self, db: Any) -> None:
        super()._exchange(self._located() if db is UNOPENED else db)

    def _located(self) -> Any:
        """Return the cache's keys. Threads may look for them at the same time, so that none waits twice."""
        keyspace = self.locate(self._client)
        if self.closed:
            return UNOPENED
        self.load_settings(keyspace)
        self.db = keyspace
        return keyspace

    def recover(self, db: Any, error: NoKVError, attempt: int = 0) -> bool:
        if db is UNOPENED and not self.closed:  # another thread's first call has not finished
            self._located()
            return True
        return super().recover(db, error, attempt)

    def look[T](self, operation: Callable[[Any], T], default: T) -> T:
        """Run an operation that only reads. The thread notes the reads, once the stored settings are known."""
        if self._stored is None:
            return super().look(operation, default)
        has_thread = self._start_noting()
        if not has_thread:
            return super().look(operation, default)
        db = self.db
        try:
            return operation(db)
        except NoKVError as error:
            return self.retry(operation, db, error)

    def _start_noting(self) -> bool:
        """Return True if the thread runs. Otherwise the caller has to do its work."""
        if not self._noting and threads_are_safe():
            with self.mutex, contextlib.suppress(RuntimeError):  # Python is shutting down, or has no threads left
                if not self._noting and not self.closed:
                    ShieldedThread(target=self._note, name="nokv-cache-reads", daemon=True).start()
                    self._noting = True
        return self._noting

    def _note(self) -> None:
        """The thread's loop. Each round waits for REFRESH_S, and then notes the reads that have come meanwhile."""
        idle_rounds = 0
        try:
            while idle_rounds < IDLE_ROUNDS_MAX and not self._stopping.wait(REFRESH_S):
                idle_rounds += 1
                if self.read:
                    idle_rounds = 0
                    self._attend_in_background()
        finally:
            with self.mutex:
                self._noting = False

    def _attend_in_background(self) -> None:
        try:
            self.attend()
        except NoKVError as error:
            if not self.closed:
                self.report("noting its reads", error)

    def release(self) -> None:
        self._stopping.set()
        super().release()
        client, self._client = self._client, UNOPENED
        if client is not UNOPENED:
            client.close()

    def forked(self) -> None:
        super().forked()
        self._stopping = threading.Event()
        self._noting = False  # the thread exists only in the parent
