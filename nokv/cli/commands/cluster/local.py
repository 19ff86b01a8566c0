"""`nokv cluster up | status | kill | stop | start | down`: a local cluster, or one machine's part of a larger one."""

from __future__ import annotations

import functools
import importlib
import os
import re
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click
from click.core import ParameterSource

from nokv.cli.locations import use_target
from nokv.cli.main import LazyGroup
from nokv.cli.output import bound, emit, note, output_option, quoted, table
from nokv.cli.paths import TargetPath
from nokv.cli.target import coordinators_of, current_tls, current_tls_dir, db_option, load_cluster, tls_option
from nokv.errors import NotFound, Unavailable, UsageError
from nokv.hints import Hint, Needs
from nokv.local.cluster import DASHBOARD, READY_TIMEOUT_S, LocalCluster
from nokv.local.processes import sigterm_is_interrupt, uninterrupted

if TYPE_CHECKING:
    from nokv.local.reports import ClusterStatus, EtcdStatus, ProcessRow

__all__ = ["cluster", "dir_option", "status_text"]

COMMANDS = {
    "init": (".cluster.site:init", "Prepare a folder for each machine of a cluster."),
    "up": (".cluster.local:up", "Create and start a cluster, or start its stopped processes."),
    "status": (".cluster.local:status", "Show problems, processes, leaders and regions."),
    "kill": (".cluster.local:kill", "Kill one process with SIGKILL."),
    "stop": (".cluster.local:stop", "Stop one process in order, until it is started again."),
    "start": (".cluster.local:start", "Restart one process on the same ports."),
    "drill": (".cluster.drill:drill", "Inject a fault and check how the cluster reacts."),
    "down": (".cluster.local:down", "Stop every process in order."),
    "install": (".cluster.machine:install", "Let systemd run this machine, now and at boot."),
    "add": (".cluster.site_changes:add", "Add machines to a running site."),
    "replace": (".cluster.site_changes:replace", "Replace a machine of a site, dead or alive."),
    "remove": (".cluster.site_changes:remove", "Remove a machine from a site."),
    "recover": (".cluster.machine:recover", "Continue on this machine after a majority was lost."),
    "restore": (".data.site_restore:restore", "Restore a backup into a new site."),
    "reset": (".cluster.machine:reset", "Make a folder forget its cluster, and set its data aside."),
}
DESCRIPTION = "cluster.json"
LOCAL_ONLY = frozenset({"meta_roots", "coordinators", "stores", "etcd", "seed"})
"""The options of `up` that a folder with only a part of a cluster refuses."""
_F = TypeVar("_F", bound=Callable[..., Any])


def dir_option(function: _F) -> _F:
    """Add the options that name a local cluster. The command receives `directory`, by default the current one."""

    @functools.wraps(function)
    def collect(*args: Any, directory: str | None, **given: Any) -> Any:
        if directory is None and not Path(DESCRIPTION).exists():
            raise UsageError("no cluster was named", hint="--db DIR, or run this inside the cluster's directory")
        return function(*args, directory=directory or ".", **given)

    return cast(_F, db_option("directory", note="The default is the current directory.")(collect))


@click.group(cls=LazyGroup, lazy=COMMANDS)
def cluster() -> None:
    """Manage a cluster of processes on this machine, named meta-root-1, coordinator-1, store-1 and so on.

    These commands only signal processes that `up` or `start` started.
    """


