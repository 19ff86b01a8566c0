"""Remembers the clients of a store's locks and watchers, which the stored records do not name. Pure."""

from dataclasses import dataclass

from nokv._ext.cluster.lockclients import LockClients
from nokv.cluster.mvcc.requests import Heartbeat, LockRanges, Prewrite, StepGroup
from nokv.cluster.raftstore.activity.sample import KEY_BYTES_MAX

TRANSACTIONS_MAX = 32_768
"""A transaction is forgotten after this many later ones have taken locks, unless it sends a heartbeat."""
RANGES_MAX = 8192
"""Maximum number of watched ranges. Further ones are not recorded until some have ended."""
WATCHING_NS = 5_000_000_000
"""A watcher asks for the changes of its range at least twice in this time."""


def lock_clients() -> LockClients:
    """Return an empty record of the clients that ask for locks."""
    return LockClients(StepGroup, (Prewrite, LockRanges, Heartbeat), TRANSACTIONS_MAX)


@dataclass(slots=True)
class WatchedRange:
    """The keys [low, high) that a client watches, with the times of its first and its latest request."""

    client: str
    low: bytes
    high: bytes
    since_ns: int
    asked_ns: int


class WatchClients:
    """The ranges whose changes each client keeps asking for."""

    def __init__(self) -> None:
        self._ranges: dict[tuple[str, bytes, bytes], WatchedRange] = {}
        self._sweep_at_ns = 0

    def note(self, client: str, low: bytes, high: bytes, now_ns: int) -> None:
        """Record a request for changes. A busy watcher sends one for each commit, so the usual case is short."""
        known = self._ranges.get((client, low, high))
        if known is not None and now_ns < self._sweep_at_ns:
            known.asked_ns = now_ns
            return

        # Long bounds are stored shortened, so the lookup above may have missed a known range.
        if now_ns >= self._sweep_at_ns:
            self._sweep(now_ns)
        short_low, short_high = low[:KEY_BYTES_MAX], high[:KEY_BYTES_MAX]
        key = (client, short_low, short_high)
        if key in self._ranges:
            self._ranges[key].asked_ns = now_ns
        elif len(self._ranges) < RANGES_MAX:
            self._ranges[key] = WatchedRange(client, short_low, short_high, since_ns=now_ns, asked_ns=now_ns)

    def current(self, now_ns: int) -> list[WatchedRange]:
        """Return the ranges that are still being watched."""
        self._sweep(now_ns)
        return list(self._ranges.values())

    def _sweep(self, now_ns: int) -> None:
        """Forget the ranges that no client has asked for within WATCHING_NS."""
        self._sweep_at_ns = now_ns + WATCHING_NS
        self._ranges = {key: known for key, known in self._ranges.items() if now_ns - known.asked_ns < WATCHING_NS}
