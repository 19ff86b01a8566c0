"""Expands `~` in every path of a command. A shell leaves it alone in `--dir=~/x`, in quotes and in variables."""

from __future__ import annotations

import os
from typing import Any

import click

from nokv.env.paths import expand_home, local_path

__all__ = ["interpret_paths"]

DATA_DIRECTORIES = ("workdir", "directory", "seed")  # an address in these parameters would become a new folder


class _UserPath(click.Path):
    def __init__(self, plain: click.Path) -> None:
        vars(self).update(vars(plain))

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and value:
            is_data = param is not None and param.name in DATA_DIRECTORIES
            value = local_path(value) if is_data else expand_home(value)
        return super().convert(value, param, ctx)


def interpret_paths(command: click.Command) -> None:
    """Change the type of each `click.Path` parameter of `command` and of its subcommands."""
    for param in command.params:
        if type(param.type) is click.Path:
            param.type = _UserPath(param.type)
    for subcommand in getattr(command, "commands", {}).values():
        interpret_paths(subcommand)
