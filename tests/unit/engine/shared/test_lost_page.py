"""A full btrfs may refuse a store to the control page, which that process then reads as zeros."""

import contextlib
import threading

import pytest

import nokv
from nokv._ext.base import guard
from nokv.engine.shared import member
from nokv.engine.shared.folder import Word
from nokv.env.files import MappedLogFile


def test_a_member_that_loses_the_page_in_a_write_refuses_it_and_damages_nothing(tmp_path, monkeypatch):
    db = nokv.open(tmp_path, shared=True, durability="process")
    db.put(b"before", b"value", sync=True)
    db._page[Word.PENDING] += 64  # as a dead writer leaves it, so that the next write begins with a sync
    monkeypatch.setattr(MappedLogFile, "sync", lambda _file: guard.lose(db._member.folder._map, 0))
    with pytest.raises(nokv.ReadOnly, match="control page"):
        db.put(b"after", b"value")
    with pytest.raises(nokv.ReadOnly, match="control page"):
        db.sync()
    monkeypatch.undo()
    with contextlib.suppress(nokv.ReadOnly):
        db.close()
    with nokv.open(tmp_path) as db:
        assert list(db) == [b"before"]


def test_a_close_ends_although_it_cannot_wake_the_thread_that_sleeps_on_the_lost_page(tmp_path, monkeypatch):
    monkeypatch.setattr(member, "SLEEP_S_MAX", 0.2)
    sleep_on, is_asleep = member.sleep_on, threading.Event()

    def announce_and_sleep(*arguments):
        is_asleep.set()
        sleep_on(*arguments)

    monkeypatch.setattr(member, "sleep_on", announce_and_sleep)
    db = nokv.open(tmp_path, shared=True, durability="process")
    db.put(b"key", b"value", sync=True)
    db._member.watch()
    assert is_asleep.wait(60)
    guard.lose(db._member.folder._map, 0)
    with contextlib.suppress(nokv.ReadOnly):
        db.close()
    with nokv.open(tmp_path) as db:
        assert list(db) == [b"key"]
