"""Puts measured tables into the manual.

    python -m bench.engine.shared | python -m bench.harness.manual shared    # replace one part of the appendix
    python -m bench.harness.manual                                           # only derive the excerpts and charts again

Every figure is stored once, in the appendix docs/internals/benchmarks.md, between `<!-- bench: NAME -->` and `<!--
/bench -->`. The tables and charts of README.md and the other PAGES are derived from it, between `<!-- excerpt: NAME
-->` and `<!-- /excerpt -->`. `tests/project/test_docs.py` checks that they are up to date.

A table's caption says how much processor time the host took from the machine during the run. A table is not published
if that was more than STOLEN_PERCENT_MAX.
"""

import argparse
import datetime
import html
import math
import platform
import re
import statistics
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import nokv
from bench.harness.stolen import read_ticks, stolen_percent

ROOT = Path(__file__).resolve().parents[2]
APPENDIX = "docs/internals/benchmarks.md"
PAGES = ("README.md", "docs/reference/performance.md", "docs/guide/sizing.md")
RULE = re.compile(r"(\|\s*:?-+:?\s*)+\|")
CAPTION = re.compile(r"(?m)^Measured .*")
MACHINE = re.compile(r"Measured with .*?Python [\d.]+\.")
SIZES = re.compile(r", \d.*")  # the end of the label of a set of data
STOLEN = re.compile(r"The host took ([\d.]+) % of the processor time")
STOLEN_PERCENT_MAX = 5

_TICKS_AT_START = read_ticks()  # Each benchmark imports this module before it measures anything.

Rows = list[list[str]]
"""A table, beginning with its header."""


@dataclass(frozen=True)
class Excerpt:
    """Some rows and columns of one table of a part. All three are given as patterns."""

    part: str
    rows: str = ""  # matched against the start of the row, with " | " between its cells
    columns: str = ".*"  # the first column is always kept
    table: str = ""  # matched against the start of the header; the first table that matches is taken


@dataclass(frozen=True)
class Headline:
    """A row of the README's table, with the mean and the worst of the ratios in the last column of an excerpt."""

    title: str
    excerpt: Excerpt
    label: str = "{0}"  # names the worst row; a format string that takes its cells


@dataclass(frozen=True)
class Chart:
    """The ratios in the last column of an excerpt, as bars. The other columns label them."""

    title: str
    label: str  # a format string that takes the cells of a row
    excerpt: Excerpt


STEPS = r"(?!geometric)"
EXCERPTS = {
    "cold": Excerpt("cold"),
    "shared": Excerpt("shared", r"(get|put|read and write.*) \| 16 ", r"(?!processes).*"),
    "cache": Excerpt("cache", r".* \| 4 ", r"nokv.Cache|diskcache|ratio"),
    "large": Excerpt("large", columns=r"seconds for a GB|a store's memory.*"),
}
HEADLINES = [
    Headline("a graph of packages, beside SQLite", Excerpt("dependencies", STEPS)),
    Headline("a chat store with asyncio, beside SQLite", Excerpt("chat", STEPS)),
    Headline("a ledger with pydantic, beside SQLite", Excerpt("ledger", STEPS)),
    Headline("the guide's three recipes, beside SQLite", Excerpt("applications", STEPS)),
    Headline("gets of bytes, beside RocksDB", Excerpt("real", STEPS, "gets / RocksDB, 128 MiB")),
    Headline("loads, beside RocksDB", Excerpt("real", STEPS, "load / RocksDB")),
    Headline("gets, beside LMDB", Excerpt("real", STEPS, "gets / LMDB")),
    Headline("scans, beside LMDB", Excerpt("real", STEPS, "scans / LMDB")),
    Headline("loads, beside LMDB", Excerpt("real", STEPS, "load / LMDB")),
    Headline(
        "a cluster of three, beside etcd",
        Excerpt("cluster", r"(?!8, spread)", "work|callers|nokv / etcd"),
        "`{1}` from {2}, in {0} regions",
    ),
]
CHARTS = {
    "docs/images/gets-beside-lmdb.svg": Chart(
        "Random gets per second with default options, as a multiple of LMDB's",
        "{0}",
        Excerpt("real", STEPS, r"gets / LMDB"),
    ),
    "docs/images/cluster-beside-etcd.svg": Chart(
        "Operations per second with 32 tasks, as a multiple of etcd's",
        "{1}, regions: {0}",
        Excerpt("cluster", r"\d+ \| \w+ \| 32 tasks", r"work|nokv / etcd"),
    ),
    "docs/images/redis-beside-redis.svg": Chart(
        "Requests per second at pipeline 16, as a multiple of Redis's",
        "{0}",
        Excerpt("redis", r"[^|]* \| 16 ", r"of Redis"),
    ),
}


