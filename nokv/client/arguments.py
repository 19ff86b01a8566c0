"""What callers may pass to a cluster client. Pure: everything is checked before anything is sent."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Literal

from nokv._ext.cluster.command import VALUE_MAX, WRITE_KEY_MAX
from nokv.engine.prefix import successor
from nokv.errors import BytesRequired, Conflict, UsageError

__all__ = [
    "Isolation",
    "ReadFrom",
    "Ttl",
    "Write",
    "as_bytes",
    "check_sizes",
    "check_step_sizes",
    "check_version",
    "coordinator_addresses",
    "from_follower",
    "key_range",
    "wrong_version",
]

STEP_VALUE_MAX = 8 << 20
VERSION_MAX = (1 << 63) - 1
ReadFrom = Literal["leader", "follower"]
Isolation = Literal["serializable", "snapshot"] | None
"""None selects the strongest level that the engine has."""
Ttl = int | timedelta | None
Write = tuple[bytes, bytes | None]  # no value: the key is deleted


def check_sizes(writes: Sequence[Write]) -> None:
    """Before anything is sent, so that no part of them is written."""
    for key, value in writes:
        if len(key) > WRITE_KEY_MAX:
            raise UsageError(
                f"a key has at most {WRITE_KEY_MAX:,} bytes in a cluster, not {len(key):,}: {key[:40]!r}..."
            )
        if value is not None and len(value) > VALUE_MAX:
            raise UsageError(
                f"a value has at most {VALUE_MAX >> 20} MiB in a cluster, not {len(value):,} bytes: key {key[:40]!r}",
                hint="split it over several keys",
            )


def check_step_sizes(writes: Sequence[Write]) -> None:
    """Of what travels in one entry of the Raft log: transactions, and writes with a time to live or a version."""
    for key, value in writes:
        if value is not None and len(value) > STEP_VALUE_MAX:
            raise UsageError(
                f"in a transaction, and with ttl or expect, a value has at most {STEP_VALUE_MAX >> 20} MiB,"
                f" not {len(value):,} bytes: key {key[:40]!r}"
            )
    check_sizes(writes)


def check_version(expected: int) -> None:
    if not isinstance(expected, int) or isinstance(expected, bool) or not 0 <= expected <= VERSION_MAX:
        raise UsageError(
            f"expect={expected!r} is no version", hint="a number that get_versioned or put gave; 0: no value"
        )


def wrong_version(key: bytes, version: int, expected: int) -> Conflict:
    problem = f"has version {version}, not {expected}"
    if version == expected:
        problem = f"has version {version} again, but from another write"
    return Conflict(
        f"{key[:64]!r} {problem}",
        first=key,
        end=key + b"\0",
        version=version,
        hint="read it again: db.get_versioned(key)",
    )


def as_bytes(value: bytes) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    raise BytesRequired(f"keys and values are bytes, not {type(value).__name__}", hint='write b"..." or text.encode()')


def from_follower(read: ReadFrom | None, default: bool = False) -> bool:
    """What `read` of a call means, where the client has this default."""
    if read is None:
        return default
    if read not in ("leader", "follower"):
        raise UsageError(f'read is "leader" or "follower", not {read!r}')
    return read == "follower"


def key_range(start: bytes | None, end: bytes | None, prefix: bytes | None) -> tuple[bytes, bytes]:
    """[low, high); an empty high means to the last key."""
    if prefix is not None:
        if start is not None or end is not None:
            raise UsageError("scan: prefix excludes start and end")
        prefix = as_bytes(prefix)
        return prefix, successor(prefix) or b""
    low, high = as_bytes(start if start is not None else b""), as_bytes(end if end is not None else b"")
    if end is not None and low > high:
        raise UsageError("scan: start is after end")
    if end == b"":
        raise UsageError('scan: end is empty; leave it out to read "to the last key"')
    return low, high


def coordinator_addresses(coordinators: str | Sequence[str]) -> tuple[str, ...]:
    """One address or several, also with commas between them."""
    texts = [coordinators] if isinstance(coordinators, str) else coordinators
    addresses = tuple(part.strip() for text in texts for part in text.split(",") if part.strip())
    for address in addresses:
        host, _, port = address.rpartition(":")
        if not host or not port.isdigit() or not 0 < int(port) < 65536:
            raise UsageError(f"{address!r} is not an address", hint="host:port, for example 127.0.0.1:2379")
    if not addresses:
        raise UsageError("no coordinator to connect to", hint='coordinators=["127.0.0.1:2379"]')
    return addresses
