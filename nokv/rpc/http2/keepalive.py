"""Distinguishes an unreachable machine from a peer that is only slow. It does not need an event loop.

`TCP_USER_TIMEOUT` cannot do that, because it also fires when the peer acknowledges everything but keeps its window
closed, as the kernel of a paused process does. So a connection's owner polls `is_unreachable` while it waits.
"""

import socket
import struct
from typing import Any

from nokv.env.platform import LINUX

CHECK_S = 1.0
"""The interval between checks of a connection that is waiting for its peer."""
UNACKNOWLEDGED_MS_MAX = 5_000
SILENT_S_MAX = 60
"""The kernel begins to probe a connection that has been idle for this long."""
REPEATS_MIN = 3
"""Minimum number of retransmissions or probes before a machine counts as unreachable."""
ANSWER_MS = 500
"""The time allowed for the latest retransmission to be acknowledged."""
_TCP_INFO = struct.Struct("=2xBB20xI16xI8xI")
"""From Linux's `struct tcp_info`: retransmits, probes, unacked, last_data_sent, last_ack_recv."""


def watch(connection: Any) -> None:
    """Have the kernel probe an idle connection, and close it if the other machine is gone."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", SILENT_S_MAX),
        ("TCP_KEEPALIVE", SILENT_S_MAX),  # macOS's name for it
        ("TCP_KEEPINTVL", 5),  # the seconds between two probes
        ("TCP_KEEPCNT", 3),  # the number of unanswered probes that ends the connection
    ):
        if hasattr(socket, option):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


def is_unreachable(connection: Any) -> bool:
    """Return True if the other machine has acknowledged nothing for 5 seconds despite retransmissions or probes."""
    retransmits, probes, _, sent_ms_ago, acknowledged_ms_ago = _tcp_info(connection)
    if acknowledged_ms_ago < UNACKNOWLEDGED_MS_MAX:
        return False
    # A machine that drops data for lack of memory still answers each retransmission, right after it was sent.
    unanswered = ANSWER_MS <= sent_ms_ago < acknowledged_ms_ago
    return probes >= REPEATS_MIN or (retransmits >= REPEATS_MIN and unanswered)


def has_unacknowledged_data(connection: Any) -> bool:
    """Return True while the kernel waits for the other machine to acknowledge data or a probe."""
    retransmits, probes, unacknowledged, _, _ = _tcp_info(connection)
    return bool(retransmits or probes or unacknowledged)


def _tcp_info(connection: Any) -> tuple[int, ...]:
    """Return the `_TCP_INFO` fields. They are all zero except for an open TCP socket on Linux."""
    raw = b""
    if LINUX and connection is not None and connection.fileno() >= 0:
        try:
            raw = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:
            raw = b""
    return _TCP_INFO.unpack(raw.ljust(_TCP_INFO.size, b"\0"))
