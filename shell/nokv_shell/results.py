"""The shell's side of `nokv.cli.host`: it supplies the open database, and prints values as they would be typed."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from nokv.api import Store, Transaction
from nokv.api.literal import format_literal
from nokv.backup.transfer.bulk import is_full
from nokv.cli.editable import laid_out
from nokv.cli.layout import columns, cut, padded, width_of
from nokv.cli.notation import key_formatter, value_for_program, value_types
from nokv.cli.output import json_text, to_json
from nokv.cli.theme import paint
from nokv.cli.words import READABLE_JSON_BYTES_MAX, on_screen, readable
from nokv_shell.sinks import Sink
from nokv_shell.target import Target

Row = dict[str, Any]
KEY_WIDTH = 60
ROW_KINDS = ("entries", "values", "exists", "root-log")
"""The listings that `--output json` prints as one line."""
SHELL_KINDS = {"value": "get", "entries": "scan"}
"""The kinds that `--output json` names after their commands."""


class Results:
    """Prints the results of one command.

    With `one_line`, it prints the shell's `--output json`, in which each result is one line.
    """

    def __init__(
        self,
        sink: Sink,
        target: Target | None,
        store: Store | None,
        transaction: Transaction | None,
        *,
        one_line: bool,
        interactive: bool,
    ) -> None:
        self.store = store
        self.transaction = transaction
        self.interactive = interactive
        self._sink = sink
        self._target = target
        self._one_line = one_line
        self._piped = sink.whole and not sink.terminal  # The output goes to a program or a file.

    def show(self, kind: str, payload: dict[str, Any], output: str) -> bool:
        """Print one result and return True, or return False to leave it to the command's own formatting."""
        if kind == "stats" and self._target is not None and payload["source"] == "workdir":
            payload["stats"] = self._target.stats()  # the counters of this session, not those of a new handle
        types = value_types()
        if self._one_line:
            text = json_text(SHELL_KINDS.get(kind, kind), payload)
        elif kind != "value" or output != "table":
            return False
        elif self._piped:
            text = value_for_program(payload["value"]).decode("utf-8", "surrogateescape")
        elif self._sink.terminal and (types is None or types.schema.value.form == "json"):
            value = payload["value"] if types is None else types.value_text(payload["value"]).encode()
            text = on_screen(laid_out(value) if len(value) <= READABLE_JSON_BYTES_MAX else value, lines=True)
        else:
            text = format_literal(payload["value"]) if types is None else types.value_text(payload["value"])
        self._sink.write(text + "\n")
        return True

    def show_rows(self, kind: str, rows: Iterable[Row], output: str, tail: dict[str, Any]) -> bool:
        """Print rows and return True, or return False to leave them to the command's own formatting.

        `tail` has the fields that follow the rows, such as whether there are more.
        """
        if self._one_line and kind in ROW_KINDS:
            self._document(kind, rows, tail)
            return True
        if kind != "entries" or output != "table":
            return False
        count = 0
        for page in _pages(rows):
            self._sink.write("\n".join(self._lines(page)) + "\n")
            count += len(page)
        if not self._piped:
            end = f"({count} shown{', more follow: --limit' if tail['more'] else ''})"
            self._sink.write((paint(end, "faint") if self._sink.terminal else end) + "\n")
        return True

    def _document(self, kind: str, rows: Iterable[Row], tail: dict[str, Any]) -> None:
        """Write all rows as one line of JSON, page by page. Nothing is written if reading the first page fails."""
        opening = json_text(SHELL_KINDS.get(kind, kind), {"rows": []})[: -len("]}")]
        has_begun = False
        for page in _pages(rows):
            before = ", " if has_begun else opening
            self._sink.write(before + ", ".join(map(to_json, page)))
            has_begun = True

        # The fields of `tail` join the same object, so they lose their own opening brace.
        ending = "], " + to_json(tail)[len("{") :] if tail else "]}"
        self._sink.write(("" if has_begun else opening) + ending + "\n")

    def _lines(self, page: list[Row]) -> Iterable[str]:
        """Format a page of entries: fitted to a terminal, and otherwise whole."""
        formatted = key_formatter()
        keys = [
            formatted(row["key"], limit=KEY_WIDTH if self._sink.terminal and not self._sink.whole else 0)
            for row in page
        ]
        if "value" not in page[0]:
            return keys
        pairs = zip(keys, (row["value"] for row in page), strict=True)
        declared = None if (types := value_types()) is None else types.value_text
        if self._piped:
            return (f"{key}  {(declared or readable)(value)}" for key, value in pairs)
        if not self._sink.terminal:
            width = min(max(map(len, keys)), KEY_WIDTH)
            return (f"{key.ljust(width)}  {(declared or format_literal)(value)}" for key, value in pairs)
        screen = columns()
        width = min(max(map(width_of, keys)), screen // 2)
        return (_fitted(padded(key, width), value, screen, declared or on_screen) for key, value in pairs)


def _fitted(key: str, value: bytes, screen: int, formatted: Callable[[bytes, int], str]) -> str:
    """Format a row for the screen. Only the value is truncated, so that the key can be copied."""
    room = max(screen - width_of(key) - 2, 8)
    return f"{paint(key, 'accent')}  {cut(formatted(value, 4 * room), room)}"


def _pages(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Group rows into pages, none of which is empty."""
    page: list[Row] = []
    size = 0
    for row in rows:
        page.append(row)
        size += len(row.get("value", b""))
        if is_full(len(page), size):
            yield page
            page, size = [], 0
    if page:
        yield page
