"""The layout of a cluster's timestamps: Unix milliseconds in the high bits, and a logical counter below them."""

LOGICAL_BITS = 18
NONE_EXPIRES = 1
"""As the `commit_ts` of the reply to a scan without versions, this says that none of its values has a time to live."""


def compose(physical: int, logical: int = 0) -> int:
    """Return the timestamp of a time in milliseconds, or the difference between timestamps that are this far apart."""
    return (physical << LOGICAL_BITS) | logical


def physical_ms(timestamp: int) -> int:
    """Return the Unix time in milliseconds that a timestamp contains."""
    return timestamp >> LOGICAL_BITS


def logical(timestamp: int) -> int:
    """Return the counter that orders the timestamps of one millisecond."""
    return timestamp & ((1 << LOGICAL_BITS) - 1)
