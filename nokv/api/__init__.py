"""The API that every NoKV store has: a directory, a shared directory, a cluster, and the families of each.

Use the protocols to annotate code that works with any of them:

    def visits(db: nokv.api.Store) -> int:
        return int(db.get(b"visits", b"0"))

The other modules hold what the implementations share: `arguments.py` checks arguments, and `derived.py` has the
methods that are built from `get`, `put`, `delete` and `scan`.
`typed.py` has the views with other keys and values than bytes, and `codecs.py` their encodings.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nokv.api.changes import Change, TypedChange
    from nokv.api.protocols import (
        AsyncKeyspace,
        AsyncReader,
        AsyncStore,
        AsyncTransaction,
        AsyncWatcher,
        Batch,
        Keyspace,
        Reader,
        Store,
        Transaction,
        Watcher,
    )
    from nokv.api.stats import Stats

__all__ = [
    "AsyncKeyspace",
    "AsyncReader",
    "AsyncStore",
    "AsyncTransaction",
    "AsyncWatcher",
    "Batch",
    "Change",
    "Keyspace",
    "Reader",
    "Stats",
    "Store",
    "Transaction",
    "TypedChange",
    "Watcher",
]


def __getattr__(name: str) -> Any:
    """Load the protocols on first use, so that `nokv.open` does not pay for them."""
    if name not in __all__:
        raise AttributeError(f"module 'nokv.api' has no attribute {name!r}")
    from nokv.api import changes, protocols, stats

    module = {"Change": changes, "TypedChange": changes, "Stats": stats}.get(name, protocols)
    return getattr(module, name)
