"""Socket options of every connection, with an event loop or without one."""

from __future__ import annotations

import socket
from typing import Any

__all__ = ["watch"]

UNACKNOWLEDGED_MS_MAX = 5_000
"""What was sent and is not acknowledged by the other machine for so long: the connection is gone."""
SILENT_S_MAX = 60


def watch(connection: Any) -> None:
    """Have the kernel notice a machine that is gone."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MS_MAX),
        ("TCP_KEEPIDLE", SILENT_S_MAX),
        ("TCP_KEEPALIVE", SILENT_S_MAX),  # macOS's name for it
        ("TCP_KEEPINTVL", 5),
        ("TCP_KEEPCNT", 3),
    ):
        if hasattr(socket, option):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
