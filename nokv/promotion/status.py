"""`nokv migrate status` and `report` show the state of a directory and its cluster, and what to run next.

The mode file decides the mode, and the checkpoint adds the progress of a promotion or rollout. Reading them needs no
lock, so both commands work while the store runs.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from shlex import quote
from typing import TYPE_CHECKING, cast

from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.mode import collapse_command, read_mode
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import Unavailable
from nokv.promotion.checkpoint import LEFT, MILESTONES, ROLLBACK_STARTED, Checkpoint, load_checkpoint
from nokv.promotion.live_view import NO_REGION, ClusterView, view_at, view_through
from nokv.promotion.original import has_original
from nokv.promotion.plan import Plan, plan
from nokv.promotion.reports import RolloutStatus

if TYPE_CHECKING:
    from nokv.rpc.tls import Tls

__all__ = ["Report", "Status", "report", "resume_hint", "status", "status_of_cluster", "with_view"]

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
    checkpoint = _agree(mode.mode, load_checkpoint(workdir, files) or Checkpoint())
    rollout = None
    if checkpoint.rollout is not None:
        rollout = cast(RolloutStatus, {**asdict(checkpoint.rollout), "pending": checkpoint.rollout.pending})
    hint = resume_hint(workdir, mode.mode, checkpoint, (mode.store_id, mode.region_id, mode.peer_id))
    if rollout and rollout["last_finished"] == LEFT:
        hint = "this store has left its cluster; nothing to resume"
        if has_original(workdir, files):
            hint += f". For the data from before the move: {collapse_command(workdir)}"
    elif has_original(workdir, files) and not (rollout and rollout["pending"]) and mode.mode == "cluster":
        command = f"`{rollout['command']}`" if rollout else "the command that began it"
        hint = f"the promotion is not finished: unless it still runs, run {command} again"
    return Status(
        workdir=workdir,
        mode=mode.mode,
        milestone=checkpoint.milestone,
        store_id=mode.store_id,
        region_id=mode.region_id,
        peer_id=mode.peer_id,
        resume_hint=hint,
        rollout=rollout,
    )


def _agree(mode: str, checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint, advanced to the milestone that the mode file proves."""
    if mode == "preparing" and not checkpoint.milestone:
        return replace(checkpoint, milestone=MILESTONES[0])
    if mode in ("seeded", "cluster") and checkpoint.milestone:
        return replace(checkpoint, milestone=MILESTONES[-1])
    return checkpoint


def resume_hint(workdir: str, mode: str, checkpoint: Checkpoint, ids: tuple[int, int, int]) -> str:
    """Describe the progress, and return the command that continues from there."""
    store, region, peer = ids
    init = f"nokv migrate init --db {quote(workdir)} --store {store or 1}"
    init += f" --region {region or 1} --peer {peer or 101}"
    if mode == "standalone":
        path = quote(workdir)
        return f"`nokv migrate run --db {path} --keep` promotes it; to check it first: nokv migrate plan --db {path}"
    if mode == "preparing" and checkpoint.milestone == ROLLBACK_STARTED:
        return f"the rollback was interrupted: run `nokv migrate rollback --db {quote(workdir)}` again"
    if mode == "preparing":
        return f"{_DONE_SO_FAR[checkpoint.milestone]}: run `{init}` again"
    if checkpoint.rollout is not None and checkpoint.rollout.pending:
        rollout = checkpoint.rollout
        done = f" ({rollout.completed} of {len(rollout.targets)} targets hosted)" if rollout.targets else ""
        return f"{rollout.stage} {rollout.current}{done} was not finished: run `{rollout.command}` again"
    if mode == "seeded":
        return f"start it: nokv serve --workdir {quote(workdir)} --store-id {store} --coordinator-addr HOST:PORT"
    if checkpoint.rollout is not None:
        return f"{checkpoint.rollout.last_finished or checkpoint.rollout.stage} is finished; nothing to resume"
    return GROW_IT