@click.command()
@dir_option
@click.option("--meta-roots", type=int, default=3, show_default=True, help="Number of meta-roots: 1, 3 or 5.")
@click.option("--coordinators", type=int, default=1, show_default=True, help="Number of coordinators.")
@click.option("--stores", type=int, default=3, show_default=True, help="Number of stores; may be 0.")
@click.option(
    "--etcd",
    type=click.Choice(["1", "3", "5"]),
    help="Start this many members of `nokv etcd` instead of a NoKV cluster, or next to it if --stores is given.",
)
@click.option(
    "--seed",
    type=click.Path(),
    help="Serve this promoted directory as store-1. Prefer `nokv migrate run`, which also promotes it.",
)
@click.option(
    "--replicas",
    type=int,
    help="Number of replicas per region. A --seed keeps its single replica unless this is given.  [default: 3]",
)
@click.option(
    "--auto-split", type=click.IntRange(1), metavar="MIB", help="Split regions that are larger than this many MiB."
)
@click.option(
    "--auto-join",
    type=click.IntRange(0),
    metavar="SECONDS",
    help="Join neighbouring regions that have both been written for this long. 0 turns this off.",
)
@click.option(
    "--auto-split-busy",
    type=click.IntRange(100),
    metavar="OPS",
    help="Split regions that serve more than this many operations per second.",
)
@click.option(
    "--read-lease/--no-read-lease", help="Let leaders serve reads under a lease, without contacting their followers."
)
@click.option(
    "--config",
    "topology",
    type=click.Path(),
    help="Take addresses, directories and the replicas of region 1 from this topology file.",
)
@click.option(
    "--host", help="Run only the processes that --config places on this host, as one machine of a cluster without data."
)
@click.option("--insecure-listen", is_flag=True, help="With --host: allow a non-loopback address without TLS.")
@click.option(
    "--tls-dir",
    type=click.Path(),
    help="Use mutual TLS with the authority in this directory. With --host, it holds this machine's certificate.",
)
@click.option("--dashboard", is_flag=True, help="Also serve the dashboard, a live web page about the cluster.")
@click.option("--drills", is_flag=True, help="Serve the dashboard, and let it kill, pause and partition processes.")
@click.option(
    "--machine", "only_machine", is_flag=True, help="Fail unless the directory is a machine's folder. Units use this."
)
@click.option(
    "--detach", is_flag=True, help="Return once the cluster is ready, and leave it running until `nokv cluster down`."
)
@output_option
@click.pass_context
def up(
    ctx: click.Context,
    /,
    directory: str,
    dashboard: bool,
    drills: bool,
    only_machine: bool,
    detach: bool,
    output: str,
    **options: Any,
) -> None:
    """Create a cluster in a directory and start it. If the cluster exists, start its stopped processes.

    Without --seed, store-1 starts with one empty region that covers all keys, and the region is expanded to --replicas.
    The authority and the certificates in --tls-dir are created if they are missing. Without --detach, the cluster runs
    until Ctrl-C. With --host, or a machine's folder from `nokv cluster init`, processes that die are restarted.

    An existing cluster keeps the options that are left out. A larger --stores or --coordinators adds processes, and
    other new values restart the processes that they concern, or are refused.
    """
    sigterm_is_interrupt()
    if dashboard or drills:
        importlib.import_module("nokv.dashboard.server")  # a missing extra is reported before anything starts
    given = {name: options[name] for name in options if ctx.get_parameter_source(name) is not ParameterSource.DEFAULT}
    _check_not_missing(directory, given, only_machine=only_machine)
    if (machine := _machine(directory, given, dashboard=dashboard or drills)) is not None:
        _run_machine(machine, output, detach=detach)
        return
    from nokv.local.plan import check_unchanged, plan_cluster
    from nokv.local.status import settled_status

    etcd, members = int(options["etcd"] or 0), None
    if (Path(directory) / DESCRIPTION).exists():
        found = LocalCluster.load(directory)
        if dashboard or drills:
            found.check_has_coordinator()
        check_unchanged(found, given, note)
    else:
        # The dashboard shows the three planes, so they must run even beside etcd members.
        names = set(given) - {"etcd"} if dashboard or drills else set(given)
        found, members = plan_cluster(directory, given=names, **options)
    was_running = any(record.state == "running" for record in found.records)
    try:
        if members is None:
            _replan(found, given)
        if found.promotion is not None and not found.promotion.finished:
            _promote(found, found.promotion.workdir, detach=detach)
            _start_missing(found, given)
        elif members is None:
            _start_missing(found, given)
            _replicate(found, given.get("replicas", 1))
        else:
            _start_new(found, members, etcd, seeded=options["seed"] is not None)
        page = _dashboard(found, start=dashboard or drills, drills=drills)
        payload = settled_status(found)
        if page:
            payload["dashboard"] = page
        emit("cluster-status", payload, output, status_text)
        if detach:
            return
        wait_for_signal("Ctrl-C stops the cluster")
    except KeyboardInterrupt as stop:
        if was_running:
            stop.add_note("the cluster was running before, and keeps running")
        else:
            _stop(found)
        raise
    _stop(found)


