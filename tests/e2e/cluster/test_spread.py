"""A small run of `python -m tests.e2e.checks.spread`, in which data is rebalanced as stores join and die."""

from pathlib import Path

import pytest

from tests.e2e.checks.spread import Spread

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


@pytest.mark.long(ci=True)
def test_a_store_joins_and_another_one_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_STORE_OPTIONS", "write_buffer_bytes=1000000")  # Region sizes count only tables.
    told: list[str] = []
    Spread(tmp_path / "c", 10, regions=5, grace_s=5, say=told.append).run()
    assert sum("a full scan equals the input" in line for line in told) == 3
