"""`nokv cluster up | status | kill | stop | start | down`: a local cluster, or one machine's part of a larger one.

A cluster's directory has a description, `cluster.json`, which lists its processes with their ports and arguments.
`nokv.local` plans, starts and stops them. This module decides which of its steps a command line asks for.

`up` can be repeated, and continues from whatever it finds. The directory may be new, may hold a whole cluster, or may
be the folder of one machine, whose description names the other machines in `outside`. A whole cluster is ready when
`up` reports it. A machine cannot wait for that, because the others may start later. It starts its own processes, and
then supervises them.

A *seed* is a standalone directory that becomes store-1 of a new cluster, which is called its *promotion*. A *unit* is
the systemd service that runs a machine's folder. Throughout, `given` has the options that the command line has set.
"""

import functools
import importlib
import os
import re
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click
from click.core import ParameterSource

from nokv.api.hints import Hint, Needs
from nokv.cli.locations import use_target
from nokv.cli.main import LazyGroup
from nokv.cli.options import check_option
from nokv.cli.output import bound, emit, note, output_option, quoted, table
from nokv.cli.paths import TargetPath
from nokv.cli.target import (
    coordinators_of,
    current_admin,
    current_tls_dir,
    db_option,
    load_cluster,
    tls_option,
)
from nokv.env.paths import exists
from nokv.errors import NotFound, Unavailable, UsageError
from nokv.local.cluster import DASHBOARD, READY_TIMEOUT_S, LocalCluster
from nokv.local.processes import sigterm_is_interrupt, uninterrupted
from nokv.local.systemd import installed_unit, is_main_process
from nokv.server.systemd import notify, reporting_failure

if TYPE_CHECKING:
    from nokv.local.reports import ClusterStatus, EtcdStatus, ProcessRow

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
    "recover": (".cluster.machine_recover:recover", "Continue on this machine after a majority was lost."),
    "restore": (".data.site_restore:restore", "Restore a backup into a new site."),
    "reset": (".cluster.machine:reset", "Make a folder forget its cluster, and set its data aside."),
}
DESCRIPTION = "cluster.json"
LOCAL_ONLY = frozenset({"meta_roots", "coordinators", "stores", "etcd", "seed", "no_tls"})
"""The options of `up` that a folder with only a part of a cluster refuses."""


def _is_described(directory: str = ".") -> bool:
    """Return True if the directory holds the description of a cluster."""
    return exists(Path(directory, DESCRIPTION))


