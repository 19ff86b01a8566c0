"""Keeps what a process has opened for unpickled handles, so that a pool's worker does not open it for every task.

A pickle carries the *ticket* of the handle that was sent. The receiver keeps one open handle for each place, and uses
it again while pickles with the same ticket arrive. A new ticket replaces it, because the sender has opened the place
again, and may have replaced its content in between. The sender's own process keeps a copy only while the original is
open, so that closing the original releases the directory. shared/workers.py does the same for other processes.

A *place* is what a handle opens, such as a directory. Its *identity* is a value that changes if something else takes
the place's name. A *copy* is one result of unpickling; several copies may be the same kept handle.

Any thread may use this module.
"""

import gc
import os
import sys
import threading
import weakref
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

from nokv.env.locks import interrupt_safe

KEPT_MAX = 16
"""Maximum number of kept handles. Beyond it, the one that was used least recently is dropped."""

Ticket = tuple[bytes, bytes]  # two random ids: that of the sending process, and that of its handle


class _Kept(NamedTuple):
    ticket: Ticket
    identity: object  # of the place, when the handle was opened
    handle: Any


_process = os.urandom(8)  # this process's id in tickets
_mutex = interrupt_safe(threading.RLock())
_kept: dict[Hashable, _Kept] = {}  # by place, the least recently used first
_open_tickets: set[Ticket] = set()  # of this process's handles


def ticket_of(handle: Any) -> Ticket:
    """Return the ticket for the pickles of `handle`, which keeps it in `_ticket` and calls `withdraw` at its close."""
    with _mutex:
        if handle._ticket is None:
            handle._ticket = _process, os.urandom(8)
            _open_tickets.add(handle._ticket)
            weakref.finalize(handle, withdraw, handle._ticket).atexit = False
        ticket: Ticket = handle._ticket
        return ticket


def withdraw(ticket: Ticket) -> None:
    """Stop keeping the handle that was opened for this ticket. Copies that the program still has stay open."""
    with _mutex:
        _open_tickets.discard(ticket)
        # A finalizer may call this function in the middle of any loop over `_kept`. So those loops use a copy, and
        # allow for entries that are gone already.
        places = [place for place, entry in _kept.copy().items() if entry.ticket == ticket]
        dropped = [_kept.pop(place, None) for place in places]
    _release(dropped)


def forget(handle: weakref.ref[Any]) -> None:
    """Stop keeping this handle. It stays open if the program still has it."""
    with _mutex:
        places = [place for place, entry in _kept.copy().items() if entry.handle is handle()]
        dropped = [_kept.pop(place, None) for place in places]
    _release(dropped)


def _release(dropped: list[Any]) -> None:
    """Free the handles that only this list holds. Call it outside the lock, because leaving a directory may wait."""
    if not dropped:
        return
    dropped.clear()
    if "t" in sys.abiflags:
        # A free-threaded interpreter leaves an object to the thread that created it, which may be idle for minutes.
        gc.collect()


def is_foreign(ticket: Ticket) -> bool:
    """Return True if another process has made this ticket."""
    sender, _ = ticket
    return sender != _process


def kept[H](place: Hashable, ticket: Ticket, identity: object, open_handle: Callable[[], H]) -> H:
    """Return the kept handle of `place` if it has this ticket and identity, or else open and keep one."""
    with _mutex:
        entry = _kept.pop(place, None)  # putting it back below makes it the most recently used
        if entry is None or (entry.ticket, entry.identity) != (ticket, identity):
            entry = _Kept(ticket, identity, open_handle())
        if is_foreign(ticket) or ticket in _open_tickets:  # not after this process has closed the original
            _kept[place] = entry
        if len(_kept) > KEPT_MAX:
            del _kept[next(iter(_kept))]  # the least recently used
        handle: H = entry.handle
        return handle


def shared_copy[H](place: Hashable, ticket: Ticket, identity: object, open_handle: Callable[[], H]) -> H:
    """Like `kept`, for a handle that the program gets itself. It counts its copies in `_copies`."""
    with _mutex:
        handle: Any = kept(place, ticket, identity, open_handle)
        handle._copies += 1
        return handle  # type: ignore[no-any-return]


def is_last_copy(handle: Any) -> bool:
    """Count a close of a result of `shared_copy`. Return False if the handle must stay open for other copies."""
    with _mutex:
        handle._copies = max(handle._copies - 1, 0)
        if handle._copies:
            return False
        for place, entry in _kept.copy().items():
            if entry.handle is handle:
                _kept.pop(place, None)
        return True


def directory_identity(path: str) -> object:
    """Return a value that changes if another directory takes the name of one that is held open."""
    try:
        status = os.stat(path)
    except OSError:
        return object()  # it equals nothing, so the directory is opened, which reports the problem
    return status.st_dev, status.st_ino


def _after_fork_in_child() -> None:
    global _process, _mutex
    _process, _mutex = os.urandom(8), interrupt_safe(threading.RLock())


os.register_at_fork(after_in_child=_after_fork_in_child)
