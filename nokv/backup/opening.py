"""Opens directories for commands. Each `nokv get` imports this file, so it imports only what an open needs.

A directory's *mode* says who owns it. It is "standalone" until it is promoted to a cluster, "seeded" when it is ready
to become that cluster's first store, and "cluster" once a store has served it.
"""

import os
import shlex

import nokv
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.lock_owner import is_shared
from nokv.engine.directory.mode import collapse_command, read_mode
from nokv.engine.opening import open_frozen
from nokv.env.files import OsFiles
from nokv.errors import Locked, ModeError


def open_directory(workdir: str, *, write: bool, create: bool = False, join: bool = False) -> nokv.DB:
    """Open a directory for a command. Only `create` makes a new one, at a path that is missing or empty.

    Reading changes nothing, and works in any mode, even beside a writer. With `join`, a writer joins the processes that
    have the directory open with shared=True."""
    files = OsFiles()
    is_new = create and (not files.exists(workdir) or (os.path.isdir(workdir) and not os.listdir(workdir)))
    if not is_new:
        require_directory(files, workdir)
    mode = read_mode(workdir, files).mode
    try:
        if write:
            return nokv.open(workdir, create=is_new, shared=join and is_shared(workdir))
        return open_frozen(workdir, create=False, mode=mode)
    except Locked as error:
        if mode != "cluster":
            raise
        hint = "it is being served: name its cluster with --db, or ask the process (stats --expvar)"
        raise Locked(str(error), hint=hint) from None


def open_for_keys(workdir: str, *, write: bool) -> nokv.DB:
    """Open an existing directory for a command that reads or writes keys as a program would. Every write is synced."""
    require_readable(workdir, write=write)
    db = open_directory(workdir, write=write, join=True)
    if write:
        db.durability = "sync"
    return db


def require_readable(workdir: str, *, write: bool) -> None:
    """Raise ModeError if the data of this directory can only be read through its cluster."""
    # A seeded directory that no store has served yet still has all of its data in the original families.
    readable = ("standalone",) if write else ("standalone", "seeded")
    if os.path.isdir(workdir) and (mode := read_mode(workdir, OsFiles()).mode) not in readable:
        if read_mode(workdir, OsFiles()).role == "etcd":
            hint = f"nokv etcd --workdir {shlex.quote(workdir)}  # then use an etcd client"
            raise ModeError(f"{workdir} belongs to nokv etcd", mode=mode, hint=hint)
        hint = f"nokv migrate status --db {shlex.quote(workdir)}  # or name its cluster with --db"
        if mode == "cluster":
            hint = f"name its cluster instead. If that is lost: {collapse_command(workdir)}"
        raise ModeError(f"{workdir} is {mode}: its data is read through its cluster", mode=mode, hint=hint)