def markdown(header: list[str], rows: Iterable[list[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(header) - 1), *lines[1:]])


def machine() -> str:
    """Return the line below a table that says when and where it was measured. Call this at the end of the run."""
    # bench.compare also imports this module beside earlier releases, which lack this function.
    from nokv.env.processor import usable_processors

    info = Path("/proc/cpuinfo")
    model = re.search(r"(?m)^model name\s*: (.+)", info.read_text()) if info.exists() else None
    line = (
        f"Measured with NoKV {nokv.__version__} on {datetime.date.today()}: "
        f"{model[1] if model else platform.machine()}, {usable_processors()} cores, Python {platform.python_version()}."
    )
    if _TICKS_AT_START is None or (ticks := read_ticks()) is None:
        return line
    return f"{line} The host took {stolen_percent(_TICKS_AT_START, ticks):.1f} % of the processor time."


def tables_in(text: str) -> list[Rows]:
    """Return the tables of Markdown text. Raise ValueError if one runs into the next, or has a row of another width."""
    tables = []
    for block in re.findall(r"(?m)(?:^\|.*\n?)+", text):
        lines = block.splitlines()
        if [number for number, line in enumerate(lines) if RULE.fullmatch(line)] != [1]:
            raise ValueError(f"a table must have exactly one header, and an empty line after it: {lines[0]}")
        rows = [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
        for row, line in zip(rows, lines, strict=True):
            if len(row) != len(rows[0]):
                raise ValueError(f"a row has {len(row)} cells, and its header {len(rows[0])}: {line}")
        tables.append([rows[0], *rows[2:]])
    return tables


def _block(kind: str, name: str) -> re.Pattern[str]:
    return re.compile(rf"(<!-- {kind}: {re.escape(name)} -->\n)(.*?)(<!-- /{kind} -->)", re.DOTALL)


def _replaced(page: str, kind: str, name: str, text: str) -> str:
    body = f"\n{text}\n\n" if text else ""
    return _block(kind, name).sub(lambda found: found[1] + body + found[3], page)


def select(appendix: str, excerpt: Excerpt) -> Rows:
    """Return the rows of an excerpt, or none if its table has not been measured."""
    part = _block("bench", excerpt.part).search(appendix)
    tables = [table for table in tables_in(part[2] if part else "") if re.match(excerpt.table, table[0][0])]
    if not tables:
        return []
    header, *rows = tables[0]
    kept = [0, *(n for n in range(1, len(header)) if re.fullmatch(excerpt.columns, header[n]))]
    rows = [row for row in rows if re.match(excerpt.rows, " | ".join(row))]
    if not rows:
        raise ValueError(f"no row of the part {excerpt.part!r} matches {excerpt.rows!r}: see EXCERPTS")
    return [[row[n] for n in kept] for row in (header, *rows)]


def _captions(appendix: str, excerpt: Excerpt) -> list[str]:
    """Return the lines of an excerpt's part that name the machine."""
    part = _block("bench", excerpt.part).search(appendix)
    return CAPTION.findall(part[2] if part else "")


def quote(appendix: str, excerpt: Excerpt) -> str:
    """Return the table of an excerpt, followed by the line of its part that names the machine."""
    rows = select(appendix, excerpt)
    return "\n\n".join([markdown(rows[0], rows[1:]), *_captions(appendix, excerpt)]) if rows else ""


def headlines(appendix: str) -> str:
    """Return the table of the README, followed by one line that names the machines."""
    lines = ["| NoKV's rate over the other's | mean | worst | the worst is |", "|---|--:|--:|---|"]
    for headline in HEADLINES:
        _, *rows = select(appendix, headline.excerpt)
        mean = statistics.geometric_mean(float(row[-1]) for row in rows)
        first, *worst = min(rows, key=lambda row: float(row[-1]))
        label = headline.label.format(SIZES.sub("", first), *worst)
        lines.append(f"| {headline.title} | {mean:.2f} | {worst[-1]} | {label} |")
    captions = (line for headline in HEADLINES for line in _captions(appendix, headline.excerpt))
    return "\n".join([*lines, "", " ".join(dict.fromkeys(MACHINE.findall("\n".join(captions))))])


def draw(chart: Chart, rows: Rows) -> str:
    """Return an SVG image with a bar for each row. The bars start at the ratio 1, on a logarithmic scale."""
    ratios = [float(row[-1].rstrip("x")) for row in rows]
    low, high = math.log(min(1, *ratios) / 1.25), math.log(max(1, *ratios) * 1.25)

    def x(ratio: float) -> int:
        return 170 + round(450 * (math.log(ratio) - low) / (high - low))

    height = 44 + 22 * len(rows)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="640" height="{height}" viewBox="0 0 640 {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="640" height="{height}" fill="white"/>',
        f'<text x="320" y="20" text-anchor="middle" font-weight="bold">{html.escape(chart.title)}</text>',
    ]
    for number, (row, ratio) in enumerate(zip(rows, ratios, strict=True)):
        y, (left, right) = 34 + 22 * number, sorted((x(1), x(ratio)))
        colour, at, anchor = ("#1f77b4", right + 5, "start") if ratio >= 1 else ("#d95f02", left - 5, "end")
        label = chart.label.format(row[0].partition(",")[0], *row[1:])
        parts += [
            f'<text x="160" y="{y + 13}" text-anchor="end">{html.escape(label)}</text>',
            f'<rect x="{left}" y="{y}" width="{right - left}" height="16" fill="{colour}"/>',
            f'<text x="{at}" y="{y + 13}" text-anchor="{anchor}">{ratio:.2f}</text>',
        ]
    return "\n".join([*parts, f'<path d="M{x(1)} 30V{height - 10}" stroke="black"/>', "</svg>", ""])


