"""Separates the child of a fork from the connections of its parent.

The child inherits sockets, an event loop whose poller it shares with the parent, and tasks that stopped in the middle
of a call. Even to free these would disturb the parent, because their `finally` blocks cancel requests and close
connections. So the child marks every inherited backend, never runs it and never frees it. Transactions, snapshots,
scans and watchers belong to their backend, and raise Forked. A client goes on with `Backend.successor`.
"""

import os
import weakref
from importlib import import_module
from typing import Protocol

LAZY_MODULES = (
    "encodings.idna",
    "nokv.api.async_typed",
    "nokv.client.counters",
    "nokv.client.declarations",
    "nokv.client.encodings",
    "nokv.client.reserving",
    "nokv.client.txn.adding",
    "nokv.client.txn.claims",
    "nokv.client.txn.commit",
    "nokv.client.txn.fences",
    "nokv.client.txn.index_pages",
    "nokv.client.txn.keeping",
    "nokv.client.txn.listings",
    "nokv.client.txn.ranges",
    "nokv.client.txn.tallies",
    "nokv.client.txn.transaction",
    "nokv.client.txn.versions",
    "nokv.client.watch",
    "numbers",
    "nokv.env.joined",
)
"""The modules that calls import on first use. A child would wait forever for one that another thread was importing."""


class Inherited(Protocol):
    """An object that holds connections, or an event loop."""

    def left_behind(self) -> None:
        """Note that this process is a forked child. No other thread uses the object any more."""


_pid = os.getpid()
_makers: dict[weakref.ref[Inherited], int] = {}  # the process that has made each object


def register(owner: Inherited) -> None:
    """Arrange that the child of a fork calls `owner.left_behind()`, and never frees `owner`."""
    # The callback removes the entry when `owner` is freed.
    _makers[weakref.ref(owner, _makers.pop)] = os.getpid()


def notice_fork() -> None:
    """Leave the inherited objects behind if the process has forked. Any thread may call this.

    Python calls this after its own forks. Blocking clients call it too, because servers such as uWSGI fork in C."""
    global _pid
    pid = os.getpid()
    if _pid == pid:
        return

    # Keep every object of another process alive forever, with a reference that is never released.
    owners = (reference() for reference, maker in _makers.copy().items() if maker != pid)
    inherited = [owner for owner in owners if owner is not None]
    if inherited:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))  # a global variable would be freed at the exit
    for owner in inherited:
        owner.left_behind()
    _pid = pid


def _before_fork() -> None:
    """Finish the lazy imports in the parent, if it has any client. See LAZY_MODULES."""
    if _makers:
        for name in (*LAZY_MODULES, "ctypes"):
            import_module(name)


os.register_at_fork(before=_before_fork, after_in_child=notice_fork)
