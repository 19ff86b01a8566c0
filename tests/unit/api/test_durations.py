"""Every option that takes a duration reads it in the same way."""

import time

import pytest

from nokv.api.durations import SECOND_NS, duration_ns, parse_duration_ms
from nokv.backup.times import parse_seconds, parse_timestamp
from nokv.cli.commands.servers.etcd_flags import Settings
from nokv.cluster.timestamps import physical_ms
from nokv.errors import UsageError

SECONDS = {"1h30m": 5400, "4w": 2_419_200, "1.5d": 129_600, "2000ms": 2, "5 minutes": 300, "1 day 2h": 93_600}


@pytest.mark.parametrize(("text", "seconds"), SECONDS.items())
def test_all_options_agree(text, seconds):
    assert parse_duration_ms(text, "--ttl") == 1000 * seconds
    assert parse_seconds(text) == seconds
    assert Settings({"flag": text}).seconds("flag", default=0) == seconds
    before_ms = int(time.time() * 1000)
    assert before_ms <= physical_ms(parse_timestamp(f"{text} ago")) + 1000 * seconds <= time.time() * 1000


@pytest.mark.parametrize("text", ["", "h", "-1h", "1h30", "1M", "1 month", "1e3s", "1..5s", "1h ago", "nan"])
def test_what_is_no_duration(text):
    assert duration_ns(text, bare_unit_ns=SECOND_NS) is None


def test_a_period_needs_a_unit_and_is_never_rounded_to_nothing():
    assert parse_seconds("500ms") == 1
    for text in ("7", "0d", "9" * 20 + "w"):
        with pytest.raises(UsageError):
            parse_seconds(text)
