"""Checks of the manual: links resolve, format pages are indexed, and the tests and sources that it names exist."""

import io
import re
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest

from bench.cluster import throughput
from bench.harness import manual, stolen
from tests.project.layers import ROWS

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
_LINK = re.compile(r"(?<!!)\[[^\]]*\]\(([^)\s]+)\)")
_CODE = re.compile(r"```.*?```|`[^`\n]*`", re.DOTALL)
_TEST = re.compile(r"`(tests/[\w./-]+\.py)(?:::(\w+))?`")
_SOURCE = re.compile(r"`((?:nokv|shell|bench|scripts|proto)/[\w./-]+)`")


def _anchors(page: Path) -> set[str]:
    """Return the anchors of a page by GitHub's rule: lower case, no punctuation, and hyphens for spaces."""
    found = set()
    for line in page.read_text().splitlines():
        if line.startswith("#"):
            title = re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower())
            found.add(title.replace(" ", "-"))
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_lead_somewhere(page: Path) -> None:
    broken = []
    for link in _LINK.findall(_CODE.sub("", page.read_text())):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in _anchors(target)):
            broken.append(link)
    assert not broken, f"{page.relative_to(ROOT)}: {broken}"


@pytest.mark.parametrize("index", ["README.md", "mkdocs.yml"])
def test_every_page_is_listed(index: str) -> None:
    text = (ROOT / index).read_text()
    pages = [page.relative_to(ROOT).as_posix() for page in ROOT.glob("docs/*/*.md")]
    assert [page for page in pages if page not in text] == []


def test_every_format_page_is_in_the_index() -> None:
    index = ROOT / "docs/internals/formats" / "README.md"
    linked = {link.partition("#")[0] for link in _LINK.findall(index.read_text())}
    pages = {page.name for page in index.parent.glob("*.md")} - {"README.md"}
    assert pages <= linked, f"docs/internals/formats/README.md does not link {sorted(pages - linked)}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_tests_exist(page: Path) -> None:
    for path, name in _TEST.findall(page.read_text()):
        assert (ROOT / path).exists(), f"{page.relative_to(ROOT)} names {path}"
        if name:
            assert re.search(rf"\b(def|class) {name}\b", (ROOT / path).read_text()), f"{path} has no {name}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_sources_exist(page: Path) -> None:
    missing = [path for path in _SOURCE.findall(page.read_text()) if not (ROOT / path).exists()]
    assert not missing, f"{page.relative_to(ROOT)} names {missing}"


def test_no_page_or_hint_installs_the_name_nokv_from_an_index() -> None:
    """Another project's package has the same name."""
    patterns = ("nokv/**/*.py", "nokv/**/*.pyx", "shell/**/*.py", "examples/**/*.py", "examples/**/*.md")
    files = [*PAGES, *(file for pattern in patterns for file in ROOT.glob(pattern))]
    assert [file for file in files if re.search(r"nokv\[|pip install ['\"]?nokv", file.read_text())] == []


def test_no_workflow_uploads_the_name_nokv_to_an_index() -> None:
    workflows = ROOT.glob(".github/workflows/*.yml")
    assert [file for file in workflows if re.search(r"pypi-publish|twine upload|uv publish", file.read_text())] == []


