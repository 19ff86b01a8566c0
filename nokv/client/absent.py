"""Verbs of the embedded engine that a cluster cannot have: each says so by its name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from nokv.errors import NotSupported

__all__ = ["ABSENT", "AbsentVerbs", "absent"]

_PREFIX = "a cluster has one keyspace: begin the keys of a family with its name"
_OPERATOR = "the stores do that by themselves"

ABSENT = {
    "family": _PREFIX,
    "families": _PREFIX,
    "drop_family": f"{_PREFIX}, and use delete_range(prefix=...)",
    "iterator": "scan() walks in both directions",
    "write": "with db.write_batch() as batch: ...",
    "flush": _OPERATOR,
    "compact": _OPERATOR,
    "refresh": "every read sees the newest values",
    "watch": "read the keys again from time to time",
    "verify": "nokv region check",
    "check": "nokv region check",
    "checkpoint": "nokv export writes the data of a cluster to a file",
    "export_sst": "nokv export writes the data of a cluster to a file",
    "ingest_sst": "nokv import reads the data of a file into a cluster",
}
"""Name -> what to use instead. docs/client.md has the table."""


def absent(name: str) -> Callable[..., NoReturn]:
    """The method `name`, which raises NotSupported."""

    def method(_self: object, *_arguments: Any, **_options: Any) -> NoReturn:
        raise NotSupported(f"{name}() works on a directory (nokv.open), not on a cluster", hint=ABSENT[name])

    method.__name__ = method.__qualname__ = name
    method.__doc__ = f"Raises NotSupported. Instead: {ABSENT[name]}."
    return method


class AbsentVerbs:
    """Of both clients, the blocking one and that for asyncio."""

    durability = "sync"
    """A cluster syncs every write before it acknowledges it."""

    family = absent("family")
    families = absent("families")
    drop_family = absent("drop_family")
    iterator = absent("iterator")
    write = absent("write")
    flush = absent("flush")
    compact = absent("compact")
    refresh = absent("refresh")
    watch = absent("watch")
    verify = absent("verify")
    check = absent("check")
    checkpoint = absent("checkpoint")
    export_sst = absent("export_sst")
    ingest_sst = absent("ingest_sst")
