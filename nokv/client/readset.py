"""Records the reads of a serializable transaction, so that its commit can check them. Pure."""

from collections.abc import Container
from hashlib import blake2b

from nokv.cluster.keyspace import KeyRange, in_area


class RangeRead:
    """The first `count` stored pairs of a scan of [low, high). If `complete`, the range had no others."""

    def __init__(self, low: bytes, high: bytes, *, reverse: bool, values: bool = True) -> None:
        self.low = low
        self.high = high
        self.reverse = reverse
        self.values = values
        """False if only the keys were read."""
        self.count = 0
        self.complete = False
        self._last_key = b""
        self._hash = blake2b()

    def add(self, key: bytes, value: bytes) -> None:
        """Add a pair to the digest. The lengths keep different pairs from giving the same bytes."""
        self.count += 1
        self._last_key = key
        self._hash.update(b"%d %d " % (len(key), len(value)) + key)
        self._hash.update(value)

    @property
    def is_empty(self) -> bool:
        """True if the scan has neither yielded a pair nor ended, so that the program has learnt nothing from it."""
        return not (self.count or self.complete)

    @property
    def bounds(self) -> KeyRange:
        """The part of the range that a scan has gone through, unless it `is_empty`."""
        if self.complete:
            return self.low, self.high
        return (self._last_key, self.high) if self.reverse else (self.low, self._last_key + b"\0")

    def same_pairs(self, other: RangeRead) -> bool:
        """Return True if both scans have read the same pairs. Only their digests are kept and compared."""
        return self._hash.digest() == other._hash.digest()


class ReadSet:
    """The keys and ranges that one transaction has read from the store."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes | None] = {}
        self.expiries: dict[bytes, int | None] = {}
        """For those keys of `values` whose time to live was read, when they expire."""
        self.version_tokens: dict[bytes, int] = {}
        """For those keys of `values` whose unique version was read, that version."""
        self.ranges: list[RangeRead] = []

    def __bool__(self) -> bool:
        """Return True if there is anything to check."""
        return bool(self.values) or not all(read.is_empty for read in self.ranges)

    def without(self, keys: Container[bytes]) -> ReadSet:
        """Return the same reads, except the point reads of `keys`."""
        others = ReadSet()
        others.ranges = self.ranges
        others.values = {key: value for key, value in self.values.items() if key not in keys}
        others.expiries = {key: expiry for key, expiry in self.expiries.items() if key not in keys}
        others.version_tokens = {key: token for key, token in self.version_tokens.items() if key not in keys}
        return others

    def joined(self, earlier: ReadSet | None) -> ReadSet:
        """Return these reads together with others. For a key that both have, the `earlier` value counts."""
        if earlier is None:
            return self
        both = ReadSet()
        both.ranges = self.ranges + earlier.ranges
        both.values = self.values | earlier.values
        both.expiries = self.expiries | earlier.expiries
        both.version_tokens = self.version_tokens | earlier.version_tokens
        return both

    def covers(self, key: bytes) -> bool:
        """Return True if `key` was read, or is in the range of a scan.

        `in_area` is true for the keys of named families, which lie in one range between the plain keys.
        """
        return key in self.values or any(
            read.low <= key and (not read.high or key < read.high) and in_area(key) == in_area(read.low)
            for read in self.ranges  # the bounds of a plain scan may enclose the families, which it does not read
        )
