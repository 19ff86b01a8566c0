"""Runs the shell: with a prompt on a terminal, and otherwise from -c, -f or standard input."""

import os
import stat
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click

from nokv.cli.main import explained
from nokv.cli.shell_options import shell_command
from nokv.cli.streams import discard_output
from nokv.cli.words import Forms, commands_of
from nokv.errors import NoKVError
from nokv_shell.opening import open_target
from nokv_shell.script import piped_lines, read_script, report, run_lines
from nokv_shell.session import Session


def _main(
    target: str | None, db: str | None, output: str, theme: str | None, tls_dir: str | None, **options: Any
) -> int:
    """Open the target, run the session, and exit with its code. The parameters are the options of the command line."""
    target = target or db
    if not target:
        raise click.exceptions.NoArgsIsHelpError(click.get_current_context())
    for name, value in (("NOKV_TLS_DIR", tls_dir), ("NOKV_THEME", theme)):
        if value is not None:
            os.environ[name] = value  # the commands of `nokv` read these variables
    if click.get_current_context().get_parameter_source("tls_dir") is not click.core.ParameterSource.COMMANDLINE:
        tls_dir = None  # The variable does not override a named connection.

    session = None
    try:
        session = Session(open_target(target, tls_dir), _printer(), output=output)
        code = _run(session, **options)
    except BrokenPipeError:  # The reader has closed the pipe, and the script has lines left.
        discard_output()
        code = 1
    except (NoKVError, OSError, ModuleNotFoundError) as raised:
        error, _ = explained(raised, [])
        report(error)
        code = error.exit_code
    except KeyboardInterrupt as stop:
        if str(stop):
            print(f"cancelled: {stop}", file=sys.stderr, flush=True)
        # 130 is the exit code with which shells report Ctrl-C.
        os._exit(130)  # closing the session would block on the same thing as the command
    finally:
        if session is not None:
            session.close()
    sys.exit(code)


def _printer() -> Callable[[str], None]:
    """Return a function that writes text to standard output at once. Surrogate escapes become their bytes again."""
    stream, encoding = sys.stdout.buffer, sys.stdout.encoding

    def write(text: str) -> None:
        try:
            stream.write(text.encode(encoding, "surrogateescape"))
        except UnicodeEncodeError:  # escape characters that the encoding lacks
            stream.write(text.encode(encoding, "backslashreplace"))
        stream.flush()

    return write


def _run(
    session: Session, commands: tuple[str, ...], script: str | None, write: bool, keep_going: bool, decode: bool
) -> int:
    """Run the lines of -c, of -f or of standard input, or else prompt for them. Return the exit code."""
    session.terminal = sys.stdout.isatty()
    session.reads_input = bool(commands or script) or sys.stdin.isatty()
    session.forms = Forms.ALL if decode else Forms.NONE
    if write:
        session.allow_writes(writable=True)

    # Choose the source of the lines. If it has a `name`, errors are reported with that and their line number.
    lines: Iterable[str]
    if commands:
        lines, name = [line for text in commands for line in commands_of(text)], ""
    elif script:
        lines, name = read_script(script), script
    elif not sys.stdin.isatty():
        # Errors in a redirected file need a line number. A program that pipes its commands does not.
        name = "standard input" if stat.S_ISREG(os.fstat(sys.stdin.fileno()).st_mode) else ""
        lines = piped_lines(session)
    else:
        from nokv_shell.terminal import interact

        session.forms = Forms.ALL if decode else Forms.NAMED
        return interact(session)
    session.reads_ahead = True
    return run_lines(session, lines, stop_on_error=not keep_going, name=name)


program = shell_command(_main)
