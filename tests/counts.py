"""Repetition counts for the tests that are marked `@pytest.mark.counted`.

NOKV_TEST_COUNTS selects them: `few` (make test), `t1` (make test-full) or `t2` (make test-long).
"""

import os
from collections.abc import Iterable

import pytest

SIZES = ("few", "t1", "t2")
SIZE = os.environ.get("NOKV_TEST_COUNTS", "few")
if SIZE not in SIZES:
    raise ValueError(f"NOKV_TEST_COUNTS={SIZE!r} is none of {', '.join(SIZES)}")


def count(few: int, t1: int, t2: int) -> int:
    return (few, t1, t2)[SIZES.index(SIZE)]


def sampled(cases: Iterable[object], every: int, *, ci: bool = True) -> list[object]:
    """Return parameters of which `make test` runs the first and every n-th after it.

    The gate runs the others, unless `ci` is False. Then they run only at night.
    """
    long = pytest.mark.long(ci=ci)
    return [case if number % every == 0 else pytest.param(case, marks=long) for number, case in enumerate(cases)]


def rest_at_night(cases: Iterable[object], in_gate: int) -> list[object]:
    """Return parameters of a long test, of which the gate runs the first `in_gate`. The others run at night."""
    return [pytest.param(case, marks=pytest.mark.long(ci=number < in_gate)) for number, case in enumerate(cases)]


def leave_unsampled_cases_to_the_gate(items: list[pytest.Item]) -> None:
    """Apply `@pytest.mark.sample(count)`, which is like `sampled` for all parameters of a test and of its fixtures.

    Of the cases that are not long already, `count` evenly spaced ones stay in `make test`.
    """
    tests: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("sample") and not item.get_closest_marker("long"):
            tests.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in tests.values():
        (wanted,) = cases[0].get_closest_marker("sample").args
        kept = {number * len(cases) // wanted for number in range(wanted)}
        for number, case in enumerate(cases):
            if number not in kept:
                case.add_marker(pytest.mark.long(ci=True))
