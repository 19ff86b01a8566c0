"""Reports the process's state to systemd (sd_notify(3)). It does nothing unless NOTIFY_SOCKET is set."""

import logging
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

logger = logging.getLogger("nokv.server")


def notify(*lines: str) -> None:
    """Send assignments such as "READY=1". A failure is logged, because the server works without its supervisor."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path.startswith(("/", "@")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            message = "\n".join(" ".join(line.split()) for line in lines).encode(errors="replace")
            # A leading @ stands for a zero byte, which names a socket in Linux's abstract namespace.
            sender.sendto(message, "\0" + path[1:] if path.startswith("@") else path)
    except OSError as error:
        logger.warning("NOTIFY_SOCKET %s cannot be reached: %s", path, error)


@contextmanager
def reporting_failure() -> Iterator[None]:
    """Make an exception of the block the unit's status, which `systemctl status` shows."""
    try:
        yield
    except Exception as error:
        notify(f"STATUS={error}")
        raise


def watchdog_interval_s() -> float | None:
    """Return how often to send WATCHDOG=1, or None if the unit has no WatchdogSec for this process."""
    micros, pid = os.environ.get("WATCHDOG_USEC", ""), os.environ.get("WATCHDOG_PID", "")
    if not (micros.isascii() and micros.isdigit() and int(micros)) or pid not in ("", str(os.getpid())):
        return None
    return int(micros) / 3e6  # three times per timeout, in seconds
