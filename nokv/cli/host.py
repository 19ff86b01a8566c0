"""The interface to a program that runs commands in its own process, as the shell does.

The host may supply an open database and may print results itself.
"""

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Protocol

import click

if TYPE_CHECKING:
    from nokv.api import Keyspace, Store, Transaction

PROMPT_VARIABLE = "NOKV_AT_PROMPT"
"""The shell sets this for a command that was typed at its prompt and runs in a child process."""


type Data = Keyspace | Transaction
"""An object with keys: a database, a client, a family or an open transaction."""


class Host(Protocol):
    """The program that runs a command. It is passed to the command as `obj={"host": host}`."""

    store: Store | None
    """If set, the command uses this instead of opening its target, and does not close it."""

    transaction: Transaction | None
    """If set, the command reads and writes within this transaction of `store`."""

    interactive: bool
    """True if the user has typed the command at a prompt."""

    def show(self, kind: str, payload: Mapping[str, object], output: str) -> bool:
        """Print one result and return True, or return False to let the command print it."""
        ...

    def show_rows(
        self, kind: str, rows: Iterable[Mapping[str, object]], output: str, tail: Mapping[str, object]
    ) -> bool:
        """Like `show`, for many rows. `tail` holds its final values once the last row has been read."""
        ...


def current_host() -> Host | None:
    context = click.get_current_context(silent=True)
    return context.obj.get("host") if context is not None and isinstance(context.obj, dict) else None


def at_prompt() -> bool:
    """Return True if the running command was typed at the shell's prompt, where a user sees its result."""
    host = current_host()
    return bool(os.environ.get(PROMPT_VARIABLE)) if host is None else host.interactive
