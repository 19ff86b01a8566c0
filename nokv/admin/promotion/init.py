"""`nokv migrate init` promotes a standalone directory in place into the seed of a cluster with one store.

    MODE.json preparing -> region in the local catalog -> seed snapshot (hard links) -> raft seed in the WAL ->
    MODE.json seeded

The directory stays locked throughout, so a running writer makes the command fail before any change. Each step is
durable before its milestone is recorded, and is safe to repeat. A rerun starts at the first missing milestone.
`nokv.open` refuses the directory from the first step on. No data file is rewritten.

The *seed* is the first replica of the first region. Its *snapshot* is a folder of links to the directory's tables. A
*milestone* is the name under which MIGRATION.json records a finished step.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from shlex import quote
from typing import TYPE_CHECKING, NamedTuple

from nokv.admin.promotion.checkpoint import (
    ROLLBACK_STARTED,
    Checkpoint,
    load_checkpoint,
    remove_checkpoint,
    save_checkpoint,
)
from nokv.admin.promotion.failpoints import NO_FAILPOINTS, Failpoints
from nokv.admin.promotion.plan import Plan, families_to_promote, plan
from nokv.admin.promotion.seed import SEED_DIRECTORY, export_seed, load_seed, open_seed, verify_seed
from nokv.cluster.raftstore.data.views import promoted_families
from nokv.cluster.raftstore.offline import bootstrap
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.history import encode_identity, read_identity
from nokv.engine.directory.mode import (
    CLUSTER,
    PREPARING,
    SEEDED,
    STANDALONE,
    ModeRecord,
    check_transition,
    read_mode,
    write_mode,
)
from nokv.env.files import OsFiles
from nokv.env.ports import Executor, Files
from nokv.errors import Corruption, ModeError, PreconditionFailed
from nokv.rpc.region import Peer, Region

if TYPE_CHECKING:
    from nokv.engine.db import DB


class _Ids(NamedTuple):
    store_id: int
    region_id: int
    peer_id: int


DEFAULT_IDS = _Ids(store_id=1, region_id=1, peer_id=101)


@dataclass(slots=True, frozen=True)
class InitResult:
    """The result of `init`. `snapshot_files` counts the tables of the seed, and `next` is the command to run now."""

    outcome: str  # promoted, resumed, already
    workdir: str
    mode: str
    store_id: int
    region_id: int
    peer_id: int
    snapshot_files: int
    next: str

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def init(
    workdir: str,
    *,
    store_id: int | None = None,
    region_id: int | None = None,
    peer_id: int | None = None,
    leave_behind: Sequence[str] = (),
    planned: Plan | None = None,
    files: Files | None = None,
    executor: Executor | None = None,
    failpoints: Failpoints = NO_FAILPOINTS,
    say: Callable[[str], None] = lambda _line: None,
) -> InitResult:
    """Promote a directory, finish an interrupted promotion, or confirm a finished one.

    Ids that are left out keep their earlier values, or default to DEFAULT_IDS. The cluster serves all named families
    except those in `leave_behind`. Raises PreconditionFailed if `plan` finds a blocker or the ids differ from those of
    an earlier run, and Locked if another process has the directory open. `planned` is the caller's own result of
    `plan`, which saves a pass over the data unless the directory has been written since.
    """
    files = files if files is not None else OsFiles()
    require_directory(files, workdir)

    # 1. Refuse what can be refused without opening the directory for writing.
    found = read_mode(workdir, files)
    record = _preparing_record(workdir, found, store_id, region_id, peer_id)
    if found.mode == STANDALONE:
        _refuse_blockers(workdir, files, leave_behind, planned)
    elif found.mode not in (PREPARING, SEEDED):
        raise ModeError(
            f"{workdir} is {found.mode}: it already serves",
            mode=found.mode,
            hint=f"nokv migrate status --db {quote(workdir)}",
        )

    # 2. Take the missing steps while the directory is locked, and check the result.
    with open_seed(workdir, found.mode, files, executor) as db:
        if read_mode(workdir, files) != found:
            raise PreconditionFailed(f"another process changed the mode of {workdir}", hint="run the command again")
        check_left_behind(db, leave_behind)
        if found.mode != SEEDED:
            _promote(db, workdir, record, found.mode, leave_behind, files, failpoints, say)
        manifest_files = validate(db, workdir, record, files)
        _note_finished(workdir, record, files)
    failpoints.hit("seeded-finalized")

    outcome = {STANDALONE: "promoted", PREPARING: "resumed", SEEDED: "already"}[found.mode]
    return InitResult(
        outcome=outcome,
        workdir=workdir,
        mode=SEEDED,
        store_id=record.store_id,
        region_id=record.region_id,
        peer_id=record.peer_id,
        snapshot_files=manifest_files,
        next=f"nokv serve --workdir {quote(workdir)} --store-id {record.store_id} --coordinator-addr HOST:PORT",
    )


def _preparing_record(
    workdir: str, found: ModeRecord, store: int | None, region: int | None, peer: int | None
) -> ModeRecord:
    """Return the mode record for the promotion. Raises PreconditionFailed if an earlier run has used other ids."""
    before = DEFAULT_IDS if found.mode == STANDALONE else _Ids(found.store_id, found.region_id, found.peer_id)
    store_id = before.store_id if store is None else store
    region_id = before.region_id if region is None else region
    peer_id = before.peer_id if peer is None else peer
    if found.mode != STANDALONE and _Ids(store_id, region_id, peer_id) != before:
        options = f"--store {found.store_id} --region {found.region_id} --peer {found.peer_id}"
        raise PreconditionFailed(
            f"{workdir} was promoted as store {found.store_id}, region {found.region_id}, peer {found.peer_id}, "
            f"not as {store_id}, {region_id}, {peer_id}",
            hint=f"nokv migrate init --db {quote(workdir)} {options}",
        )
    return ModeRecord(PREPARING, store_id, region_id, peer_id)


def _refuse_blockers(workdir: str, files: Files, leave_behind: Sequence[str], planned: Plan | None) -> None:
    """Raise PreconditionFailed with the first reason for which `plan` does not allow the promotion."""
    blockers = plan(workdir, files=files, leave_behind=leave_behind, earlier=planned).blockers
    if blockers:
        raise PreconditionFailed(
            f"{workdir} cannot be promoted: {blockers[0].name}: {blockers[0].detail}", hint=blockers[0].hint
        )


def check_left_behind(db: DB, leave_behind: Sequence[str]) -> None:
    """Raise PreconditionFailed if an earlier run has promoted a family that is now to be left behind."""
    if promoted := [name for name in promoted_families(db) if name in leave_behind]:
        way = (
            "drop the family in the cluster"
            if db.mode == CLUSTER
            else f"undo that: nokv migrate rollback --db {quote(db.path)}"
        )
        raise PreconditionFailed(
            f"the family {promoted[0]} of {db.path} is promoted already", hint=f"leave out --leave-behind, or {way}"
        )


def seed_region(record: ModeRecord) -> Region:
    """Return the seed's region, which covers all keys and has one voter."""
    return Region(record.region_id, peers=(Peer(record.peer_id, record.store_id),))


