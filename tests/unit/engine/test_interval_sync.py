"""The background sync of durability="interval", and how it is stopped."""

import threading
import time
import weakref
from pathlib import Path

import pytest

import nokv
from nokv.engine.background.signal import Wakeup
from nokv.engine.background.timers import ThreadTimer, TimedAction


@pytest.mark.long(ci=True)
@pytest.mark.timeout(60)
def test_close_never_waits_for_a_sync_thread_that_missed_its_end(tmp_path: Path) -> None:
    """Regression: the thread cleared its wake-up after close had set it, and slept forever in about one open in ten."""
    for i in range(100):
        db = nokv.open(str(tmp_path / "db"), sync_interval_ms=1, wal_segment_bytes=65536)
        # Put until the thread's interval is about to end, so that close races with it.
        end = time.perf_counter() + 0.001 + (i % 10) * 0.00003
        while time.perf_counter() < end:
            db.put(b"key", b"x")
        db.close()


def test_an_end_that_comes_as_the_interval_ends_is_seen() -> None:
    """The thread drains all pending wake-ups, including the request to stop, after which no other arrives."""

    class Database:
        dirty = False

    class Ends(Wakeup):
        def take(self, timeout_s: float | None = 0) -> bool:
            """End the interval, and let another thread stop the syncer before it continues."""
            threading.Thread(target=stop, daemon=True).start()
            while not syncer._start_or_stop.is_pending():
                time.sleep(0)
            return False

    def stop() -> None:
        syncer.stop()
        stopped.set()

    db, stopped = Database(), threading.Event()
    syncer = ThreadTimer(weakref.ref(db), TimedAction("nokv-sync", 0.001, lambda _: None))  # type: ignore[arg-type]
    syncer._stop_request = Ends()
    syncer.start()
    assert stopped.wait(30)
