"""A thread that stands still is reported, and the disk is blamed only while a write to it hangs."""

import ctypes
import os
import queue
import select
import struct
import sysconfig
import threading

import pytest

from nokv.server import stalls
from nokv.server.stalls import StallWatch

NOTHING = ["/bin/sh", "-c", ":"]


def test_the_disk_is_named_while_it_hangs(tmp_path, monkeypatch):
    disk_works, reports = threading.Event(), queue.Queue()
    monkeypatch.setattr(stalls, "CHECK_S", 0.01)
    monkeypatch.setattr(os, "fsync", lambda _: disk_works.wait(60))
    with StallWatch(str(tmp_path), lambda: 7, 0, reports.put, NOTHING):
        first = reports.get(timeout=60)
        disk_works.set()
        assert first.startswith(f"its disk hangs, and a write to {tmp_path} has been waiting")
        assert any("event loop has been blocked" in reports.get(timeout=60) for _ in range(3000))


def test_a_server_that_starts_or_only_hesitates_is_not_reported(tmp_path, monkeypatch):
    values, seen_all, reports = [None, None, None, None, 1, 1, 2, 2, 3], threading.Event(), []
    monkeypatch.setattr(stalls, "CHECK_S", 0.001)

    def progress():
        return values.pop(0) if values else seen_all.set()

    with StallWatch(str(tmp_path), progress, 0, reports.append, NOTHING):
        assert seen_all.wait(60)
    assert reports == []


@pytest.mark.skipif(bool(sysconfig.get_config_var("Py_GIL_DISABLED")), reason="this Python has no GIL")
def test_a_program_is_run_while_a_blocked_thread_holds_the_gil(tmp_path, monkeypatch):
    monkeypatch.setattr(stalls, "CHECK_S", 0.01)
    os.mkfifo(pipe := tmp_path / "pipe")
    command = ["/bin/sh", "-c", 'echo 1<> "$0"', str(pipe)]
    with open(pipe, "r+b", buffering=0) as reader, StallWatch(str(tmp_path), lambda: None, 0, print, command):
        wanted = ctypes.create_string_buffer(struct.pack("ihh", reader.fileno(), select.POLLIN, 0))
        assert ctypes.PyDLL(None).poll(wanted, 1, 60_000) == 1  # A function of a PyDLL keeps the GIL.
