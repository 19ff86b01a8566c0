"""The two ways in which a transaction knows when one of its values expires. Pure."""

from dataclasses import dataclass

from nokv._ext.base.batch import EXPIRY_MS_LIMIT


@dataclass(slots=True)
class ExpiresAt:
    """An expiry at a time that the program has given, or that was read from a store."""

    unix_ms: int

    def to_unix_ms(self, created_ms: int) -> int:
        return self.unix_ms


@dataclass(slots=True)
class ExpiresAtAge:
    """An expiry from a time to live. It counts from the transaction's creation, whose time may not be known yet."""

    age_ms: int

    def to_unix_ms(self, created_ms: int) -> int:
        """Return the time of the expiry, given that of the transaction's creation on the cluster's clock."""
        return min(created_ms + self.age_ms, EXPIRY_MS_LIMIT)


Expiry = ExpiresAt | ExpiresAtAge
