"""The arguments and help of the interactive shell, which is started as `nokv shell` or `nokv-shell`.

The shell is a separate package that imports this one, so `nokv shell` replaces its own process with the shell's.
"""

import signal
import sys
from collections.abc import Callable
from typing import Any

import click

import nokv
from nokv.cli.paths import TargetPath
from nokv.cli.theme import THEMES

HELP = """Open an interactive prompt on TARGET: a database directory, the directory of a local cluster, a
coordinator's HOST:PORT, or @NAME of a connection in ~/.config/nokv/connections.toml. The default is NOKV_DB.

Every `nokv` command works at the prompt, and the shell fills in the target. A session is read-only until you type
\\writemode on or pass --write. `help` lists the commands, and `help COMMAND` shows options and examples.
"""
EXAMPLES = "\b\nExamples:\n  nokv shell data\n  nokv shell nokv://10.0.0.1:2379 -c 'scan user:' -c regions"


def shell_command(callback: Callable[..., int] | None, kind: type[click.Command] = click.Command) -> click.Command:
    """Build the shell's command line. `callback` receives the parsed arguments.

    `kind` is the class of the command.
    """
    option, file = click.Option, click.Path(exists=True, dir_okay=False)
    formats = click.Choice(["table", "json", "jsonl"])
    parameters = [
        click.Argument(["target"], type=TargetPath(), required=False),
        option(["--db", "--workdir", "--dir", "--coordinator", "db"], type=TargetPath(), envvar="NOKV_DB", hidden=True),
        option(["-c", "--execute", "commands"], multiple=True, help="Run this command and exit (repeatable)."),
        option(["-f", "--file", "script"], type=file, help="Run the commands in this file and exit."),
        option(["--output"], type=formats, default="table", show_default=True, help="Output format."),
        option(["--write"], is_flag=True, help="Allow writes from the start, like \\writemode on."),
        option(["--keep-going"], is_flag=True, help="Continue a script after a command fails."),
        option(["--decode"], is_flag=True, help="Decode bare words such as hex:ff, b64:/w==, 0xff and @file."),
        option(["--theme"], type=click.Choice(list(THEMES)), help="Colour theme.  [env: NOKV_THEME]"),
        option(
            ["--tls-dir"],
            envvar="NOKV_TLS_DIR",
            type=click.Path(),
            help="Connect with ca.crt, tls.crt and tls.key from this directory.",
        ),
    ]
    settings = {"help_option_names": ["-h", "--help"]}
    command = kind("nokv-shell", settings, callback, params=parameters, help=HELP, epilog=EXAMPLES)
    return click.version_option(nokv.__version__)(command)


class _Launcher(click.Command):
    """Validates the shell's arguments, and then passes them on unchanged."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta["nokv.shell.args"] = list(args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        if not (ctx.params["target"] or ctx.params["db"]):
            raise click.UsageError("no target was given: name a directory or a coordinator's HOST:PORT", ctx)
        # The shell is a program of its own. It takes over this process, which saves the start of an interpreter.
        import runpy

        for number in (signal.SIGTERM, signal.SIGHUP):
            if callable(signal.getsignal(number)):  # The prompt would take the interrupt of `nokv` for Ctrl-C.
                signal.signal(number, signal.SIG_DFL)
        sys.argv[1:] = ctx.meta["nokv.shell.args"]
        runpy.run_module("nokv_shell.main", run_name="__main__", alter_sys=True)


shell = shell_command(callback=None, kind=_Launcher)
