"""The points in a store at which an observer can follow requests: profiling and `explain` use them."""

from __future__ import annotations

from collections.abc import Sequence

from nokv.multiraft.raftlog import SaveItem
from nokv.raft import ReadState
from nokv.raftstore.request import Reply

__all__ = ["Tracer"]


class Tracer:
    """An observer that ignores every event. A subclass overrides the events that it needs.

    A store calls the tracers in its list `tracers` on its own thread. A tracer must not raise, and must not change that
    list from within an event. While the list is empty, each point costs one empty loop."""

    def submitted(self, region_id: int, reply: Reply) -> Reply:
        """A request has arrived. Return the function that is to receive its answer."""
        return reply

    def read_index_asked(self, region_id: int, context: bytes) -> None:
        """A ReadIndex round begins for the reads that are queued."""

    def read_index_confirmed(self, region_id: int, states: Sequence[ReadState]) -> None:
        """A quorum has confirmed these rounds. Their reads have not run yet."""

    def saving(self) -> None:
        """The Raft log is about to be written."""

    def saved(self, items: Sequence[SaveItem]) -> None:
        """These items are in the Raft log. They are synced too, unless another thread does the syncs."""

    def applying(self) -> None:
        """Committed entries of one region are about to be applied."""

    def applied(self) -> None:
        """The entries have been applied. Their requests have not been answered yet."""
