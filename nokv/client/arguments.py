"""The checks of arguments that only a client has: sizes, addresses, `read` and `versions`. Pure."""

from collections.abc import Collection, Sequence
from typing import Literal

from nokv._ext.cluster.command import check_sizes
from nokv.api.arguments import is_empty, scan_range
from nokv.errors import UsageError

__all__ = [
    "COUNTED_NOTE",
    "SMALL_BYTES_MAX",
    "ReadFrom",
    "Versions",
    "Write",
    "are_unique",
    "check_sizes",
    "check_step_sizes",
    "check_transaction_size",
    "coordinator_addresses",
    "from_follower",
    "is_small",
    "key_range",
]

STEP_VALUE_MAX = 8 << 20
TRANSACTION_KEYS_MAX, TRANSACTION_BYTES_MAX = 2_000_000, 1 << 30
"""The limits of what one transaction writes. Every replica keeps the locked keys in memory."""
SMALL_KEYS_MAX, SMALL_BYTES_MAX = 64, 32 << 10
"""The limits of `is_small`."""
ReadFrom = Literal["leader", "follower"]
Versions = Literal["counted", "unique"]
COUNTED_NOTE = 'versions do not count writes: pass the one that you were given, or connect with versions="counted"'
"""The note on a Conflict whose caller has expected the number of the key's writes in place of its unique version."""
Write = tuple[bytes, bytes | None]  # a value of None deletes the key


def check_step_sizes(writes: Sequence[Write]) -> None:
    """Like `check_sizes`, with the lower limit of transactions and of writes with `ttl` or `expect`."""
    for key, value in writes:
        if value is not None and len(value) > STEP_VALUE_MAX:
            raise UsageError(
                f"in a transaction, and with ttl or expect, a value has at most {STEP_VALUE_MAX >> 20} MiB,"
                f" not {len(value):,} bytes: key {key[:40]!r}"
            )
    check_sizes(writes)


def check_transaction_size(writes: Collection[Write]) -> None:
    """Raise UsageError if these writes are too many or too large for one transaction."""
    size = sum(len(key) + len(value or b"") for key, value in writes)
    if len(writes) > TRANSACTION_KEYS_MAX or size > TRANSACTION_BYTES_MAX:
        raise UsageError(
            f"a transaction on a cluster writes at most {TRANSACTION_KEYS_MAX:,} keys and {TRANSACTION_BYTES_MAX:,}"
            f" bytes, not {len(writes):,} keys and {size:,} bytes; nothing was written",
            hint="commit it in parts, load with put_many(pairs, atomic=False), or delete with delete_range",
        )


def is_small(writes: Collection[Write]) -> bool:
    """Return True if these writes of a transaction may share a request with those of other callers."""
    if len(writes) > SMALL_KEYS_MAX:
        return False
    size = 0
    for key, value in writes:
        size += len(key) + len(value or b"")
    return size <= SMALL_BYTES_MAX


def from_follower(read: ReadFrom | None, default: bool = False) -> bool:
    """Return True if a call with this `read` argument should go to a follower."""
    if read is None:
        return default
    if read not in ("leader", "follower"):
        raise UsageError(f'read is "leader" or "follower", not {read!r}')
    return read == "follower"


def are_unique(versions: Versions) -> bool:
    """Check the argument `versions` of a client, and return True if it is "unique"."""
    if versions not in ("counted", "unique"):
        raise UsageError(f'versions is "counted" or "unique", not {versions!r}')
    return versions == "unique"


def key_range(start: bytes | None, end: bytes | None, prefix: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of a scan as a `Backend` takes them, where an empty upper bound means that there is none."""
    first, last = scan_range(start, end, prefix)
    # The bounds of an empty range must not be empty themselves, which would mean all keys.
    return (first + b"\0", first + b"\0") if is_empty(first, last) else (first, last or b"")


def coordinator_addresses(coordinators: str | Sequence[str]) -> tuple[str, ...]:
    """Split and check one address, a list of them, or a comma-separated string."""
    texts = [coordinators] if isinstance(coordinators, str) else coordinators
    addresses = tuple(part.strip() for text in texts for part in text.split(",") if part.strip())
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise UsageError(f"{address!r} is not an address", hint="host:port, for example 127.0.0.1:2379")
    if not addresses:
        raise UsageError("no coordinator to connect to", hint='coordinators=["127.0.0.1:2379"]')
    return addresses
