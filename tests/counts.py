"""Repetition counts for the tests that are marked `@pytest.mark.counted`.

NOKV_TEST_COUNTS selects them: `few` (make test), `t1` (make test-full) or `t2` (make test-long).
"""

from __future__ import annotations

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
