"""NoKV: a storage engine that starts as a Python library and grows into a replicated cluster, in the same directory.

    import nokv
    with nokv.open("data") as db:
        db.put(b"key", b"value")

This module is the public API. Importing it loads only the error classes, and everything else is loaded on first use:
`nokv.open` loads the engine, and `nokv.connect` loads grpc and asyncio.
"""

import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from typing import TYPE_CHECKING, Any


def _is_built(folder: str) -> bool:
    return any(os.path.exists(f"{folder}/_ext/base/crc32c{suffix}") for suffix in EXTENSION_SUFFIXES)


def _package_folder(folder: str) -> str:
    """Return `folder` if its extensions are built, and otherwise the folder of the installed package.

    If Python starts in a clone, the clone's own `nokv` folder hides the package that `pip install .` has installed.
    Raise ImportError if neither is built.
    """
    if _is_built(folder):
        return folder
    source = os.path.realpath(os.path.dirname(folder))
    spec = PathFinder.find_spec("nokv", [entry for entry in sys.path if os.path.realpath(entry or ".") != source])
    for installed in (spec.submodule_search_locations or ()) if spec is not None else ():
        if _is_built(installed):
            return installed
    raise ImportError(
        f"{folder} is NoKV's source, and its extensions are not built for this Python: "
        f"run `pip install .` or `make build` in {source}"
    )


__path__ = [_package_folder(__path__[0])]  # before anything else is loaded from it

from nokv._version import __version__ as __version__  # noqa: E402
from nokv.errors import (  # noqa: E402
    AmbiguousTimestamp,
    Busy,
    BytesRequired,
    Claimed,
    Closed,
    Conflict,
    Corruption,
    DeadlineExceeded,
    Duplicate,
    EpochNotMatch,
    FellBehind,
    Forked,
    Indeterminate,
    InvariantError,
    KeyLocked,
    KeyNotInRegion,
    Locked,
    MemberRefused,
    ModeError,
    NoKVError,
    NotAllowed,
    NotFound,
    NotLeader,
    NotSupported,
    NotTrusted,
    Overloaded,
    PreconditionFailed,
    ReadOnly,
    RegionNotFound,
    RetryError,
    SchemaMismatch,
    StoreNotMatch,
    Unavailable,
    Unreadable,
    UsageError,
    WrongCluster,
)

if TYPE_CHECKING:
    from nokv import aio, api
    from nokv._ext.base.batch import WriteBatch
    from nokv._ext.read.iterator import Iterator
    from nokv._ext.typed.fields import Summary
    from nokv._ext.typed.rows import StartsWith
    from nokv.api.schema.model import Index
    from nokv.api.typed import Typed
    from nokv.cache import Cache
    from nokv.client import connect, connect_async
    from nokv.engine.db import DB
    from nokv.engine.handles import Family, Snapshot
    from nokv.engine.opening import open_db as open
    from nokv.engine.tools.repair import check, destroy, repair
    from nokv.engine.transaction import Transaction

__all__ = [
    "DB",
    "AmbiguousTimestamp",
    "Busy",
    "BytesRequired",
    "Cache",
    "Claimed",
    "Closed",
    "Conflict",
    "Corruption",
    "DeadlineExceeded",
    "Duplicate",
    "EpochNotMatch",
    "Family",
    "FellBehind",
    "Forked",
    "Indeterminate",
    "Index",
    "InvariantError",
    "Iterator",
    "KeyLocked",
    "KeyNotInRegion",
    "Locked",
    "MemberRefused",
    "ModeError",
    "NoKVError",
    "NotAllowed",
    "NotFound",
    "NotLeader",
    "NotSupported",
    "NotTrusted",
    "Overloaded",
    "PreconditionFailed",
    "ReadOnly",
    "RegionNotFound",
    "RetryError",
    "SchemaMismatch",
    "Snapshot",
    "StartsWith",
    "StoreNotMatch",
    "Summary",
    "Transaction",
    "Typed",
    "Unavailable",
    "Unreadable",
    "UsageError",
    "WriteBatch",
    "WrongCluster",
    "aio",
    "api",
    "check",
    "connect",
    "connect_async",
    "destroy",
    "open",
    "repair",
]


# The module of each name that is loaded on first use, and its name there. An empty one means the module itself.
_HOMES = {
    "Cache": ("nokv.cache", "Cache"),
    "DB": ("nokv.engine.db", "DB"),
    "Family": ("nokv.engine.handles", "Family"),
    "Index": ("nokv.api.schema.model", "Index"),
    "Iterator": ("nokv._ext.read.iterator", "Iterator"),
    "Snapshot": ("nokv.engine.handles", "Snapshot"),
    "StartsWith": ("nokv._ext.typed.rows", "StartsWith"),
    "Summary": ("nokv._ext.typed.fields", "Summary"),
    "Transaction": ("nokv.engine.transaction", "Transaction"),
    "Typed": ("nokv.api.typed", "Typed"),
    "WriteBatch": ("nokv._ext.base.batch", "WriteBatch"),
    "aio": ("nokv.aio", ""),
    "api": ("nokv.api", ""),
    "check": ("nokv.engine.tools.repair", "check"),
    "connect": ("nokv.client", "connect"),
    "connect_async": ("nokv.client", "connect_async"),
    "destroy": ("nokv.engine.tools.repair", "destroy"),
    "open": ("nokv.engine.opening", "open_db"),
    "repair": ("nokv.engine.tools.repair", "repair"),
}


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'nokv' has no attribute {name!r}")
    from importlib import import_module

    module_name, attribute = home
    module = import_module(module_name)
    found = getattr(module, attribute) if attribute else module
    globals()[name] = found  # later lookups do not come here
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
