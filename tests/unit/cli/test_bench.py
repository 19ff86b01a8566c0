"""`nokv bench` prints every row, leaves nothing behind and overwrites nothing."""

import json
import tempfile
from pathlib import Path

import pytest

import nokv
from nokv.cli.main import run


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


def test_options_that_do_not_fit_together(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for options in (
        ["--callers", "2"],
        ["--workdir", str(tmp_path / "db"), "--coordinator", "127.0.0.1:1"],
        ["--coordinator", "127.0.0.1:1", "--durability", "sync"],
    ):
        assert run(["bench", *options]) == 2
        assert "next:" in capsys.readouterr().err or "--durability" in options
    assert list(tmp_path.iterdir()) == []
