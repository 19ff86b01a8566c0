"""The confirmation before a command that can lose data: the user types the name of the affected object."""

import os
import shlex
import sys

import click

from nokv.cli.output import note
from nokv.errors import PreconditionFailed

confirm_option = click.option(
    "--confirm", default="", metavar="NAME", help="Confirm in advance by giving the name that the prompt would ask for."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Print what would happen without changing anything.")


def at_terminal() -> bool:
    """Return True if standard input and standard error are terminals, so that the user can answer a prompt."""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def wants_name(confirm: str) -> bool:
    """Return True if a command that scripts may run unconfirmed must call `ask_name`.

    That is the case on a terminal, and whenever --confirm was given, because a wrong name must stop the command.
    """
    return bool(confirm) or at_terminal()


def name_of(directory: str) -> str:
    """Return the name that the user types to confirm a change of this directory: its last component."""
    return os.path.basename(os.path.abspath(directory))


def ask_yes(question: str) -> None:
    """Ask a question on the terminal. Raise PreconditionFailed unless the answer is yes."""
    click.echo(f"{question} [y/N]: ", nl=False, err=True)
    try:
        answer = sys.stdin.readline()
    except KeyboardInterrupt:
        raise KeyboardInterrupt("nothing was changed") from None
    if answer.strip().lower() not in ("y", "yes"):
        raise PreconditionFailed("not confirmed: nothing was changed")


def ask_name(name: str, confirm: str, effect: str = "") -> None:
    """Print `effect` and prompt for `name`, unless `confirm` is given. Raise PreconditionFailed on a mismatch."""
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
            note("")  # A piped answer is not echoed, so the line of the prompt is still open.
    if confirm != name:
        raise PreconditionFailed("not confirmed: nothing was changed", hint=f"--confirm {shlex.quote(name)}")
