"""How results are printed: tables for people, JSON and JSON lines for programs.

JSON always carries `schema_version` and `kind`. Bytes are as `nokv.literal` has them: `{"b64": "...", "text": "..."}`
in JSON, literals in tables, so that no control character reaches a terminal. Results go to stdout, everything else to
stderr. On a terminal, text has colours (`theme.py`) and fits its width (`layout.py`).
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TextIO, TypeVar

import click

from nokv.cli.host import current_host
from nokv.literal import format_literal, json_bytes, printable, printable_json

__all__ = [
    "SCHEMA_VERSION",
    "bound",
    "counted",
    "duration_text",
    "emit",
    "emit_rows",
    "fitted",
    "harmless",
    "json_text",
    "note",
    "output_option",
    "quoted",
    "size_text",
    "table",
    "to_json",
]

SCHEMA_VERSION = 1
_LAYOUT = re.compile(r"([\n\t]|\x1b\[(?:38;5;\d{1,3}|0)m)")
_F = TypeVar("_F", bound=Callable[..., Any])


def output_option(function: _F) -> _F:
    """Adds `--output table|json|jsonl` and its alias `--json`; the command gets one argument, `output`."""

    def alias(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
        if value:
            ctx.ensure_object(dict)["json"] = True

    def choose(ctx: click.Context, _param: click.Parameter, value: str) -> str:
        return "json" if ctx.ensure_object(dict).get("json") else value

    function = click.option(
        "--output",
        type=click.Choice(["table", "json", "jsonl"]),
        default="table",
        show_default=True,
        callback=choose,
        help="How to print the result.",
    )(function)
    return click.option(
        "--json", is_flag=True, is_eager=True, expose_value=False, callback=alias, help="Same as --output json."
    )(function)


def _default(value: object) -> object:
    if isinstance(value, (bytes, bytearray, memoryview)):
        return json_bytes(bytes(value))
    raise TypeError(f"{type(value).__name__} has no JSON form")


def json_text(kind: str, payload: dict[str, Any], indent: int | None = None) -> str:
    """A whole document."""
    return to_json({"schema_version": SCHEMA_VERSION, "kind": kind, **payload}, indent)


def to_json(value: dict[str, Any], indent: int | None = None) -> str:
    """Text as it is, or with escapes if standard output takes another encoding."""
    plain = (sys.stdout.encoding or "utf-8").lower().startswith("utf")
    return printable_json(json.dumps(value, indent=indent, default=_default, ensure_ascii=not plain))


def emit(kind: str, payload: dict[str, Any], output: str, human: Callable[[dict[str, Any]], str]) -> None:
    """One result: JSON with `schema_version` and `kind`, or what `human` makes of it."""
    if (host := current_host()) is not None and host.show(kind, payload, output):
        return
    if output == "table":
        click.echo(fitted(human(payload), sys.stdout))
        return
    click.echo(json_text(kind, payload, 2 if output == "json" else None))


def emit_rows(
    kind: str,
    rows: Iterable[dict[str, Any]],
    output: str,
    human: Callable[[dict[str, Any]], str],
    tail: dict[str, Any] | None = None,
) -> int:
    """Many results, printed as they come; returns how many. `jsonl`: one document a line; `json`: one document,
    which ends with the fields that `tail` has after the last row. 0 if a host prints them."""
    tail = {} if tail is None else tail
    if (host := current_host()) is not None and host.show_rows(kind, rows, output, tail):
        return 0
    count = 0
    write = sys.stdout.write
    if output == "table":
        for row in rows:
            write(harmless(human(row)) + "\n")
            count += 1
        return count
    head = {"schema_version": SCHEMA_VERSION, "kind": kind}
    if output == "jsonl":
        for row in rows:
            write(to_json({**head, **row}) + "\n")
            count += 1
        return count
    write(json.dumps(head)[:-1] + ', "rows": [')
    for row in rows:
        write(("," if count else "") + "\n  " + to_json(row))
        count += 1
    write("\n]" + (", " + to_json(tail)[1:] if tail else "}") + "\n")
    return count


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """An aligned table."""
    cells = [[str(c) for c in columns], *([printable(str(c)) for c in row] for row in rows)]
    if sys.stdout.isatty():
        from nokv.cli import layout

        return layout.fit_table(cells, layout.columns())
    widths = [max(len(row[i]) for row in cells) for i in range(len(columns))]
    return "\n".join("  ".join(c.ljust(width) for c, width in zip(row, widths, strict=True)).rstrip() for row in cells)


def harmless(text: str) -> str:
    """Escape every control character except line feeds, tabs and the colours of `theme.paint`."""
    if text.isprintable():
        return text
    return "".join(part if number % 2 else printable(part) for number, part in enumerate(_LAYOUT.split(text)))


def fitted(text: str, stream: TextIO) -> str:
    """Return the text without control characters, and wrapped to the width of the stream if that is a terminal."""
    text = harmless(text)
    if not stream.isatty():
        return text
    from nokv.cli import layout

    return layout.fit_text(text, layout.columns())


def bound(key: bytes) -> str:
    """A region's bound in a table; "-" is unbounded."""
    return format_literal(key, limit=30) if key else "-"


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}" + ("" if number == 1 else "s")


def size_text(size: float) -> str:
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size >= factor:
            return f"{size / factor:,.1f} {unit}"
    return f"{size:.0f} B"


def duration_text(nanoseconds: float) -> str:
    """With three digits."""
    for unit, factor in (("µs", 1e3), ("ms", 1e6)):
        if nanoseconds < 999.5 * factor:
            return f"{nanoseconds / factor:.3g} {unit}"
    return f"{nanoseconds / 1e9:,.2f} s"


def quoted(path: object) -> str:
    """A path in a command that somebody may copy."""
    return shlex.quote(str(path))


def note(text: str) -> None:
    """Progress for people: stderr, at once."""
    click.echo(fitted(text, sys.stderr), err=True)
