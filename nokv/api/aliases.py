"""Finds the type that the alias of a `type` statement stands for. Pure."""

import typing
from types import GenericAlias
from typing import Any

from nokv.errors import UsageError


def without_alias(kind: Any) -> Any:
    """Return the type behind an alias such as `Id` or `Pair[int]`, and any other object as it is.

    Aliases within that type stay. Raise UsageError if the alias cannot be evaluated."""
    followed = []
    # The name also matches the class of typing_extensions.
    while type(alias := typing.get_origin(kind) or kind).__name__ == "TypeAliasType":
        if kind in followed:
            raise UsageError(f"the alias {kind!r} stands for itself")
        followed.append(kind)
        try:
            kind = _with_arguments(alias, typing.get_args(kind))
        except (NameError, TypeError) as error:
            raise UsageError(f"the alias {kind!r} cannot be evaluated: {error}") from error
    return kind


def _with_arguments(alias: Any, arguments: tuple[Any, ...]) -> Any:
    """Return the value of an alias, with `arguments` or their defaults in place of its type parameters."""
    parameters = alias.__type_params__
    if not parameters or not (arguments or parameters[0].has_default()):
        return alias.__value__
    # Python substitutes parameters in the order in which they appear, so all of them are listed before the value.
    listed = [next(iter(each)) if isinstance(each, typing.TypeVarTuple) else each for each in parameters]
    return typing.get_args(GenericAlias(tuple, (*listed, alias.__value__))[arguments])[-1]
