"""The limits on connections and calls for the servers of one process. Pure: it does no IO."""

from dataclasses import dataclass

CONNECTIONS_MAX = 10_000
STREAMS_MAX = 100_000
RESERVED_CONNECTIONS = 64
"""Each server accepts this many extra connections, to tell clients that it is full and to serve its cluster."""


@dataclass(slots=True)
class Limits:
    """The limits of a process, and their counters.

    Servers with the same object share `connections_max`. `streams_max` applies to each connection.
    """

    connections_max: int = CONNECTIONS_MAX
    streams_max: int = STREAMS_MAX
    connections: int = 0
    """The number of open connections that count against the limit."""
    refused_connections: int = 0
    refused_calls: int = 0
