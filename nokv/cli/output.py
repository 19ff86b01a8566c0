"""Prints results: tables for people, and JSON or JSON Lines for programs.

Every JSON document has `schema_version` and `kind`. Bytes are formatted by `nokv.api.literal`: as `{"b64": "...",
"text": "..."}` in JSON and as literals in tables, so that no control character reaches a terminal. Results go to stdout
and everything else to stderr. On a terminal, text is coloured (`theme.py`) and fitted to the width (`layout.py`).

A host is a program that runs commands in its own process, such as the shell. It may print results itself (`host.py`).
"""

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, TextIO

import click

from nokv.api.hints import Hint
from nokv.api.literal import json_bytes, printable, printable_json
from nokv.cli.host import current_host
from nokv.errors import Unavailable

SCHEMA_VERSION = 1
# The control sequences that output may contain: line feeds, tabs and the colours of `theme.paint`.
_LAYOUT = re.compile(r"([\n\t]|\x1b\[(?:38;5;\d{1,3}|0)m)")


def output_option[F: Callable[..., Any]](function: F) -> F:
    """Add `--output table|json|jsonl` and its shorthand `--json`. The command receives `output`."""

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
        help="Output format.",
    )(function)
    return click.option(
        "--json", is_flag=True, is_eager=True, expose_value=False, callback=alias, help="Same as --output json."
    )(function)


def _default(value: object) -> object:
    if isinstance(value, (bytes, bytearray, memoryview)):
        return json_bytes(bytes(value))
    raise TypeError(f"{type(value).__name__} has no JSON form")


def json_text(kind: str, payload: Mapping[str, object], indent: int | None = None) -> str:
    """Serialize `payload` as a document with `schema_version` and `kind`.

    If "next" is a list of hints, "hints" repeats them with their parts.
    """
    if isinstance(steps := payload.get("next"), list):
        from nokv.api.hints import Hint

        if all(isinstance(step, Hint) for step in steps):
            payload = {**payload, "hints": [step.as_json() for step in steps]}
    return to_json({"schema_version": SCHEMA_VERSION, "kind": kind, **payload}, indent)


def to_json(value: Mapping[str, object], indent: int | None = None) -> str:
    """Serialize `value`. Non-ASCII characters are escaped unless standard output uses a Unicode encoding."""
    is_unicode = (sys.stdout.encoding or "utf-8").lower().startswith("utf")
    return printable_json(_encoder(indent, ensure_ascii=not is_unicode).encode(value))


@cache
def _encoder(indent: int | None, *, ensure_ascii: bool) -> json.JSONEncoder:
    return json.JSONEncoder(indent=indent, default=_default, ensure_ascii=ensure_ascii)


def emit[Row: Mapping[str, object]](kind: str, payload: Row, output: str, human: Callable[[Row], str]) -> None:
    """Print one result: as JSON, or as the text `human(payload)` if `output` is "table"."""
    if (host := current_host()) is not None and host.show(kind, payload, output):
        return
    if output == "table":
        click.echo(fitted(human(payload), sys.stdout))
        return
    click.echo(json_text(kind, payload, indent=2 if output == "json" else None))


def emit_rows[Row: Mapping[str, object]](
    kind: str,
    rows: Iterable[Row],
    output: str,
    human: Callable[[Row], str],
    tail: Mapping[str, object] | None = None,
) -> int:
    """Print rows as they arrive, and return their number (0 if a host prints them).

    "jsonl" prints one document per row. "json" prints a single document, which ends with the fields that `tail` holds
    after the last row has been read.
    """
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

    # The document is streamed, so the closing brace of `head` and the opening one of `tail` are cut off.
    write(json.dumps(head)[:-1] + ', "rows": [')
    for row in rows:
        write(("," if count else "") + "\n  " + to_json(row))
        count += 1
    write("\n]" + (", " + to_json(tail)[1:] if tail else "}") + "\n")
    return count


def terminal_limit(limit: int) -> int:
    """Return `limit` if the output goes to a terminal, and otherwise 0, which means no limit.

    Rows, keys and values are left out only to fit a screen. A program could not tell that it has got a part."""
    return limit if sys.stdout.isatty() else 0