def dir_option[F: Callable[..., Any]](function: F) -> F:
    """Add the options that name a local cluster. The command receives `directory`, by default the current one."""

    @functools.wraps(function)
    def collect(*args: Any, directory: str | None, **given: Any) -> Any:
        if directory is None and not _is_described():
            raise UsageError("no cluster was named", hint="--db DIR, or run this inside the cluster's directory")
        return function(*args, directory=directory or ".", **given)

    return cast(F, db_option("directory", note="The default is the current directory.")(collect))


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
@click.option(
    "--no-tls", is_flag=True, help="Let every user of this machine use the cluster, even if its --seed is private."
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

    If other users cannot read the --seed, the cluster gets certificates that only you can read, and refuses them too.

    An existing cluster keeps the options that are left out. A larger --stores or --coordinators adds processes, and
    a smaller --coordinators removes some. Other new values restart the processes that they concern, or are refused.
    """
    sigterm_is_interrupt()
    dashboard = dashboard or drills
    if dashboard:
        importlib.import_module("nokv.dashboard.server")  # a missing extra is reported before anything starts
    given = {name: options[name] for name in options if ctx.get_parameter_source(name) is not ParameterSource.DEFAULT}

    if {"tls_dir", "no_tls"} <= given.keys():
        raise UsageError("--no-tls excludes --tls-dir", hint="give one of them")

    # 1. The folder of a machine takes a path of its own.
    with reporting_failure():
        _check_not_missing(directory, given, only_machine=only_machine)
        machine = _prepare_machine(directory, given, dashboard=dashboard)
        if machine is not None:
            _run_machine(machine, output, detach=detach)
            return
    from nokv.local.plan import check_unchanged, plan_cluster
    from nokv.local.status import settled_status
    from nokv.server.directory import require_parent

    # 2. Load the cluster, or plan a new one.
    is_new = not _is_described(directory)
    if is_new:
        require_parent(directory)
        # The dashboard shows the three planes, so they must run even beside etcd members.
        names = set(given) - {"etcd"} if dashboard else set(given)
        local, members = plan_cluster(directory, given=names, **options)
    else:
        local = LocalCluster.load(directory)
        if dashboard:
            local.check_has_coordinator()
        check_unchanged(local, given, note)
    was_running = any(record.is_running for record in local.records)
    try:
        # 3. Start what does not run.
        if not is_new:
            _replan(local, given)
        if local.promotion is not None and not local.promotion.finished:
            _promote(local, local.promotion.workdir, detach=detach)
            _start_missing(local, given)
        elif is_new:
            _start_new(local, members, int(options["etcd"] or 0), seeded=options["seed"] is not None)
        else:
            _start_missing(local, given)
            _replicate(local, replicas=given.get("replicas", 1))

        # 4. Report the status, and stay in the foreground unless the cluster is detached.
        page = _dashboard(local, start=dashboard, drills=drills)
        payload = settled_status(local)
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
            _stop(local)
        raise
    _stop(local)


def _check_not_missing(directory: str, given: dict[str, Any], *, only_machine: bool) -> None:
    """Raise NotFound instead of starting a local cluster in the place of a machine's folder.

    A unit says with --machine that it expects such a folder. A unit file that release 0.8.0 has written does not, and
    nor does an operator in the wrong directory, so a name such as node-1, or a unit that runs the directory, counts
    too.
    """
    if _is_described(directory):
        is_missing = only_machine and LocalCluster.load(directory).outside is None
    elif only_machine:
        is_missing = True
    else:
        asks_for_new_cluster = bool(given.keys() & {*LOCAL_ONLY, "topology", "host"})
        has_machine_name = bool(re.fullmatch(r"node-\d+", os.path.basename(os.path.abspath(directory))))
        is_missing = not asks_for_new_cluster and (has_machine_name or installed_unit(directory) is not None)
    if not is_missing:
        return
    hint = "mount its disk, or copy it from the site again"
    hint += "" if only_machine else ". To create a local cluster there, add --stores 3"
    raise NotFound(f"{directory} is not the folder of a machine, so nothing is started", hint=hint)


def _promote(local: LocalCluster, seed: str, *, detach: bool) -> None:
    """Replicate and verify the seed, or finish that."""
    from nokv.admin.core.system import connect_admin
    from nokv.cli.progress import ProgressLine
    from nokv.local.promote.goal import MigrationGoal
    from nokv.local.promote.host import LocalHost
    from nokv.local.promote.run import MigrationRun, promote
    from nokv.local.promote.summary import Summary

    command = f"nokv cluster up --db {quoted(local.directory)}" + (" --detach" if detach else "")
    with ProgressLine() as line:
        summary = Summary("nokv cluster up", line.say, line.update, brief=True)
        job = MigrationRun(
            LocalHost(), Path(seed), local.directory, summary, MigrationGoal(only_resumes=True), command=command
        )
        connect_admin().run(promote, job)


def _prepare_machine(directory: str, given: dict[str, Any], *, dashboard: bool) -> LocalCluster | None:
    """Plan and return this machine's part of a larger cluster. Return None if the command is about a local cluster."""
    local = LocalCluster.load(directory) if _is_described(directory) else None
    if "host" not in given and (local is None or local.outside is None):
        if "insecure_listen" in given:
            raise UsageError("--insecure-listen needs --host")
        return None

    # Refuse the options and the directories that do not fit a machine.
    refused = sorted(given.keys() & LOCAL_ONLY)
    if dashboard:
        refused.append("dashboard")
    if refused:
        raise UsageError(f"{_flag(refused[0])} is for a whole cluster on this machine")
    if local is not None and local.outside is None:
        raise UsageError(f"{directory} holds a whole cluster", hint="leave out --host, or name a new directory")
    if local is None and "topology" not in given:
        raise UsageError("--host needs the topology file", hint="--config FILE")
    from nokv.local.machine import machine_of, plan_machine

    if local is None or machine_of(local) is not None:
        return plan_machine(directory, given, note)

    # What remains is the folder of a directory that was moved into a cluster on other machines.
    local.check_has_processes()
    if wrong := sorted(given.keys() & {"host", "topology", "insecure_listen", "replicas"}):
        raise UsageError(f"{directory} only has the store of a moved directory", hint=f"leave out {_flag(wrong[0])}")
    _replan(local, given)
    return local


def _flag(parameter: str) -> str:
    """Return the option of `up` that sets this parameter."""
    return "--config" if parameter == "topology" else f"--{parameter.replace('_', '-')}"


def _run_machine(local: LocalCluster, output: str, *, detach: bool) -> None:
    """Start the processes without waiting for other machines. Unless `detach`, keep them running until a signal."""
    from nokv.local.machine import check_own_address, isolation_warning
    from nokv.local.supervisor import MachineSupervisor
    from nokv.local.units import refresh_unit
    from nokv.rpc.folder import Standing, read_members

    if read_members(local.directory).standing is Standing.LEFT:  # This is no failure, or systemd would try forever.
        note("this machine has left its cluster, so nothing is started. `nokv cluster add` gives it a new folder")
        notify("READY=1")
        return
    check_own_address(local)
    is_unit = is_main_process()
    present = local.supervision.supervisor()
    if not detach and not is_unit and present is not None and present.is_unit:
        note("a systemd unit runs this machine's processes, so this command ends once they are ready")
        detach = True
    supervisor = MachineSupervisor(local, note)
    has_terminal = os.isatty(0) or os.isatty(2)  # standard input, or standard error
    may_handle_signals = threading.current_thread() is threading.main_thread()
    if not detach and not has_terminal and may_handle_signals:
        signal.signal(signal.SIGHUP, supervisor.reload)  # On a terminal, the signal means that it was closed.
    try:
        # 1. Start the processes.
        with local.locked(wait=True):  # A supervisor may be restarting the processes that got new options.
            if not detach:
                if is_unit and any(record.is_running for record in local.records):
                    note("restarting the servers that run outside the unit")
                    local.stop_all()
                local.supervision.take_over(is_unit=is_unit)
            failures = _start_each(local)
        # The supervisor retries a process that has failed, so in the foreground one running process is enough.
        if failures and (detach or not any(record.is_running for record in local.records)):
            raise failures[0]

        # 2. Report them, and say what the operator may still have to do.
        payload = {"directory": str(local.directory), "processes": local.describe()}
        emit("cluster-machine", payload, output, lambda _: _processes_text(local.describe()))
        for failure in failures:
            note(f"warning  {failure}; {failure.hint}")
        if isolation := isolation_warning(local):
            note(f"waiting  {isolation}")
        unit = refresh_unit(local)
        if unit is not None and not is_unit and installed_unit(local.directory) is None:
            install = Hint("cluster install --db {}", local.directory, needs=Needs.NOTHING, note="as root")
            note(f"\nto run it at boot:  {install}\n")

        # 3. Restart those that die, until a signal comes.
        if not detach:
            note("Ctrl-C stops this machine's processes")
            notify("READY=1")
            supervisor.run()
    except KeyboardInterrupt:
        if detach:
            raise
        _stop(local)
    finally:
        if local.supervision.is_mine:
            local.supervision.dismiss()


def _start_each(local: LocalCluster) -> list[Unavailable]:
    """Start all stopped processes even if some fail, and return the errors of those."""
    failures = []
    local.start_all(wait=False)
    for name in [record.name for record in local.records if not local.is_run_by_others(record)]:
        try:
            local.wait_ready([name])
        except Unavailable as error:
            failures.append(error)
    return failures


def _start_new(local: LocalCluster, members: list[tuple[int, int]], etcd: int, *, seeded: bool) -> None:
    """Start a planned cluster, or leave nothing running. `members` has the store id and peer id of each replica."""
    from nokv.local.first_start import first_start

    with local.locked():
        try:
            local.add_etcd(etcd)
            first_start(local, members, seeded=seeded, say=note)
        except Exception:
            with uninterrupted():
                local.stop_all()
            raise


def _replan(local: LocalCluster, given: dict[str, Any]) -> None:
    """Record new options in the description, and stop the processes that must restart to use them."""
    from nokv.local.plan import replan_cluster

    with local.locked():
        if stopped := replan_cluster(local, given):
            note(f"stopped for the new settings: {', '.join(stopped)}")


def _start_missing(local: LocalCluster, given: dict[str, Any]) -> None:
    """Start the stopped processes of an existing cluster, after adding those that the options ask for."""
    from nokv.local.departures import start_members

    with local.locked():
        added = []
        for role in ("coordinator", "store"):
            missing = given.get(f"{role}s", 0) - len(local.role(role))
            added += [local.add(role).name for _ in range(missing)]
        if "etcd" in given and not local.role("etcd"):
            added += local.add_etcd(int(given["etcd"]))
        if added:
            note(f"adding {', '.join(added)}")
        if not all(record.is_running for record in local.records):
            note(f"starting the stopped processes of the cluster in {local.directory}")
        start_members(local, note)


def _replicate(local: LocalCluster, replicas: int) -> None:
    """Expand the regions that have a single replica, because the coordinators leave those alone."""
    from nokv.admin.maintenance.repair import Goal
    from nokv.cli.commands.cluster.stores import run_repair
    from nokv.local.status import settled_status

    if replicas > 1 and any(len(region["peers"]) == 1 for region in settled_status(local).get("regions", ())):
        run_repair(load_cluster(str(local.directory)).coordinator_addresses, Goal(replicas=replicas), READY_TIMEOUT_S)


def _stop(local: LocalCluster) -> None:
    """Stop every process. A second Ctrl-C takes effect only afterwards."""
    with uninterrupted(), local.locked():
        note("stopping")
        _say_killed(local.stop_all())


def _dashboard(local: LocalCluster, *, start: bool, drills: bool) -> dict[str, str]:
    """Start the dashboard if `start` is true. Return its links, with their tokens, if the cluster has a dashboard."""
    from nokv.dashboard.tokens import links, load_tokens
    from nokv.local.dashboard import start_dashboard, tokens_file

    if not start and not local.role(DASHBOARD):
        return {}
    with local.locked():  # An existing dashboard keeps its options, and follows a new --tls-dir.
        start_dashboard(local, drills=drills if start else "--drills" in local.get(DASHBOARD).arguments)
    record = local.get(DASHBOARD)
    tokens = load_tokens(tokens_file(local))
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
    rows = [(row["name"], row["state"], row["pid"] or "-", row["address"], row["metrics_address"]) for row in processes]
    return table(["name", "state", "pid", "address", "metrics"], rows)


def status_text(payload: ClusterStatus) -> str:
    """Format a cluster's status, problems first."""
    from nokv.admin.maintenance.health import risks
    from nokv.cli.commands.cluster.routes import peer_text
    from nokv.cli.commands.cluster.stores import operations_text

    text = "\n".join(f"PROBLEM  {problem}" for problem in payload["problems"]) or "healthy"
    text += "".join(f"\n  next   {command}" for command in payload["next"])
    text += "".join(f"\nwarning  {risk}" for risk in risks(payload)) + "\n\n"
    if payload.get("processes"):  # Only a local cluster knows its processes.
        text += _processes_text(payload["processes"])
    else:
        rows = [(row["id"], row["state"], row["address"], row["regions"], row["leaders"]) for row in payload["stores"]]
        text += table(["store", "state", "address", "regions", "leads"], rows)

    if "etcd" in payload:
        text += _etcd_text(payload["etcd"], payload["tls_dir"])
        if not payload["coordinators"]:  # Only etcd members run, so there are no regions to show.
            return text + f"\nstop it:  nokv cluster down --db {quoted(payload['directory'])}"

    text += f"\n\nroot leader   {payload['root_leader'] or '-'}\nlease holder  {payload['lease_holder'] or '-'}\n"
    regions = []
    for region in payload["regions"]:
        keys = f"[{bound(region['start_key'])}, {bound(region['end_key'])})"
        regions.append((region["id"], keys, region["leader"] or "-", ", ".join(map(peer_text, region["peers"]))))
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
@check_option
@output_option
def status(path: str | None, directory: str | None, coordinator: tuple[str, ...], check: bool, output: str) -> int:
    """Show the cluster's problems and their effects, then its processes or stores, its leaders and its regions.

    The exit code is 5 if no coordinator answers at the given address. Other problems change it only with --check.
    """
    from nokv.admin.maintenance import views
    from nokv.local.reports import as_status
    from nokv.local.status import cluster_status

    if path is not None and directory is None and not coordinator:
        kind, path, _ = use_target(path)
        coordinator = (path,) if kind == "coordinator" else ()
    folder = directory or path
    if coordinator or (folder is None and not _is_described()):
        coordinators = coordinators_of(coordinator)  # The last resort is NOKV_COORDINATOR.
        if not coordinator and not coordinators:
            raise UsageError("no cluster was named", hint="--db DIR, or --db HOST:PORT of a coordinator")
        payload = as_status(current_admin(coordinators).run(views.cluster))
    else:
        payload = cluster_status(LocalCluster.load(folder or "."), current_tls_dir())
    emit("cluster-status", payload, output, status_text)
    return int(check and bool(payload["problems"]))


@click.command()
@click.argument("name")
@dir_option
def kill(name: str, directory: str) -> None:
    """Kill the process NAME with SIGKILL, as a crash would."""
    local = LocalCluster.load(directory)
    with local.locked():
        local.kill(name)
    click.echo(f"killed {name}")


@click.command()
@click.argument("name")
@dir_option
def stop(name: str, directory: str) -> None:
    """Stop the process NAME in order. It is not restarted, until `nokv cluster start` or `up`."""
    local = LocalCluster.load(directory)
    with local.locked(wait=True):  # A supervisor may be restarting another process.
        orderly = local.stop(name)
        if not orderly:
            _say_killed([name])
    click.echo(f"stopped {name}")


@click.command()
@click.argument("name")
@dir_option
@click.option("--no-wait", is_flag=True, help="Return immediately instead of waiting until the process is ready.")
def start(name: str, directory: str, no_wait: bool) -> None:
    """Restart the process NAME on the same ports."""
    local = LocalCluster.load(directory)
    with local.locked():
        record = local.start(name, wait=not no_wait)
    click.echo(f"started {name} (pid {record.pid})")


@click.command()
@dir_option
def down(directory: str) -> None:
    """Stop the stores, then the coordinators, then the meta-roots. The data stays, and `up` restarts the cluster."""
    local = LocalCluster.load(directory)
    local.check_has_processes()
    with local.locked():
        _say_killed(local.stop_all())
    stopped = "the cluster" if local.outside is None else "this machine's processes"
    click.echo(f"stopped {stopped} in {local.directory}")


def _say_killed(names: list[str]) -> None:
    if names:
        note(f"had to be killed, because SIGTERM was not enough: {', '.join(names)}")