def status_of_cluster(coordinators: list[str], address: str | None, region_id: int | None, tls: Tls | None) -> Status:
    """Return what a running cluster shows of its promotion. Raises Unavailable if none of the addresses answers.

    `address` is that of the store to ask. The user may also have given a store's address in place of a coordinator's.
    """
    name = ",".join(coordinators)
    if address is not None:
        view = view_at(address, region_id or 1, "", name or "COORDINATOR", tls)
    else:
        view = view_through(coordinators, region_id, tls)
    if view.error == NO_REGION:
        hint = f"{NO_REGION}; move a directory into it: nokv migrate run --db DIRECTORY --to {name}"
        return Status("", "cluster", "", 0, 0, 0, hint)
    if view.error and view.address == name:
        as_store = view_at(coordinators[0], region_id or 1, "", "COORDINATOR", tls)
        if as_store.error:
            raise Unavailable(view.error, hint="check the address, or name the promoted directory with --db")
        view = as_store
    if view.error and not coordinators:
        raise Unavailable(view.error, hint="check the address, or name the promoted directory with --db")
    store_id = next((one["store_id"] for one in view.membership if one["peer_id"] == view.local_peer), 0)
    hint = "the copy is not finished: unless it still runs, repeat the command that began it"
    if [one["role"] for one in view.membership] == ["voter"]:
        hint = "the data has one replica: if a move has begun and no longer runs, repeat its command"
    elif view.error:
        hint = f"find the stores that are down: nokv stores --db {name}"
    return with_view(Status("", "cluster", "", store_id, view.region_id, view.local_peer, hint), view)


def with_view(now: Status, view: ClusterView | None) -> Status:
    """Return `now`, updated from the cluster. An interrupted command whose change took effect needs no rerun."""
    if view is None or view.error:
        return replace(now, cluster=view)
    if now.rollout is None or not now.rollout["pending"]:
        if view.local_hosted and not view.leader_peer:
            hint = f"region {view.region_id} has no leader; find the missing members: nokv regions --db HOST:PORT"
            return replace(now, cluster=view, resume_hint=hint)
        hint, roles = now.resume_hint, [member["role"] for member in view.membership]
        if (hint == GROW_IT or not now.workdir) and len(roles) > 1 and set(roles) == {"voter"}:
            hint = f"serving with {len(roles)} replicas; nothing to resume"
        return replace(now, cluster=view, resume_hint=view.remaining or hint)
    stage, current = now.rollout["stage"], now.rollout["current"]
    members = {str(m["peer_id"]): m["role"] for m in view.membership}
    if stage.startswith("remove-peer"):
        done = current not in members and (bool(members) or current == str(now.peer_id))
    elif stage.startswith("transfer-leader"):
        done = current == str(view.leader_peer)
    else:
        wanted = [target.partition("@")[0].partition(":")[2] for target in now.rollout["targets"]]
        done = all(members.get(peer) == "voter" for peer in wanted)
    if not done:
        return replace(now, cluster=view)
    name = f"{stage.removesuffix('-started').removesuffix('-pending').removesuffix('-hosted')} {current}".strip()
    hint = f"{name} was interrupted and is done; {view.remaining or 'nothing to resume'}"
    return replace(now, cluster=view, resume_hint=hint)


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
    found: Plan | None = None
    steps = [now.resume_hint]
    if now.mode == "standalone":
        found = plan(workdir, files=files)
        stage = "standalone-ready" if found.eligible else "standalone-blocked"
        blockers = ", ".join(blocker.name for blocker in found.blockers)
        summary = "a standalone directory, ready for init" if found.eligible else f"cannot be promoted: {blockers}"
        steps = [found.next]
    elif now.mode == "preparing":
        stage, summary = "seed-preparing", f"promotion interrupted after {now.milestone}"
        if now.milestone == ROLLBACK_STARTED:
            summary = "rollback interrupted"
    elif now.mode == "seeded":
        stage, summary = "seed-ready", f"a valid seed of region {now.region_id} on store {now.store_id}"
    else:
        stage, summary = "cluster-active", f"store {now.store_id} of a cluster" if now.store_id else "a cluster"
        if has_left:
            summary = f"store {now.store_id}, which has left its cluster"
        elif cluster is None and workdir:
            steps.append(f"check the other regions too: nokv migrate report --db {quote(workdir)} --addr STORE_ADDR")
    if cluster is not None and cluster.error:
        steps.append(f"the store at {cluster.address} does not answer: {cluster.error}")
        steps += [f"if the cluster is lost: {collapse_command(workdir)}"] if workdir and now.mode == "cluster" else []
    return Report(
        workdir=workdir,
        mode=now.mode,
        stage=stage,
        summary=summary,
        ready_for_init=stage in ("standalone-ready", "seed-preparing"),
        ready_for_serve=now.mode in ("seeded", "cluster") and not has_left,
        resume_hint=now.resume_hint,
        next_steps=steps,
        plan=found,
        status=now,
        cluster=cluster,
    )
