"""A full btrfs may refuse a store to the control page, which that process then reads as zeros."""

import contextlib

import pytest

import nokv
from nokv._ext.base import guard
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