def _promote(
    db: DB,
    workdir: str,
    record: ModeRecord,
    mode: str,
    leave_behind: Sequence[str],
    files: Files,
    failpoints: Failpoints,
    say: Callable[[str], None],
) -> None:
    """Take the steps whose milestones the checkpoint lacks. `mode` is the directory's before this run."""
    if mode == STANDALONE:
        remove_checkpoint(workdir, files)  # left by a rollback that was interrupted just before its end
    checkpoint = load_checkpoint(workdir, files)
    if checkpoint is not None and checkpoint.milestone == ROLLBACK_STARTED:
        raise PreconditionFailed(
            f"a rollback of {workdir} was interrupted", hint=f"nokv migrate rollback --db {quote(workdir)}"
        )
    checkpoint = checkpoint or Checkpoint("", record.store_id, record.region_id, record.peer_id)

    def write_mode_preparing() -> None:
        if mode == STANDALONE:
            check_transition(mode, PREPARING)
            write_mode(workdir, record, files)

    def write_catalog() -> None:
        history = encode_identity(read_identity(files, workdir, db.sequence))
        bootstrap.write_seed_catalog(db, region, record.store_id, families_to_promote(db, leave_behind), history)

    def write_seeded() -> None:
        check_transition(PREPARING, SEEDED)
        validate(db, workdir, record, files)
        write_mode(workdir, record._replace(mode=SEEDED), files)

    region = seed_region(record)
    # Each step has its milestone, the line that reports it, and its action.
    steps: tuple[tuple[str, str, Callable[[], object]], ...] = (
        ("mode-preparing-written", "the directory is closed to other programs", write_mode_preparing),
        (
            "local-catalog-persisted",
            f"region {region.region_id} holds all keys",
            write_catalog,
        ),
        (
            "seed-snapshot-exported",
            "the tables are linked for new replicas",
            lambda: export_seed(db, workdir, record.region_id, record.peer_id, files),
        ),
        ("raft-seed-initialized", "the Raft log has its beginning", lambda: bootstrap.init_raft_seed(db, region)),
        ("seeded-finalized", "all parts agree: the directory can be served", write_seeded),
    )
    for milestone, result, step in steps:
        is_done = checkpoint.reached(milestone)
        if is_done and milestone == "seed-snapshot-exported":
            is_done = _intact(workdir, files)  # A damaged snapshot is exported again.
        if is_done:
            say(f"{result} (done before)")
            continue
        failpoints.hit(f"before-{milestone}")
        step()
        checkpoint = replace(checkpoint, milestone=milestone)
        save_checkpoint(workdir, checkpoint, files)
        say(result)
        if milestone != "seeded-finalized":  # `init` hits this one after it has closed the directory.
            failpoints.hit(milestone)


