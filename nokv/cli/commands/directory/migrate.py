"""`nokv migrate`: promote a directory and change its region's replicas.

The commands here are the single steps of a promotion. `plan` looks for blockers, and `init` turns the directory into a
store with one region. `expand`, `transfer-leader` and `remove-peer` then change that region's replicas on running
stores. Each step can be interrupted and repeated, so it passes its own command line down for the hints of errors.

`nokv.admin.promotion` does the work. `migrate_run.py` runs all steps as one command, and `migrate_back.py` has the way
back.
"""

import functools
import os
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import click

from nokv.cli.confirm import ask_name, confirm_option, wants_name
from nokv.cli.hints import completed
from nokv.cli.main import LazyGroup, cli
from nokv.cli.options import combined, wait_option
from nokv.cli.output import counted, emit, note, output_option, table
from nokv.cli.progress import ProgressLine
from nokv.cli.target import (
    POSITIVE,
    coordinators_of,
    current_admin,
    current_tls_dir,
    db_option,
    tls_option,
    workdir_option,
)
from nokv.errors import NoKVError, NotFound, PreconditionFailed, Unavailable, UsageError

if TYPE_CHECKING:
    from nokv.admin.promotion.failpoints import Failpoints
    from nokv.admin.promotion.peer_changes import PeerRequest
    from nokv.admin.promotion.plan import Plan
    from nokv.admin.promotion.reports import Member, PeerChange
    from nokv.admin.promotion.rollout import RolloutLog
    from nokv.local.cluster import LocalCluster

COMMANDS = {
    "run": (".directory.migrate_run:run", "Promote a directory, here or into a running cluster."),
    "plan": (".directory.migrate:plan", "Check whether a directory can be promoted."),
    "rename-family": (".directory.migrate:rename_family", "Rename a family whose name a store needs."),
    "guide": (".directory.migrate_guide:guide", "Promote it to a local cluster, interactively."),
    "init": (".directory.migrate:init", "Promote a directory in place, as a cluster's first store."),
    "status": (".directory.migrate_status:status", "Show the progress and the next command."),
    "report": (".directory.migrate_status:report", "Print status, plan and the cluster's view together."),
    "expand": (".directory.migrate:expand", "Add replicas to a region."),
    "transfer-leader": (".directory.migrate:transfer_leader", "Make another replica the region's leader."),
    "remove-peer": (".directory.migrate:remove_peer", "Remove a replica from a region."),
    "rollback": (".directory.migrate_back:rollback", "Undo a promotion if the cluster has written nothing."),
    "collapse": (
        ".directory.migrate_back:collapse",
        "Copy a cluster, or a stopped store, into a standalone directory.",
    ),
}
leave_option = click.option(
    "--leave-behind",
    "leave_behind",
    multiple=True,
    metavar="FAMILY",
    help="Promote the directory even though the cluster will not serve this column family (repeatable).",
)


@click.group(cls=LazyGroup, lazy=COMMANDS, sections={"Start with this": ["run"]})
def migrate() -> None:
    """Turn a standalone directory into a replicated cluster in place.

    `nokv migrate run` does everything, and is the usual way. The other commands ask questions first, do single steps,
    or go back. Stop all writes to the directory before you begin. There is no online cut-over.
    """


def failpoints() -> Failpoints:
    """Return the points at which a test wants the promotion to fail."""
    from nokv.admin.promotion.failpoints import parse_failpoints

    return parse_failpoints(os.environ.get("NOKV_FAILPOINT", ""))


def cluster_beside(workdir: str) -> str:
    """Return the default directory for the cluster of a promoted directory."""
    beside = os.path.abspath(workdir) + ".cluster"
    return beside if os.path.isabs(workdir) else os.path.relpath(beside)


def described_cluster(workdir: str) -> LocalCluster | None:
    """Return the description that has this directory's store, if it is beside the directory or around it."""
    from nokv.local.cluster import LocalCluster

    for folder in (cluster_beside(workdir), os.path.dirname(os.path.abspath(workdir))):
        with suppress(NoKVError, OSError):  # Without a description, a command only knows less.
            cluster = LocalCluster.load(folder)
            served = [store.workdir for store in cluster.role("store")]
            served += [] if cluster.promotion is None else [cluster.promotion.workdir]
            if os.path.realpath(workdir) in map(os.path.realpath, served):
                return cluster
    return None


def lines(payload: Mapping[str, object], *names: str) -> str:
    """Format those of the named fields that `payload` has, one to a line, with aligned values."""
    width = max(len(name) for name in names)
    return "\n".join(f"{name.replace('_', ' '):<{width}}  {payload[name]}" for name in names if name in payload)


