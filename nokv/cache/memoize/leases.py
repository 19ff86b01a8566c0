"""When several callers miss the same key, the one that gets a lease computes, and the others wait.

A lease is a key with a short time to live that a thread renews. It therefore ends soon after its process dies or is
stopped. A caller that stores no result leaves FAILED in its place, and the waiters then compute side by side.
"""

import contextlib
import os
import threading
import time
import weakref
from typing import Any

from nokv.cache.store import Store
from nokv.env.hosts import threads_are_safe
from nokv.env.locks import interrupt_safe
from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError

LEASE_MS = 3000
FAILED = b"failed"  # stored in place of a lease whose owner has no result
FAILED_MS = 1000  # how long that stays
NO_LEASE = b"no lease"  # stands in for the token of a caller that computes without a lease
RENEWALS_PER_LEASE = 4
TOKEN_BYTES = 12  # earlier.py recognises a lease by this size

_leases: weakref.WeakSet[Leases] = weakref.WeakSet()


class Leases:
    """The leases that this process holds in one cache."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._prefix = store.prefix + b"l"  # of the leases' keys
        self.forked()
        _leases.add(self)

    def forked(self) -> None:
        """Start without leases. Those of a fork's parent stay the parent's."""
        self._held: dict[bytes, bytes] = {}  # the key of each lease, by its token
        self._mutex = interrupt_safe(threading.RLock())  # a finalizer may call a memoized function
        self._renewing = False

    def take(self, name: str) -> bytes | None:
        """Return a token for `release`, None if another caller has the lease, or NO_LEASE if the last one failed."""
        key = self._prefix + name.encode(errors="surrogatepass")
        token = os.urandom(TOKEN_BYTES)
        found = self._swap(key, old=None, new=token)
        if found is not None:
            return NO_LEASE if found == FAILED else None
        with self._mutex:
            self._held[token] = key
            needs_thread = not self._renewing and threads_are_safe()
            self._renewing |= needs_thread
        if needs_thread:
            with contextlib.suppress(RuntimeError):  # Python is shutting down: the lease lasts LEASE_MS
                ShieldedThread(target=self._renew, name="nokv-leases", daemon=True).start()
        return token

    def release(self, token: bytes, *, failed: bool = False) -> None:
        """End a lease. With `failed`, tell the waiters that no result is coming."""
        if (key := self._held.pop(token, None)) is not None:
            with contextlib.suppress(NoKVError):  # the lease ends by itself
                self._swap(key, token, FAILED if failed else None)

    def _swap(self, key: bytes, old: bytes | None, new: bytes | None) -> bytes | None:
        """Replace the lease if it is `old`. Return what was found."""

        def swap(txn: Any) -> bytes | None:
            found: bytes | None = txn.get(key)
            if found == old and new is None:
                txn.delete(key)
            elif found == old:
                txn.put(key, new, ttl_ms=FAILED_MS if new == FAILED else LEASE_MS)
            return found

        return self._store.write(swap)

    def _renew(self) -> None:
        """Renew this process's leases until it has none. This runs on a thread of its own."""
        while True:
            time.sleep(LEASE_MS / 1000 / RENEWALS_PER_LEASE)
            with self._mutex:
                if not (held := self._held.copy()):
                    self._renewing = False
                    return
            for token, key in held.items():
                with contextlib.suppress(NoKVError):  # at worst the lease ends, and another caller computes too
                    self._swap(key, token, token)


def _after_fork_in_child() -> None:
    for leases in list(_leases):
        leases.forked()


os.register_at_fork(after_in_child=_after_fork_in_child)
