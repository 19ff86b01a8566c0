"""The queue of events that this store still has to publish to the meta-root. It never blocks the data path.

Terminal events are also stored in `localmeta` until they are published, so a crash between apply and publish loses
none. The state of each event is visible in the diagnostics. The caller takes an event with `next()`, publishes it, and
calls `succeeded` or `failed`. The queue runs on one thread and has no clock, so the caller decides when to retry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from nokv.metaroot.events import RootEvent
from nokv.raftstore.diagnostics import Diagnostics, PublishState

__all__ = ["PendingEvent", "Publisher"]

PENDING_EVENTS_MAX = 4096
"""Maximum length of the queue.

At this bound the oldest *planned* event is dropped, because its terminal event supersedes it. Terminal events are never
dropped.
"""


@dataclass(slots=True)
class PendingEvent:
    event: RootEvent
    transition_id: str = ""
    terminal: bool = False
    published: Callable[[], None] | None = None  # deletes the durable copy
    attempts: int = 0
    last_error: str = ""


class Publisher:
    def __init__(self, diagnostics: Diagnostics) -> None:
        self._diagnostics = diagnostics
        self._queue: deque[PendingEvent] = deque()
        self.wake: Callable[[], None] = lambda: None
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, pending: PendingEvent) -> None:
        """Queue an event, unless an equal one is already queued."""
        if any(other.event == pending.event for other in self._queue):
            return
        if len(self._queue) >= PENDING_EVENTS_MAX:
            planned = next((other for other in self._queue if not other.terminal), None)
            if planned is not None:
                self._queue.remove(planned)
                self.dropped += 1
        self._queue.append(pending)
        if pending.transition_id and pending.terminal:
            self._diagnostics.transition(pending.transition_id, publish=PublishState.TERMINAL_PENDING)
        self.wake()

    def next(self) -> PendingEvent | None:
        return self._queue[0] if self._queue else None

    def succeeded(self, pending: PendingEvent) -> None:
        self._remove(pending)
        if pending.transition_id:
            state = PublishState.TERMINAL_PUBLISHED if pending.terminal else PublishState.PLANNED_PUBLISHED
            self._diagnostics.transition(pending.transition_id, publish=state, attempts=1)

    def failed(self, pending: PendingEvent, error: str, *, for_good: bool) -> None:
        """Record a failed attempt to publish an event.

        `for_good` means that the meta-root has refused the event. It is then not retried, but stays visible in the
        diagnostics.
        """
        pending.attempts += 1
        pending.last_error = error
        if pending.transition_id:
            terminal = PublishState.TERMINAL_FAILED if for_good else PublishState.TERMINAL_PENDING
            state = terminal if pending.terminal else PublishState.BLOCKED
            self._diagnostics.transition(pending.transition_id, publish=state, detail=error, attempts=1)
        if for_good:
            self._remove(pending)

    def _remove(self, pending: PendingEvent) -> None:
        if pending in self._queue:
            self._queue.remove(pending)
        if pending.published is not None:
            pending.published()
