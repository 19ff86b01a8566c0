"""Tests of how far ahead of the coordinator's timestamps a store lets clients read."""

import pytest

from nokv.cluster.raftstore.replica.timestamps import READ_AHEAD_TS, HeardTimestamps
from nokv.errors import Busy, UsageError
from tests.support.fakes.clock import FakeClock


def test_a_read_may_be_a_minute_ahead() -> None:
    clock = FakeClock()
    heard = HeardTimestamps(clock)
    now = clock.time_ms() << 18
    heard.check_read(now + READ_AHEAD_TS, 0)
    with pytest.raises(UsageError, match="in the future"):
        heard.check_read(now + READ_AHEAD_TS + 1, 0)
    heard.check_read(now + READ_AHEAD_TS + 1, now + READ_AHEAD_TS + 1)  # the region has it already
    heard.heard(now + 5, 0)
    heard.check_read(now + 5 + READ_AHEAD_TS, 0)


def test_the_coordinator_is_asked_before_a_timestamp_counts_as_wrong() -> None:
    """Timestamps come from the coordinator's clock, which may be ahead of the store's."""
    clock = FakeClock()
    heard = HeardTimestamps(clock)
    asked: list[int] = []
    heard.ask = lambda: asked.append(clock.monotonic_ns())
    given, invented = (clock.time_ms() << 18) + 5 * READ_AHEAD_TS, 1 << 62
    for read_ts in (given, invented):
        with pytest.raises(Busy, match="newer than this store's last word"):
            heard.check_read(read_ts, 0)
    assert len(asked) == 2
    clock.advance_ms(1)
    heard.heard(given, clock.monotonic_ns())
    heard.check_read(given, 0)
    with pytest.raises(UsageError, match="in the future"):
        heard.check_read(invented, 0)
