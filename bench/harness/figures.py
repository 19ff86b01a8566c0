"""Formats the figures of the tables."""

RATE = " (ops/s)"


def human(rate: float | None) -> str:
    if rate is None:
        return "-"
    return f"{rate / 1e6:.2f}M" if rate >= 1e6 else f"{rate / 1e3:.0f}k" if rate >= 1e4 else f"{rate:,.0f}"


def shown(row: str, figure: float | None) -> str:
    return human(figure) if figure is None or row.endswith(RATE) or figure >= 100 else f"{figure:.2f}"
