"""Rows and tables as they are printed."""

import json

import pytest

from nokv.cli.output import emit_rows, table


def test_rows(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"key": b"\xff", "n": 1}, {"key": b"k", "n": 2}]
    assert emit_rows("entries", iter(rows), "json", str) == 2
    found = json.loads(capsys.readouterr().out)
    assert found["schema_version"] == 1
    assert found["rows"][0]["key"] == {"b64": "/w=="}
    assert found["rows"][1]["key"] == {"b64": "aw==", "text": "k"}
    assert emit_rows("entries", iter(rows), "jsonl", str) == 2
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [line["n"] for line in lines] == [1, 2]
    assert all(line["kind"] == "entries" for line in lines)
    assert emit_rows("entries", iter([]), "json", str) == 0
    assert json.loads(capsys.readouterr().out)["rows"] == []


def test_table() -> None:
    assert table(["a", "bb"], [(1, 2), ("x", "")]) == "a  bb\n1  2\nx"
