"""Runs a `nokv` command in a child process.

The child has the terminal and receives its signals as if the user had started it, so it can prompt, serve, and clean up
after Ctrl-C. It passes its error back to the session through a temporary file.
"""

import codecs
import json
import os
import signal
import subprocess
import sys
import tempfile

from nokv import errors
from nokv.cli.host import PROMPT_VARIABLE
from nokv.cli.main import Interrupted, cli, run_command
from nokv.cli.streams import output_descriptor
from nokv_shell.sinks import ReaderGone, Sink


def run_child(words: list[str], sink: Sink, *, reads_input: bool, interactive: bool) -> int:
    """Run the command and return its exit code, or raise its error. Raise KeyboardInterrupt if Ctrl-C ended it.

    The output goes to `sink`. `reads_input` gives the child standard input, and `interactive` means that a user is at
    the prompt.
    """
    with tempfile.TemporaryFile() as report:
        with subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(report.fileno()), *words],
            stdin=None if reads_input else subprocess.DEVNULL,
            stdout=output_descriptor() if sink.terminal else subprocess.PIPE,
            env={**os.environ, PROMPT_VARIABLE: "1" if interactive else ""},
            pass_fds=[report.fileno()],
        ) as child:
            code = _follow(child, sink)
        report.seek(0)
        failure = json.loads(report.read() or "{}")

    # A negative code is the signal that has ended the child. Shells report that as 128 plus its number.
    if code in (Interrupted.exit_code, -signal.SIGINT):
        raise KeyboardInterrupt(failure.get("why", ""))
    if not failure:
        return code if code >= 0 else 128 - code

    # Rebuild the error that the child has reported.
    kind = getattr(errors, failure["kind"])
    error = kind.__new__(kind)  # the classes take different arguments
    errors.NoKVError.__init__(error, failure["what"], hint=failure["hint"])
    if failure["why"]:
        error.add_note(failure["why"])
    raise error


def _follow(child: subprocess.Popen[bytes], sink: Sink) -> int:
    """Copy the child's output to the sink until it ends, and return its exit code. Ctrl-C does not end the wait."""
    decode = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode
    output = child.stdout
    while True:
        try:
            while output is not None and not output.closed:
                chunk = os.read(output.fileno(), 1 << 16)
                is_last = not chunk
                if text := decode(chunk, is_last):
                    sink.write(text)
                if is_last:
                    output.close()
            return child.wait()
        except ReaderGone:  # The child finds its pipe closed at its next write.
            assert output is not None
            output.close()
        except KeyboardInterrupt:
            if not sys.stderr.isatty():  # a terminal sends it to both processes
                child.send_signal(signal.SIGINT)


def _report(error: errors.NoKVError, why: str) -> None:
    """In the child, write an error to the descriptor that the first argument names.

    Its kind is the nearest base class in `nokv.errors`, where the parent can look it up.
    """
    kind = next(base.__name__ for base in type(error).__mro__ if base.__module__ == errors.__name__)
    with open(int(sys.argv[1]), "w", encoding="ascii") as file:
        json.dump({"kind": kind, "what": str(error), "why": why, "hint": error.hint}, file)


if __name__ == "__main__":
    sys.argv[0] = "nokv-shell"  # The diagnostics of a cluster name a client by this.
    sys.exit(run_command(cli, sys.argv[2:], "nokv", report=_report))
