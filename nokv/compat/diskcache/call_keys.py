"""The keys that diskcache itself gives to functions and their calls."""

from collections.abc import Callable, Collection
from itertools import chain
from typing import Any


def full_name(func: Callable[..., Any]) -> str:
    """Return the module and the qualified name of a function."""
    return f"{func.__module__}.{func.__qualname__}"


def args_to_key(
    base: tuple[Any, ...], args: tuple[Any, ...], kwargs: dict[str, Any], typed: bool, ignore: Collection[int | str]
) -> tuple[Any, ...]:
    """Return the key that diskcache gives to a call of a memoized function."""
    values = [value for place, value in enumerate(args) if place not in ignore]
    named = {word: kwargs[word] for word in sorted(kwargs) if word not in ignore}
    types = [type(value) for value in (*values, *named.values())] if typed else []
    # None separates the positional arguments from the named ones.
    return (*base, *values, None, *chain.from_iterable(named.items()), *types)
