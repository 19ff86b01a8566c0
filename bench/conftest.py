"""Options of the benchmarks."""

from __future__ import annotations

import pytest

SHAPES = (
    "100000x100-json,1000000x100-json,4000000x100-json,40000000x100-json,"
    "100000x1000-json,2000000x1000-json,2000000x1000-random"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("nokv benchmarks")
    group.addoption("--engines", default="", help="Comma-separated engines. The default is all that are installed.")
    group.addoption(
        "--shapes", default=SHAPES, help="Comma-separated data sets, each as RECORDSxBYTES-json or -random."
    )
    group.addoption("--cgroup", default="", help="A cgroup with a memory limit, for gets of a store that exceeds it.")
    group.addoption("--entries", type=int, default=50_000, help="The number of entries in a trial of a hot path.")
