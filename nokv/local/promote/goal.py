"""What the user asks of a promotion, and how that compares with what an earlier run has recorded.

A repeated command may name other options, another cluster, or a directory that was rolled back meanwhile. Each such
difference takes effect, or is refused here with a command that works (docs/reference/promotion.md).

`workdir` is the data directory that is promoted. Its mode goes from STANDALONE through PREPARING and SEEDED to CLUSTER,
which it has once it has served as a store. `directory` is the folder with the description of the cluster's processes.
"""

import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from nokv.admin.promotion.init import DEFAULT_IDS, check_left_behind
from nokv.admin.promotion.plan import store_regions
from nokv.admin.promotion.status import Status, status
from nokv.cluster.coordinator.repairs import USUAL_REPLICAS
from nokv.engine.directory.mode import CLUSTER, PREPARING, SEEDED, STANDALONE, collapse_command
from nokv.env.paths import unused_path
from nokv.errors import PreconditionFailed
from nokv.local.cluster import LocalCluster
from nokv.local.promote.ports import Destination, Host


@dataclass(frozen=True, slots=True, kw_only=True)
class MigrationGoal:
    """What the user has asked for. The shape of a local cluster applies only when the cluster is created."""

    replicas: int = 0
    """If it is 0, an earlier run decides, or else the coordinators, or else it is 3."""
    leave_behind: tuple[str, ...] = ()
    """The names of the families that the cluster is not to serve."""
    meta_roots: int | None = None
    """If it is None, an earlier run decides, or else it is 3."""
    stores: int = 0
    """The number of local stores, if there are to be more than replicas."""
    automatic_placement: bool = False
    """Start the coordinator with --replicas."""
    no_tls: bool = False
    """Leave a local cluster open to all users of the machine, even if the directory is private."""
    moves_leader: bool = False
    """Let store 2 lead the first region."""
    destination: Destination | None = None
    """The running cluster to join, or None to create a local one."""
    leave: bool = False
    """Remove the directory's own store from `destination` once the copies are verified."""
    only_resumes: bool = False
    """Refuse a directory that is not promoted, because the user has only asked to start its cluster."""


def begun_cluster(host: Host, workdir: str, directory: str, goal: MigrationGoal, command: str) -> LocalCluster | None:
    """Return the cluster that an earlier run described in `directory`, or None if there is none.

    Raise PreconditionFailed if `workdir`, `directory` and `goal` do not belong together. `command` is the user's
    command line, for the hints.
    """
    now = status(workdir, files=host.files)
    if now.mode in (SEEDED, CLUSTER) and goal.leave_behind:
        with host.open_directory(workdir) as db:
            check_left_behind(db, goal.leave_behind)

    # 1. Without a description, this run makes a new one. A new local cluster gives the directory the default store id.
    cluster = host.load(Path(directory))
    if cluster is None:
        if now.mode == CLUSTER:
            raise _needs_its_own_cluster(f"{workdir} belongs to a cluster already", workdir)
        if now.mode != STANDALONE and goal.destination is None and now.store_id != DEFAULT_IDS.store_id:
            raise PreconditionFailed(f"{workdir} was promoted with ids of its own", hint=now.resume_hint)
        return None

    # 2. The description must be that of this workdir, and the promotion must be able to continue in it.
    served = [store.workdir for store in cluster.role("store") if store.id == now.store_id]
    served += [] if cluster.promotion is None else [cluster.promotion.workdir]
    is_its_own = os.path.realpath(workdir) in map(os.path.realpath, served)
    if now.mode == CLUSTER and not is_its_own:
        raise _needs_its_own_cluster(f"{directory} holds another cluster", workdir)
    if goal.only_resumes and now.mode in (STANDALONE, PREPARING):
        again = shlex.join(["nokv", "migrate", "run", "--db", workdir, "--dir", directory, "--keep"])
        raise PreconditionFailed(f"the promotion of {workdir} was rolled back", hint=f"promote it again: {again}")
    if now.mode != CLUSTER and not (is_its_own and _can_begin_in(host, cluster, now, goal)):
        hint = f"name a new directory: {command} --dir {shlex.quote(unused_path(directory))}"
        raise PreconditionFailed(f"{directory} holds another cluster", hint=hint)

    # 3. The options must agree with the earlier run's. `outside` is set if that run has joined a running cluster.
    if cluster.outside is None:
        _check_local_options(cluster, workdir, goal)
    elif now.mode == CLUSTER:
        _check_source_options(cluster, workdir, goal)
    return cluster


def _needs_its_own_cluster(problem: str, workdir: str) -> PreconditionFailed:
    hint = f"name its cluster's directory with --dir. If that cluster is lost: {collapse_command(workdir)}"
    return PreconditionFailed(problem, hint=hint)


def _can_begin_in(host: Host, cluster: LocalCluster, now: Status, goal: MigrationGoal) -> bool:
    """Return True if a directory that has never served, or was rolled back, may use this description.

    A replica on another local store is of data that the directory has held before, and would replace what it holds now.
    """
    if (cluster.outside is None) != (goal.destination is None):
        return False  # One run joins a running cluster, and the other creates a local one.
    if cluster.outside is not None:
        return True  # The description has no store but the directory's own.

    source_id = now.store_id or DEFAULT_IDS.store_id
    for store in cluster.role("store"):
        if store.id != source_id and host.files.exists(f"{store.workdir}/CURRENT"):
            with host.open_directory(store.workdir) as db:
                if store_regions(db):
                    return False
    return any(store.id == source_id and _is_same(store.workdir, now.workdir) for store in cluster.role("store"))


