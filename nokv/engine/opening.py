"""`nokv.open`: the checks and the locking that come before a database object is created."""

import os
from collections.abc import Callable, Iterable
from typing import Any, Unpack, cast

from nokv.engine.db import DB
from nokv.engine.directory.cache_only import revoke_cache_only
from nokv.engine.directory.checks import (
    LOCK_FILE,
    check_locks,
    check_writable,
    directory_name,
    held_files,
    typed_os_errors,
)
from nokv.engine.directory.lock_owner import DYING_S, refusal, wait_for_helper
from nokv.engine.directory.mode import MODES, STANDALONE, check_open, read_mode
from nokv.engine.options import DURABILITIES, Durability, EngineOptions, Options, make_options
from nokv.engine.sst.options import LsmOptions
from nokv.engine.tree.recovery import check_new
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles, let_go
from nokv.env.ports import Clock, DirectoryLock, Executor, Files
from nokv.env.signals import finish_first
from nokv.errors import UsageError

FOR_CACHE = "_for_cache"  # the option with which a cache opens its shared directory; see directory/cache_only.py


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
    """Open the database in the directory `path`, and create it if it does not exist and `create` is true.

    `durability` is what a completed write survives without `sync=True`. With "process" it survives the death of this
    process. With "interval" it also survives a power loss, except in the last 100 ms. With "sync" it survives any power
    loss, as does every call with `sync=True`.

    `read_only=True` works even while another process writes the directory, and sees its writes within 20 ms.
    `snapshot()` gives a frozen state. Any number of readers may be open. They take no lock and change nothing on disk.

    `shared=True` lets several processes read and write the directory at once. All of them must pass it.

    A writer refuses a mount that is known not to share its locks between machines, such as sshfs. With
    `single_machine=True`, the caller vouches that no other machine writes the directory.

    `families` names families that are created if they are missing. `mode` is the directory mode that the caller
    expects, and applications leave it unchanged.

    Raises NotFound (no database and create=False), Locked, ModeError, Corruption (with file and offset), UsageError,
    and NotSupported (a newer format, or such a mount)."""
    # 1. Check the arguments.
    name = directory_name(path)
    if durability not in DURABILITIES:
        raise UsageError(f"unknown durability {durability!r}", hint=" | ".join(DURABILITIES))
    if mode not in MODES:
        raise UsageError(f"unknown mode {mode!r}", hint=" | ".join(MODES))
    if isinstance(families, (str, bytes)):
        raise UsageError("families must be a list of names", hint=f"families=[{families!r}]")
    for_cache = bool(cast(dict[str, Any], options).pop(FOR_CACHE, False))
    settings, lsm = make_options(options)
    if not read_only:
        check_locks(files or OsFiles(), name, single_machine=settings.single_machine)

    # 2. A shared directory has its own way of opening.
    if shared:
        from nokv.engine.shared.opening import open_shared, refuse_options

        refuse_options(read_only=read_only, mode=mode != STANDALONE, files=files, executor=executor)
        return open_shared(name, create, durability, tuple(families), clock, settings, lsm, for_cache=for_cache)

    # 3. Pin the directory, so that a rename or a chdir cannot redirect its paths, and open the database in it.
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
                    follows=read_only and files is None,  # an injected disk has no real time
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

        # A writable open is shielded from Ctrl-C, unless the caller has injected an executor.
        return make() if read_only or executor is not None else _undisturbed(make)


def open_frozen(path: str | os.PathLike[str], **options: Any) -> DB:
    """Open a directory for reading. The handle does not follow the writer: only `refresh` changes what it shows.

    This is for tools that read a state's tables and log as well as its keys, which a snapshot does not offer."""
    db = open_db(path, read_only=True, **options)
    db._follow_due_ns = 0
    return db


def _undisturbed(make: Callable[[], DB]) -> DB:
    """Open the database so that Ctrl-C cannot interrupt it halfway. An interrupt is raised after the directory is
    closed again."""
    opened: list[DB] = []
    try:
        finish_first(lambda: opened.append(make()))
    except BaseException:
        for db in opened:
            db.close()
        raise
    return opened[0]


def _open(
    path: str,
    files: Files,
    *,
    create: bool,
    read_only: bool,
    follows: bool,
    durability: str,
    families: tuple[str, ...],
    mode: str,
    clock: Clock,
    executor: Executor | None,
    options: EngineOptions,
    lsm_options: LsmOptions,
) -> DB:
    """Lock the directory and create the database object. If a step fails, the lock is released again."""
    # 1. Refuse a directory in which no database may be created, before a lock file is put there.
    if not files.exists(f"{path}/CURRENT"):
        check_new(files, path, create, read_only)

    # 2. Take the lock. A reader needs none.
    lock: DirectoryLock
    if read_only:
        from nokv.engine.reader import NoLock

        lock = NoLock(files)
    else:
        # After an earlier use with `shared=True`, that directory's helper process may still be ending.
        if isinstance(files, OsFiles):
            wait_for_helper(path, members_s=DYING_S / 2)
        try:
            lock = files.lock(f"{path}/{LOCK_FILE}")
        except BlockingIOError:
            # A wrong mode is reported first, because waiting would not help.
            check_open(path, mode, read_mode(path, files))
            raise refusal(path) from None

    # 3. Check the mode under the lock, and recover. From then on the database owns the lock.
    try:
        check_open(path, mode, read_mode(path, files))
        if not read_only:
            check_writable(files, path)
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

    # 4. Create the missing families. A reader can only check that they exist.
    try:
        if read_only:
            for name in families:
                db._family_id(name)  # raises NotFound
            if follows:
                db._start_following()
        else:
            revoke_cache_only(files, path)
            db._make_families(families)
    except BaseException:
        db.close()
        raise
    return db
