"""`nokv.open`: what is checked, locked and chosen before there is a database object."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Unpack

from nokv.engine.contents import refuse_other_store
from nokv.engine.db import DB
from nokv.engine.holder import refusal, wait_for_helper
from nokv.engine.mode import MODES, STANDALONE, check_open, read_mode
from nokv.engine.options import DURABILITIES, Durability, EngineOptions, Options, make_options
from nokv.engine.sst.options import LsmOptions
from nokv.engine.versions import VersionSet
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles, hold, let_go
from nokv.env.ports import Clock, DirectoryLock, Executor, Files
from nokv.env.signals import finish_first
from nokv.errors import NotFound, NotSupported, ReadOnly, Unavailable, UsageError

__all__ = [
    "LOCK_FILE",
    "check_interpreter",
    "check_new",
    "directory_name",
    "held_files",
    "open_db",
    "reopen",
    "typed_os_errors",
]

LOCK_FILE = "LOCK"


def open_db(
    path: str | os.PathLike[str],
    *,
    create: bool = True,
    read_only: bool = False,
    shared: bool = False,
    durability: Durability = "interval",
    families: Iterable[str] = (),
    mode: str = STANDALONE,
    files: Files | None = None,
    clock: Clock | None = None,
    executor: Executor | None = None,
    **options: Unpack[Options],
) -> DB:
    """Open the database in directory `path`, or make one.

    durability: what a finished write survives without `sync=True`. "process": the death of this process. "interval":
    power loss too, except the last 100 ms. "sync": power loss. `sync=True` on a call always means power loss.
    read_only: look at a directory, also while another process writes it: a frozen, consistent view of this moment,
    which `db.refresh()` moves forward. Takes no lock, changes nothing on disk; as many as you like.
    shared: several processes read and write the directory at once. All of them must say so.
    `mode` is the directory mode that the caller understands; an application leaves it alone.

    Raises NotFound (no database and create=False), Locked, ModeError, Corruption (with file and offset), UsageError,
    NotSupported (a newer format, or a Python that runs without the GIL).
    """
    check_interpreter()
    name = directory_name(path)
    if durability not in DURABILITIES:
        raise UsageError(f"unknown durability {durability!r}", hint=" | ".join(DURABILITIES))
    if mode not in MODES:
        raise UsageError(f"unknown mode {mode!r}", hint=" | ".join(MODES))
    if isinstance(families, (str, bytes)):
        raise UsageError("families must be a list of names", hint=f"families=[{families!r}]")
    settings, lsm = make_options(options)
    if shared:
        from nokv.engine.shared.opening import open_shared, refuse_options

        refuse_options(read_only=read_only, mode=mode != STANDALONE, files=files, executor=executor)
        return open_shared(name, create, durability, tuple(families), clock, settings, lsm)
    create = create and not read_only
    with typed_os_errors(name):
        held = held_files(name, create, read_only, files if files is not None else OsFiles())
        names = tuple(families)

        def make() -> DB:
            try:
                return _open(
                    name,
                    held,
                    create=create,
                    read_only=read_only,
                    durability=durability,
                    families=names,
                    mode=mode,
                    clock=clock if clock is not None else SystemClock(),
                    executor=executor,
                    options=settings,
                    lsm_options=lsm,
                )
            except BaseException:
                let_go(held)
                raise

        return make() if read_only or executor is not None else _undisturbed(make)


def reopen(path: str, arguments: dict[str, Any]) -> DB:
    """Open the directory of a pickled handle."""
    return open_db(path, create=False, **arguments)


def check_interpreter() -> None:
    """Raise NotSupported if Python runs without the GIL. The compiled engine uses the GIL as its lock."""
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise NotSupported(
            "NoKV needs the GIL, and this Python runs without it: threads would crash it or lose writes",
            hint="start Python without PYTHON_GIL=0 and -X gil=0",
        )


def _undisturbed(make: Callable[[], DB]) -> DB:
    """An interrupt (Ctrl-C) does not cut an open in half: it comes out when the directory has been given back."""
    opened: list[DB] = []
    try:
        finish_first(lambda: opened.append(make()))
    except BaseException:
        for db in opened:
            db.close()
        raise
    return opened[0]


def held_files(path: str, create: bool, read_only: bool, files: Files) -> Files:
    """`files`, for which `path` is the directory that has this name now: whatever is renamed later, and wherever the
    process goes. It is made if it has to be."""
    try:
        with contextlib.suppress(FileNotFoundError):
            return _hold(files, path)
        if not create:
            raise NotFound(f"{path} does not exist", hint=_absent_hint(read_only))
        files.makedirs(path)
        return _hold(files, path)
    except NotADirectoryError:
        if not files.exists(path):
            raise
        raise UsageError(f"{path} is a file, not a directory", hint="a database is a directory") from None


def _hold(files: Files, path: str) -> Files:
    held = hold(files, path)
    if not isinstance(held, OsFiles):  # else it has been seen that this is a directory
        held.listdir(path)
    return held


def _absent_hint(read_only: bool) -> str:
    return (
        "check the path: read_only=True makes no database" if read_only else "check the path, or create=True makes one"
    )


def directory_name(path: str | os.PathLike[str]) -> str:
    """A directory as the caller names it: text that is no error to hand to the system."""
    try:
        name = os.fsdecode(os.fspath(path))
    except TypeError as error:
        raise UsageError(f"{path!r} is no path", hint="a path is text, bytes or os.PathLike") from error
    if "\0" in name:
        raise UsageError(f"{name!r}: a path holds no zero byte", hint="check the path")
    if not name:
        raise UsageError("the path is empty", hint="name a directory; '.' is the current one")
    return name.rstrip("/") or "/"


@contextlib.contextmanager
def typed_os_errors(name: str, verb: str = "opened") -> Iterator[None]:
    """What the system refuses to whoever opens, reads, checks, repairs or destroys the directory `name`, or makes it
    from another one."""
    try:
        yield
    except OSError as error:
        what = f"{error.strerror or error}" + (f": {error.filename}" if error.filename else "")
        if error.errno == errno.EROFS:
            hint = "mount its file system for writing"
            if verb == "opened":
                hint = f"open it with read_only=True, or {hint}"
            raise ReadOnly(f"{name} cannot be written: {what}", cause=str(error), hint=hint) from error
        if verb == "read":
            raise Unavailable(f"{name} cannot be read: {what}", hint="check the disk, then try again") from error
        if error.errno in (errno.EACCES, errno.EPERM):
            raise ReadOnly(
                f"{name} cannot be written: {what}", cause=str(error), hint="check its permissions"
            ) from error
        if error.errno == errno.ENOTDIR:
            hint = "a database is a directory" if verb == "opened" else "give a directory"
            raise UsageError(f"{name}: a part of its path is a file", hint=hint) from error
        if error.errno in (errno.ENAMETOOLONG, errno.ELOOP):
            raise UsageError(f"{name} cannot be {verb}: {what}", hint="give another path") from error
        if error.errno == errno.ENOENT:
            raise Unavailable(f"{name} cannot be {verb}: {what}", hint="check the path") from error
        raise Unavailable(f"{name} cannot be {verb}: {what}", hint="free some space, or check the disk") from error


def check_new(files: Files, path: str, create: bool, read_only: bool) -> None:
    """Raises unless a database may be made in this directory, which has no CURRENT."""
    refuse_other_store(files, path)  # before a lock or a log comes to lie in the middle of it
    try:
        VersionSet(path, files, read_only=True).recover(create=False)  # Corruption if only CURRENT is gone
    except NotFound:
        if not create:
            raise NotFound(f"{path} holds no database", hint=_absent_hint(read_only)) from None


def _open(
    path: str,
    files: Files,
    *,
    create: bool,
    read_only: bool,
    durability: str,
    families: tuple[str, ...],
    mode: str,
    clock: Clock,
    executor: Executor | None,
    options: EngineOptions,
    lsm_options: LsmOptions,
) -> DB:
    if not files.exists(f"{path}/CURRENT"):
        check_new(files, path, create, read_only)
    lock: DirectoryLock
    if read_only:
        from nokv.engine.reader import NoLock

        lock = NoLock(files)
    else:
        if isinstance(files, OsFiles):
            wait_for_helper(path)
        try:
            lock = files.lock(f"{path}/{LOCK_FILE}")
        except BlockingIOError:
            check_open(path, mode, read_mode(path, files))  # else "locked" would make people wait
            raise refusal(path) from None
    try:
        check_open(path, mode, read_mode(path, files))
        db = DB(
            path,
            files=files,
            clock=clock,
            executor=executor,
            durability=durability,
            mode=mode,
            options=options,
            lsm_options=lsm_options,
            lock=lock,
            read_only=read_only,
        )
    except BaseException:
        lock.release()
        raise
    try:
        if read_only:
            for name in families:
                db.family(name)
        else:
            db._make_families(families)
    except BaseException:
        db.close()
        raise
    return db
