"""Arguments and help of `nokv-shell`. They stand here because `nokv man` makes a page of them."""

from __future__ import annotations

from collections.abc import Callable

import click

import nokv
from nokv.cli.theme import THEMES

__all__ = ["shell_command"]

HELP = """Talk to TARGET: a directory, the directory of a local cluster, or nokv://HOST:PORT of a coordinator.

Every command of `nokv` is a verb here, and the shell fills in the target. It only reads until \\writemode on (or
--write). `help` lists the verbs, and `help VERB` shows options and examples.
"""
EXAMPLES = "\b\nExamples:\n  nokv-shell data\n  nokv-shell nokv://10.0.0.1:2379 -c 'scan user:' -c regions"


def shell_command(callback: Callable[..., int] | None) -> click.Command:
    option, file = click.Option, click.Path(exists=True, dir_okay=False)
    forms = click.Choice(["table", "json", "jsonl"])
    parameters = [
        click.Argument(["target"]),
        option(["-c", "--execute", "commands"], multiple=True, help="Run this command and leave; may be repeated."),
        option(["-f", "--file", "script"], type=file, help="Run the lines of a file."),
        option(["--output"], type=forms, default="table", show_default=True, help="How to print results."),
        option(["--write"], is_flag=True, help="Allow writes from the start (the same as \\writemode on)."),
        option(["--keep-going"], is_flag=True, help="In scripts: go on after an error."),
        option(["--decode"], is_flag=True, help="Scripts read hex:, b64:, text: and @file as the prompt does."),
        option(["--theme"], type=click.Choice(list(THEMES)), help="Colours.  [env: NOKV_THEME]"),
        option(["--tls-dir"], envvar="NOKV_TLS_DIR", type=click.Path(), help="ca.crt, tls.crt, tls.key for a cluster."),
    ]
    settings = {"help_option_names": ["-h", "--help"]}
    command = click.Command("nokv-shell", settings, callback, parameters, HELP, EXAMPLES, no_args_is_help=True)
    return click.version_option(nokv.__version__)(command)
