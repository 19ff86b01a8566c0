"""The destinations of a command's output: the session's output, a pager, another program or a file.

Sinks take text. Bytes that are not valid UTF-8 are represented as surrogate escapes.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Collection

import click

from nokv.backup.transfer.destination import check_format
from nokv.cli.streams import output_descriptor
from nokv.cli.words import require_closed, tokenize
from nokv.errors import NoKVError, UsageError


class ReaderGone(BaseException):
    """The reader of the output has stopped reading. This ends the command, but is not an error."""


class Sink:
    """Receives a command's output. The command's thread writes to it, and the session's thread closes it."""

    whole = False
    """True for a pager and a redirection, which get all rows of a scan even from a session on a terminal."""

    def __init__(self, write: Callable[[str], None], *, terminal: bool = False) -> None:
        self._write = write
        self.terminal = terminal
        self._closed = False

    def write(self, text: str) -> None:
        if self._closed:  # keep a cancelled command out of the next one's output
            raise ReaderGone
        self._write(text)

    def close(self, *, succeeded: bool) -> None:
        """End the output. `succeeded` says whether the command has ended without an error."""
        self._closed = True


class _Program(Sink):
    """Writes to the standard input of a shell command that the user typed after `|`."""

    whole = True

    def __init__(self, line: str, **defaults: str) -> None:
        super().__init__(self._feed)
        self._line = line
        environment = {**defaults, **os.environ}
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", line], stdin=subprocess.PIPE, stdout=output_descriptor(), bufsize=0, env=environment
        )

    def _feed(self, text: str) -> None:
        assert self._process.stdin is not None
        unwritten = memoryview(text.encode("utf-8", "surrogateescape"))
        try:
            while unwritten:
                unwritten = unwritten[self._process.stdin.write(unwritten) :]
        except BrokenPipeError:
            raise ReaderGone from None

    def close(self, *, succeeded: bool) -> None:
        super().close(succeeded=succeeded)
        assert self._process.stdin is not None
        self._process.stdin.close()
        interrupted = False
        while self._process.returncode is None:
            try:
                self._process.wait()
            except KeyboardInterrupt:  # the program got it too, and has the terminal until it ends
                interrupted = True

        # A failed command keeps its own error. SIGPIPE only means that a later program has stopped reading.
        if succeeded and interrupted:
            raise KeyboardInterrupt
        if succeeded and self._process.returncode not in (0, -signal.SIGPIPE):
            raise NoKVError(f"`{self._line}` ended with exit code {self._process.returncode}")


class _File(Sink):
    """Writes to a file. The first write truncates it, so a command that fails at once leaves it unchanged."""

    whole = True

    def __init__(self, path: str, *, replace: bool) -> None:
        super().__init__(self._append)
        self._created = not os.path.lexists(path)  # A failed command without output removes a file that it has created.
        self._replace = replace and os.path.isfile(path)  # a device or a pipe cannot be emptied
        self._written = False  # True after the first write
        self._file = open(path, "ab")  # noqa: SIM115  (it stays open while the command runs, until `close`)

    def _append(self, text: str) -> None:
        if self._replace and not self._written:
            self._file.truncate(0)
        self._written = True
        self._file.write(text.encode("utf-8", "surrogateescape"))

    def close(self, *, succeeded: bool) -> None:
        super().close(succeeded=succeeded)
        with self._file:
            if succeeded:
                self._append("")  # A command without output still empties the file.
            elif self._created and not self._written:
                os.unlink(self._file.name)


def onward_sink(text: str, *, formats: Collection[str] | None = None) -> Sink:
    """Return the sink for a redirection: `| program`, `> file` or `>> file`.

    `formats` are those that the command prints, or None if it may print anything. A file whose name stands for another
    format is refused."""
    sign, destination = text.split(maxsplit=1)
    if sign == "|":
        return _Program(destination)

    tokens = tokenize(destination)
    require_closed(tokens)
    if len(tokens) != 1:
        raise UsageError(f"{sign} takes one file", hint="put a name with spaces in quotes")
    if formats is not None:
        hint = "name it .txt, give --output jsonl for .jsonl, or use: export FILE.csv"
        check_format(tokens[0].word(), formats, hint=hint)
    return _File(tokens[0].word(), replace=sign == ">")


def pager_command() -> str:
    """Return the command line of the pager, or an empty string if none is available."""
    named = os.environ.get("PAGER")
    if named is not None and named.strip() in ("", "cat"):  # the usual ways to turn paging off
        return ""
    candidates = ["less", "more"] if named is None else [named]
    return next((line for line in candidates if shutil.which(line.split()[0])), "")


class Pager(Sink):
    """Buffers output until it is taller than the screen, and from then on streams it into the pager."""

    whole = True

    def __init__(self, write: Callable[[str], None], command: str) -> None:
        super().__init__(self._page, terminal=True)
        self._screen = write
        self._command = command
        # Only less with the option R shows colours. That is among the options below, unless LESS is set.
        self._colours = "less" in command and "R" in os.environ.get("LESS", "R").upper()
        self._buffered = ""
        self._program: _Program | None = None

    def _page(self, text: str) -> None:
        if self._program is None:
            self._buffered += text
            width, height = shutil.get_terminal_size()
            # The output fits if it leaves a line for the prompt, and is not so long that it would wrap too often.
            if self._buffered.count("\n") < height - 1 and len(self._buffered) < 2 * width * height:
                return
            # Options of less: R shows colours, X leaves the last page on the screen, K exits on Ctrl-C.
            self._program = _Program(f"exec {self._command}", LESS="-FRXK -Psmore\\: space   search\\: /   back\\: q")
            text, self._buffered = self._buffered, ""
        self._program.write(text if self._colours else click.unstyle(text))

    def close(self, *, succeeded: bool) -> None:
        super().close(succeeded=succeeded)
        if self._program is None:
            self._screen(self._buffered)
        else:
            self._program.close(succeeded=succeeded)
