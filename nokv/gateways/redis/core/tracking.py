"""Tells clients when a key that they may have cached has changed (CLIENT TRACKING). Pure.

As in Redis, the database of a key plays no part. A client that cannot be told is closed, which empties its cache.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

from nokv._ext.redis.replies import Output, Push
from nokv.gateways.redis.core.subscriptions import CHANNEL
from nokv.gateways.redis.core.table import Command

TRACKED_BYTES_MAX = 128 << 20
"""Beyond this, the key that has been tracked for the longest time is invalidated."""
KEY_OVERHEAD_BYTES = 350
"""The estimated memory of a tracked key, in addition to its own bytes."""
INVALIDATIONS = b"__redis__:invalidate"
"""The channel on which a receiver that speaks RESP2 gets its invalidations."""


class Receiver(Protocol):
    """The part of a client's connection that tracking uses."""

    id: int
    topics: dict[bytes, dict[bytes, None]]
    closing: bool
    tracking: Any

    @property
    def output(self) -> Output: ...
    def push(self, message: Push) -> None: ...
    def drop(self) -> None: ...


@dataclass(slots=True, eq=False)
class Tracking:
    """The options of one client. `receiver` is that client, or the one to which it redirects its invalidations."""

    tracker: Tracker
    client: Receiver
    receiver: Receiver
    mode: list[bytes]
    """Empty, or one of bcast, optin and optout."""
    prefixes: tuple[bytes, ...]
    """In broadcast mode, which remembers no reads: the prefixes of the keys. Otherwise it is empty."""
    skips_own_writes: bool

    def note_read(self, command: Command, words: list[bytes]) -> None:
        """Remember the keys that a request reads, unless the client is in broadcast mode."""
        if not self.prefixes:
            self.tracker.remember(self, command.keys(words))

    def send(self, keys: list[bytes] | None) -> None:
        """Invalidate these keys, or all if `keys` is None."""
        receiver = self.receiver
        if receiver.output.protocol == 3 and not receiver.closing:
            receiver.push(Push([b"invalidate", keys]))
        elif INVALIDATIONS in receiver.topics.get(CHANNEL, ()) and not receiver.closing:
            receiver.push(Push([b"message", INVALIDATIONS, keys]))
        elif not self.client.closing:
            self.client.drop()


class Tracker:
    """Remembers which clients have read which keys, and sends them invalidations.

    `needs_changes(wanted)` is told whether the owner must call `invalidate` after every commit."""

    def __init__(self, needs_changes: Callable[[bool], None]) -> None:
        self.sessions: dict[Receiver, Tracking] = {}
        self._needs_changes = needs_changes
        self._readers: OrderedDict[bytes, set[Tracking]] = OrderedDict()
        self._broadcasts: set[Tracking] = set()
        self._size_bytes = 0

    def start(self, tracking: Tracking) -> None:
        self.sessions[tracking.client] = tracking
        tracking.client.tracking = tracking
        if tracking.prefixes:
            self._broadcasts.add(tracking)
        self._needs_changes(True)

    def stop(self, client: Receiver) -> None:
        """End a client's tracking. Its entries stay until their keys change, so that this takes no time."""
        if (tracking := self.sessions.pop(client, None)) is not None:
            client.tracking = None
            self._broadcasts.discard(tracking)
            self._needs_changes(bool(self.sessions))

    def forget(self, client: Receiver) -> None:
        """End the tracking of a client that leaves or is reset, and close those that redirect to it."""
        self.stop(client)
        for tracking in [each for each in self.sessions.values() if each.receiver is client]:
            tracking.client.drop()

    def remember(self, tracking: Tracking, keys: Iterable[bytes]) -> None:
        for key in keys:
            if (readers := self._readers.get(key)) is None:
                readers = self._readers[key] = set()
                self._size_bytes += KEY_OVERHEAD_BYTES + len(key)
            if tracking not in readers:
                # This is where the entries that `stop` has left are removed.
                readers.difference_update([each for each in readers if each.client.tracking is not each])
                readers.add(tracking)

    def trim(self, keys_max: int) -> bool:
        """Invalidate up to `keys_max` keys while the table is too large. Return True if it still is."""
        if self._size_bytes > TRACKED_BYTES_MAX:
            self._tell(list(islice(self._readers, keys_max)), broadcasts=(), writer=None)
        return self._size_bytes > TRACKED_BYTES_MAX

    def invalidate(self, changed: list[bytes | None], writer: object) -> None:
        """Report changed keys, where None stands for a whole database."""
        if None in changed:
            for tracking in list(self.sessions.values()):
                tracking.send(keys=None)
        self._tell([key for key in dict.fromkeys(changed) if key is not None], self._broadcasts, writer)

    def _tell(self, keys: list[bytes], broadcasts: Iterable[Tracking], writer: object) -> None:
        """Invalidate `keys` for their readers, and for those of `broadcasts` that have a matching prefix."""
        stale = {each: [key for key in keys if key.startswith(each.prefixes)] for each in broadcasts}
        for key in keys:
            if (readers := self._readers.pop(key, None)) is not None:
                self._size_bytes -= KEY_OVERHEAD_BYTES + len(key)
                for tracking in readers:
                    stale.setdefault(tracking, []).append(key)
        for tracking, found in stale.items():
            client = tracking.client
            is_current = client.tracking is tracking  # `stop` leaves the entries of a client behind.
            is_skipped = tracking.skips_own_writes and client is writer
            if found and is_current and not is_skipped:
                tracking.send(found)
