"""The interface to a program that runs commands in its own process, as the shell does.

The host may supply an open database and may print results itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Protocol, TypeAlias

import click

if TYPE_CHECKING:
    from nokv.api import Keyspace, Store, Transaction

__all__ = ["Data", "Host", "current_host"]


Data: TypeAlias = "Keyspace | Transaction"
"""An object with keys: a database, a client, a family or an open transaction."""


class Host(Protocol):
    """The program that runs a command. It is passed to the command as `obj={"host": host}`."""

    store: Store | None
    """If set, the command uses this instead of opening its target, and does not close it."""

    transaction: Transaction | None
    """If set, the command reads and writes within this transaction of `store`."""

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