def _check_not_missing(directory: str, given: dict[str, Any], *, only_machine: bool) -> None:
    """Raise NotFound instead of starting a local cluster in the place of a machine's folder.

    The units of release 0.8.0 and an operator in the wrong directory give no --machine, so the name counts too.
    """
    from nokv.local.units import is_run_by_unit

    if (Path(directory) / DESCRIPTION).exists():
        if not only_machine or LocalCluster.load(directory).outside is not None:
            return
    elif not only_machine:
        is_named_so = re.fullmatch(r"node-\d+", os.path.basename(os.path.abspath(directory)))
        if given.keys() & {*LOCAL_ONLY, "topology", "host"} or not (is_named_so or is_run_by_unit(directory)):
            return
    hint = "mount its disk, or copy it from the site again"
    hint += "" if only_machine else ". To create a local cluster there, add --stores 3"
    raise NotFound(f"{directory} is not the folder of a machine, so nothing is started", hint=hint)


def _promote(found: LocalCluster, seed: str, *, detach: bool) -> None:
    """Replicate and verify the seed, or finish that."""
    from nokv.cli.progress import ProgressLine
    from nokv.local.promote.goal import MigrationGoal
    from nokv.local.promote.run import MigrationRun
    from nokv.local.promote.summary import Summary

    command = f"nokv cluster up --db {quoted(found.directory)}" + " --detach" * detach
    with ProgressLine() as line:
        summary = Summary("nokv cluster up", line.say, line.update, brief=True)
        MigrationRun(Path(seed), found.directory, summary, MigrationGoal(only_resumes=True), command=command).run()


def _machine(directory: str, given: dict[str, Any], *, dashboard: bool) -> LocalCluster | None:
    """Return this machine's part of a larger cluster, or None if the command is about a local cluster."""
    found = LocalCluster.load(directory) if (Path(directory) / DESCRIPTION).exists() else None
    if "host" not in given and (found is None or found.outside is None):
        if "insecure_listen" in given:
            raise UsageError("--insecure-listen needs --host")
        return None
    if wrong := sorted(given.keys() & LOCAL_ONLY) or ["dashboard"] * dashboard:
        raise UsageError(f"{_flag(wrong[0])} is for a whole cluster on this machine")
    if found is not None and found.outside is None:
        raise UsageError(f"{directory} holds a whole cluster", hint="leave out --host, or name a new directory")
    if found is None and "topology" not in given:
        raise UsageError("--host needs the topology file", hint="--config FILE")
    from nokv.local.machine import machine_of, plan_machine

    if found is None or machine_of(found) is not None:
        return plan_machine(directory, given, note)
    found.check_has_processes()
    if wrong := sorted(given.keys() & {"host", "topology", "insecure_listen", "replicas"}):
        raise UsageError(f"{directory} only has the store of a moved directory", hint=f"leave out {_flag(wrong[0])}")
    _replan(found, given)
    return found


def _flag(parameter: str) -> str:
    return "--config" if parameter == "topology" else f"--{parameter.replace('_', '-')}"


def _run_machine(found: LocalCluster, output: str, *, detach: bool) -> None:
    """Start the processes without waiting for other machines. Unless `detach`, keep them running until a signal."""
    from nokv.local.machine import check_own_address, isolation_warning
    from nokv.local.supervisor import MachineSupervisor
    from nokv.local.units import refresh_unit
    from nokv.rpc.folder import Standing, read_members

    if read_members(found.directory).standing is Standing.LEFT:  # This is no failure, or systemd would try forever.
        note("this machine has left its cluster, so nothing is started. `nokv cluster add` gives it a new folder")
        return
    check_own_address(found)
    supervisor = MachineSupervisor(found, note)
    if not detach and not (os.isatty(0) or os.isatty(2)) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGHUP, supervisor.reload)  # On a terminal, the signal means that it was closed.
    try:
        with found.locked(wait=True):  # A supervisor may be restarting the processes that got new options.
            failures = _start_each(found)
        if failures and (detach or all(record.state != "running" for record in found.records)):
            raise failures[0]
        payload = {"directory": str(found.directory), "processes": found.describe()}
        emit("cluster-machine", payload, output, lambda _: _processes_text(found.describe()))
        for failure in failures:
            note(f"warning  {failure}; {failure.hint}")
        if isolation := isolation_warning(found):
            note(f"waiting  {isolation}")
        if refresh_unit(found) is not None and "INVOCATION_ID" not in os.environ:  # systemd sets that
            install = Hint("cluster install --db {}", found.directory, needs=Needs.NOTHING, note="as root")
            note(f"\nto run it at boot:  {install}\n")
        if not detach:
            note("Ctrl-C stops this machine's processes")
            supervisor.run()
    except KeyboardInterrupt:
        if detach:
            raise
        _stop(found)


