"""The services that the request queues of a region need from their store. Everything runs on one thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from nokv.mvcc.locks import LockedKeys
from nokv.raftstore.replica.timestamp_gate import TimestampGate
from nokv.raftstore.tracer import Tracer

if TYPE_CHECKING:
    from nokv.engine.db import DB

__all__ = ["QueueStore"]


class QueueStore(Protocol):
    @property
    def db(self) -> DB: ...
    @property
    def locked_keys(self) -> LockedKeys:
        """The locked keys of all regions of the store."""
        ...

    @property
    def tracers(self) -> Sequence[Tracer]: ...

    def keep_versions(self, timestamp: int, /) -> None:
        """Keep the versions that a client needs to go on reading at this timestamp."""
        ...

    def in_steps(self, step: Callable[[], bool], /) -> None:
        """Call `step` in later event-loop iterations until it returns False."""
        ...

    def load_pages(self, read: Callable[[], object], retry: Callable[[], None], /) -> None:
        """Call `read` on a thread that may wait for the disk, and then `retry` on the store's thread."""
        ...

    # -- time ---------------------------------------------------------------------------------------------------------
    @property
    def gate(self) -> TimestampGate | None:
        """The gate that gets timestamps for writes, or None if the store has no control plane."""
        ...

    @property
    def newest_timestamp(self) -> int:
        """The newest timestamp from a coordinator. Commits get later ones."""
        ...

    def now_ns(self) -> int:
        """Return the time of the clock that measures deadlines."""
        ...

    def time_ms(self) -> int:
        """Estimate the coordinator's time. Only `newest_timestamp` decides what has expired."""
        ...

    def ask_time(self) -> None:
        """Ask the coordinator for a newer timestamp soon."""
        ...

    # -- Raft ---------------------------------------------------------------------------------------------------------
    def new_id(self) -> int:
        """Return an id below 2**63 for a proposal or a read. It is unique even across restarts."""
        ...

    def propose(self, region_id: int, payload: bytes, /) -> None: ...
    def read_index(self, region_id: int, context: bytes, /) -> None: ...
