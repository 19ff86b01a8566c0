"""The interface through which a coordinator uses the rooted log. It has two implementations.

- `RootClient` calls 1, 3 or 5 meta-root processes over the network.
- `LocalRoot` directly calls a single-voter log in the same process.

Both write the same files, which `nokv root` can read, and both give the same guarantees.
"""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from nokv.cluster.metaroot.events import RootEvent, RootRecord, RootToken
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import Assessment


@dataclass(slots=True)
class Appended:
    """The result of an append. `state` omits stores and regions. `records` is empty if nothing changed."""

    records: list[RootRecord]
    state: RootState

    @property
    def already(self) -> bool:
        """True if all events were in effect before this append."""
        return not self.records


@dataclass(slots=True)
class TailUpdate:
    """One update for a subscriber of the log.

    If `outcome` is "advance", `records` are the next records, or empty for a heartbeat. If it is "reload" or
    "bootstrap", the subscriber must start over from `state`. `last` is the newest position that the serving replica
    has applied, which tells the subscriber how far it lags.
    """

    outcome: str
    records: list[RootRecord]
    state: RootState | None
    last: RootToken


class RootLog(Protocol):
    """The rooted log, for callers on one event loop. A `timeout_s` of None means the implementation's default."""

    async def append(
        self,
        events: Sequence[RootEvent],
        *,
        expected_revision: int = 0,
        author: str = "",
        time_ms: int = 0,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append `events` atomically. They are durable on a quorum when this returns.

        Raises the state's error if it rejects them, Unavailable if nothing was appended, and Indeterminate if the
        outcome is unknown.
        """
        ...

    async def assess(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, timeout_s: float | None = None
    ) -> Assessment:
        """Report whether `append` would accept `events` now, without writing anything."""
        ...

    async def snapshot(
        self, *, linearizable: bool = True, without_catalog: bool = False, timeout_s: float | None = None
    ) -> RootState:
        """Return the state. If `linearizable` is true, it includes everything acknowledged before the call."""
        ...

    async def read(self, from_revision: int, limit: int, *, timeout_s: float | None = None) -> list[RootRecord]:
        """Return up to `limit` records, starting at `from_revision`. Raises NotFound if that is no longer kept."""
        ...

    def tail(self, from_revision: int = 0) -> AsyncIterator[TailUpdate]:
        """Yield the updates after `from_revision` forever. Revisions never go back."""
        ...

    async def close(self) -> None: ...
