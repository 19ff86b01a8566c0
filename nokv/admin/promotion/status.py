"""`nokv migrate status` and `report` show the state of a directory and its cluster, and what to run next.

The mode file decides the mode, and the checkpoint adds the progress of a promotion or rollout. Reading them needs no
lock, so both commands work while the store runs.
"""

from dataclasses import asdict, dataclass, field, replace
from shlex import quote
from typing import TYPE_CHECKING, cast

from nokv.admin.promotion.checkpoint import LEFT, MILESTONES, ROLLBACK_STARTED, Checkpoint, Stage, load_checkpoint
from nokv.admin.promotion.live_view import NO_REGION, ClusterView, view_at, view_through
from nokv.admin.promotion.original import has_original
from nokv.admin.promotion.plan import Plan, plan
from nokv.admin.promotion.reports import RolloutStatus
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.mode import CLUSTER, PREPARING, SEEDED, STANDALONE, collapse_command, read_mode
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import Unavailable

if TYPE_CHECKING:
    from nokv.admin.core.admin import Admin

GROW_IT = "serving; grow it: nokv migrate expand --addr STORE_ADDR --region REGION --target STORE:PEER@ADDR"

_DONE_SO_FAR = {
    "": "nothing is prepared yet",
    "mode-preparing-written": "the directory is fenced off; next comes the local catalog",
    "local-catalog-persisted": "the catalog is written; next comes the seed snapshot",
    "seed-snapshot-exported": "the seed snapshot is exported; next comes the raft seed",
    "raft-seed-initialized": "the raft seed is written; only the final mode is missing",
}


@dataclass(slots=True, frozen=True)
class Status:
    workdir: str
    mode: str
    milestone: str
    store_id: int
    region_id: int
    peer_id: int
    resume_hint: str
    rollout: RolloutStatus | None = None
    cluster: ClusterView | None = None

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def status(workdir: str, *, files: Files | None = None) -> Status:
    """Return the state of a directory. Raises NotFound if it is missing, and Corruption if a file is damaged."""
    files = files if files is not None else OsFiles()
    require_directory(files, workdir)
    mode = read_mode(workdir, files)
    checkpoint = _advanced_to_mode(mode.mode, load_checkpoint(workdir, files) or Checkpoint())
    rollout = checkpoint.rollout
    hint = resume_hint(workdir, mode.mode, checkpoint, (mode.store_id, mode.region_id, mode.peer_id))
    if rollout and rollout.last_finished == LEFT:
        hint = "this store has left its cluster; nothing to resume"
        if has_original(workdir, files):
            hint += f". For the data from before the move: {collapse_command(workdir)}"
    elif mode.mode == CLUSTER and has_original(workdir, files) and not (rollout and rollout.pending):
        # A whole promotion removes its copy of the original data last, so it has stopped between two steps.
        command = f"`{rollout.command}`" if rollout else "the command that began it"
        hint = f"the promotion is not finished: unless it still runs, run {command} again"
    shown = None
    if rollout is not None:
        shown = {**asdict(rollout), "stage": rollout.stage.value, "pending": rollout.pending}
    return Status(
        workdir=workdir,
        mode=mode.mode,
        milestone=checkpoint.milestone,
        store_id=mode.store_id,
        region_id=mode.region_id,
        peer_id=mode.peer_id,
        resume_hint=hint,
        rollout=cast(RolloutStatus | None, shown),
    )


