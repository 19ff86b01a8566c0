"""Records for how long the replicas of this store may have promised not to vote, which read leases depend on.

A replica must keep such a promise across a restart, but does not know afterwards whether it gave one. So the store
records the duration of its promises before it gives the first one, and after a start all its replicas wait that long
before they vote. If an earlier start gave longer promises, or leases are now off, the record is updated after that
wait.
"""

from collections.abc import Callable

from nokv.cluster.raft import RaftConfig, ReadMode
from nokv.cluster.raftstore.meta.localmeta import LocalMeta


class VotePromises:
    def __init__(self, meta: LocalMeta, clock: Callable[[], int], promise_ns: int) -> None:
        """`promise_ns` is 0 if read leases are off. `clock` must be the lease clock of the `MultiRaftHost`."""
        self._meta = meta
        self._clock = clock
        self._promise_ns = promise_ns
        self._recorded_ns = 0
        self._until_ns = 0

    def open(self) -> None:
        """Load and update the recorded duration. Call this before the first replica starts."""
        self._recorded_ns = self._meta.vote_promise_ns()
        if self._recorded_ns < self._promise_ns:
            self._record()
        if self._recorded_ns:
            self._until_ns = self._clock() + self._recorded_ns

    def configure(self, config: RaftConfig) -> None:
        """Set the lease options in the Raft configuration of a replica that is about to start."""
        config.read_mode = ReadMode.LEASE if self._promise_ns else ReadMode.SAFE
        config.vote_promise_ns = self._promise_ns
        config.promised_until_ns = self._until_ns

    def tick(self) -> None:
        if self._recorded_ns != self._promise_ns and self._clock() >= self._until_ns:
            self._record()

    def _record(self) -> None:
        self._meta.save_vote_promise(self._promise_ns)
        self._recorded_ns = self._promise_ns
