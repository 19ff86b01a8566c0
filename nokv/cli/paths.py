"""The types of the parameters that are paths or targets.

They expand `~`, which a shell leaves alone in `--dir=~/x`, in quotes and in variables. They also keep an address or
`@NAME` from becoming a new folder, and complete `@NAME`.
"""

import os
import re
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.connections import connection_names, is_connection_name
from nokv.env.paths import expand_home, local_path
from nokv.errors import UsageError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

DATA_DIRECTORIES = ("workdir", "directory", "seed")
"""The names of the parameters that are the directory of a database or a cluster, and so accept `@NAME`."""


def complete_connections(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Return the named connections that begin with `incomplete`, once the user has typed the `@`."""
    from click.shell_completion import CompletionItem

    names = connection_names() if incomplete.startswith("@") else []
    return [CompletionItem(name) for name in names if name.startswith(incomplete)]


class TargetPath(click.Path):
    """A target of any kind. The command passes it to `resolve_target`."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return complete_connections(ctx, param, incomplete) or super().shell_complete(ctx, param, incomplete)


def data_directory(text: str) -> str:
    """Return the directory that `@NAME` stands for, which must exist. Any other text is returned unchanged."""
    if not is_connection_name(text):
        return text
    from nokv.cli.locations import use_target

    location = use_target(text)
    if location.kind == "coordinator":
        raise UsageError(f"{text} is an address, and a local path is needed here", hint="--db takes both")
    return location.address


class _DataDirectory(TargetPath):
    """The directory of a database, a server or a local cluster."""

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        # click sets `resilient_parsing` during shell completion, when a name must not be resolved.
        if isinstance(value, str) and ctx is not None and not ctx.resilient_parsing:
            value = data_directory(value)
        return super().convert(local_path(value) if isinstance(value, str) and value else value, param, ctx)


class _OtherPath(click.Path):
    """A path that is not a target, such as a file or a backup repository."""

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and _looks_like_a_connection(value) and not os.path.lexists(value):
            hint = f"the target is named with --db; write ./{value} for a file or folder of this name"
            raise UsageError(f"{value} looks like a named connection, and a path is needed here", hint=hint)
        return super().convert(expand_home(value) if isinstance(value, str) else value, param, ctx)


def _looks_like_a_connection(text: str) -> bool:
    """Return True for `@NAME`. A name with other characters, such as `@dump.csv`, counts only if it is defined."""
    name = text.rstrip("/")
    return is_connection_name(name) and bool(re.fullmatch(r"@[\w-]+", name) or name in connection_names())


def interpret_paths(command: click.Command) -> None:
    """Change the type of each `click.Path` parameter of `command` and of its subcommands."""
    for param in command.params:
        if type(param.type) is click.Path:
            typed = _DataDirectory() if param.name in DATA_DIRECTORIES else _OtherPath()
            vars(typed).update(vars(param.type))  # Keep its settings, such as `exists` and `dir_okay`.
            param.type = typed
    for subcommand in getattr(command, "commands", {}).values():
        interpret_paths(subcommand)