def test_the_picture_of_the_layers_is_that_of_the_layer_test() -> None:
    text = (ROOT / "docs/internals/architecture.md").read_text().split("\n## Layers\n")[1]
    drawn = [set(line.partition("#")[0].split()) for line in text.split("```\n")[1].splitlines()]
    assert drawn == [set(row) for row in reversed(ROWS)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_table_has_one_header_and_rows_of_its_width(page: Path) -> None:
    manual.tables_in(_CODE.sub("code", page.read_text()))


def test_the_excerpts_and_charts_are_those_of_the_appendix() -> None:
    for path, content in manual.derived((ROOT / manual.APPENDIX).read_text()).items():
        assert (ROOT / path).read_text() == content, "run: python -m bench.harness.manual"


def _unrounded(figure: str) -> tuple[float, float]:
    """Return the smallest and the largest number that a figure such as "1,287", "1.12M" or "2.4x" may stand for."""
    digits = figure.replace(",", "").rstrip("kMx")
    unit = {"k": 1e3, "M": 1e6}.get(figure[-1], 1)
    error = 0.5 / 10 ** len(digits.partition(".")[2])
    return (float(digits) - error) * unit, (float(digits) + error) * unit


@pytest.mark.parametrize(
    ("part", "rate_columns", "ratio_column"),
    [
        ("cluster", ["per second"], "nokv / etcd"),
        ("shared", ["nokv", "lmdb", "diskcache", "sqlite3"], "ours / best peer"),
        ("cache", ["nokv.Cache", "diskcache"], "ratio"),
        ("grpc", ["NoKV calls/s", "etcd calls/s"], "ratio"),
        ("rpc", ["NoKV calls/s", "grpcio calls/s"], "ratio"),
        ("redis", ["NoKV, 1000/s", "Redis, 1000/s"], "of Redis"),
        ("redis-settings", ["NoKV, 1000/s", "Redis, 1000/s"], "ratio"),
        ("threads", ["2 threads", "1 thread"], "ratio"),
    ],
)
def test_each_ratio_follows_from_the_rates_beside_it(part: str, rate_columns: list[str], ratio_column: str) -> None:
    """The ratio must be the first rate divided by the best of the others, apart from rounding."""
    header, *rows = manual.select((ROOT / manual.APPENDIX).read_text(), manual.Excerpt(part))
    for row in rows:
        cells = dict(zip(header, row, strict=True))
        ours, *peers = [_unrounded(rate) for column in rate_columns for rate in cells[column].split(" / ")]
        our_low, our_high = ours
        peer_low, peer_high = max(peers)
        ratio_low, ratio_high = _unrounded(cells[ratio_column])
        assert our_low / peer_high <= ratio_high, row
        assert our_high / peer_low >= ratio_low, row


def test_the_cluster_benchmark_divides_the_rates_that_it_prints() -> None:
    rates = [(300, 200), (400, 100), (500, 600)]  # The median of these three ratios is 1.5.
    runs = [[throughput.Result(rate, cpu_us=1, p99_ms=1) for rate in pair] for pair in rates]
    ratio, cells = throughput.summarize(runs)
    assert (ratio, cells[:2]) == (2.0, ["400 / 200", "2.00"])


def test_the_mean_of_single_callers_leaves_out_loads_and_concurrent_callers() -> None:
    one, tasks = throughput.ONE, throughput.TASKS
    shapes = [("put", one, 0.5), ("get", one, 8), ("load", one, 8), ("put", tasks, 8)]
    (table,) = manual.tables_in(throughput.summary_table([throughput.Shape(*shape) for shape in shapes]))
    assert [ratio for _, ratio in table[1:]] == ["4.00", "2.00", "0.50"]


def _copy_manual(root: Path) -> None:
    for folder in ("images", "guide", "reference", "internals"):
        (root / "docs" / folder).mkdir(parents=True)
    for name in (*manual.PAGES, manual.APPENDIX):
        shutil.copy(ROOT / name, root / name)


def test_publishing_replaces_one_part_and_refuses_tables_that_run_into_each_other(tmp_path: Path) -> None:
    _copy_manual(tmp_path)
    table = "| keys per second | NoKV |\n|---|--:|\n| get | 12345 |"
    for wrong in (f"{table}\n{table}", f"{table}\n| a | b | c |", "Traceback", table):
        with pytest.raises(ValueError, match=r"one header|3 cells|no table|no caption"):
            manual.publish("cold", wrong, tmp_path)
    assert (tmp_path / manual.APPENDIX).read_text() == (ROOT / manual.APPENDIX).read_text()
    for _ in range(2):
        manual.publish("cold", f"{table}\n\nMeasured nowhere.", tmp_path)
    assert [(tmp_path / name).read_text().count(table) for name in (*manual.PAGES, manual.APPENDIX)] == [0, 1, 0, 1]


def test_stolen_time_is_a_share_of_the_time_that_was_not_idle(tmp_path: Path) -> None:
    stat = tmp_path / "stat"
    assert stolen.read_ticks(stat) is None
    stat.write_text("cpu  100 0 50 1000 10 0 0 7 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n")
    first = stolen.read_ticks(stat)
    stat.write_text("cpu  150 5 70 9000 99 2 3 27 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n")
    assert stolen.stolen_percent(first, stolen.read_ticks(stat)) == 20
    assert stolen.stolen_percent(first, first) == 0


def test_a_piped_table_is_refused_if_the_host_took_more_than_five_percent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pipe(stolen_ticks: int) -> None:
        monkeypatch.setattr(manual, "read_ticks", lambda: stolen.Ticks(1000 - stolen_ticks, stolen_ticks))
        monkeypatch.setattr(sys, "stdin", io.StringIO(f"| a | b |\n|---|--:|\n| get | 1 |\n\n{manual.machine()}\n"))
        manual.main()

    _copy_manual(tmp_path)
    monkeypatch.setattr(manual, "_TICKS_AT_START", stolen.Ticks(0, 0))
    monkeypatch.setattr(manual, "publish", partial(manual.publish, root=tmp_path))
    monkeypatch.setattr(sys, "argv", ["manual", "cold"])
    with pytest.raises(SystemExit, match=r"not published, because the host took 5\.1 %"):
        pipe(51)
    assert (tmp_path / manual.APPENDIX).read_text() == (ROOT / manual.APPENDIX).read_text()
    pipe(50)
    assert "The host took 5.0 % of the processor time." in (tmp_path / "docs/reference/performance.md").read_text()
