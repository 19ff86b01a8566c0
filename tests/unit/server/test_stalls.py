"""A thread that stands still is reported, and the disk is blamed only while a write to it hangs."""

import os
import queue
import threading

from nokv.server import stalls
from nokv.server.stalls import StallWatch


def test_the_disk_is_named_while_it_hangs(tmp_path, monkeypatch):
    disk_works, reports = threading.Event(), queue.Queue()
    monkeypatch.setattr(stalls, "CHECK_S", 0.01)
    monkeypatch.setattr(os, "fsync", lambda _: disk_works.wait(60))
    with StallWatch(str(tmp_path), lambda: 7, 0, reports.put):
        first = reports.get(timeout=60)
        disk_works.set()
        assert first.startswith(f"its disk hangs, and a write to {tmp_path} has been waiting")
        assert any("event loop has been blocked" in reports.get(timeout=60) for _ in range(3000))


def test_a_server_that_starts_or_only_hesitates_is_not_reported(tmp_path, monkeypatch):
    values, seen_all, reports = [None, None, None, None, 1, 1, 2, 2, 3], threading.Event(), []
    monkeypatch.setattr(stalls, "CHECK_S", 0.001)

    def progress():
        return values.pop(0) if values else seen_all.set()

    with StallWatch(str(tmp_path), progress, 0, reports.append):
        assert seen_all.wait(60)
    assert reports == []
