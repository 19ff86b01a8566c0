"""The checks of `nokv.open(path, shared=True)` before a process joins."""

from typing import cast

from nokv.engine.directory.checks import held_files, typed_os_errors
from nokv.engine.directory.contents import refuse_other_store
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.options import EngineOptions
from nokv.engine.shared.arguments import Setup
from nokv.engine.shared.db import SharedDB
from nokv.engine.sst.options import LsmOptions
from nokv.engine.tree.recovery import check_new
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from nokv.env.ports import Clock
from nokv.errors import UsageError


def refuse_options(**given: object) -> None:
    """Raise UsageError if any of these options is set, because a shared directory cannot have it."""
    for name, value in given.items():
        if value:
            hint = "read_only=True alone looks at a shared directory" if name == "read_only" else "leave one out"
            raise UsageError(f"shared=True and {name} exclude each other", hint=hint)


def open_shared(
    path: str,
    create: bool,
    durability: str,
    families: tuple[str, ...],
    clock: Clock | None,
    options: EngineOptions,
    lsm_options: LsmOptions,
    *,
    for_cache: bool,
) -> SharedDB:
    """Check the directory, join it, and create the missing `families`."""
    refuse_options(wal_retainers=options.wal_retainers)
    with typed_os_errors(path):
        files = cast(OsFiles, held_files(path, create, read_only=False, files=OsFiles()))
        if not files.exists(f"{path}/CURRENT"):
            if create:  # another process may be making the database right now, so the maintainer checks the rest
                refuse_other_store(files, path)
            else:
                check_new(files, path, create, read_only=False)
        check_open(path, STANDALONE, read_mode(path, files))

    # A clock of the caller's cannot be handed to a helper process.
    setup = Setup(path, files, clock or SystemClock(), options, lsm_options, in_process=clock is not None)
    db = SharedDB(setup._replace(families=families if for_cache else (), for_cache=for_cache), durability)
    try:
        db._membership()  # this joins the directory
        db._make_families(families)
    except BaseException:
        db.close()
        raise
    return db
