"""`nokv bench` prints every row, leaves nothing behind and overwrites nothing."""

from __future__ import annotations

import asyncio
import json
import tempfile
from pathlib import Path

import pytest

import nokv
from nokv.cli.main import run
from tests.unit.client.fake_cluster import FakeCluster


def test_bench(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert run(["bench", "--keys", "2000", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["kind"] == "bench" and found["keys"] == 2000
    assert [row["operations"] for row in found["rows"]] == [2000, 2000, 200, 2000, 2000, 2000, 2000, 1]
    assert all(row["per_second"] > 0 for row in found["rows"])
    assert list(tmp_path.iterdir()) == []


def test_bench_in_a_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "db"
    assert run(["bench", "--keys", "1000", "--value-bytes", "10", "--workdir", str(path)]) == 0
    assert "scan, all keys" in capsys.readouterr().out
    with nokv.open(path, create=False) as db:
        assert len(db) == 1000
    before = sorted(p.name for p in path.iterdir())
    assert run(["bench", "--workdir", str(path)]) == 4
    assert "already exists" in capsys.readouterr().err
    assert sorted(p.name for p in path.iterdir()) == before


@pytest.mark.long(ci=True)
async def test_a_cluster_whose_stores_have_no_clocks(capsys: pytest.CaptureFixture[str]) -> None:
    """The stores run an earlier release, and the table must say so."""
    cluster = FakeCluster()
    await cluster.start(2)
    arguments = ["bench", "--coordinator", cluster.coordinator_address, "--callers", "2", "--seconds", "0.1"]
    try:
        assert await asyncio.to_thread(run, [*arguments, "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert len(found["stores_without_clocks"]) == 2
        assert [[stage["stage"] for stage in row["stages"]] for row in found["rows"]] == [
            ["client", "wire and store"]
        ] * 2
        assert await asyncio.to_thread(run, arguments) == 0
        assert "stores of an earlier release do not report" in capsys.readouterr().out
        assert cluster.data() == {}
    finally:
        await cluster.stop()


def test_options_that_do_not_fit_together(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for options in (
        ["--callers", "2"],
        ["--workdir", str(tmp_path / "db"), "--coordinator", "127.0.0.1:1"],
        ["--coordinator", "127.0.0.1:1", "--durability", "sync"],
    ):
        assert run(["bench", *options]) == 2
        assert "next:" in capsys.readouterr().err or "--durability" in options
    assert list(tmp_path.iterdir()) == []