def limit_option[F: Callable[..., Any]](noun: str, on_terminal: int) -> Callable[[F], F]:
    """Add `--limit` to a command that lists. Only a terminal has a default limit, and 0 means that there is none."""
    return click.option(
        "--limit",
        metavar="N",
        type=click.IntRange(0),
        default=lambda: terminal_limit(on_terminal),
        help=f"Maximum number of {noun}; 0 means all.  [default: {on_terminal} on a terminal, otherwise all]",
    )


def limited[T](rows: Iterable[T], limit: int) -> Iterator[T]:
    """Yield up to `limit` rows, or all if that is 0. Say on standard error if more follow."""
    for number, row in enumerate(rows):
        if limit and number == limit:
            note_more(limit)
            return
        yield row


def note_more(shown: int) -> None:
    """Say that a list has ended early. This goes to standard error, because a pipe or a file would hide it."""
    sys.stdout.flush()
    note(f"({shown:,} shown, more follow: --limit 0 shows all)")


def require_complete(missing: Sequence[str]) -> None:
    """Raise Unavailable if the report that was just printed lacks answers. `missing` describes each of them.

    A person needs such a report most while a part of the cluster is down, but a script must not take it for the whole.
    """
    if missing:
        sys.stdout.flush()
        more = f", and {len(missing) - 1:,} more" if len(missing) > 1 else ""
        raise Unavailable(f"this report is incomplete: {missing[0]}{more}", hint=Hint("status"))


def left_out(text: str) -> str:
    """Return the last line of a report, which says what it leaves out. Outside a terminal, also print it as a note."""
    if not sys.stdout.isatty():
        note(text)
    return text


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format rows as a table with aligned columns."""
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
    # `split` returns the text and the allowed sequences in turn.
    return "".join(part if number % 2 else printable(part) for number, part in enumerate(_LAYOUT.split(text)))


def fitted(text: str, stream: TextIO) -> str:
    """Return the text without control characters, and wrapped to the width of the stream if that is a terminal."""
    text = harmless(text)
    if not stream.isatty():
        return text
    from nokv.cli import layout

    return layout.fit_text(text, layout.columns())


def bound(key: bytes) -> str:
    """Format a region's start or end key for a table. An unbounded side is shown as "-"."""
    return raw_key_text(key, limit=terminal_limit(30)) if key else "-"


def raw_key_text(raw: bytes, *, limit: int = 0) -> str:
    """Format a raw key of the running command's cluster as a typed value, after the name of its family."""
    from nokv.cli.family_names import current_family_names
    from nokv.cluster.keyspace import in_area
    from nokv.cluster.keytext import format_raw_key

    return format_raw_key(raw, current_family_names() if in_area(raw) else {}, limit=limit)


def counted(number: int, noun: str) -> str:
    """Format a number with its noun, such as "1 key" or "1,200 keys"."""
    return f"{number:,} {noun}" + ("" if number == 1 else "s")


def size_text(size: float) -> str:
    """Format a number of bytes in decimal units, such as "1.5 MB"."""
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size >= factor:
            return f"{size / factor:,.1f} {unit}"
    return f"{size:.0f} B"


def duration_text(nanoseconds: float) -> str:
    """Format a duration with three significant digits."""
    for unit, factor in (("µs", 1e3), ("ms", 1e6)):
        if nanoseconds < 999.5 * factor:  # More would be rounded to 1000, which has four digits.
            return f"{nanoseconds / factor:.3g} {unit}"
    return f"{nanoseconds / 1e9:,.2f} s"


def time_text(time_ms: int) -> str:
    """Format a Unix time in the local time zone, with the date unless it is today."""
    from datetime import date, datetime

    if not time_ms:
        return "-"
    then = datetime.fromtimestamp(time_ms / 1000)
    return f"{then:%H:%M:%S}" if then.date() == date.today() else f"{then:%Y-%m-%d %H:%M:%S}"


def quoted(path: object) -> str:
    """Quote a path for use in a command that the user may copy."""
    return shlex.quote(str(path))


def note(text: str) -> None:
    """Print a progress message to stderr immediately."""
    click.echo(fitted(text, sys.stderr), err=True)
