"""The simulated event loop runs nothing that is due after the time that it was given."""

import pytest

from tests.support.fakes.network import SimLoop


def loop_with_a_cancelled_timer_first(ran: list[str]) -> SimLoop:
    loop = SimLoop()
    loop.call_later(0.5, ran.append, "cancelled").cancel()
    loop.call_later(100.0, ran.append, "late")
    return loop


def test_run_for_does_not_run_a_late_timer_behind_a_cancelled_one() -> None:
    ran: list[str] = []
    loop = loop_with_a_cancelled_timer_first(ran)
    start_ns = loop.clock.monotonic_ns()
    loop.run_for(1.0)
    assert (ran, loop.clock.monotonic_ns() - start_ns) == ([], 1_000_000_000)
    loop.run_for(99.0)
    assert ran == ["late"]


def test_run_until_does_not_run_a_late_timer_behind_a_cancelled_one() -> None:
    ran: list[str] = []
    loop = loop_with_a_cancelled_timer_first(ran)
    with pytest.raises(AssertionError, match="still false"):
        loop.run_until(lambda: bool(ran), timeout_s=1.0)
    assert not ran
