"""`nokv migrate rollback` makes a promoted directory standalone again, if no cluster has written to it.

    MIGRATION.json rollback-started -> MODE.json preparing -> raft log and local catalog removed ->
    seed snapshot removed -> MODE.json removed -> MIGRATION.json removed

The directory stays locked throughout. Nothing can write while the mode is `preparing`, so a rerun repeats the steps
without checking again. The original data files are never touched. An interrupted `init` is undone in the same way.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from shlex import quote
from typing import TYPE_CHECKING

import nokv
from nokv.admin.promotion.checkpoint import ROLLBACK_STARTED, Checkpoint, remove_checkpoint, save_checkpoint
from nokv.admin.promotion.failpoints import NO_FAILPOINTS, Failpoints
from nokv.admin.promotion.inspect import open_for_reading
from nokv.admin.promotion.original import remove_original
from nokv.admin.promotion.seed import remove_seed
from nokv.cluster.raftstore.offline.rollback import changed_since_seed, forget_store
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.history import begin_history
from nokv.engine.directory.mode import (
    PREPARING,
    STANDALONE,
    ModeRecord,
    collapse_command,
    read_mode,
    remove_mode,
    write_mode,
)
from nokv.env.files import OsFiles
from nokv.env.ports import Executor, Files
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Peer

if TYPE_CHECKING:
    from nokv.engine.db import DB

STEPS = ("rollback-started", "mode-closed", "store-forgotten", "seed-snapshot-removed", "mode-removed")
"""The names of the failpoints, one after each step."""


@dataclass(slots=True, frozen=True)
class RollbackResult:
    """The result of `rollback`. `next` says what the user can do now."""

    outcome: str  # rolled-back, already
    workdir: str
    mode: str
    next: str

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def rollback_command(workdir: str) -> str:
    return f"nokv migrate rollback --db {quote(workdir)}"


def check_rollback(workdir: str, *, files: Files | None = None) -> str:
    """Describe what `rollback` would do now, and raise what it would raise. Changes nothing."""
    files = files if files is not None else OsFiles()
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode == STANDALONE:
        return "nothing: the directory is standalone"
    with open_for_reading(workdir, record.mode, files, wal_retainers=("raft",)) as db:
        _check_unchanged(db, workdir, record)
    return (
        f"store {record.store_id} and region {record.region_id} are forgotten, and nokv.open opens the directory again"
    )


def rollback(
    workdir: str,
    *,
    files: Files | None = None,
    executor: Executor | None = None,
    failpoints: Failpoints = NO_FAILPOINTS,
    say: Callable[[str], None] = lambda _line: None,
) -> RollbackResult:
    """Undo a promotion, or finish an interrupted rollback.

    Raises PreconditionFailed if a cluster has changed anything, and Locked if another process has the directory open.
    """
    files = files if files is not None else OsFiles()
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode != STANDALONE:
        with nokv.open(
            workdir, create=False, mode=record.mode, wal_retainers=("raft",), files=files, executor=executor
        ) as db:
            if read_mode(workdir, files) != record:
                raise PreconditionFailed(f"another process changed the mode of {workdir}", hint="run the command again")
            _check_unchanged(db, workdir, record)
            _undo(db, workdir, record, files, failpoints, say)

    # This comes last, and also for a standalone directory, whose rollback may have been interrupted just here.
    remove_checkpoint(workdir, files)
    outcome = "already" if record.mode == STANDALONE else "rolled-back"
    return RollbackResult(outcome, workdir, STANDALONE, f"open it: nokv.open({workdir!r})")


def _check_unchanged(db: DB, workdir: str, record: ModeRecord) -> None:
    """Raise PreconditionFailed, with a hint at the alternative, if a rollback would lose data."""
    if record.role != "store":
        raise PreconditionFailed(f"{workdir} belongs to a {record.role}: it was never standalone")
    hint = f"copy its data: {collapse_command(workdir)}  # while its cluster runs, name that with --db instead"
    if not record.region_id:
        raise PreconditionFailed(f"{workdir} was never standalone: it began as an empty store", hint=hint)
    if record.mode == PREPARING:  # no store has served it, or an earlier rollback has already checked
        return
    changed = changed_since_seed(db, record.region_id, Peer(record.peer_id, record.store_id))
    if changed:
        raise PreconditionFailed(f"{workdir} cannot be rolled back: {changed}", hint=hint)


def _undo(
    db: DB, workdir: str, record: ModeRecord, files: Files, failpoints: Failpoints, say: Callable[[str], None]
) -> None:
    """Take the steps of the module docstring, except for the last. Each of them can be repeated."""
    store_id, region_id, peer_id = record.store_id, record.region_id, record.peer_id

    def record_start() -> None:
        save_checkpoint(workdir, Checkpoint(ROLLBACK_STARTED, store_id, region_id, peer_id), files)

    def close_mode() -> None:
        if record.mode != PREPARING:
            write_mode(workdir, ModeRecord(PREPARING, store_id, region_id, peer_id), files)

    def forget() -> None:
        forget_store(db)
        db.flush()
        begin_history(files, workdir, "rollback", db.sequence)

    def remove_snapshot() -> None:
        remove_seed(workdir, files)
        remove_original(workdir, files)
        files.sync_dir(workdir)

    steps: tuple[tuple[str, Callable[[], None]], ...] = (
        ("the rollback has begun", record_start),
        ("the directory is closed to stores", close_mode),
        ("the store's Raft log and catalog are gone", forget),
        ("the seed snapshot is gone", remove_snapshot),
        ("the directory is standalone", lambda: remove_mode(workdir, files)),
    )
    for name, (result, step) in zip(STEPS, steps, strict=True):
        step()
        say(result)
        failpoints.hit(name)
