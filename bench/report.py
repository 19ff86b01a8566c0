"""Turns saved runs of pytest-benchmark into Markdown tables, with a column for each engine and our ratio to the best.

    python -m bench.report artifacts/bench.json
    python -m bench.report artifacts/bench.json --chart gets.svg

The chart shows gets per second against the size of the data.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from bench.manual import markdown
from bench.measures import Shape

OURS = "nokv"
RATE = " (ops/s)"
GET = "get, random keys" + RATE

Table = dict[str, dict[str, float]]
"""Maps "row (unit)" and an engine to a figure. Higher is better for a rate, and lower for everything else."""


def is_peer(entry: dict[str, Any]) -> bool:
    return not entry["extra_info"].get("engine", OURS).startswith(OURS)


def tables_of(benchmarks: Iterable[dict[str, Any]]) -> dict[str, Table]:
    """Return the medians by table. A benchmark that counts no operations and names no table is left out."""
    tables: dict[str, Table] = {}
    for entry in sorted(benchmarks, key=is_peer):  # ours has all rows, so it sets their order
        info, seconds = entry["extra_info"], entry["stats"]["median"]
        if "operations" not in info:
            continue
        row, count = info.get("row", entry["group"]), info["operations"]
        figures = {row + RATE: count / seconds} if count else {f"{row} (ms)": seconds * 1e3}
        if not info.get("timed", True):
            figures = {}
        table = tables.setdefault(info.get("table", "other"), {})
        for name, figure in (figures | info.get("figures", {})).items():
            table.setdefault(name, {})[info.get("engine") or entry["param"] or OURS] = figure
    return tables


def human(rate: float | None) -> str:
    if rate is None:
        return "-"
    return f"{rate / 1e6:.2f}M" if rate >= 1e6 else f"{rate / 1e3:.0f}k" if rate >= 1e4 else f"{rate:,.0f}"


def shown(row: str, figure: float | None) -> str:
    return human(figure) if figure is None or row.endswith(RATE) or figure >= 100 else f"{figure:.2f}"


def ratio(row: str, figures: dict[str, float]) -> str:
    """Return our figure relative to the best peer's, above 1 where ours is better."""
    peers = [figure for engine, figure in figures.items() if not engine.startswith(OURS)]
    if not peers or not figures.get(OURS):
        return "-"
    return f"{figures[OURS] / max(peers) if row.endswith(RATE) else min(peers) / figures[OURS]:.2f}"


def title(name: str) -> str:
    if name in ("small", "other"):
        return {"small": "60,000 records of 100 bytes", "other": "Other benchmarks"}[name]
    shape = Shape.parse(name)
    return f"{shape.records:,} records of {shape.value_bytes:,} bytes, {'JSON' if shape.values == 'json' else 'random'}"


def ours_first(engines: Iterable[str]) -> list[str]:
    return sorted(engines, key=lambda engine: (not engine.startswith(OURS), engine))


def full_table(name: str, table: Table) -> str:
    engines = ours_first({engine for figures in table.values() for engine in figures})
    rows = (
        [row, *(shown(row, figures.get(e)) for e in engines), ratio(row, figures)] for row, figures in table.items()
    )
    return markdown([title(name), *engines, "ours / best peer"], rows)


def draw_chart(tables: dict[str, Table], path: Path) -> None:
    """Draw gets per second against the size of the data, with one panel for each kind of value."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.ticker import EngFormatter, LogLocator, NullFormatter

    panels: dict[str, dict[float, dict[str, float]]] = {}
    for name in tables.keys() - {"small", "other"}:
        shape = Shape.parse(name)
        kind = title(name).partition(" of ")[2]
        panels.setdefault(kind, {})[shape.records * (16 + shape.value_bytes)] = tables[name].get(GET, {})
    kinds = sorted((kind for kind in panels if len(panels[kind]) > 1), key=lambda kind: (len(kind), kind))
    if not kinds:
        raise SystemExit("the chart needs two sizes with the same kind of values")
    figure = Figure(figsize=(4.8 * len(kinds), 3.4), layout="constrained")
    for kind, axes in zip(kinds, figure.subplots(1, len(kinds), squeeze=False, sharey=True)[0], strict=True):
        points = sorted(panels[kind].items())
        for engine in ours_first(points[0][1]):
            sizes = [size for size, rates in points if engine in rates]
            rates = [rates[engine] for _, rates in points if engine in rates]
            axes.loglog(sizes, rates, "o-", label=engine, linewidth=2.5 if engine == OURS else 1.2)
        axes.set(title=f"Values of {kind}", xlabel="size of keys and values", ylabel="random gets per second")
        for axis, unit in ((axes.xaxis, "B"), (axes.yaxis, "")):
            axis.set_major_formatter(EngFormatter(unit))
            axis.set_minor_formatter(NullFormatter())
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.grid(which="both", alpha=0.25)
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=5, frameon=False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": OURS}):
        figure.savefig(path, metadata={"Date": None, "Creator": None, "Format": None, "Type": None})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", type=Path, nargs="+", help="saved runs; a later one replaces rows of an earlier one")
    parser.add_argument("--chart", type=Path, help="also draw the chart into this SVG file")
    arguments = parser.parse_args()
    runs = [json.loads(file.read_text()) for file in arguments.files]
    tables = tables_of(entry for run in runs for entry in run["benchmarks"])
    info = runs[-1]["machine_info"]
    machine = (
        f"Measured on {runs[-1]['datetime'][:10]}: {info['cpu'].get('brand_raw') or info['machine']}, "
        f"{info['cpu'].get('count')} cores, Python {info['python_version']}."
    )
    print("\n\n".join([*(full_table(name, table) for name, table in tables.items()), machine]))
    if arguments.chart:
        draw_chart(tables, arguments.chart)
    return 0


if __name__ == "__main__":
    sys.exit(main())
