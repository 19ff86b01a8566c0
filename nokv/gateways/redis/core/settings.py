"""The settings that CONFIG shows and changes. Pure."""

import re
from dataclasses import dataclass

from nokv._ext.redis.parser import REQUEST_BYTES_LIMIT, WORD_BYTES_LIMIT
from nokv._ext.redis.replies import CommandError
from nokv.gateways.redis.core.arguments import integer
from nokv.gateways.redis.core.table import quoted
from nokv.gateways.redis.storage.layout import DATABASES

REDIS_VERSION = "7.0.15"
"""The release whose answers the gateway gives. Clients decide by it which commands they use."""
HELLO_VERSION = "7.4.0"
"""The release that HELLO names. redis-py refuses to use its client cache with an earlier one."""
_ALL_EVENTS = "g$lshzxetd"
"""The classes of keyspace events for which the letter `A` of `notify-keyspace-events` stands."""
# The field of `Settings` and the lowest value for each setting that is an integer.
_NUMBERS = {
    b"maxclients": ("clients_max", 1),
    b"timeout": ("idle_s_max", 0),
    b"lua-time-limit": ("script_ms_max", 1),
    b"busy-reply-threshold": ("busy_ms", 0),
    b"slowlog-log-slower-than": ("slow_us", -1),
    b"slowlog-max-len": ("slow_entries_max", 0),
}
EVICTION_POLICIES = (
    *(f"volatile-{order}" for order in ("lru", "lfu", "random", "ttl")),
    *(f"allkeys-{order}" for order in ("lru", "lfu", "random")),
    "noeviction",
)


@dataclass(slots=True)
class Settings:
    """The settings of one gateway. `shown` and `_NUMBERS` give the names that Redis has for them."""

    password: bytes = b""
    appendfsync: str = "everysec"
    events: str = ""
    clients_max: int = 10_000
    idle_s_max: int = 0
    script_ms_max: int = 5000
    port: int = 0
    busy_ms: int = 5000
    slow_us: int = 10_000
    slow_entries_max: int = 128
    disk_bytes_max: int = 0
    eviction_policy: str = "noeviction"
    sentinel_name: bytes = b"mymaster"
    announced_address: tuple[str, int] | None = None

    def shown(self) -> dict[bytes, bytes]:
        """Return the settings as CONFIG GET lists them, including those that cannot be changed."""
        return {
            b"appendfsync": self.appendfsync.encode(),
            b"appendonly": b"yes",
            b"client-query-buffer-limit": b"%d" % REQUEST_BYTES_LIMIT,
            b"cluster-enabled": b"no",
            b"databases": b"%d" % DATABASES,
            b"maxmemory": b"%d" % self.disk_bytes_max,
            b"maxmemory-policy": self.eviction_policy.encode(),
            b"notify-keyspace-events": self.events.replace(_ALL_EVENTS, "A").encode(),
            b"port": b"%d" % self.port,
            b"proto-max-bulk-len": b"%d" % WORD_BYTES_LIMIT,
            b"requirepass": self.password,
            b"save": b"",
        } | {name: b"%d" % getattr(self, field) for name, (field, _) in _NUMBERS.items()}

    def change(self, name: bytes, value: bytes) -> None:
        """Apply one pair of CONFIG SET. A setting that cannot be changed accepts only its present value."""
        failed = f"CONFIG SET failed (possibly related to argument '{quoted(name)}') -"
        if name == b"requirepass":
            self.password = value
        elif name == b"appendfsync":
            if value.lower() not in (b"everysec", b"always"):
                raise CommandError(f"ERR {failed} argument(s) must be one of the following: everysec, always")
            self.appendfsync = value.lower().decode()
        elif name == b"notify-keyspace-events":
            if (events := parse_events(value.decode("latin-1"))) is None:
                raise CommandError(f"ERR {failed} Invalid event class character. Use 'Ag$lshzxeKEtdn'.")
            self.events = events
        elif name == b"maxmemory":
            if (size := parse_size(value.decode("latin-1"))) is None:
                raise CommandError(f"ERR {failed} argument must be a memory value")
            self.disk_bytes_max = size
        elif name == b"maxmemory-policy":
            if (policy := value.lower().decode("latin-1")) not in EVICTION_POLICIES:
                allowed = ", ".join(EVICTION_POLICIES)
                raise CommandError(f"ERR {failed} argument(s) must be one of the following: {allowed}")
            self.eviction_policy = policy
        elif name in _NUMBERS:
            field, lowest = _NUMBERS[name]
            setattr(self, field, integer(value, f"{failed} argument couldn't be parsed into an integer", lowest))
        elif name not in self.shown():
            raise CommandError(f"ERR Unknown option or number of arguments for CONFIG SET - '{quoted(name)}'")
        elif value.lower() != self.shown()[name]:
            raise CommandError(f"ERR {failed} can't set immutable config")


def parse_size(text: str) -> int | None:
    """Return the bytes of a size such as 100mb, or None. As in Redis, `k` is 1,000 and `kb` is 1,024."""
    # A size is up to 18 digits, an optional unit, and an optional `b`.
    if (parts := re.fullmatch(r"([0-9]{1,18})([kmg]?)(b?)", text.lower())) is None:
        return None
    digits, unit, is_binary = parts.groups()
    base = 1024 if is_binary else 1000
    exponent = ("", "k", "m", "g").index(unit)
    size: int = int(digits) * base**exponent
    return size if size < 1 << 63 else None


def parse_events(letters: str) -> str | None:
    """Return the letters in a fixed order, with `A` spelled out. Return None if a letter is unknown."""
    given = set(letters.replace("A", _ALL_EVENTS))
    known = _ALL_EVENTS + "nKE"  # `A` includes neither new keys (n) nor the two kinds of channel (K and E).
    return "".join(sorted(given, key=known.index)) if given <= set(known) else None