def _plan_text(payload: Plan) -> str:
    text = lines(payload.as_dict(), "workdir", "mode", "eligible")
    text += "".join(f"\nblocker   {blocker.name}: {blocker.detail}" for blocker in payload.blockers)
    # The hint of the first blocker is `payload.next`, which comes last.
    text += "".join(f"\n  next    {blocker.hint}" for blocker in payload.blockers[1:] if blocker.hint)
    text += "".join(f"\nwarning   {warning}" for warning in payload.warnings)
    if payload.eligible:
        behind = "".join(f" --leave-behind {shlex.quote(name)}" for name in payload.families_left_behind)
        whole = f"nokv migrate run --db {shlex.quote(payload.workdir)} --keep{behind}"
        return text + f"\nnext      {whole}\nby steps  {payload.next}"
    return text + f"\nnext      {payload.next}"


@click.command()
@workdir_option
@leave_option
@output_option
def plan(workdir: str, leave_behind: tuple[str, ...], output: str) -> int:
    """Check whether a directory can be promoted. If not, list the blockers and exit with code 4. Changes nothing."""
    return _print_plan(workdir, leave_behind, output)


def _print_plan(workdir: str, leave_behind: tuple[str, ...], output: str) -> int:
    """Print the plan of a promotion, and return the command's exit code."""
    from nokv.admin.promotion.plan import plan as make_plan

    with ProgressLine() as line:
        line.update("plan")
        result = make_plan(workdir, leave_behind=leave_behind)
    emit("migrate-plan", result.as_dict(), output, lambda _: _plan_text(result))
    return 0 if result.eligible else PreconditionFailed.exit_code


@click.command("rename-family")
@click.argument("old")
@click.argument("new")
@workdir_option
def rename_family(old: str, new: str, workdir: str) -> None:
    """Move all keys of the family OLD to the family NEW. Your program has to use the new name afterwards.

    A directory with data in a family named default, lock, write or local needs this before its promotion. If the
    command is interrupted, run it again.
    """
    from nokv.admin.promotion.families import rename_family as rename

    click.echo(f"moved {counted(rename(workdir, old, new), 'key')} from the family {old} to {new}")


@click.command()
@workdir_option
@click.option(
    "--store", "store_id", type=POSITIVE, help="Id of the store.  [default: 1, or that of an interrupted init]"
)
@click.option(
    "--region", "region_id", type=POSITIVE, help="Id of the region.  [default: 1, or that of an interrupted init]"
)
@click.option(
    "--peer",
    "peer_id",
    type=POSITIVE,
    help="Id of the region's first replica.  [default: 101, or that of an interrupted init]",
)
@leave_option
@click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")
@output_option
def init(
    workdir: str,
    store_id: int | None,
    region_id: int | None,
    peer_id: int | None,
    leave_behind: tuple[str, ...],
    dry_run: bool,
    output: str,
) -> int:
    """Promote a standalone directory in place, so that `nokv serve` can run it as a cluster's first store.

    Prefer `nokv migrate run`, which does this step and all others. No data is rewritten. If the command is interrupted,
    run it again.
    """
    from nokv.admin.promotion.init import init as promote

    if dry_run:
        return _print_plan(workdir, leave_behind, output)
    with ProgressLine() as line:
        line.update("init")
        result = promote(
            workdir,
            store_id=store_id,
            region_id=region_id,
            peer_id=peer_id,
            leave_behind=leave_behind,
            failpoints=failpoints(),
            say=line.say,
        )
    shown = ("outcome", "workdir", "mode", "store_id", "region_id", "peer_id", "snapshot_files", "next")
    emit("migrate-init", result.as_dict(), output, lambda payload: lines(payload, *shown))
    return 0


def recorded_coordinators(workdir: str | None) -> str:
    """Return the coordinators that a store's directory records, or a placeholder, for a command in a hint."""
    from nokv.backup.opening import open_directory
    from nokv.cluster.raftstore.meta.localmeta import LocalMeta

    if workdir is not None:
        with suppress(NoKVError), open_directory(workdir, write=False) as db:
            if (meta := LocalMeta.find(db)) is not None and meta.coordinators():
                return ",".join(meta.coordinators())
    return "COORDINATOR"


