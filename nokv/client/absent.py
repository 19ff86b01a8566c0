"""The methods of a directory that a cluster does not have. Each raises NotSupported and names an alternative."""

from collections.abc import Callable
from typing import Any, NoReturn

from nokv.errors import NotSupported

ABSENT = {
    "verify": "nokv region check",
    "check": "nokv region check",
    "checkpoint": "nokv export writes the data of a cluster to a file",
    "export_sst": "nokv export writes the data of a cluster to a file",
    "ingest_sst": "nokv import reads the data of a file into a cluster",
}
"""The alternative to each absent method. docs/reference/client.md has the table."""


def absent(name: str) -> Callable[..., NoReturn]:
    """Return a method `name` that raises NotSupported."""

    def method(_self: object, *_arguments: Any, **_options: Any) -> NoReturn:
        raise NotSupported(f"{name}() works on a directory (nokv.open), not on a cluster", hint=ABSENT[name])

    method.__name__ = method.__qualname__ = name
    method.__doc__ = f"Raises NotSupported. Instead: {ABSENT[name]}."
    return method


class AbsentMethods:
    """A base of the blocking and the asyncio client."""

    durability = "sync"
    """A cluster syncs every write before it acknowledges it."""

    verify = absent("verify")
    check = absent("check")
    checkpoint = absent("checkpoint")
    export_sst = absent("export_sst")
    ingest_sst = absent("ingest_sst")