def derived(appendix: str, root: Path = ROOT) -> dict[str, str]:
    """Return the content that the pages and charts must have for this appendix, by their paths."""
    files = {name: (root / name).read_text("utf-8") for name in PAGES}
    texts = {name: quote(appendix, excerpt) for name, excerpt in EXCERPTS.items()}
    texts["headlines"] = headlines(appendix)
    for name, text in texts.items():
        for page in PAGES:
            files[page] = _replaced(files[page], "excerpt", name, text)
    for path, chart in CHARTS.items():
        if rows := select(appendix, chart.excerpt):
            files[path] = draw(chart, rows[1:])
    return files


def publish(name: str | None = None, text: str = "", root: Path = ROOT) -> None:
    """Replace the part `name` of the appendix, and derive the excerpts.

    Raise ValueError and write nothing if a table is malformed, or if the caption is missing or reports too much stolen
    time.
    """
    appendix = (root / APPENDIX).read_text("utf-8")
    if name is not None:
        if not _block("bench", name).search(appendix):
            raise ValueError(f"{APPENDIX} has no comment <!-- bench: {name} -->")
        if not tables_in(text):
            raise ValueError(f"the text for {name!r} has no table")
        if not CAPTION.search(text):
            raise ValueError(f"the text for {name!r} has no caption, so its benchmark has not finished")
        if (stolen := max(map(float, STOLEN.findall(text)), default=0)) > STOLEN_PERCENT_MAX:
            raise ValueError(
                f"{name!r} is not published, because the host took {stolen} % of the processor time, and the limit is "
                f"{STOLEN_PERCENT_MAX} %. Measure again when the host is less busy."
            )
        appendix = _replaced(appendix, "bench", name, text.strip())
    for path, content in (derived(appendix, root) | {APPENDIX: appendix}).items():
        (root / path).write_text(content, "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", help="the part of the appendix that standard input replaces")
    part = parser.parse_args().part
    text = sys.stdin.read() if part else ""
    print(text, end="")  # The figures of a long run should not be lost if they are refused.
    try:
        publish(part, text)
    except ValueError as error:
        raise SystemExit(str(error)) from None


if __name__ == "__main__":
    main()
