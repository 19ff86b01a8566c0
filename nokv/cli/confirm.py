"""The question before a command that can lose data: the user types the name of what is at stake."""

from __future__ import annotations

import os
import shlex
import sys

import click

from nokv.cli.output import note
from nokv.errors import PreconditionFailed

__all__ = ["ask_name", "at_terminal", "confirm_option", "dry_run_option", "name_of", "wants_name"]

confirm_option = click.option(
    "--confirm", default="", metavar="NAME", help="The name that the question asks for: go on without it."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Say what would happen; change nothing.")


def at_terminal() -> bool:
    """Can a person see a question and answer it?"""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def wants_name(confirm: str) -> bool:
    """For commands that scripts run without a question. A name that was given is checked all the same."""
    return bool(confirm) or at_terminal()


def name_of(directory: str) -> str:
    return os.path.basename(os.path.abspath(directory))


def ask_name(name: str, confirm: str, effect: str = "") -> None:
    """Show `effect`, and return if `confirm` or the user's answer is `name`. PreconditionFailed otherwise."""
    if effect:
        note(effect)
    if not confirm:
        click.echo(f"Type {name} to go on: ", nl=False, err=True)
        try:
            confirm = sys.stdin.readline().strip()
        except KeyboardInterrupt as stop:
            stop.add_note("nothing was changed")
            raise
        if not at_terminal():
            note("")
    if confirm != name:
        raise PreconditionFailed("not confirmed: nothing was changed", hint=f"--confirm {shlex.quote(name)}")
