"""Helpers for declaring the options that commands of several groups have."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

__all__ = ["check_option", "combined", "wait_option"]

_F = TypeVar("_F", bound=Callable[..., Any])

check_option = click.option("--check", is_flag=True, help="Exit with 1 unless everything is healthy.")


def combined(*options: Callable[[Any], Any]) -> Callable[[_F], _F]:
    """Return one decorator that adds all these options. The help lists them in this order."""

    def decorate(function: _F) -> _F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


def wait_option(default_s: float, text: str, *, least_s: float = 0) -> Callable[[_F], _F]:
    """Return the option `--wait` with this help. The command receives `wait_s`."""
    seconds = click.FloatRange(least_s)
    return click.option("--wait", "wait_s", type=seconds, default=default_s, show_default=True, help=text)
