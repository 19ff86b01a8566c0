"""`nokv migrate status` and `report` show the state of a directory and its cluster, and what to run next.

The mode file decides the mode, and the checkpoint adds the progress of a promotion or rollout. Reading them needs no
lock, so both commands work while the store runs.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from shlex import quote
from typing import TYPE_CHECKING, cast

from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.mode import read_mode
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import NoKVError
from nokv.migrate.checkpoint import MILESTONES, ROLLBACK_STARTED, Checkpoint, load_checkpoint
from nokv.migrate.original import has_original
from nokv.migrate.plan import Plan, plan
from nokv.migrate.remaining import StoreRegions
from nokv.migrate.reports import Member, RegionMembers, RolloutStatus, membership

if TYPE_CHECKING:
    from nokv.admin.blocking import AdminClient

__all__ = ["ClusterView", "Report", "Status", "cluster_view", "report", "resume_hint", "status", "with_view"]

_DONE_SO_FAR = {
    "": "nothing is prepared yet",
    "mode-preparing-written": "the directory is fenced off; next comes the local catalog",
    "local-catalog-persisted": "the catalog is written; next comes the seed snapshot",
    "seed-snapshot-exported": "the seed snapshot is exported; next comes the raft seed",
    "raft-seed-initialized": "the raft seed is written; only the final mode is missing",
}


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The answer of the store at `address`. If it does not answer, only `error` is set."""

    address: str
    region_id: int
    error: str = ""
    leader_peer: int = 0
    leader_store: int = 0
    leader_address: str = ""
    local_hosted: bool = False
    local_peer: int = 0
    membership_size: int = 0
    membership: tuple[Member, ...] = ()
    applied_index: int = 0
    applied_term: int = 0
    regions: tuple[RegionMembers, ...] = ()
    """All regions of this store, because a large directory is promoted in parts."""
    remaining: str = ""
    """What the last command has left to do in the other regions."""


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
    if has_original(workdir, files) and not (rollout and rollout["pending"]) and mode.mode == "cluster":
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
        return f"check it: nokv migrate plan --db {quote(workdir)}"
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
    return "serving; grow it: nokv migrate expand --addr STORE_ADDR --region REGION --target STORE:PEER@ADDR"


def cluster_view(client: AdminClient, region_id: int, stage: str = "", cluster: str = "COORDINATOR") -> ClusterView:
    """Ask the store for its state. If it does not answer, the error is part of the result.

    `stage` is that of the last rollout, and `cluster` the value of --db in commands.
    """
    try:
        found = client.region_status(region_id)
        store = StoreRegions.ask(client, cluster)
    except NoKVError as error:
        return ClusterView(client.address, region_id, error=str(error))
    peers = found.region.peers if found.region is not None else ()
    remaining = store.after_removal(region_id) if stage.startswith("remove-peer") or not found.hosted else ""
    remaining = remaining or store.after_expansion()
    if stage.startswith("transfer-leader"):
        remaining = remaining or store.after_transfer(found.leader_store_id)
    return ClusterView(
        address=client.address,
        region_id=region_id,
        leader_peer=found.leader_peer_id,
        leader_store=found.leader_store_id,
        leader_address=found.leader_address,
        local_hosted=found.hosted,
        local_peer=found.local_peer_id,
        membership_size=len(peers),
        membership=tuple(membership(found.region)),
        applied_index=found.applied_index,
        applied_term=found.applied_term,
        regions=tuple(
            {"region_id": one.region_id, "leads": one.region_id in store.led, "membership": membership(one)}
            for one in store.regions
        ),
        remaining=remaining,
    )


def with_view(now: Status, view: ClusterView | None) -> Status:
    """Return `now`, updated from the cluster. An interrupted command whose change took effect needs no rerun."""
    if view is None or view.error:
        return replace(now, cluster=view)
    if now.rollout is None or not now.rollout["pending"]:
        if view.local_hosted and not view.leader_peer:
            hint = f"region {view.region_id} has no leader; find the missing members: nokv regions --db HOST:PORT"
            return replace(now, cluster=view, resume_hint=hint)
        return replace(now, cluster=view, resume_hint=view.remaining or now.resume_hint)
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


def report(workdir: str, *, files: Files | None = None, cluster: ClusterView | None = None) -> Report:
    """Return the report for a directory. Raises the errors of `status` and `plan`."""
    files = files if files is not None else OsFiles()
    now = with_view(status(workdir, files=files), cluster)
    found: Plan | None = None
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
        steps = [now.resume_hint]
    elif now.mode == "seeded":
        stage, summary = "seed-ready", f"a valid seed of region {now.region_id} on store {now.store_id}"
        steps = [now.resume_hint]
    else:
        stage, summary = "cluster-active", f"store {now.store_id} of a cluster"
        steps = [now.resume_hint]
    if cluster is None and now.mode == "cluster":
        steps.append(f"check the other regions too: nokv migrate report --db {quote(workdir)} --addr STORE_ADDR")
    if cluster is not None and cluster.error:
        steps.append(f"the store at {cluster.address} does not answer: {cluster.error}")
    return Report(
        workdir=workdir,
        mode=now.mode,
        stage=stage,
        summary=summary,
        ready_for_init=stage in ("standalone-ready", "seed-preparing"),
        ready_for_serve=now.mode in ("seeded", "cluster"),
        resume_hint=now.resume_hint,
        next_steps=steps,
        plan=found,
        status=now,
        cluster=cluster,
    )
