"""Long commands show a total and the time left on a terminal."""

from pathlib import Path

import pytest

import nokv
from nokv.cli.progress import ProgressLine, Stage
from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, ok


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


@pytest.fixture
def stages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[int, int]]:
    """The last state of each stage, as if stderr were a terminal."""
    stages, enter, update = {}, ProgressLine.__enter__, ProgressLine.update

    def as_on_a_terminal(line):
        line.shown = True
        return enter(line)

    def recorded(line, label, done=0, total=0, unit="bytes", **more):
        stages[label] = done, total
        update(line, label, done, total, unit, **more)

    monkeypatch.setattr(ProgressLine, "__enter__", as_on_a_terminal)
    monkeypatch.setattr(ProgressLine, "update", recorded)
    monkeypatch.setattr("nokv.cli.usage.UNSHOWN_KEYS_MAX", 0)
    monkeypatch.chdir(tmp_path)
    return stages


def fill(db) -> None:
    """The values compress well, so the size of the files would be a wrong total for the rows."""
    for name in ("plain", "other"):
        db.family(name, create=True).put_many((b"%04d" % number, b"v" * 200) for number in range(500))


def check_totals(stages, *commands: str) -> None:
    for words in commands:
        stages.clear()
        assert "\r" not in ok(*words.split()) and stages, words
        assert all(total and done == pytest.approx(total, rel=0.25) for done, total in stages.values()), (words, stages)


def test_every_stage_ends_near_its_total(stages) -> None:
    with nokv.open("data") as db:
        fill(db)
    check_totals(
        stages,
        "export rows.csv --family plain --db data",
        "import rows.csv --db imported",
        "copy data copied",
        "digest --db data",
        "du --exact --db data",
        "backup create place --db data",
        "backup verify place",
        "backup restore place --workdir restored",
        "compact --db data",
        "check --db data",
        "repair --db data",
        "repair --dry-run --db data",
        "count --family other --db data",
        "count --start 0100 --end 0400 --db data",
        "compact --start 0000 --db imported",
    )


@pytest.mark.long(ci=True)
def test_the_totals_on_a_cluster(stages) -> None:
    try:
        ok("cluster", "up", "--db", "c", "--meta-roots", "1", "--stores", "4", "--detach")
        with nokv.connect(LocalCluster.load("c").coordinator_addresses, timeout_s=60) as db:
            fill(db)
        check_totals(
            stages,
            "export rows.csv --family plain --db c",
            "backup create place --db c",
            "migrate collapse --workdir one --db c",
        )
        ok("compact", "--db", "c")  # Until now, the data was not in tables.
        check_totals(stages, "count --db c", "count --start 0100 --db c", "compact --db c")
        assert "store 1 is empty" in ok("store", "drain", "1", "--follow", "--db", "c") and stages["draining"] == (1, 1)
        assert call("store", "drain", "2", "--follow", "--db", "c").returncode == 1  # Two stores would be left.
    finally:
        LocalCluster.load("c").stop_all()
