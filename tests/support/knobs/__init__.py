"""Lets tests set the constants that choose between code paths, so that little data reaches the code behind them.

    with knobs({"_ext.read.scan.CHUNK_MAX": 2}):    # chosen values
    with knobs(draw(seed, ENGINE, STORE)):          # values from table.py, by a seed
    @drawn_from(ENGINE, STORE)                      # the same, for a test with a `seed` argument

A knob's name is that of its module, without `nokv.`, and of its constant. Open a database inside the block, because an
object may keep the value with which it was created.

A Python constant needs no support from the product. A compiled one is a 64-bit C variable, whose address its module
lists in a dict called `_KNOBS`. Python processes that start inside the block get the same values.
"""

import json
import os
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib import import_module
from inspect import signature
from pathlib import Path
from typing import Any

from tests.support.knobs.sources import importers, obstacles, split
from tests.support.knobs.startup.sitecustomize import VARIABLE, exchange
from tests.support.knobs.table import KNOBS, Table

__all__ = ["draw", "drawn_from", "knobs"]

STARTUP = str(Path(__file__).with_name("startup"))
SHARES = (0.0, 0.2, 0.5, 0.9)
"""A seed changes one of these shares of the knobs. One extreme value can hide the code behind another."""


def draw(seed: int, *tables: Table, every: int = 1) -> dict[str, float]:
    """Return values for some knobs of the tables. A new entry in a table does not change the draws of the others.

    Only the last of `every` consecutive seeds draws anything. That is for tests that small batches make much slower.
    """
    if (seed + 1) % every:
        return {}
    share = random.Random(f"knobs {seed}").choice(SHARES)
    drawn = {}
    for table in tables:
        for name, values in table.items():
            rng = random.Random(f"{name} {seed}")
            if rng.random() < share:
                drawn[name] = rng.choice(values)
    return drawn


def drawn_from(*tables: Table, every: int = 1) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorate a function that has an argument `seed`, so that it runs with the knobs of that seed."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def with_knobs(*arguments: Any, **keywords: Any) -> Any:
            seed = signature(function).bind(*arguments, **keywords).arguments["seed"]
            with knobs(draw(seed, *tables, every=every)):
                return function(*arguments, **keywords)

        return with_knobs

    return decorate


@contextmanager
def knobs(values: Mapping[str, float]) -> Iterator[None]:
    """Set the knobs during the block. An exception that leaves the block gets a note with their values.

    Raise ValueError for a constant whose new value would not take effect everywhere.
    """
    for name in values.keys() - KNOBS.keys():  # tests/project/test_knobs.py checks those of the table
        if found := obstacles(name):
            raise ValueError(f"{name} cannot be set: {'; '.join(found)}")
    with ExitStack() as stack:
        if values:
            settings = {**values, "engine.shared.launch.PROGRAM": _helper_program()}
            for name, value in settings.items():
                stack.callback(_set, name, _set(name, value))
            for variable, text in _child_environment(settings).items():
                stack.callback(_set_variable, variable, _set_variable(variable, text))
        try:
            yield
        except BaseException as error:
            error.add_note(f"knobs({dict(values)})")
            raise


def _set(name: str, value: object) -> object:
    """Set a constant and its copies in the loaded modules, and return its previous value."""
    module, constant = split(name)
    previous = exchange(import_module(module), constant, value)
    for importer in importers(module, constant):
        if importer in sys.modules:
            setattr(sys.modules[importer], constant, value)
    return previous


def _set_variable(variable: str, text: str | None) -> str | None:
    """Set an environment variable, or remove it if `text` is None, and return its previous value."""
    previous = os.environ.pop(variable, None)
    if text is not None:
        os.environ[variable] = text
    return previous


def _helper_program() -> str:
    """Return a program for the helper process of a shared directory, which runs with -I -S and ignores PYTHONPATH."""
    program = import_module("nokv.engine.shared.launch").PROGRAM
    if STARTUP in program:
        return program
    return program.replace("from nokv.", f"sys.path.insert(0, {STARTUP!r}); import sitecustomize; from nokv.")


def _child_environment(settings: Mapping[str, object]) -> dict[str, str]:
    inherited = json.loads(os.environ.get(VARIABLE, "{}"))
    path = filter(None, [STARTUP, os.environ.get("PYTHONPATH")])
    return {VARIABLE: json.dumps({**inherited, **settings}), "PYTHONPATH": os.pathsep.join(path)}
