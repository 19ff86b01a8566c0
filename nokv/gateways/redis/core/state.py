"""The in-memory state of one gateway that commands use."""

from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from nokv._ext.redis.lua import Scripts
from nokv._ext.redis.state import SharedState
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.subscriptions import Subscriptions
from nokv.gateways.redis.storage.layout import ID_BYTES, decode_catalog
from nokv.gateways.redis.storage.positions import RecentPositions
from nokv.gateways.redis.storage.sizes import Quota

SLOW_WORDS_MAX = 32
SLOW_WORD_BYTES_MAX = 128


class SlowLog:
    """The latest slow requests, for SLOWLOG."""

    def __init__(self) -> None:
        self.entries: deque[tuple[Any, ...]] = deque()  # newest first, as SLOWLOG GET returns them
        self._count = 0  # the id of the next entry

    def add(self, words: Sequence[bytes], time_s: int, us: int, address: str, name: str, length_max: int) -> None:
        """Log a request that has taken `us` microseconds, shortened as in Redis and without passwords."""
        shown = [_shortened(word) for word in words[:SLOW_WORDS_MAX]]
        if len(words) > SLOW_WORDS_MAX:  # The note replaces the last shown word, which therefore counts as left out.
            shown[-1] = b"... (%d more arguments)" % (len(words) - SLOW_WORDS_MAX + 1)
        public = _public_words(shown)
        shown[public:] = [b"(redacted)"] * (len(shown) - public)
        self.entries.appendleft((self._count, time_s, us, shown, address.encode(), name.encode()))
        self._count += 1
        while len(self.entries) > length_max:
            self.entries.pop()


def _shortened(word: bytes) -> bytes:
    excess = len(word) - SLOW_WORD_BYTES_MAX
    return word[:SLOW_WORD_BYTES_MAX] + b"... (%d more bytes)" % excess if excess > 0 else word


def _public_words(words: Sequence[bytes]) -> int:
    """Return how many words at the start of a request cannot be a password.

    In a request that may have one, these are only the names of the command and of its subcommand.
    """
    lowered = [word.lower() for word in words]
    if b"auth" in lowered or b"requirepass" in lowered:
        return 1
    if lowered[:2] == [b"acl", b"setuser"]:
        return 2
    if lowered[:2] == [b"config", b"set"] and any(name.endswith((b"auth", b"pass")) for name in lowered[2::2]):
        return 2  # A command is logged even if it has failed, as it does for `masterauth`.
    return len(words)


class GatewayState(SharedState):
    """The state of one gateway. `has_peers` is True on a cluster, where other gateways may use the same data.

    The base class has `spaces` (the catalog at the last commit), `events` (the letters of `notify-keyspace-events` in a
    directory), `refusal` (the error for commands that need space, or None), `throttled` (writes must wait) and
    `room_bytes` (the fast path reports a commit once it has written this much)."""

    def __init__(self, random: Random, *, has_peers: bool) -> None:
        super().__init__(random.getrandbits(ID_BYTES * 8 - 1), has_peers=has_peers)
        self.random = random
        self.name = self.new_id()
        self.spaces = decode_catalog(None)
        self.settings = Settings()
        self.subscriptions = Subscriptions()
        self.slow_log = SlowLog()
        self.scripts = Scripts()
        self.positions = RecentPositions()
        self.has_other_gateways = False  # as far as this one has noticed
        self.evicted_keys = 0
        self.last_time_us = 0  # what TIME has answered last
        self.describe: Callable[[Quota], dict[str, dict[str, Any]]] = lambda _quota: {}
        """Returns the sections of INFO. Any thread may call it."""
