"""The queue of events that this store still has to publish to the meta-root. It never blocks the data path.

The event of an applied change is also stored in the local metadata until it is published, so a crash between apply and
publish loses none. Its state is visible in the diagnostics. The caller takes an event with `next()`, publishes it, and
calls `succeeded` or `failed`. The queue runs on one thread and has no clock, so the caller decides when to retry.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.metaroot.events import RegionBootstrapped, RegionPublished, RegionSplitCommitted, RootEvent
from nokv.cluster.raftstore.diagnostics import Diagnostics, PublishState
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.engine.db import DB
from nokv.errors import ReadOnly
from nokv.rpc.region import RegionEpoch

PENDING_EVENTS_MAX = 4096
"""Maximum length of the queue. At this bound the oldest plain descriptor is dropped, but never an applied change."""


@dataclass(slots=True, eq=False)
class PendingEvent:
    event: RootEvent
    stored_at: tuple[int, RegionEpoch] | None = None
    """The region id and the epoch under which the local metadata has the event, or None for a plain descriptor."""


class EventOutbox:
    """The unpublished events of one store, the oldest first.

    An event is either an applied change, or a *plain descriptor*, which only reports the present state of a region.
    """

    def __init__(self, db: DB, meta: LocalMeta, diagnostics: Diagnostics) -> None:
        self.wake: Callable[[], None] = lambda: None
        """Called when an event was added."""
        self._db = db
        self._meta = meta
        self._diagnostics = diagnostics
        self._queue: deque[PendingEvent] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, event: RootEvent, stored_at: tuple[int, RegionEpoch] | None = None) -> None:
        """Queue an event, unless an equal one is already queued."""
        if any(other.event == event for other in self._queue):
            return
        if len(self._queue) >= PENDING_EVENTS_MAX:
            descriptor = next((other for other in self._queue if other.stored_at is None), None)
            if descriptor is not None:
                self._queue.remove(descriptor)
        self._queue.append(PendingEvent(event, stored_at))
        self._note(event, PublishState.TERMINAL_PENDING, attempts=0)
        self.wake()

    def add_unpublished(self, region_id: int) -> None:
        """Queue the changes of a region that were applied here and never seen published.

        A new leader calls this, because the leader at that time may have died before it could publish them.
        """
        for epoch, event in self._meta.events(region_id):
            self.add(event, (region_id, epoch))

    def add_descriptors(self, peers: Iterable[StorePeer]) -> None:
        """Queue the regions that were bootstrapped here and never changed, and the others that this store leads."""
        for peer in peers:
            if peer.region.epoch == RegionEpoch() and len(peer.region.peers) == 1:
                self.add(RegionBootstrapped(peer.region))
            elif peer.is_leader:
                self.add(RegionPublished(peer.region))

    def next(self) -> PendingEvent | None:
        """Return the oldest event without removing it, or None if there is none."""
        return self._queue[0] if self._queue else None

    def succeeded(self, pending: PendingEvent) -> None:
        self._remove(pending)
        self._note(pending.event, PublishState.TERMINAL_PUBLISHED)

    def failed(self, pending: PendingEvent, error: str, *, for_good: bool) -> None:
        """Record a failed attempt to publish an event.

        `for_good` means that the meta-root has refused the event. It is then not retried, but stays visible in the
        diagnostics.
        """
        self._note(pending.event, PublishState.TERMINAL_FAILED if for_good else PublishState.TERMINAL_PENDING, error)
        if for_good:
            self._remove(pending)

    def _note(self, event: RootEvent, state: PublishState, detail: str | None = None, *, attempts: int = 1) -> None:
        if transition_id := getattr(event, "transition_id", ""):  # A descriptor belongs to no transition.
            self._diagnostics.transition(transition_id, publish=state, detail=detail, attempts=attempts)

    def _remove(self, pending: PendingEvent) -> None:
        """Remove an event from the queue and from the local metadata."""
        if pending in self._queue:
            self._queue.remove(pending)
        if pending.stored_at is None:
            return
        batch, event = WriteBatch(), pending.event
        region_id, epoch = pending.stored_at
        self._meta.delete_event(batch, region_id, epoch)
        if isinstance(event, RegionSplitCommitted):  # the event is stored under both regions
            for region in (event.parent, event.child):
                self._meta.delete_event(batch, region.region_id, region.epoch)
        with suppress(ReadOnly):  # publishing twice is harmless, so the delete is not synced
            self._db.write(batch, log=False)
