"""Presses Ctrl-C in the process of a test."""

import signal
import threading
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
ROWS = {b"k%03d" % i: b"v%d" % i * 20 for i in range(200)}


def press_ctrl_c() -> None:
    """Send SIGINT to the main thread, as a terminal does."""
    assert threading.main_thread().ident is not None
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
