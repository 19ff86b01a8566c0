"""`nokv sql`: answer a query on the declared families with DuckDB (`nokv.cli.sql_tables`), and print its rows."""

import json
import math
from collections.abc import Callable, Iterable, Iterator
from datetime import date, time
from decimal import Decimal
from functools import partial
from itertools import batched
from typing import Any

import click

from nokv.api.literal import format_literal
from nokv.cli.output import emit_rows, harmless, limit_option, limited, output_option, table
from nokv.cli.target import Target, database_options, open_data, timeout_option
from nokv.errors import UsageError

ALIGNED_ROWS = 10_000
"""A table is aligned in parts of this many rows, so that a large result need not fit into memory."""


@click.command()
@click.argument("query", metavar="QUERY", nargs=-1, required=True)
@database_options
@limit_option("rows", 100)
@click.option(
    "--memory-mib",
    type=click.IntRange(32),
    default=1024,
    show_default=True,
    help="Memory for sorts, joins and groups, in MiB. Larger ones use a temporary folder.",
)
@timeout_option
@output_option
def sql(query: tuple[str, ...], target: Target, limit: int, memory_mib: int, timeout_s: float, output: str) -> None:
    """Run one SELECT with DuckDB on a snapshot of the declared families.

    Each declared family is a table, with a column for each field and each part of the key. SHOW TABLES and DESCRIBE
    TABLE list them. A query scans the families that it names, and uses no index. It cannot change data, or read files.

    \b
    Example:
      nokv sql "select project, sum(points) from issues group by 1" --db data
    """
    if len(query) > 1:
        raise UsageError("the query is one argument", hint='put it in quotes: sql "select count(*) from issues"')
    from nokv.cli.sql_tables import answer

    with (
        open_data(target, write=False, timeout_s=timeout_s) as db,
        db.snapshot() as snapshot,
        answer(snapshot, query[0], memory_mib=memory_mib, after_batch=_unmapper(db, target)) as (columns, batches),
    ):
        names = _distinct(columns)
        rows = limited(_rows(batches), limit)
        if output == "table":
            _print_table(names, rows)
            return
        objects = (dict(zip(names, map(_plain, row), strict=True)) for row in rows)
        # A line of JSON Lines also has `kind`, which may be the name of a column.
        emit_rows("sql", ({"row": row} for row in objects) if output == "jsonl" else objects, output, str)


def _unmapper(db: Any, target: Target) -> Callable[[], object] | None:
    """Return the function that releases the mapped tables of a directory, so that the process does not grow with it."""
    if target.workdir is None:
        return None
    from nokv._ext.cluster.walk import unmap_pages

    return partial(unmap_pages, db)


def _distinct(names: list[str]) -> list[str]:
    """Add a number to each name that is repeated, as those of a join may be."""
    distinct: list[str] = []
    for name in names:
        numbered = (f"{name}_{number}" for number in range(1, len(names) + 1))
        distinct.append(next(each for each in numbered if each not in names + distinct) if name in distinct else name)
    return distinct


def _rows(batches: Iterable[Any]) -> Iterator[tuple[Any, ...]]:
    for batch in batches:
        try:
            columns = [column.to_pylist(maps_as_pydicts="strict") for column in batch.columns]
        except (OverflowError, ValueError, TypeError) as error:
            raise UsageError(f"a value of the result cannot be shown: {error}", hint="cast it to VARCHAR") from None
        yield from zip(*columns, strict=True)


def _plain(value: Any) -> Any:
    """Return a value with only the types of JSON, and bytes."""
    if value is None or isinstance(value, (str, int, bytes)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if isinstance(value, Decimal):  # DuckDB gives a sum of integers this type too, without a fraction.
        whole, point, fraction = f"{value:f}".partition(".")
        return f"{whole}.{fraction.rstrip('0')}".rstrip(".") if point else int(whole)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, list):
        return list(map(_plain, value))
    if isinstance(value, dict):
        return {_cell(name): _plain(item) for name, item in value.items()}
    if hasattr(value, "nanoseconds") and hasattr(value, "months"):
        return f"P{value.months}M{value.days}DT{Decimal(value.nanoseconds).scaleb(-9).normalize():f}S"
    return str(value)


def _cell(value: Any) -> str:
    value = _plain(value)
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return format_literal(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=format_literal)


def _print_table(names: list[str], rows: Iterable[tuple[Any, ...]]) -> None:
    if names == ["explain_key", "explain_value"]:  # A plan is a drawing of many lines.
        for _, plan in rows:
            click.echo(harmless(plan))
        return
    parts = batched((list(map(_cell, row)) for row in rows), ALIGNED_ROWS, strict=False)
    click.echo(harmless(table(names, next(parts, ()))))
    for part in parts:
        _header, _, lines = table(names, part).partition("\n")
        click.echo(harmless(lines))
