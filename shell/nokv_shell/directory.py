"""A directory as the shell's target, opened with the embedded engine.

Its lock keeps programs from opening it. So it is opened for writing only by a line that writes, and closed again
as soon as the session waits for its user."""

import os
import threading

import nokv
from nokv.api import Store, Transaction
from nokv.backup.opening import open_directory
from nokv.cli.output import note
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.mode import read_mode
from nokv.env.files import OsFiles
from nokv.errors import Corruption, NotFound, NotSupported
from nokv_shell.grammar import Command
from nokv_shell.target import target_options

OF_A_DIRECTORY = frozenset({"repair", "migrate"})
"""Commands whose --workdir is the session's database, even though they have no --coordinator."""


class DirectoryTarget:
    """Implements `Target` for a directory. Only one in the mode "standalone", which no cluster owns, is written."""

    def __init__(self, path: str) -> None:
        if not os.path.exists(path):
            hint = "nokv.open and nokv import make a database; nokv cluster up --db DIR --detach starts a cluster"
            raise NotFound(f"no directory {path}", hint=hint)
        require_directory(OsFiles(), path)
        self.name = self.label = path
        self.mode: str = read_mode(path, OsFiles()).mode
        self._writable = False
        self._db: nokv.DB | None = None
        self._is_writer = False  # `_db` is open for writing
        self._opening = threading.RLock()  # completion reads on a thread of its own

    def _open(self, *, write: bool = False) -> nokv.DB:
        """Return the open database. A reader catches up, and is reopened to write or if the mode has changed."""
        with self._opening:
            if self._db is not None and self._is_writer:
                return self._db  # A writer needs no refresh.

            mode = read_mode(self.name, OsFiles()).mode
            write = write and self._writable and mode == "standalone"
            if self._db is not None and mode == self.mode and not write:
                self._db.refresh()
                return self._db

            self.release()
            self._db = open_directory(self.name, write=write, join=True)
            if write:
                self._db.durability = "sync"
            self.mode, self._is_writer = mode, write
            return self._db

    def data(self, *, write: bool = False) -> Store:
        return self._open(write=write)

    def begin(self) -> Transaction:
        return self._open(write=True).transaction(sync=True)

    def set_writable(self, writable: bool) -> None:
        """Allow or forbid writes. Raise Locked if another program keeps the shell from writing now."""
        with self._opening:
            self.release()
            self._writable = writable
            try:
                self._open(write=writable)
            except Corruption as error:
                note(f"warning  {error}")  # stay in write mode, which `repair` needs
            except BaseException:
                self._writable = False
                raise

    def unlock(self) -> None:
        with self._opening:
            if self._is_writer:
                self.release()

    def stats(self) -> dict[str, object]:
        return dict(self._open().stats())

    def view(self) -> None:
        return None

    def has_name(self, name: str) -> bool:
        return os.path.isdir(name) and os.path.samefile(name, self.name)

    def naming(self, command: Command) -> list[str]:
        options = target_options(command)

        # Commands that work on a directory take it in one of three ways.
        if "--workdir" in options and ("--coordinator" in options or command.path[0] in OF_A_DIRECTORY):
            return ["--workdir", self.name]
        if command.name == "migrate collapse":
            return ["--db", self.name]
        if command.name in ("wal dump", "manifest show") and not command.arguments:
            return [self.name]

        # --dir names a local cluster. `bench` and `cluster` do not need the target to be one.
        if "--dir" in options and command.path[0] not in ("bench", "cluster") and command.name != "execution":
            raise self._no_cluster(command)
        if command.name == "execution" and not command.arguments:
            raise self._no_cluster(command)
        return []

    def _no_cluster(self, command: Command) -> NotSupported:
        hint = "`migrate run --keep` turns it into one, and \\connect switches to another target"
        return NotSupported(f"{command.name} needs a cluster, and {self.name} is a directory", hint=hint)

    def certificate(self, command: Command) -> list[str]:
        return []

    def release(self) -> None:
        with self._opening:
            db, self._db, self._is_writer = self._db, None, False
            if db is not None:
                db.close()

    close = release