def _advanced_to_mode(mode: str, checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint, advanced to the milestone that the mode file proves."""
    if mode == PREPARING and not checkpoint.milestone:
        return replace(checkpoint, milestone=MILESTONES[0])
    if mode in (SEEDED, CLUSTER) and checkpoint.milestone:
        return replace(checkpoint, milestone=MILESTONES[-1])
    return checkpoint


def resume_hint(workdir: str, mode: str, checkpoint: Checkpoint, ids: tuple[int, int, int]) -> str:
    """Describe the progress, and return the command that continues from there."""
    store, region, peer = ids
    init = f"nokv migrate init --db {quote(workdir)} --store {store or 1}"
    init += f" --region {region or 1} --peer {peer or 101}"
    if mode == STANDALONE:
        path = quote(workdir)
        return f"`nokv migrate run --db {path} --keep` promotes it; to check it first: nokv migrate plan --db {path}"
    if mode == PREPARING and checkpoint.milestone == ROLLBACK_STARTED:
        return f"the rollback was interrupted: run `nokv migrate rollback --db {quote(workdir)}` again"
    if mode == PREPARING:
        return f"{_DONE_SO_FAR[checkpoint.milestone]}: run `{init}` again"
    if checkpoint.rollout is not None and checkpoint.rollout.pending:
        rollout = checkpoint.rollout
        done = f" ({rollout.completed} of {len(rollout.targets)} targets hosted)" if rollout.targets else ""
        return f"{rollout.stage} {rollout.current}{done} was not finished: run `{rollout.command}` again"
    if mode == SEEDED:
        return f"start it: nokv serve --workdir {quote(workdir)} --store-id {store} --coordinator-addr HOST:PORT"
    if checkpoint.rollout is not None:
        return f"{checkpoint.rollout.last_finished or checkpoint.rollout.stage} is finished; nothing to resume"
    return GROW_IT


async def status_of_cluster(admin: Admin, address: str | None, region_id: int | None) -> Status:
    """Return what a running cluster shows of its promotion. Raises Unavailable if none of the addresses answers.

    `address` is that of the store to ask. The user may also have given a store's address in place of a coordinator's.
    """
    coordinators = admin.coordinators
    name = ",".join(coordinators)
    if address is not None:
        view = await view_at(admin, address, region_id or 1, "", name or "COORDINATOR")
    else:
        view = await view_through(admin, region_id)
    if view.error == NO_REGION:
        hint = f"{NO_REGION}; move a directory into it: nokv migrate run --db DIRECTORY --to {name}"
        return _without_directory(hint)
    if view.error and view.address == name:
        # No coordinator has answered, so the address may be that of a store.
        as_store = await view_at(admin, coordinators[0], region_id or 1, "", "COORDINATOR")
        if as_store.error:
            raise Unavailable(view.error, hint="check the address, or name the promoted directory with --db")
        view = as_store
    if view.error and not coordinators:
        raise Unavailable(view.error, hint="check the address, or name the promoted directory with --db")
    store_id = next((member["store_id"] for member in view.membership if member["peer_id"] == view.local_peer), 0)
    hint = "the copy is not finished: unless it still runs, repeat the command that began it"
    if [member["role"] for member in view.membership] == ["voter"]:
        hint = "the data has one replica: if a move has begun and no longer runs, repeat its command"
    elif view.error:
        hint = f"find the stores that are down: nokv stores --db {name}"
    now = _without_directory(hint, store_id=store_id, region_id=view.region_id, peer_id=view.local_peer)
    return with_view(now, view)


def _without_directory(hint: str, *, store_id: int = 0, region_id: int = 0, peer_id: int = 0) -> Status:
    """Return the status of a cluster that was named by an address. Only a directory has a path and a milestone."""
    return Status(
        workdir="",
        mode=CLUSTER,
        milestone="",
        store_id=store_id,
        region_id=region_id,
        peer_id=peer_id,
        resume_hint=hint,
    )


def with_view(now: Status, view: ClusterView | None) -> Status:
    """Return `now`, updated from the cluster. An interrupted command whose change took effect needs no rerun."""
    hint = now.resume_hint if view is None or view.error else _hint_from_view(now, view)
    return replace(now, cluster=view, resume_hint=hint)


def _hint_from_view(now: Status, view: ClusterView) -> str:
    rollout = now.rollout
    if rollout is not None and rollout["pending"]:
        if not _has_taken_effect(rollout, view, now.peer_id):
            return now.resume_hint
        name = f"{Stage(rollout['stage']).step} {rollout['current']}".strip()
        return f"{name} was interrupted and is done; {view.remaining or 'nothing to resume'}"
    if view.local_hosted and not view.leader_peer:
        return f"region {view.region_id} has no leader; find the missing members: nokv regions --db HOST:PORT"
    if view.remaining:
        return view.remaining

    # Without a directory, or without a rollout in it, the hint so far only assumes that the region has to grow.
    is_assumed = not now.workdir or now.resume_hint == GROW_IT
    roles = [member["role"] for member in view.membership]
    if is_assumed and len(roles) > 1 and set(roles) == {"voter"}:
        return f"serving with {len(roles)} replicas; nothing to resume"
    return now.resume_hint


def _has_taken_effect(rollout: RolloutStatus, view: ClusterView, own_peer_id: int) -> bool:
    """Return True if the cluster shows the change of a command that has not recorded its end."""
    stage, current = Stage(rollout["stage"]), rollout["current"]
    roles = {str(member["peer_id"]): member["role"] for member in view.membership}
    if stage is Stage.REMOVAL_STARTED:
        # A store without a replica lists no members, which proves only the removal of its own peer.
        return current not in roles and (bool(roles) or current == str(own_peer_id))
    if stage is Stage.TRANSFER_STARTED:
        return current == str(view.leader_peer)
    return all(roles.get(_peer_id_in(target)) == "voter" for target in rollout["targets"])


def _peer_id_in(target: str) -> str:
    """Return the PEER of STORE:PEER@ADDRESS."""
    ids, _, _address = target.partition("@")
    _store_id, _, peer_id = ids.partition(":")
    return peer_id


@dataclass(slots=True, frozen=True)
class Report:
    """The output of `nokv migrate report`: the state of the directory, and the next steps."""

    workdir: str
    mode: str
    stage: str  # standalone-ready, standalone-blocked, seed-preparing, seed-ready, cluster-active
    summary: str
    ready_for_init: bool
    ready_for_serve: bool
    resume_hint: str
    next_steps: list[str] = field(default_factory=list)
    plan: Plan | None = None
    status: Status | None = None
    cluster: ClusterView | None = None

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def report(now: Status, *, files: Files | None = None) -> Report:
    """Return the report for a directory or a cluster with this status. Raises the errors of `plan`."""
    workdir, cluster = now.workdir, now.cluster
    has_left = now.rollout is not None and now.rollout["last_finished"] == LEFT
    planned: Plan | None = None
    steps = [now.resume_hint]
    if now.mode == STANDALONE:
        planned = plan(workdir, files=files)
        stage = "standalone-ready" if planned.eligible else "standalone-blocked"
        blockers = ", ".join(blocker.name for blocker in planned.blockers)
        summary = "a standalone directory, ready for init" if planned.eligible else f"cannot be promoted: {blockers}"
        steps = [planned.next]
    elif now.mode == PREPARING:
        stage = "seed-preparing"
        summary = f"promotion interrupted after {now.milestone}"
        if now.milestone == ROLLBACK_STARTED:
            summary = "rollback interrupted"
    elif now.mode == SEEDED:
        stage = "seed-ready"
        summary = f"a valid seed of region {now.region_id} on store {now.store_id}"
    else:
        stage = "cluster-active"
        summary = f"store {now.store_id} of a cluster" if now.store_id else "a cluster"
        if has_left:
            summary = f"store {now.store_id}, which has left its cluster"
        elif cluster is None and workdir:
            steps.append(f"check the other regions too: nokv migrate report --db {quote(workdir)} --addr STORE_ADDR")
    if cluster is not None and cluster.error:
        steps.append(f"the store at {cluster.address} does not answer: {cluster.error}")
        steps += [f"if the cluster is lost: {collapse_command(workdir)}"] if workdir and now.mode == CLUSTER else []
    return Report(
        workdir=workdir,
        mode=now.mode,
        stage=stage,
        summary=summary,
        ready_for_init=stage in ("standalone-ready", "seed-preparing"),
        ready_for_serve=now.mode in (SEEDED, CLUSTER) and not has_left,
        resume_hint=now.resume_hint,
        next_steps=steps,
        plan=planned,
        status=now,
        cluster=cluster,
    )
