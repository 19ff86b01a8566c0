"""Runs a backup follower on a thread, and compares what it has stored with a model."""

import contextlib
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import nokv
from nokv.backup.catalog import read_catalog
from nokv.backup.chain import end_of_ms
from nokv.backup.follow import follow_directory
from nokv.backup.replay import joined_spans, summarise
from nokv.backup.repository import open_storage
from nokv.backup.restore import restore
from nokv.backup.transfer.directory import DirectoryRows
from tests.support.waiting import until

QUICK = {
    "nokv.backup.recording.OBJECT_S": 0.0,
    "nokv.backup.recording.RETRY_S": 0.01,
    "nokv.backup.tail.POLL_S": 0.005,
    "nokv.backup.follow.STEP_S": 0.005,
    "nokv.backup.follow.PAUSE_S_MIN": 0.01,
    "nokv.backup.follow.PAUSE_S_MAX": 0.02,
    # A starved machine must not turn a test's times into gaps.
    "nokv.backup.tail.BLUR_MS_MAX": 600_000,
    "nokv.backup.recording.BEHIND_S": 600.0,
}


def hurry(monkeypatch):
    for name, value in QUICK.items():
        monkeypatch.setattr(name, value)


class Running:
    def __init__(self, follower, result, lines):
        self.follower, self.result, self.lines = follower, result, lines

    def catch_up(self):
        """Wait until every earlier write can be restored."""
        now_s = self.follower._now_s
        called_s = now_s()

        def is_stored():
            if self.result.done():
                raise AssertionError(f"the follower has ended with {self.result.result()}")
            return now_s() - self.follower.lag_s > called_s + 0.001

        until(is_stored, f"the follower catches up: {self.lines}")

    def moment(self):
        """Return a time at which the source had its present state, as the follower has seen."""
        self.catch_up()
        timestamp = end_of_ms(time.time_ns() // 10**6 + 1)
        until(lambda: end_of_ms(time.time_ns() // 10**6) > timestamp)
        self.catch_up()
        return timestamp

    def said(self, text):
        return until(lambda: [line for line in self.lines if text in line], f"{text!r} is in {self.lines}")


@contextlib.contextmanager
def following(target, place, *, start=follow_directory, wait=True, **options):
    lines = []
    follower = start(target, place, say=lines.append, **options)
    with ThreadPoolExecutor(1) as pool:
        running = Running(follower, pool.submit(follower.run), lines)
        try:
            if wait:
                running.catch_up()
            yield running
        finally:
            follower.stop()
    running.result.result()


def content(db):
    """Return the rows of each family, with their expiry times."""
    return {name: list(DirectoryRows(db, name).rows()) for name in db.families()}


@contextlib.contextmanager
def restored_directory(place, at=None, **options):
    folder = tempfile.mkdtemp()
    try:
        restore(place, f"{folder}/db", at=at, **options)
        yield f"{folder}/db"
    finally:
        shutil.rmtree(folder)


def restored(place, at=None, **options):
    with restored_directory(place, at, **options) as path, nokv.open(path, read_only=True) as db:
        return content(db)


def spans(place):
    catalog = read_catalog(storage := open_storage(place))
    return joined_spans(summarise(storage, catalog.followed(catalog.backups)))
