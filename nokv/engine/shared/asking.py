"""A member's side of a request to the maintainer. A process that only reads and writes never imports this.

A *member* is an open handle of the shared directory, and the *maintainer* is the process that does the background
work for all members. That is normally a separate *helper* process. All of them map the *control page*, on which the
maintainer counts its heartbeats, and whose TERM rises with each new maintainer.
"""

import contextlib
import os
import signal
import socket
import struct
from typing import Any

from nokv._ext.shared.controlpage import ControlPage
from nokv.engine.shared.folder import STOPPED_S, Folder, Word
from nokv.engine.shared.requests import HEARTBEAT_S, connect, read_message
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.platform import LINUX
from nokv.errors import Busy, Indeterminate

ONCE = frozenset({"drop_family", "ingest"})  # requests that must not be repeated


def send(folder: Folder, request: bytes, operation: str, timer: StallTimer) -> list[Any] | None:
    """Send a request to the maintainer and return the answer. Return None if it should be sent again."""
    fill_standard_descriptors()
    with socket.socket(socket.AF_UNIX) as connection:
        term = folder.page[Word.TERM]
        return _exchange(connection, request, operation, term, timer) if connect(connection, folder) else None


def continue_helper(folder: Folder) -> None:
    """Send SIGCONT to the helper process, in case it has been stopped."""
    fill_standard_descriptors()
    with socket.socket(socket.AF_UNIX) as connection:
        if connect(connection, folder):
            _continue_peer(connection, folder.page)


def _exchange(
    connection: socket.socket, request: bytes, operation: str, term: int, timer: StallTimer
) -> list[Any] | None:
    """Send a request and return the answer, or None if it should be sent again. The maintainer replies "begun" before
    it starts to work.

    `term` is the page's TERM from before the connection was made."""
    page = timer.page

    def receive(size: int) -> bytes:
        """Wait for up to `size` bytes. Return b"" if the maintainer has gone. Raise Busy if it makes no progress."""
        while True:
            replaced = page[Word.TERM] != term  # a child of the dead maintainer may keep the connection open
            try:
                return connection.recv(size)
            except TimeoutError:
                if replaced:
                    return b""
                timer.spend(HEARTBEAT_S, connected=True)
                if timer.silent_s >= STOPPED_S and page[Word.HELPER]:
                    _continue_peer(connection, page)

    begun = False
    try:
        connection.sendall(request, getattr(socket, "MSG_NOSIGNAL", 0))
        answer = read_message(receive)
        begun = answer == ["begun"]
        return read_message(receive) if begun else answer
    except (OSError, EOFError, Busy) as error:
        # The request may have taken effect, so it can be sent again only if repeating it is harmless.
        if begun and operation in ONCE:
            raise Indeterminate(
                f"{page.path}: a process died or stopped in the middle of {operation}",
                hint="check whether it was done, and repeat it if not",
            ) from error
        if isinstance(error, Busy):  # the maintainer or a writer has stalled, so another attempt would wait too
            raise
        return None  # the connection has broken


def _continue_peer(connection: socket.socket, page: ControlPage) -> None:
    """Send SIGCONT to the helper, which has stored its process id in `page` before it began to listen."""
    with contextlib.suppress(OSError):  # it has ended, or belongs to another user
        if LINUX:  # the helper may be in another PID namespace, and the kernel names it as ours does, or as 0
            # The option's value is a `struct ucred`: three ints, in 12 bytes.
            pid, _uid, _gid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        else:
            pid = page[Word.MAINTAINER]
        if pid > 0:
            os.kill(pid, signal.SIGCONT)


class StallTimer:
    """Raises Busy if the maintainer or a writer makes no progress. It adds up pauses instead of reading the clock,
    because this process may have been stopped itself."""

    def __init__(self, page: ControlPage) -> None:
        self.page = page
        self._heartbeats = page[Word.HEARTBEAT]
        self.silent_s = 0.0  # the time since the maintainer's last heartbeat
        self._writing = page[Word.LOCK], page[Word.SEQUENCE]  # the lock's owner and the sequence at the last check
        self._stuck_s = 0.0  # the time for which one member has had the lock without writing

    def spend(self, pause_s: float, *, connected: bool) -> None:
        """Count a pause in the wait for an answer. The maintainer's heartbeats count only while `connected`."""
        page = self.page

        # A maintainer that waits for a stopped member still sends heartbeats, so watch the lock too.
        owner, sequence = page[Word.LOCK], page[Word.SEQUENCE]
        is_stuck = owner != 0 and (owner, sequence) == self._writing
        self._writing = owner, sequence
        self._stuck_s = self._stuck_s + pause_s if is_stuck else 0.0
        if self._stuck_s >= page.timeout_s:
            raise page.stopped(owner)

        # A new heartbeat ends the silence, and otherwise this pause adds to it.
        earlier, self._heartbeats = self._heartbeats, page[Word.HEARTBEAT]
        self.silent_s = 0.0 if connected and earlier != self._heartbeats else self.silent_s + pause_s
        if self.silent_s >= page.timeout_s:
            raise Busy(
                f"{page.path}: process {page[Word.MAINTAINER]} holds it and has not answered for {page.timeout_s:g} s",
                hint="let that process continue (Ctrl-Z and debuggers stop one), or end it: another one takes over",
            )
