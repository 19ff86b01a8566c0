"""Runs commands from a file, a pipe or `-c`, and prints errors."""

import codecs
import io
import select
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.api.literal import printable
from nokv.cli.output import fitted
from nokv.cli.streams import discard_output
from nokv.cli.theme import paint
from nokv.cli.words import words_of
from nokv.env.text import decode_text
from nokv.errors import Indeterminate, NoKVError, PreconditionFailed, UsageError
from nokv_shell.grammar import intended_command
from nokv_shell.session import Session

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)  # the byte-order marks with which UTF-16 begins
IDLE_S = 0.1
"""A session rests if its pipe stays empty for this long. A program that sends line after line is quicker."""


def report(error: NoKVError, where: str = "", cause: str = "") -> None:
    """Print an error to stderr, with lines for its cause and its hint. Control characters are escaped."""
    # Each line has a label, a text, and the role by which the theme colours the label.
    first = ("error:", f"{where}{error}", "bad")
    if isinstance(error, Indeterminate):
        first = ("uncertain:", f"it may have happened, or may happen yet: {where}{error}", "warning")
    for label, text, role in (first, ("why:", cause, "faint"), ("hint:", error.hint, "faint")):
        if text:
            body = fitted(f"{label} {printable(text)}", sys.stderr).removeprefix(label)
            print((paint(label, role) if sys.stderr.isatty() else label) + body, file=sys.stderr)


def run_lines(session: Session, lines: Iterable[str], *, stop_on_error: bool = True, name: str = "") -> int:
    """Run lines without a prompt, and return the exit code of the first error, or 0.

    If `name` is given, an error is prefixed with that name and the line number.
    """
    code = 0
    remaining = iter(lines)
    for number, line in enumerate(remaining, 1):
        try:
            if not session.run(line.rstrip("\r\n")):
                break
        except BrokenPipeError:
            if any(map(words_of, remaining)):
                raise
            discard_output()  # As after `scan | head`, the reader has all that it wants of the last command.
        except NoKVError as error:
            report(error, f"{name}:{number}: " if name else "", session.failure.cause if session.failure else "")
            code = code or error.exit_code
            if stop_on_error or intended_command(line) in ("\\connect", "use"):  # the next lines are for other data
                break
    if session.transaction is not None:
        report(PreconditionFailed("the transaction was not committed: nothing of it was written"))
        return code or PreconditionFailed.exit_code
    return code


def read_script(path: str) -> list[str]:
    """Return the lines of a script file. Raise UsageError if it is not text, so that none of it runs."""
    # Str.splitlines would also split at form feeds and U+2028, which may occur inside quotes.
    return list(io.StringIO(decode_text(Path(path).read_bytes(), path), newline=None))


class _WatchedInput(io.FileIO):
    """Standard input, which tells the session when it has to wait, and when more has arrived."""

    def __init__(self, session: Session) -> None:
        super().__init__(sys.stdin.fileno(), closefd=False)
        self._session = session

    def readinto(self, buffer: WriteableBuffer, /) -> int | None:
        is_readable, _, _ = select.select([self], [], [], IDLE_S)
        if not is_readable:
            self._session.rest()
        size = super().readinto(buffer)
        self._session.expect_changes()
        return size


def piped_lines(session: Session) -> Iterator[str]:
    """Yield each line of standard input as soon as it arrives, because the writer may be waiting for the result."""
    stream = io.BufferedReader(_WatchedInput(session))
    for number, line in enumerate(stream, 1):
        # UTF-16 cannot be split into lines as bytes, so it is read whole.
        if number == 1 and line.startswith(WIDE_MARKS):
            yield from io.StringIO(decode_text(line + stream.read(), "standard input"), newline=None)
            return
        try:
            yield line.decode("utf-8-sig" if number == 1 else "utf-8")
        except UnicodeDecodeError as error:
            raise UsageError(
                f"standard input:{number}: this is not UTF-8: {line[max(error.start - 10, 0) : error.start + 10]!r}",
                hint="convert it: iconv -f WINDOWS-1252 -t UTF-8",
            ) from None