def _intact(workdir: str, files: Files) -> bool:
    """Return True if the seed snapshot of an interrupted run is still intact, so that it need not be exported again."""
    try:
        manifest = load_seed(workdir, files)
        if manifest is not None:
            verify_seed(workdir, manifest, files)
    except Corruption:
        return False
    return manifest is not None


def validate(db: DB, workdir: str, record: ModeRecord, files: Files) -> int:
    """Check that the catalog, the seed snapshot and the Raft state describe the same region.

    Returns the number of tables. Raises Corruption or PreconditionFailed, naming the part that disagrees.
    """
    expected = seed_region(record)
    catalog = bootstrap.read_seed_catalog(db)
    if catalog != [expected]:
        raise PreconditionFailed(
            f"the local catalog disagrees: it holds {catalog}, expected {expected}", hint="do not serve this directory"
        )

    manifest = load_seed(workdir, files)
    if manifest is None:
        raise Corruption("the seed snapshot has no manifest", path=f"{workdir}/{SEED_DIRECTORY}")
    if (manifest.region_id, manifest.peer_id) != (record.region_id, record.peer_id):
        raise PreconditionFailed(
            f"the seed snapshot disagrees: it is of region {manifest.region_id}, peer {manifest.peer_id}",
            hint="do not serve this directory",
        )
    verify_seed(workdir, manifest, files)

    bootstrap.check_raft_seed(db, expected)
    return len(manifest.files)


def _note_finished(workdir: str, record: ModeRecord, files: Files) -> None:
    """Record the last milestone, in case a crash came between the final mode and its checkpoint."""
    checkpoint = load_checkpoint(workdir, files) or Checkpoint()
    if not checkpoint.reached("seeded-finalized"):
        done = Checkpoint("seeded-finalized", record.store_id, record.region_id, record.peer_id, checkpoint.rollout)
        save_checkpoint(workdir, done, files)
