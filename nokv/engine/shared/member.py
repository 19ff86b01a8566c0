"""A process's membership in a shared directory: it joins, asks the holder, takes over when there is none, and leaves.

All of that but the asking runs on one thread of its own, where no signal handler can cut it in half.
"""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from nokv._ext.engine.board import Board
from nokv.engine.opening import typed_os_errors
from nokv.engine.shared.folder import Folder, Word
from nokv.engine.shared.holder import Holder, Setup
from nokv.engine.shared.requests import BEAT_S, connect, encode, outcome, read_message
from nokv.engine.signal import Signal
from nokv.errors import Busy, Closed, Indeterminate

__all__ = ["Member"]

WATCH_S = 0.1  # so often a member looks whether the holder lives
RETRY_S = 2.0  # after a takeover has failed, unless a caller waits for one
PAUSE_S = 0.005
ONCE = frozenset({"checkpoint", "link_tables", "drop_family", "ingest"})  # requests that must not be repeated


class Member:
    """`tidy` is called now and then on the member's thread. Any thread may call the methods."""

    _folder: Folder

    def __init__(self, setup: Setup, tidy: Callable[[], None]) -> None:
        self.pid = os.getpid()
        self.holder: Holder | None = None
        self._setup = setup
        self._tidy = tidy
        self._wakes: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._leaving = False
        self._error: Exception | None = None  # with which the thread has ended
        self._refusal: Exception | None = None  # of the last takeover
        self._joined, self._left = Signal(), Signal()
        self._thread = threading.Thread(target=self._run, name="nokv-member", daemon=True)

    def join(self) -> Board:
        """Returns when the directory can be read. After an error or an interrupt, nothing is held."""
        try:
            self._thread.start()
            _wait(self._joined)
            if self._error is not None:
                raise self._error
            if not self._folder.board[Word.SEGMENT]:
                self.ask("wait")
        except BaseException:
            self._error = None
            self.leave()
            raise
        return self._folder.board

    def leave(self, *, wait: bool = True) -> None:
        """Raises what the holder's close raised. After an interrupt the leaving goes on."""
        self._leaving = True
        if (holder := self.holder) is not None:
            holder.hurry()
        self._wakes.put(None)
        if wait and self._thread.ident is not None:
            _wait(self._left)
            error, self._error = self._error, None
            if error is not None:
                raise error

    # -- the member's thread ------------------------------------------------------------------------------------------
    def _run(self) -> None:
        try:
            with typed_os_errors(self._setup.path), contextlib.ExitStack() as stack:
                self._folder = Folder(self._setup.files, self._setup.path)
                stack.callback(self._folder.leave)
                stack.callback(self._resign)
                while not self._leaving or (self.holder is not None and not self.holder.may_close()):
                    pause_s = self._step()
                    self._joined.set()
                    with contextlib.suppress(queue.Empty):
                        self._wakes.get(timeout=pause_s)
                        while True:
                            self._wakes.get_nowait()
        except Exception as error:  # `join`, `ask` or `leave` raises it
            self._error = error
        finally:
            self._leaving = True
            self._left.set()
            self._joined.set()

    def _step(self) -> float:
        """Returns the time until the next one."""
        self._tidy()
        if self.holder is not None:
            self.holder.tick()
        elif not self._folder.board.has_holder():
            try:
                with typed_os_errors(self._setup.path):
                    if (board := self._folder.claim()) is not None:
                        self.holder = Holder(self._setup, self._folder, board)
                        self.holder.begin()  # whoever gets an answer finds `holder` set
            except Busy:  # a member is stopped with the board's lock: `ask` waits for that
                return WATCH_S
            except Exception as error:  # `ask` raises it
                self._refusal = error
                return RETRY_S
        return WATCH_S if self.holder is None else self._setup.options.sync_interval_ms / 1000

    def _resign(self) -> None:
        if self.holder is not None:
            try:
                self.holder.close()
            finally:
                self.holder = None

    # -- asking the holder --------------------------------------------------------------------------------------------
    def ask(self, verb: str, *arguments: object) -> Any:
        """The answer of whoever is, or becomes, the holder. It may take any time while that process shows life.

        Raises what the holder or a takeover raised; Busy (the holder or a writer is stopped); Indeterminate (that, or
        the holder's death, in the middle of a request that cannot be repeated)."""
        request, board, refusal = encode(verb, *arguments), self._folder.board, self._refusal
        patience = _Patience(board)
        while True:
            if self._leaving:
                raise Closed("the database is closed", hint="open it again with nokv.open") from self._error
            if self._refusal is not refusal and self._refusal is not None:
                raise self._refusal
            with typed_os_errors(board.path, "reached"), socket.socket(socket.AF_UNIX) as connection:
                term = board[Word.TERM]
                if connect(connection, self._folder):
                    answer = _exchange(connection, request, verb, term, patience)
                    if answer is not None:
                        return outcome(answer)
            self._wakes.put(None)
            time.sleep(PAUSE_S)
            patience.spend(PAUSE_S, connected=False)


def _exchange(connection: socket.socket, request: bytes, verb: str, term: int, patience: _Patience) -> list[Any] | None:
    """The answer; None if the request is to be sent again. The holder says that it begins before it does."""
    board = patience.board

    def receive(size: int) -> bytes:
        while True:
            replaced = board[Word.TERM] != term  # a child of the dead holder may keep the connection open
            try:
                return connection.recv(size)
            except TimeoutError:
                if replaced:
                    return b""
                patience.spend(BEAT_S, connected=True)

    begun = False
    try:
        connection.sendall(request, getattr(socket, "MSG_NOSIGNAL", 0))
        answer = read_message(receive)
        begun = answer == ["begun"]
        return read_message(receive) if begun else answer
    except (OSError, EOFError, Busy) as error:
        if begun and verb in ONCE:
            raise Indeterminate(
                f"{board.path}: a process died or stopped in the middle of {verb}",
                hint="look whether it was done, and repeat it if not",
            ) from error
        if isinstance(error, Busy):
            raise
        return None


class _Patience:
    """Counts pauses and not the clock: this process may have been stopped itself."""

    def __init__(self, board: Board) -> None:
        self.board = board
        self._beat = board[Word.BEAT]
        self._silent_s = 0.0
        self._writing = (0, 0)  # the seat that had the lock at the last look, and the sequence then
        self._stuck_s = 0.0

    def spend(self, pause_s: float, *, connected: bool) -> None:
        board = self.board
        beat, self._beat = self._beat, board[Word.BEAT]
        self._silent_s = 0.0 if connected and beat != self._beat else self._silent_s + pause_s
        if self._silent_s >= board.patience_s:
            raise Busy(
                f"{board.path}: process {board[Word.HOLDER]} holds it and has not answered for {board.patience_s:g} s",
                hint="let that process continue (Ctrl-Z and debuggers stop one), or end it: another one takes over",
            )
        # A holder that waits for a stopped member goes on beating.
        writing, self._writing = self._writing, (board[Word.LOCK], board[Word.SEQUENCE])
        self._stuck_s = self._stuck_s + pause_s if writing[0] and writing == self._writing else 0.0
        if self._stuck_s >= board.patience_s:
            raise board.stopped(writing[0])


def _wait(signal: Signal) -> None:
    while not signal.is_set():
        signal.wait(WATCH_S)
