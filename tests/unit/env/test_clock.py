"""The clock of read leases."""

import time

import pytest

from nokv.env.clock import elapsed_ns
from nokv.env.platform import LINUX


@pytest.mark.skipif(not LINUX, reason="other systems have no clock of this name")
def test_it_counts_the_time_that_the_machine_slept() -> None:
    before = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    assert before <= elapsed_ns() <= time.clock_gettime_ns(time.CLOCK_BOOTTIME)
