"""The resources that all parts of a store share: its directory, its Raft host, its replicas, and its event loop.

The helpers of `RegionStore` receive this class, and their other collaborators as separate arguments. It knows none of
them. One thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from nokv.env import Clock
from nokv.env.ports import Randrange
from nokv.multiraft.raftlog import RaftLog
from nokv.mvcc import FAMILY_DEFAULT, FAMILY_WRITE, MVCC_FAMILIES
from nokv.mvcc.locks import LockedKeys
from nokv.raftstore.data.removal import RemovedReplicas
from nokv.raftstore.diagnostics import Diagnostics
from nokv.raftstore.hosting.leaders import Leaders
from nokv.raftstore.hosting.router import Router
from nokv.raftstore.meta.localmeta import LocalMeta
from nokv.raftstore.meta.other_stores import StoreDirectory
from nokv.raftstore.options import StoreOptions
from nokv.raftstore.plans.rebuild import LostReplicas
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.replica.rounds import Rounds
from nokv.raftstore.replica.timestamps import HeardTimestamps
from nokv.raftstore.topology.outbox import Publisher
from nokv.raftstore.tracer import Tracer

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.multiraft.host import MultiRaftHost
    from nokv.raftstore.replica.timestamp_gate import TimestampGate

__all__ = ["Background", "Lane", "LoadPages", "StoreContext"]


class Lane(Enum):
    """A kind of background work. Each has threads of its own, so that it never queues behind another kind."""

    CLIENTS = "clients"
    """Bounded reads for which a client waits."""
    UPKEEP = "upkeep"
    """Short steps, such as flushes, size estimates and the search for garbage."""
    EXPORTS = "exports"
    INSTALLS = "installs"
    JOBS = "jobs"
    """Work that was asked for and grows with the data, such as digests and compactions."""


class Background(Protocol):
    def __call__(
        self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None], lane: Lane = Lane.UPKEEP, /
    ) -> None:
        """Run `work()` on another thread, and then `done(result, error)` on the store's thread."""


LoadPages = Callable[[Callable[[], object], Callable[[], None]], None]
"""See `QueueStore.load_pages`."""


@dataclass(eq=False, repr=False)
class StoreContext:
    """The resources that the parts of one store share."""

    store_id: int
    address: str
    db: DB
    raftlog: RaftLog
    _: KW_ONLY
    clock: Clock
    randrange: Randrange
    schedule: Callable[[Callable[[], None]], object]
    """Runs a callback at the end of the current event-loop iteration."""
    background: Background
    load_pages: LoadPages
    options: StoreOptions
    failpoint: Callable[[str], None]
    busy_clock: Callable[[], int] = lambda: 0
    """Returns the nanoseconds for which the store's thread has been busy."""

    def __post_init__(self) -> None:
        db, clock, store_id = self.db, self.clock, self.store_id
        self.now_ns = clock.monotonic_ns
        self.tracers: list[Tracer] = []
        self.gate: TimestampGate | None = None
        """The gate that gets timestamps for writes, or None if there is no control plane."""
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        self.write_family: int = db.family(FAMILY_WRITE).id
        self.default_family: int = db.family(FAMILY_DEFAULT).id
        self.locked_keys = LockedKeys()
        self.locked_keys.load(db)
        self.meta = LocalMeta(db, create=True)
        self.router = Router(store_id)
        self.diagnostics = Diagnostics(clock)
        self.publisher = Publisher(self.diagnostics)
        self.timestamps = HeardTimestamps(clock)
        self.leaders = Leaders(clock)
        self.other_stores = StoreDirectory(store_id, self.address, self.meta)
        self.address_of = self.other_stores.address_of
        self.lost = LostReplicas(self.meta)
        self.removed = RemovedReplicas(store_id, db, self.meta)
        self.rounds = Rounds(self._schedule_with_cycle, self.now_ns, self.busy_clock)
        self.flush_soon, self.leader_applied = self.rounds.flush_soon, self.rounds.applied
        self._long_work: deque[Callable[[], bool]] = deque()
        # Ids of proposals and reads start at a random value, so an entry from before a restart is never mistaken for a
        # new one.
        self._id = self.randrange(1 << 31) << 32

    def attach(self, host: MultiRaftHost) -> None:
        self.host = host
        self.propose, self.propose_change = host.propose, host.propose_conf_change
        self.read_index, self.step, self.resume = host.read_index, host.step, host.resume
        host.tracers = self.tracers

    # -- flushes and deadlines -----------------------------------------------------------------------------------------
    def _schedule_with_cycle(self, act: Callable[[], None]) -> None:
        self.schedule(partial(self.host.run_with_cycle, act))

    def in_steps(self, step: Callable[[], bool], /) -> None:
        """Call `step` until it returns False. All such work together gets one call per event-loop iteration."""
        self._long_work.append(step)
        if len(self._long_work) == 1:
            self.schedule(self._step_long_work)

    def _step_long_work(self) -> None:
        goes_on = False
        try:
            goes_on = self._long_work[0]()
        finally:
            step = self._long_work.popleft()
            if goes_on:
                self._long_work.append(step)
            if self._long_work:
                self.schedule(self._step_long_work)

    def watch_deadlines(self, peer: StorePeer) -> None:
        """Make `expire_requests` check this peer, which now has a request or a change with a deadline."""
        self.rounds.waited_for[peer] = None

    def expire_requests(self) -> None:
        """Answer the requests whose deadline has passed. This costs nothing for a region without requests."""
        now = self.clock.monotonic_ns()
        for peer in list(self.rounds.waited_for):
            if peer.waited_for:
                peer.expire(now)
            else:
                del self.rounds.waited_for[peer]

    # -- ids and time --------------------------------------------------------------------------------------------------
    def new_id(self) -> int:
        self._id += 1
        return self._id & ((1 << 64) - 1)

    @property
    def newest_timestamp(self) -> int:
        return self.timestamps.newest

    def time_ms(self) -> int:
        return self.timestamps.now_ms()

    def ask_time(self) -> None:
        if self.timestamps.ask is not None:
            self.timestamps.ask()

    # -- views --------------------------------------------------------------------------------------------------------
    def hosted(self) -> list[StorePeer]:
        return [peer for peer in self.router if peer.hosted]

    def node_of(self, region_id: int, peer_id: int) -> int | None:
        """Return the id of the store that hosts this member of a region, or None if it is not a known member."""
        peer = self.router.find(region_id)
        if peer is None or not peer.hosted:
            return None
        found = peer.region.peer(peer_id)
        return found.store_id if found is not None else None