def _start_each(found: LocalCluster) -> list[Unavailable]:
    """Start all stopped processes even if some fail, and return the errors of those."""
    failures = []
    found.start_all(wait=False)
    for name in [record.name for record in found.records if not found.is_run_by_others(record)]:
        try:
            found.wait_ready([name])
        except Unavailable as error:
            failures.append(error)
    return failures


def _start_new(found: LocalCluster, members: list[tuple[int, int]], etcd: int, *, seeded: bool) -> None:
    from nokv.local.first_start import first_start

    with found.locked():
        try:
            found.add_etcd(etcd)
            first_start(found, members, seeded=seeded, say=note)
        except Exception:
            with uninterrupted():
                found.stop_all()
            raise


def _replan(found: LocalCluster, given: dict[str, Any]) -> None:
    from nokv.local.plan import replan_cluster

    with found.locked():
        if stopped := replan_cluster(found, given):
            note(f"stopped for the new settings: {', '.join(stopped)}")


def _start_missing(found: LocalCluster, given: dict[str, Any]) -> None:
    """Start the stopped processes of an existing cluster, after adding those that the options ask for."""
    from nokv.local.departures import start_members

    with found.locked():
        added = []
        for role in ("coordinator", "store"):
            added += [found.add(role).name for _ in range(given.get(f"{role}s", 0) - len(found.role(role)))]
        added += found.add_etcd(int(given["etcd"])) if "etcd" in given and not found.role("etcd") else []
        if added:
            note(f"adding {', '.join(added)}")
        if any(record.state != "running" for record in found.records):
            note(f"starting the stopped processes of the cluster in {found.directory}")
        start_members(found, note)


def _replicate(found: LocalCluster, replicas: int) -> None:
    """Expand the regions that have a single replica, because the coordinators leave those alone."""
    from nokv.cli.commands.cluster.stores import run_repair
    from nokv.local.status import settled_status
    from nokv.maintenance.repair import Goal

    if replicas > 1 and any(len(region["peers"]) == 1 for region in settled_status(found).get("regions", ())):
        run_repair(load_cluster(str(found.directory)).coordinator_addresses, Goal(replicas=replicas), READY_TIMEOUT_S)


def _stop(found: LocalCluster) -> None:
    """Stop every process. A second Ctrl-C takes effect only afterwards."""
    with uninterrupted(), found.locked():
        note("stopping")
        _say_killed(found.stop_all())


def _dashboard(found: LocalCluster, *, start: bool, drills: bool) -> dict[str, str]:
    """Start the dashboard if `start` is true. Return its links, with their tokens, if the cluster has a dashboard."""
    from nokv.dashboard.tokens import links, load_tokens
    from nokv.local.dashboard import start_dashboard, tokens_file

    if not start and not found.role(DASHBOARD):
        return {}
    with found.locked():  # An existing dashboard keeps its options, and follows a new --tls-dir.
        start_dashboard(found, drills=drills if start else "--drills" in found.get(DASHBOARD).arguments)
    record, tokens = found.get(DASHBOARD), load_tokens(tokens_file(found))
    return links(f"http://{record.address}", tokens, drills="--drills" in record.arguments)


def wait_for_signal(prompt: str) -> None:
    """Return on SIGINT or SIGTERM. `prompt` is printed only once both signals are handled."""
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    note(prompt)
    stop.wait()


def _etcd_text(etcd: EtcdStatus, tls_dir: str | None) -> str:
    files = {"--cacert": "ca.crt", "--cert": "tls.crt", "--key": "tls.key"} if tls_dir else {}
    options = "".join(f" {option} {quoted(f'{tls_dir}/{name}')}" for option, name in files.items())
    command = f"etcdctl --endpoints {','.join(etcd['endpoints'])}{options} put KEY VALUE"
    return f"\n\netcd leader   {etcd['leader'] or '-'}\n\nuse it:   {command}"


def _processes_text(processes: list[ProcessRow]) -> str:
    rows = [(p["name"], p["state"], p["pid"] or "-", p["address"], p["metrics_address"]) for p in processes]
    return table(["name", "state", "pid", "address", "metrics"], rows)