def _check_local_options(cluster: LocalCluster, workdir: str, goal: MigrationGoal) -> None:
    """Refuse options that the local cluster of an earlier run cannot follow."""
    directory = shlex.quote(str(cluster.directory))
    if goal.destination is not None:
        target = shlex.join([f"nokv://{','.join(goal.destination.coordinators)}", *goal.destination.tls_options()])
        plain = shlex.quote(unused_path(f"{workdir}.plain"))
        raise PreconditionFailed(
            f"{workdir} belongs to the local cluster in {cluster.directory}",
            hint=f"copy its keys instead: nokv cluster up --db {directory} --detach && "
            f"nokv migrate collapse --db {directory} --workdir {plain} && nokv copy {plain} {target}",
        )
    if goal.no_tls and cluster.tls_dir:
        raise PreconditionFailed(
            f"the cluster in {cluster.directory} was created with TLS",
            hint=f"leave the option out. To open it to all users: nokv cluster up --db {directory} --no-tls --detach",
        )
    count = len(cluster.role("meta-root"))
    if goal.meta_roots not in (None, count):
        raise PreconditionFailed(
            f"the cluster in {cluster.directory} was created with --meta-roots {count}",
            hint="leave the option out. To change the members: nokv root member --help",
        )


def _check_source_options(cluster: LocalCluster, workdir: str, goal: MigrationGoal) -> None:
    """Refuse options that the store of a directory which has served would not use."""
    assert cluster.outside is not None
    destination, tls_dir = goal.destination, cluster.outside.tls_dir
    if destination is None:
        raise other_cluster(cluster, workdir, (), leave=goal.leave)

    # Collect the options of the earlier run and of this one. `pairwise` maps each flag to the word after it.
    recorded = {"--tls-dir": tls_dir and os.path.realpath(tls_dir)}
    for store in cluster.role("store"):
        arguments = dict(pairwise(store.arguments))
        recorded |= {"--addr": arguments["--addr"], "--advertise-addr": store.address}
    given = {"--tls-dir": destination.tls_dir and os.path.realpath(destination.tls_dir)}
    given |= {"--addr": destination.address, "--advertise-addr": destination.advertise_address}

    # An option may be left out, but not changed. A description without processes has no store that would use it.
    for option, value in recorded.items() if cluster.records else ():
        if given[option] and given[option] != value:
            raise PreconditionFailed(
                f"the move of {workdir} has begun " + (f"with {option} {value}" if value else f"without {option}"),
                hint=f"continue with {_continuation(cluster, workdir, leave=goal.leave)}. "
                f"If that cluster is lost: {way_back(cluster, workdir)}",
            )


def other_cluster(cluster: LocalCluster, workdir: str, given: Sequence[str], *, leave: bool) -> PreconditionFailed:
    """Return the refusal for a directory that has joined another cluster than that of the coordinators `given`."""
    joined, back = cluster.coordinator_addresses, way_back(cluster, workdir)
    if set(given).isdisjoint(joined):
        hint = f"continue with {_continuation(cluster, workdir, leave=leave)}. If that cluster is lost: {back}"
        return PreconditionFailed(f"{workdir} has joined the cluster at {','.join(joined)}", hint=hint)
    return PreconditionFailed(
        f"the cluster at {','.join(given)} is not the one that {workdir} has joined, and does not have its data",
        hint=f"keep the directory, and get its data back: {back}",
    )


def _continuation(cluster: LocalCluster, workdir: str, *, leave: bool) -> str:
    """Return the command that continues the move into the joined cluster, in backticks."""
    words = ["nokv", "migrate", "run", "--db", workdir, "--dir", str(cluster.directory)]
    words += ["--to", ",".join(cluster.coordinator_addresses), *(["--leave"] if leave else [])]
    return f"`{shlex.join(words)}`"


def way_back(cluster: LocalCluster, workdir: str) -> str:
    """Return the commands that give the data of a served directory back without its cluster."""
    if any(store.is_running for store in cluster.role("store")):
        return f"{stop_command(cluster)} && {collapse_command(workdir)}"
    return collapse_command(workdir)


def stop_command(cluster: LocalCluster) -> str:
    return shlex.join(["nokv", "cluster", "down", "--db", str(cluster.directory)])


def replicas_of(cluster: LocalCluster) -> int:
    """Return the number of replicas with which the cluster's promotion has begun."""
    if cluster.promotion is not None:
        return cluster.promotion.replicas
    return min(placed_replicas(cluster), len(cluster.role("store"))) or USUAL_REPLICAS


def placed_replicas(cluster: LocalCluster) -> int:
    """Return the number of replicas that the described coordinators keep by themselves, or 0 if they move none."""
    value_after = dict(pairwise(cluster.options.get("coordinator", [])))
    return int(value_after.get("--replicas", 0))


def _is_same(one: str, other: str) -> bool:
    return os.path.realpath(one) == os.path.realpath(other)
