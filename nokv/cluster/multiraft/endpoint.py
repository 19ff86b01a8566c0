"""The state shared by all Raft connections of one process: its identity, the peers' addresses and the blocked peers.

It is used only on the event loop's thread.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from nokv._ext.cluster.raftcodec import BATCH_BYTES_MAX
from nokv.errors import UsageError
from nokv.rpc.cluster import CLUSTER_KEY, INCARNATION_KEY
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.status import RpcError
from nokv.rpc.tls import Tls
from nokv.rpc.transport import open_channel

MESSAGE_BYTES_MAX = BATCH_BYTES_MAX + (1 << 20)
"""The message size that the gRPC server must accept."""

FAILURES = (RpcError, asyncio.InvalidStateError, TimeoutError, OSError)
"""The exceptions that a call raises when the peer is down, is too slow or refuses it."""


def timeout_scale(tick_interval_s: float, election_ticks: int) -> float:
    """Return the factor for the timeouts between members, which are written for an election timeout of up to a second.

    A longer election timeout is how an operator says that the members are far apart, or slow.
    """
    return max(1.0, tick_interval_s * election_ticks)


def reason_of(error: BaseException) -> str:
    """Describe one of the FAILURES in a line for the log and the statistics."""
    if isinstance(error, RpcError):
        return f"{error.code().name}: {error.details()}"
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """The timeouts, backoff and limits of the Raft transport.

    A peer that is down costs one connection attempt per backoff period, and a queue of at most the given size.
    """

    send_timeout_s: float = 2.0
    """Timeout of one write, including connecting. A large write gets more. A peer that exceeds it counts as failed."""
    backoff_initial_s: float = 0.05
    backoff_max_s: float = 1.0
    retries_max: int = 2
    """Maximum number of times that a failed batch is resent before it is dropped."""
    queue_messages_max: int = 16_384
    queue_bytes_max: int = 64 << 20
    batch_bytes_max: int = 4 << 20
    """Maximum size of a batch. A single message may be larger."""
    snapshot_timeout_s: float = 600.0
    """A snapshot is given up if its transfer has not advanced for this long."""
    snapshots_max: int = 2
    """Maximum number of snapshots that are sent concurrently."""
    snapshot_bytes_per_s: int = 0
    """Rate limit for all outgoing snapshots together, or 0 for no limit."""
    watchdog_threshold: int = 5
    """The number of consecutive failures of one peer that activates the watchdog."""

    def scaled(self, scale: float) -> TransportOptions:
        """Return these options for a `timeout_scale`."""
        return replace(self, send_timeout_s=self.send_timeout_s * scale)

    def __post_init__(self) -> None:
        for name in ("send_timeout_s", "backoff_initial_s", "backoff_max_s", "snapshot_timeout_s"):
            if getattr(self, name) <= 0:
                raise UsageError(f"{name} must be positive")
        for name in ("queue_messages_max", "queue_bytes_max", "batch_bytes_max", "snapshots_max", "watchdog_threshold"):
            if getattr(self, name) < 1:
                raise UsageError(f"{name} must be at least 1")
        if self.snapshot_bytes_per_s < 0:
            raise UsageError("snapshot_bytes_per_s must not be negative")
        if self.retries_max < 0 or self.batch_bytes_max > BATCH_BYTES_MAX // 2:
            raise UsageError("retries_max or batch_bytes_max is out of range")


class Endpoint:
    """The local end of all Raft connections.

    `resolve(node_id)` returns the address of another process, or None if it is unknown. `identity()` returns this
    process's cluster id and incarnation, which numbers its starts; "" and 0 mean unknown. `accepts(node_id, cluster_id,
    incarnation)` returns the reason for refusing a caller, or "" to accept it.
    """

    def __init__(
        self,
        node_id: int,
        resolve: Callable[[int], str | None],
        *,
        options: TransportOptions,
        tls: Tls | None,
        identity: Callable[[], tuple[str, int]],
        accepts: Callable[[int, str, int], str],
    ) -> None:
        self.node_id = node_id
        self.on_refused: Callable[[int], None] = lambda node_id: None
        self.options = options
        self.addresses: dict[int, str] = {}
        """Addresses that override the result of `resolve`."""
        self.blocked: set[int] = set()
        """The nodes to and from which all messages are dropped."""
        self.closed = False
        self.last_failure = ""
        self.counters: dict[str, int] = dict.fromkeys(
            (
                "dials",
                "dial_failures",
                "sends",
                "successes",
                "failures",
                "retries",
                "retry_exhausted",
                "sent_messages",
                "dropped_messages",
                "blocked_messages",
                "received_batches",
                "received_messages",
                "rejected_batches",
                "snapshots_sent",
                "snapshots_failed",
                "snapshots_received",
                "snapshots_refused",
                "snapshot_bytes_received",
            ),
            0,
        )
        self._resolve = resolve
        self.tls_for: Callable[[str], Tls | None] = lambda _address: tls
        """Returns the certificates for a new connection to an address, or None for plain text."""
        self.identity = identity
        self.accepts = accepts

    def address_of(self, node_id: int) -> str | None:
        return self.addresses.get(node_id) or self._resolve(node_id)

    def open_channel(self, address: str) -> Channel:
        return open_channel(address, self.tls_for(address), message_bytes_max=MESSAGE_BYTES_MAX)

    def introduction(self) -> tuple[tuple[str, str], ...]:
        """Return the gRPC metadata that identifies this process on each stream that it opens."""
        cluster_id, incarnation = self.identity()
        known = ((CLUSTER_KEY, cluster_id),) if cluster_id else ()  # What is unknown is left out.
        return (*known, (INCARNATION_KEY, str(incarnation))) if incarnation else known

    def refusal(self, node_id: int, metadata: Any) -> str:
        """Return the reason for refusing a caller with this gRPC `metadata`, or "" if it is accepted."""
        presented = {key: value for key, value in metadata or () if key in (CLUSTER_KEY, INCARNATION_KEY)}
        incarnation = str(presented.get(INCARNATION_KEY, "0"))
        return self.accepts(
            node_id, str(presented.get(CLUSTER_KEY, "")), int(incarnation) if incarnation.isdecimal() else 0
        )
