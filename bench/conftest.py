"""Options of the benchmarks that run under pytest."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--entries", type=int, default=50_000, help="The number of entries in a trial of a hot path.")
