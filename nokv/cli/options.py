"""Helpers for declaring the options that commands of several groups have."""

from collections.abc import Callable
from typing import Any

import click

check_option = click.option("--check", is_flag=True, help="Exit with 1 unless everything is healthy.")


def combined[F: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that adds all these options. The help lists them in this order."""

    def decorate(function: F) -> F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


def wait_option[F: Callable[..., Any]](default_s: float, text: str, *, least_s: float = 0) -> Callable[[F], F]:
    """Return the option `--wait` with this help. The command receives `wait_s`."""
    seconds = click.FloatRange(least_s)
    return click.option("--wait", "wait_s", type=seconds, default=default_s, show_default=True, help=text)
