"""Walks the tree of commands, for the shell, the man pages and the generated reference."""

from collections.abc import Iterator
from functools import lru_cache

import click

from nokv.cli.main import LazyGroup, cli


@lru_cache(maxsize=256)  # A script asks for each of its lines.
def subcommand(command: click.Command, name: str) -> click.Command | None:
    return command.get_command(click.Context(command), name) if isinstance(command, click.Group) else None


def summaries(command: click.Command) -> dict[str, str]:
    """Return the name and one line of help of each subcommand. This imports no module of a lazy group."""
    if not isinstance(command, click.Group):
        return {}
    if isinstance(command, LazyGroup):
        return command.summaries()
    names = command.list_commands(click.Context(command))
    return {name: command.commands[name].get_short_help_str(80) for name in names if not command.commands[name].hidden}


def context_of(path: tuple[str, ...]) -> click.Context:
    """Return a click context for the command at `path`, which is enough to format its help."""
    context = click.Context(cli, info_name="nokv", **cli.context_settings)
    for name in path:
        assert isinstance(context.command, click.Group)
        command = context.command.get_command(context, name)
        assert command is not None, path
        context = click.Context(command, context, name)
    return context


def every_command(path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path and summary of each command below `path`, skipping those whose extra is not installed."""
    for name, summary in summaries(context_of(path).command).items():
        try:
            context_of((*path, name))
        except ModuleNotFoundError:
            continue
        yield (*path, name), summary
        yield from every_command((*path, name))
