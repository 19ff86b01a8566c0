"""The client with which a store finishes transactions whose keys may be on other stores.

A transaction that commits in two phases leaves *locks* on its keys until it is committed or rolled back. A `Step` is
one request of that protocol to one region. `Steps` (client/txn/steps.py) sends them, and has the details.
"""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from nokv.cluster.mvcc.requests import CheckStatus, CommitLocks, Step
from nokv.cluster.mvcc.steps import Answer

if TYPE_CHECKING:
    from nokv.client.cluster_backend import ClusterBackend
    from nokv.cluster.keyspace import Catalog
    from nokv.cluster.mvcc.locks import Lock
    from nokv.rpc.tls import Tls


class Unlocker:
    """Finishes locks for a store, on one event loop.

    The client is loaded on first use, as most stores never need it. The caller may add to `coordinators` later.
    Every call has the client's default timeout, which is what `deadline(None)` means.
    """

    def __init__(self, coordinators: Sequence[str], tls: Tls | None) -> None:
        self._coordinators = coordinators
        self._tls = tls
        self._client: ClusterBackend | None = None

    async def finish(self, key: bytes, lock: Lock, read_ts: int) -> int:
        """Finish the lock and return 0 if its client is dead. Otherwise return its earliest commit timestamp."""
        client = self._connected()
        return await client.steps.finish(key, lock, client.deadlines.deadline(None), read_ts)

    async def send(self, step: Step) -> Answer:
        """Send a step that has one key to that key's region, and return the answer."""
        client = self._connected()
        return await client.steps.send(step, client.deadlines.deadline(None))

    async def status(self, lock: Lock, read_ts: int) -> Answer:
        """Return the status of a lock's transaction, after deciding it if its client is dead."""
        client = self._connected()
        return await client.steps.status(lock, client.deadlines.deadline(None), read_ts)

    async def parallel_status(self, step: CheckStatus, answer: Answer) -> Answer:
        """Return the status of a parallel commit, whose pending outcome is in the `answer` to `step`."""
        client = self._connected()
        return await client.steps.parallel_status(step, answer, client.deadlines.deadline(None))

    async def check_keys(self, keys: Sequence[bytes], start_ts: int) -> Answer:
        """Find out whether a transaction has locked all of these keys, without changing anything."""
        client = self._connected()
        return await client.steps.check_keys(keys, start_ts, client.deadlines.deadline(None), expired=False)

    def commit_later(self, keys: Sequence[bytes], start_ts: int, commit_ts: int) -> None:
        """Commit more keys of a committed transaction in the background."""
        client = self._connected()
        step_for = partial(CommitLocks, start_ts, commit_ts=commit_ts)
        client.finishing.start(client.steps.everywhere(keys, step_for, client.deadlines.deadline(None)))

    async def lock_owners(self) -> set[int]:
        """Return the start_ts of each transaction that has a lock in any region."""
        from nokv.client.txn.locks import lock_owners

        return await lock_owners(self._connected().sender)

    async def catalog(self) -> Catalog:
        """Return the newest catalog of families."""
        client = self._connected()
        return await client.catalog(read_ts=0, deadline=client.deadlines.deadline(None))

    def _connected(self) -> ClusterBackend:
        """Return the client, which is created on the first call, and tell it about any new coordinators."""
        if self._client is None:
            from nokv.client.cluster_backend import ClusterBackend

            self._client = ClusterBackend(self._coordinators, tls_dir=self._tls)
        self._client.sender.control.include(self._coordinators)
        return self._client

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()