def status_text(payload: ClusterStatus) -> str:
    """Format a cluster's status, problems first."""
    from nokv.cli.commands.cluster.routes import peer_text
    from nokv.cli.commands.cluster.stores import operations_text
    from nokv.maintenance.health import risks

    text = "\n".join(f"PROBLEM  {problem}" for problem in payload["problems"]) or "healthy"
    text += "".join(f"\n  next   {command}" for command in payload["next"])
    text += "".join(f"\nwarning  {risk}" for risk in risks(payload)) + "\n\n"
    if payload.get("processes"):
        text += _processes_text(payload["processes"])
    else:
        stores = [(s["id"], s["state"], s["address"], s["regions"], s["leaders"]) for s in payload["stores"]]
        text += table(["store", "state", "address", "regions", "leads"], stores)
    if "etcd" in payload:
        text += _etcd_text(payload["etcd"], payload["tls_dir"])
        if not payload["coordinators"]:
            return text + f"\nstop it:  nokv cluster down --db {quoted(payload['directory'])}"
    text += f"\n\nroot leader   {payload['root_leader'] or '-'}\nlease holder  {payload['lease_holder'] or '-'}\n"
    regions = [
        (
            r["id"],
            f"[{bound(r['start_key'])}, {bound(r['end_key'])})",
            r["leader"] or "-",
            ", ".join(map(peer_text, r["peers"])),
        )
        for r in payload["regions"]
    ]
    if regions:
        text += "\n" + table(["region", "range", "leader", "replicas"], regions) + "\n"
    text += operations_text(payload["operations"]).removeprefix("\n")
    if not payload.get("processes"):
        return text.rstrip()
    text += "".join(f"\nwatch it: {link}  ({role})" for role, link in payload.get("dashboard", {}).items())
    directory = quoted(payload["directory"])
    return text + f"\nuse it:   nokv put KEY VALUE --db {directory}\nstop it:  nokv cluster down --db {directory}"


@click.command()
@click.argument("path", metavar="[DIR]", required=False, type=TargetPath())
@db_option("directory", "coordinator", unless=("path",), note="The default is the current directory.")
@tls_option
@output_option
def status(path: str | None, directory: str | None, coordinator: tuple[str, ...], output: str) -> None:
    """Show the cluster's problems and their effects, then its processes or stores, its leaders and its regions.

    The exit code is 5 if no coordinator answers at the given address.
    """
    from nokv.local.reports import as_status
    from nokv.local.status import cluster_status
    from nokv.maintenance import views

    if path is not None and directory is None and not coordinator:
        kind, path, _ = use_target(path)
        coordinator = (path,) if kind == "coordinator" else ()
    if coordinator:
        payload = as_status(views.cluster(coordinators_of(coordinator), current_tls()))
    elif directory is None and path is None and not Path(DESCRIPTION).exists() and coordinators_of(()):
        payload = as_status(views.cluster(coordinators_of(()), current_tls()))
    else:
        chosen = directory or path
        if chosen is None and not Path(DESCRIPTION).exists():
            raise UsageError("no cluster was named", hint="--db DIR, or --db HOST:PORT of a coordinator")
        payload = cluster_status(LocalCluster.load(chosen or "."), current_tls_dir())
    emit("cluster-status", payload, output, status_text)


@click.command()
@click.argument("name")
@dir_option
def kill(name: str, directory: str) -> None:
    """Kill the process NAME with SIGKILL, as a crash would."""
    found = LocalCluster.load(directory)
    with found.locked():
        found.kill(name)
    click.echo(f"killed {name}")


@click.command()
@click.argument("name")
@dir_option
def stop(name: str, directory: str) -> None:
    """Stop the process NAME in order. It is not restarted, until `nokv cluster start` or `up`."""
    found = LocalCluster.load(directory)
    with found.locked(wait=True):  # A supervisor may be restarting another process.
        _say_killed([] if found.stop(name) else [name])
    click.echo(f"stopped {name}")


@click.command()
@click.argument("name")
@dir_option
@click.option("--no-wait", is_flag=True, help="Return immediately instead of waiting until the process is ready.")
def start(name: str, directory: str, no_wait: bool) -> None:
    """Restart the process NAME on the same ports."""
    found = LocalCluster.load(directory)
    with found.locked():
        record = found.start(name, wait=not no_wait)
    click.echo(f"started {name} (pid {record.pid})")


@click.command()
@dir_option
def down(directory: str) -> None:
    """Stop the stores, then the coordinators, then the meta-roots. The data stays, and `up` restarts the cluster."""
    found = LocalCluster.load(directory)
    found.check_has_processes()
    with found.locked():
        _say_killed(found.stop_all())
    stopped = "the cluster" if found.outside is None else "this machine's processes"
    click.echo(f"stopped {stopped} in {found.directory}")


def _say_killed(names: list[str]) -> None:
    if names:
        note(f"had to be killed, because SIGTERM was not enough: {', '.join(names)}")