def rollout_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options of a command that changes a region's replicas. `addr` is looked up if it was not given."""

    @functools.wraps(function)
    def collect(addr: str | None, directory: str | None, coordinator: tuple[str, ...], **given: Any) -> Any:
        coordinators = coordinators_of(coordinator, directory)
        return function(addr=addr or _store_of(given["region_id"], coordinators), coordinators=coordinators, **given)

    add_options = combined(
        db_option("directory", "coordinator", unless=("addr",)),
        click.option("--addr", metavar="HOST:PORT", help="Any store that hosts the region. Not needed with --db."),
        click.option(
            "--region", "region_id", type=POSITIVE, default=1, show_default=True, help="The region to change."
        ),
        click.option("--workdir", type=click.Path(), help="Record progress in this promoted directory's checkpoint."),
        wait_option(30.0, "Seconds to wait for the change while it does not advance; 0 does not wait."),
        click.option(
            "--poll-interval", "poll_s", type=click.FloatRange(0.001), default=0.2, help="Seconds between two checks."
        ),
        click.option(
            "--dry-run", is_flag=True, help="Query the stores and print the effect without changing anything."
        ),
        tls_option,
        output_option,
    )
    return cast(F, add_options(collect))


def _store_of(region_id: int, coordinators: list[str]) -> str:
    """Return the address of a running store that hosts the region."""
    if not coordinators:
        raise UsageError("no store to ask", hint="name a cluster with --db, or a store with --addr HOST:PORT")
    from nokv.admin.maintenance import views

    view = current_admin(coordinators).run(views.cluster)
    peers = next((region["peers"] for region in view["regions"] if region["id"] == region_id), None)
    if peers is None:
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    for store in view["stores"]:
        if store["state"] == "up" and any(peer["store_id"] == store["id"] for peer in peers):
            return store["address"]
    raise Unavailable(f"no store of region {region_id} answers", hint="nokv stores")


def _rerun(subcommand: str, *options: tuple[str, object]) -> str:
    """Return the command line that resumes a subcommand. An option whose value is None or empty is left out."""
    words = ["nokv", "migrate", subcommand]
    for flag, value in (*options, ("--tls-dir", current_tls_dir())):
        if value not in (None, ""):
            words += [flag, str(value)]
    return shlex.join(words)


def _rollout_log(workdir: str | None) -> RolloutLog:
    from nokv.admin.promotion.rollout import RolloutLog

    return RolloutLog(workdir, failpoints=failpoints())


def members_text(members: Iterable[Member]) -> str:
    """Format the replicas of a region, each as STORE:PEER and its role."""
    return ", ".join(f"{member['store_id']}:{member['peer_id']} {member['role']}" for member in members)


@click.command()
@rollout_options
@click.option(
    "--target",
    "targets",
    multiple=True,
    required=True,
    metavar="STORE:PEER[@ADDR]",
    help="A replica to add: its store id, a new peer id and, without --db, the store's address (repeatable).",
)
@click.option(
    "--part-size",
    "part_mib",
    type=click.IntRange(0, 1 << 20),
    default=256,
    show_default=True,
    help="Split a promoted directory into regions of at most this many MiB, and replicate those; 0 does not split.",
)
def expand(
    addr: str,
    region_id: int,
    workdir: str | None,
    wait_s: float,
    poll_s: float,
    dry_run: bool,
    output: str,
    targets: tuple[str, ...],
    part_mib: int,
    coordinators: list[str],
) -> None:
    """Add replicas to a region, one at a time. If the command is interrupted, run it again.

    Each new replica joins as a learner, receives a snapshot, and votes only once its store hosts the region. A large
    promoted directory goes to all targets in parts.
    """
    from nokv.admin.promotion.expand import expand as run_expand
    from nokv.admin.promotion.parts import PART_BYTES
    from nokv.admin.promotion.rollout import parse_target

    # 1. Build the command line that resumes this one. It leaves out --part-size if that has its default.
    parsed = [parse_target(text) for text in targets]
    command = _rerun(
        "expand",
        ("--addr", addr),
        ("--region", region_id),
        ("--workdir", workdir),
        *(("--target", text) for text in targets),
        ("--part-size", None if part_mib << 20 == PART_BYTES else part_mib),
        ("--db", ",".join(coordinators)),
    )

    # 2. Add the replicas.
    with _resumable(command), ProgressLine() as line:
        admin = current_admin(coordinators, wait_s=wait_s, poll_s=poll_s, say=line.say, show=line.update)
        log = _rollout_log(workdir)
        result = admin.run(
            run_expand, addr, region_id, parsed, command=command, log=log, dry_run=dry_run, part_bytes=part_mib << 20
        )

    # 3. Report the plan, or the membership before and after.
    if dry_run:
        effect = "; ".join(f"{row['store_id']}:{row['peer_id']} {row['outcome']}" for row in result.targets)
        dry = {"dry_run": True, "targets": list(targets), "effect": effect, "command": command}
        emit("migrate-expand", dry, output, _dry_run_text)
        return
    payload = {
        "region_id": result.region_id,
        "targets": result.targets,
        "membership_before": result.membership_before,
        "membership_after": result.membership_after,
        **({"parts": result.parts, "bytes": result.bytes} if result.parts else {}),
    }
    columns = ["store", "peer", "outcome"]
    text = table(columns, [(row["store_id"], row["peer_id"], row["outcome"]) for row in result.targets])
    text += f"\n\nbefore  {members_text(result.membership_before)}\nafter   {members_text(result.membership_after)}"
    emit("migrate-expand", payload, output, lambda _: text)


