"""Decides when a command reads and prints keys as typed values (`nokv.keytext`), and when as text and bytes.

Scripts rely on literals in the output, and on an argument such as `(1, 2)` being text. Typed keys are therefore printed
only on a terminal, and such an argument is typed only where the stored keys are.
`--typed` and `--no-typed` override both rules.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, TypeVar

import click

from nokv.api.arguments import successor
from nokv.cli.output import note
from nokv.cli.target import parse_bytes
from nokv.errors import UsageError
from nokv.keytext import format_key, is_uuid, parse_typed, typed_end, typed_text
from nokv.literal import format_literal

__all__ = ["key_fields", "key_formatter", "key_text", "may_be_typed", "parse_key", "typed_option"]

_F = TypeVar("_F", bound=Callable[..., Any])
_TYPED = "nokv.cli.typed"


def typed_option(function: _F) -> _F:
    """Add `--typed/--no-typed`, which the functions of this module obey."""

    def remember(ctx: click.Context, _param: click.Parameter, value: bool | None) -> None:
        ctx.meta[_TYPED] = value

    return click.option(
        "--typed/--no-typed",
        default=None,
        expose_value=False,
        callback=remember,
        help='Always, or never, read and print keys as values such as ("ada", 450).',
    )(function)


def _choice() -> bool | None:
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(_TYPED)


def key_formatter(*, in_pipes: bool = False) -> Callable[..., str]:
    """Return `format_key` or `format_literal`, whichever the running command uses for keys.

    With `in_pipes`, typed keys are the default even if the output does not go to a terminal."""
    choice = _choice()
    return format_key if choice or (choice is None and (in_pipes or sys.stdout.isatty())) else format_literal


def key_text(key: bytes, *, limit: int = 0) -> str:
    """Format one key as the running command prints its keys."""
    return key_formatter()(key, limit=limit)


def key_fields() -> Callable[[bytes], dict[str, Any]]:
    """Return a function that gives the fields of a key in JSON. `--typed` adds `typed_key`."""
    if _choice():
        return lambda key: {"key": key, "typed_key": typed_text(key)}
    return lambda key: {"key": key}


def may_be_typed(text: str, family: str | None) -> bool:
    """Return True if `parse_key` needs the stored keys. A bare UUID in the plain family is text, as it usually is."""
    if _choice() is False:
        return False
    return typed_end(text) == len(text) or (is_uuid(text) and bool(family or _choice()))


def parse_key(text: str, keyspace: Any, family: str | None, what: str = "key", *, warns: bool = False) -> bytes:
    """Return the key that an argument names in `keyspace`. With `warns`, say if typed notation is taken as text."""
    plain = parse_bytes(text, what)
    if not may_be_typed(text, family):
        return plain
    try:
        typed = parse_typed(f"({text},)" if is_uuid(text) else text)
    except UsageError:
        if _choice():
            raise
        typed = None
    if typed is not None and (_choice() or _has_typed_neighbour(keyspace, typed)):
        return typed if _choice() or not list(keyspace.scan(prefix=plain, limit=1, values=False)) else plain
    if warns and not is_uuid(text):
        note(f"warning  {text[:80]} is stored as text, because no key here has such a type: --typed changes that")
    return plain


def _has_typed_neighbour(keyspace: Any, key: bytes) -> bool:
    """Return True if `key` itself, or the key before or after it, is typed and begins with a part of the same type."""
    low, high = (b"\x7f", b"\x81") if key[0] in b"\x7f\x80" else (key[:1], successor(key[:1]))
    after = keyspace.scan(key, high, limit=1, values=False)
    if any(found.startswith(key) or typed_text(found) for found in list(after)):
        return True
    return any(map(typed_text, list(keyspace.scan(low, key, reverse=True, limit=1, values=False))))
