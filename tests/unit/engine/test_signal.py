"""The flag that a paced writer waits for. Setting it ends a wait, an earlier set does not, and waits time out."""

import subprocess
import sys
import threading

from nokv.engine.background.signal import Signal, Wakeup


def test_a_set_ends_a_wait_that_would_last_for_hours() -> None:
    signal = Signal()
    waiter = threading.Thread(target=signal.wait, args=(3600.0,))
    waiter.start()
    signal.set()
    waiter.join(60)
    assert not waiter.is_alive() and signal.is_set()
    signal.wait(3600.0)  # it stays set


def test_an_earlier_set_does_not_end_a_later_wait() -> None:
    signal = Signal()
    for _ in range(3):
        signal.set()
    signal.clear()
    assert not signal.is_set()
    ended = threading.Event()

    def wait() -> None:
        while not signal.is_set():
            signal.wait(3600.0)
        ended.set()

    waiter = threading.Thread(target=wait)
    waiter.start()
    assert not ended.is_set()
    signal.set()
    waiter.join(60)
    assert ended.is_set()


def test_a_wait_ends_with_its_time() -> None:
    signal = Signal()
    signal.wait(0.0)
    signal.wait(0.001)
    assert not signal.is_set()


SLOW_HANDLER = """
import signal, time
from nokv.engine.background.signal import Signal
signal.signal(signal.SIGALRM, lambda *_: time.sleep(0.1))
signal.setitimer(signal.ITIMER_REAL, 0.02)
Signal().wait(0.05)
"""


def test_a_wait_ends_if_its_time_passes_during_a_signal_handler() -> None:
    subprocess.run([sys.executable, "-c", SLOW_HANDLER], check=True, timeout=60)


def test_wakeups_that_are_not_taken_count_as_one() -> None:
    wakeup = Wakeup()
    wakeup.send()
    wakeup.send()
    assert wakeup.is_pending() and wakeup.take(None)
    assert not wakeup.is_pending() and not wakeup.take()
