"""Long commands show a total and the time left on a terminal."""

from __future__ import annotations

from pathlib import Path

import pytest

import nokv
from nokv.cli.progress import ProgressLine, Stage
from tests.e2e.commands import ok


@pytest.mark.parametrize(
    ("first", "done", "total", "text"),
    [
        (0, 0, 0, "work: 10 s so far"),
        (0, 50, 0, "work: 50 keys, 10 s so far, 5/s"),
        (0, 50, 200, "[###         ]  25% work: 50 of 200 keys, 30 s left, 5/s"),
        (45, 50, 200, "[###         ]  25% work: 50 of 200 keys, 5 min left"),
        (0, 250, 200, "[############] 100% work: 250 of 250 keys, 10 s so far, 25/s"),
    ],
)
def test_the_text(first: int, done: int, total: int, text: str) -> None:
    assert Stage("work", "keys", 0.0, first, done, total).text(10.0) == text


def test_every_stage_ends_near_its_total(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The values compress well, so the size of the files would be a wrong total for the rows."""
    stages, enter, update = {}, ProgressLine.__enter__, ProgressLine.update

    def as_on_a_terminal(line):
        line.shown = True
        return enter(line)

    def recorded(line, label, done=0, total=0, **more):
        stages[label] = done, total
        update(line, label, done, total, **more)

    monkeypatch.setattr(ProgressLine, "__enter__", as_on_a_terminal)
    monkeypatch.setattr(ProgressLine, "update", recorded)
    monkeypatch.chdir(tmp_path)
    with nokv.open("data") as db:
        for name in ("plain", "other"):
            db.family(name, create=True).put_many((b"%04d" % number, b"v" * 200) for number in range(500))
    for words in (
        "export rows.csv --db data",
        "import rows.csv --db imported",
        "copy data copied",
        "digest --db data",
        "du --exact --db data",
        "backup create place --db data",
        "backup verify place",
        "backup restore place --workdir restored",
        "compact --db data",
        "check --db data",
    ):
        stages.clear()
        assert "\r" not in ok(*words.split()) and stages, words
        assert all(total and done == pytest.approx(total, rel=0.25) for done, total in stages.values()), (words, stages)
