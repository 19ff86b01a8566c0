"""`nokv watch COMMAND`: run any command repeatedly and show its latest output."""

import io
import re
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout

import click

from nokv.api.literal import printable
from nokv.cli.live import interval_option, show_live, times_option
from nokv.cli.main import Interrupted, cli, report_error, run_command
from nokv.cli.output import harmless
from nokv.errors import DeadlineExceeded, NoKVError, UsageError


class _Frame(io.TextIOWrapper):
    """Collects what a command prints, in the layout that it would have on standard output."""

    def __init__(self) -> None:
        self._bytes = io.BytesIO()
        self._terminal = sys.stdout.isatty()
        super().__init__(self._bytes, encoding="utf-8", write_through=True)

    def isatty(self) -> bool:
        return self._terminal

    def text(self) -> str:
        return self._bytes.getvalue().decode("utf-8", "backslashreplace").rstrip("\n")


@click.command(context_settings={"allow_interspersed_args": False})
@interval_option
@times_option
@click.option(
    "--until",
    metavar="TEXT",
    help="Exit once the command succeeds and its output contains TEXT. The exit code is 5 if it never does.",
)
@click.argument("words", metavar="COMMAND...", nargs=-1, required=True)
def watch(interval_s: float, times: int | None, until: str | None, words: tuple[str, ...]) -> int:
    """Run a command repeatedly and show its latest output. Press q or Ctrl-C to exit.

    Errors are shown like any other output, so you can watch a failure clear. Put the options of watch before COMMAND.
    """
    if words[0] in ("watch", "top"):
        raise UsageError(f"{words[0]} repeats by itself")
    code = 0

    def report(error: NoKVError, why: str) -> None:
        if isinstance(error, UsageError):  # repeating the command cannot fix this
            raise error
        report_error(error, why)

    def sample() -> tuple[str, bool]:
        nonlocal code
        with _Frame() as frame, redirect_stdout(frame), redirect_stderr(frame):
            code = run_command(cli, list(words), "nokv", report=report)
            text = harmless(frame.text())
        if code == Interrupted.exit_code:
            code = 0
            raise KeyboardInterrupt
        return text, until is not None and code == 0 and until in click.unstyle(text)

    title = re.sub(r"://\S*@", "://", shlex.join(words))  # without a password
    if not show_live(f"every {interval_s:g} s: {printable(title)}", sample, interval_s, times) and until is not None:
        raise DeadlineExceeded(f"{words[0]} did not print {until!r}")
    return code if times else 0
