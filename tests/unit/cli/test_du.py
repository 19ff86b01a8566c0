"""`nokv du` on a directory: its estimates are compared with a scan."""

from random import Random

import pytest

import nokv
from tests.e2e.helpers.commands import ok
from tests.support.knobs import knobs
from tests.unit.cli.sized_stores import SAMPLED, fill, sizes


@pytest.mark.parametrize(
    "options",
    [
        {},
        *(pytest.param(one, marks=pytest.mark.long(ci=True)) for one in ({"table_format": 2}, {"compression": "zstd"})),
    ],
)
def test_estimates_are_within_a_fifth(tmp_path, options):
    with nokv.open(tmp_path, **options) as db, knobs(SAMPLED):
        truth = fill(db, Random(1), db.flush)
        assert sizes("--db", tmp_path) == pytest.approx(truth, rel=0.2)
        db.compact()
        assert sizes("--db", tmp_path) == pytest.approx(truth, rel=0.2)
        assert sizes("--db", tmp_path, "--exact") == truth


def test_a_few_large_values_stand_for_many(tmp_path):
    with nokv.open(tmp_path, value_file_threshold=100) as db:
        db.put_many((b"%c:%d" % (b"aab"[n % 3], n), Random(n).randbytes(200)) for n in range(900))
        db.flush()
    with knobs({**SAMPLED, "engine.tree.size_estimates.REFERENCES_MAX": 300}):
        assert sizes("--db", tmp_path) == pytest.approx({"a:": 123_000, "b:": 61_500}, rel=0.05)


def test_a_table_within_one_prefix_is_read_only_in_part(tmp_path):
    with nokv.open(tmp_path) as db, knobs({**SAMPLED, "engine.live_sample.SEARCHED_ENTRIES_MAX": 0}):
        db.put_many((b"photo:%d" % n, Random(n).randbytes(70_000)) for n in range(40))
        db.flush()
        assert sizes("--db", tmp_path) == pytest.approx({"photo:": 2_800_000}, rel=0.05)


def test_the_next_level_and_the_largest_keys(tmp_path):
    with nokv.open(tmp_path) as db:
        assert ok("du", "--db", tmp_path) == "no keys\n"
        db.put_many({b"a:x:1": bytes(95), b"a:x:2": bytes(195), b"a:\x1b": bytes(97), b"b": bytes(999)})
        db.put_many({b"a:z%d:" % n: b"" for n in range(9)})
    with knobs({"cli.usage.PREFIXES_MAX": 4}):
        shown = [line.split() for line in ok("du", "a:", "--exact", "--limit", 2, "--db", tmp_path).splitlines()]
    assert shown[2][:5] == ["a:x:", "2", "300", "B", "67%"] and len(shown[2][5]) == 13
    assert shown[3][0] == '"a:\\x1b"' and shown[4][:4] == ["(the", "rest)", "9", "45"]
    assert shown[-2] == ["a:x:2", "plain", "200", "B"]


def test_many_numbered_prefixes_are_joined(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put_many({b"user%03d:name" % n: b"" for n in range(100)} | {b"v1:a": bytes(96), b"v2:a": bytes(96)})
    assert sizes("--db", tmp_path) == {"user": 1200, "v1:": 100, "v2:": 100}


@pytest.fixture
def screen(monkeypatch):
    """Return the lines that `du` prints on a terminal of 24 lines."""
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setattr("nokv.cli.output.terminal_limit", lambda limit: limit)
    return lambda *words: ok("du", *words).splitlines()


@pytest.mark.parametrize("is_sampled", [False, True])
def test_the_lines_of_a_screen_go_to_the_family_that_takes_the_space(tmp_path, screen, is_sampled):
    with nokv.open(tmp_path, families=["large", "small"]) as db:
        db.family("large").put_many({b"%d:%d" % (1000 + n, m): bytes(1000) for n in range(1000) for m in (1, 2)})
        db.family("small").put_many({b"%c:%d" % (97 + n, m): b"" for n in range(12) for m in (1, 2)})
    with knobs({"cli.usage.SCANNED_KEYS_MAX": 100 if is_sampled else 10_000}):
        lines = screen("--db", tmp_path)
    assert [line.split()[0] for line in lines[1::12]] == ["large", "small"] and lines[14].startswith("total")
    assert all(line.split()[1].lstrip("~") == "2" for line in lines[2:12])
    assert len(screen("--db", tmp_path, "--limit", 12)) > 24


@pytest.mark.parametrize("count", [3, 9, 40])
def test_many_families_fit_the_screen(tmp_path, screen, count):
    with nokv.open(tmp_path) as db:
        for number in range(count):
            family = db.family(f"f{number}", create=True)
            family.put_many({b"%c:%d" % (97 + n, m): bytes(100) for n in range(12) for m in (1, 2)})
    lines = screen("--db", tmp_path)
    assert 18 <= len(lines) <= 22 and lines[-1].split()[:2] == ["total", str(24 * count)]
    assert sum(line.startswith("f") for line in lines[1:]) == (count if count < 10 else 8)
    assert count < 10 or lines[-2].split()[:4] == ["(32", "more", "families)", "768"]