@contextmanager
def _resumable(command: str) -> Iterator[None]:
    """On Ctrl-C, tell the user that the progress is kept and which command resumes it."""
    try:
        yield
    except KeyboardInterrupt as stop:
        stop.add_note(f"the progress is kept; resume with: {command}")
        raise


def _dry_run_text(payload: Mapping[str, object]) -> str:
    return f"would do: {payload['effect']}\nwould run: {payload['command']}"


def peer_options[F: Callable[..., Any]](peer_help: str) -> Callable[[F], F]:
    """Add the options of a command that concerns one replica."""
    text = "Also confirm the result with that peer's store, at this address."
    return combined(
        click.option("--target-addr", default="", metavar="HOST:PORT", help=text),
        click.option("--peer", "peer_id", type=POSITIVE, required=True, help=peer_help),
    )


def _peer_request(
    subcommand: str,
    *,
    addr: str,
    region_id: int,
    workdir: str | None,
    dry_run: bool,
    peer_id: int,
    target_addr: str,
    coordinators: list[str],
) -> PeerRequest:
    """Collect the options of `transfer-leader` or `remove-peer`, with the command line that repeats it."""
    from nokv.admin.promotion.peer_changes import PeerRequest

    options = {"--addr": addr, "--region": region_id, "--peer": peer_id, "--workdir": workdir}
    return PeerRequest(
        address=addr,
        region_id=region_id,
        peer_id=peer_id,
        command=_rerun(subcommand, *options.items(), ("--target-addr", target_addr)),
        target_address=target_addr,
        dry_run=dry_run,
        cluster=",".join(coordinators) or recorded_coordinators(workdir),
        log=_rollout_log(workdir),
    )


def _emit_change(subcommand: str, payload: PeerChange, output: str, *shown: str) -> None:
    """Print the result of a change, of which a table has the fields `shown`. "remaining" is a command to run next."""
    if "remaining" in payload and (tls_dir := current_tls_dir()):
        payload["remaining"] = completed(payload["remaining"], ["--tls-dir", tls_dir], cli)
    is_dry_run = "effect" in payload
    text = _dry_run_text(payload) if is_dry_run else lines(payload, *shown, "remaining")
    emit(f"migrate-{subcommand}", payload, output, lambda _: text)


@click.command("transfer-leader")
@rollout_options
@peer_options("Peer id of the new leader; see `nokv region show`.")
def transfer_leader(wait_s: float, poll_s: float, output: str, **given: Any) -> None:
    """Move a region's leadership to --peer."""
    from nokv.admin.promotion.peer_changes import transfer_leader as act

    admin = current_admin(wait_s=wait_s, poll_s=poll_s, say=note)
    request = _peer_request("transfer-leader", **given)
    with _resumable(request.command):
        _emit_change(
            "transfer-leader", admin.run(act, request), output, "outcome", "region_id", "leader_before", "leader"
        )


@click.command("remove-peer")
@rollout_options
@peer_options("Peer id of the replica to remove; see `nokv region show`.")
@confirm_option
def remove_peer(confirm: str, wait_s: float, poll_s: float, output: str, **given: Any) -> None:
    """Remove the replica --peer from a region.

    This is refused for the leader, for the only replica, and unless a majority of the remaining replicas is up.
    """
    from nokv.admin.promotion.peer_changes import remove_peer as act

    admin = current_admin(wait_s=wait_s, poll_s=poll_s, say=note)
    request = _peer_request("remove-peer", **given)
    if wants_name(confirm) and not request.dry_run:
        effect = admin.run(act, replace(request, dry_run=True))["effect"]
        if not effect.startswith("nothing"):  # A replica that is gone already needs no confirmation.
            ask_name(f"peer-{request.peer_id}", confirm, f"{effect}. That store deletes its copy of the region.")
    with _resumable(request.command):
        _emit_change("remove-peer", admin.run(act, request), output, "outcome", "region_id", "peer_id")
