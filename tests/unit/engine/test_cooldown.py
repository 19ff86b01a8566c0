"""A server's compactions pause after each table that was written beside writes, unless something waits for them."""

import os
from types import SimpleNamespace

import pytest

from nokv.engine.background.cooldown import (
    COOLDOWN_NS_MAX,
    POLL_NS,
    QUIET_POLLS_MAX,
    TIME_FACTOR,
    WRITTEN_PER_LOGGED,
    Cooldown,
)
from tests.support.fakes.clock import FakeClock
from tests.support.knobs import knobs
from tests.unit.engine.stepped_db import SteppedDB

TABLE_NS = 5 * POLL_NS


@pytest.mark.parametrize(
    ("took_ns", "logged_during", "logged_per_poll", "awaited_after", "polls"),
    [
        (TABLE_NS, 1, 1, None, 5 * TIME_FACTOR),
        (TABLE_NS, 0, 0, None, 0),  # Nobody was writing.
        (TABLE_NS, 400, 200, None, 3),  # The writes have paid for the table.
        (TABLE_NS, 1, 0, 2, 2),
        (COOLDOWN_NS_MAX, 1, 1, None, COOLDOWN_NS_MAX // POLL_NS),
        (COOLDOWN_NS_MAX, 1, 0, None, QUIET_POLLS_MAX),  # The server stops, or has only logged a heartbeat's number.
    ],
)
def test_how_long_a_cooldown_lasts(took_ns, logged_during, logged_per_poll, awaited_after, polls):
    clock, seen = FakeClock(), SimpleNamespace(logged=5000, polls=0)

    def sleep(_seconds):
        seen.polls += 1
        seen.logged += logged_per_poll

    cooldown = Cooldown(clock, lambda: seen.logged, lambda: seen.polls == awaited_after, sleep)
    clock.advance_ns(took_ns)
    seen.logged += logged_during
    cooldown.end_table(1000 * WRITTEN_PER_LOGGED)
    assert seen.polls == polls


@pytest.mark.parametrize("waits", ["nothing", "a stop", "a writer"])
def test_a_long_compaction_pauses_between_its_tables(waits, monkeypatch):
    with knobs({"engine.compaction.cleanup.WASTE_BYTES_MIN": 1}):
        stepped = SteppedDB(table_bytes=64 << 10)
        db, keys = stepped.db, [b"%05d" % number for number in range(4000)]
        db.put_many((key, os.urandom(200)) for key in keys)
        db.compact()
        db.put_many((key, os.urandom(200)) for key in keys)
        compactor, runner, polls = db._writable().compactor, db._versions.runner, []
        compactor.leave_disk_to_log()
        end_table = runner.pacing.end_table

        def beside_a_write(size):
            stepped.clock.advance_ns(TABLE_NS)
            db.put(b"beside", b"")
            end_table(size)

        def sleep(seconds):
            polls.append(seconds)
            db.put(b"beside", b"")
            if waits == "a stop":
                runner.stop()
            elif waits == "a writer":
                compactor._awaited_l0_files = 1

        monkeypatch.setattr(runner.pacing, "end_table", beside_a_write)
        monkeypatch.setattr(runner.pacing, "_sleep", sleep)
        stepped.settle()
        if waits == "nothing":
            assert len(polls) >= 10 * 5 * TIME_FACTOR and stepped.size() < 1.3 * 200 * len(keys)
        else:
            assert len(polls) == 1
        compactor._awaited_l0_files = 0
        db.close()
