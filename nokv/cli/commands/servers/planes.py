"""`nokv serve | coordinator | meta-root`: assemble the server of each plane and run it as a process.

A server logs to stderr, prints one line that starts with "ready " to stdout once it can serve, and shuts down cleanly
with exit code 0 on SIGTERM or SIGINT. It refuses to listen beyond loopback without TLS, unless --insecure-listen
declares the network trusted. An option is taken from its flag, its environment variable, the --config-file or the
topology file (--config), in that order.

Each server has two functions here. The command merges the flags with the topology file, checks them, and builds the
server's configuration. A coroutine then connects the server to the real network, and runs it until a signal arrives.
Both import the server's package late, so that no process pays for the code of the other two.
"""

import logging
import os
import tempfile
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import fields
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import click

from nokv.cli.commands.servers.options import (
    certificate_options,
    insecure_option,
    limit_options,
    log_level_option,
    metrics_option,
    mutual_tls_option,
    peer_option,
)
from nokv.cli.main import LazyGroup
from nokv.cli.options import combined
from nokv.cli.output import bound
from nokv.cli.paths import complete_connections
from nokv.cli.target import POSITIVE, coordinators_of, parse_peers
from nokv.errors import UsageError
from nokv.rpc.tls import split_address
from nokv.server.addresses import advertised_address, is_loopback, is_wildcard
from nokv.server.config import configurable
from nokv.server.daemon import run_daemon, run_loop
from nokv.server.options import DaemonOptions, tls_of
from nokv.server.partition import LOCAL_VARIABLE

if TYPE_CHECKING:
    from nokv.cluster.coordinator.server import CoordinatorConfig
    from nokv.cluster.metaroot.server import RootConfig
    from nokv.cluster.raftstore.node import StoreConfig
    from nokv.local.topology import Topology
    from nokv.rpc.region import Region


Settle = Callable[[str, str | None], DaemonOptions]
"""The function `settle(addr, workdir)` that a server's command receives. See `server_options`."""

MIB = 1 << 20
ZONE_CHARACTERS_MAX = 64
ENGINE_LIMITS = ("write_buffer_bytes", "wal_segment_bytes")
"""The names in NOKV_STORE_OPTIONS that are options of the engine. All others are fields of `StoreOptions`."""


def server_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that all three servers share.

    The command receives `topology`, `advertise_addr`, `cluster_id`, and a function `settle(addr, workdir)` that builds
    the DaemonOptions. The command calls it once it knows both, because they may come from the topology file.
    """

    @wraps(function)
    def collect(**kwargs: Any) -> Any:
        names = ("metrics_addr", "insecure_listen", "log_level", "max_connections", "max_streams")
        common = {name: kwargs.pop(name) for name in names}
        tls_files = [kwargs.pop(name) for name in ("tls_dir", "cert_file", "key_file", "ca_file")]

        def settle(addr: str, workdir: str | None) -> DaemonOptions:
            return DaemonOptions.settle(addr, tls=tls_of(*tls_files), workdir=workdir, **common)

        path, scope = kwargs.pop("config"), kwargs.pop("scope")
        topology = None
        if path is not None:
            from nokv.local.topology import load_scoped

            topology = load_scoped(path, scope)
        return function(topology=topology, settle=settle, **kwargs)

    add_options = combined(
        click.option(
            "--advertise-addr",
            metavar="HOST:PORT",
            show_default="--addr",
            help="The address at which other processes and clients reach this server.",
        ),
        click.option(
            "--cluster-id",
            default="",
            metavar="ID",
            help="Refuse every other cluster, even with an empty directory, and never found one.",
        ),
        log_level_option(show_default=True),
        click.option(
            "--scope",
            type=click.Choice(["host", "docker"]),
            default="host",
            show_default=True,
            help="Use the host addresses or the Docker addresses from --config.",
        ),
        click.option("--config", type=click.Path(), help="Take addresses and directories from this topology file."),
        insecure_option,
        mutual_tls_option,
        certificate_options,
        limit_options,
        metrics_option,
    )
    return cast(F, add_options(collect))


contact_option = click.option(
    "--contact",
    "contacts",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="A further meta-root to ask for the cluster, if those of --config may not have joined yet (repeatable).",
)


def tick_option[F: Callable[..., Any]](flag: str) -> Callable[[F], F]:
    text = "Length of a Raft tick, in milliseconds."
    return click.option(flag, "tick_ms", type=click.IntRange(1), default=50, show_default=True, help=text)


def _with_contacts(roots: dict[int, str], contacts: tuple[str, ...]) -> dict[int, str]:
    """Add the contacts to the meta-roots, except one whose id or address a listed member has taken over."""
    parsed = parse_peers(contacts, "--contact")
    # Of several contacts with one address, only the last remains.
    id_by_address = {address: node_id for node_id, address in parsed.items() if node_id not in roots}
    return roots | {node_id: address for address, node_id in id_by_address.items() if address not in roots.values()}


@configurable("meta-root")
@click.command("meta-root")
@click.option("--addr", metavar="HOST:PORT", show_default="127.0.0.1:2380", help="Listen on this address.")
@click.option("--workdir", type=click.Path(), help="This member's data directory. It is created if it is missing.")
@click.option("--node-id", type=POSITIVE, default=1, show_default=True, help="This member's id.")
@peer_option
@click.option("--join", "joins", is_flag=True, help="Join a running meta-root, after `nokv root member add`.")
@contact_option
@tick_option("--tick-interval")
@server_options
def meta_root(
    addr: str | None,
    workdir: str | None,
    node_id: int,
    peers: tuple[str, ...],
    joins: bool,
    contacts: tuple[str, ...],
    tick_ms: int,
    advertise_addr: str | None,
    cluster_id: str,
    topology: Topology | None,
    settle: Settle,
) -> None:
    """Run one member of the meta-root, the Raft group of 1, 3 or 5 members that stores the cluster metadata."""
    from nokv.cluster.metaroot.server import RootConfig

    # 1. The topology file supplies what the flags leave out.
    members = parse_peers(peers, "--peer")
    if topology is not None and not (addr and workdir and members):
        from nokv.local.topology import root_peer

        listed = root_peer(topology, node_id)
        addr = addr or listed.addr
        workdir = workdir or listed.work_dir
        if not members:
            members = {peer.node_id: peer.addr for peer in topology.meta_root.peers}
            members[node_id] = listed.addr if is_wildcard(addr) else addr
    addr = addr or "127.0.0.1:2380"
    members = _with_contacts(members or {node_id: addr}, contacts)
    if not workdir:
        raise UsageError("a meta-root needs a directory", hint="--workdir DIR, or --config FILE with a work_dir")
    if node_id not in members:
        raise UsageError(f"--peer does not name this node: {node_id}", hint=f"add --peer {node_id}={addr}")

    # 2. Decide whether this member may found a cluster. A cluster id or a contact shows that one exists already.
    cluster_exists = bool(cluster_id or contacts)
    if joins and len(members) == 1 and not cluster_exists and not _has_been_member(workdir):
        raise UsageError("--join needs a member to ask", hint="--peer ID=HOST:PORT of one that runs")
    joins = joins or cluster_exists
    if len(members) not in (1, 3, 5) and not joins:
        if not _has_been_member(workdir):
            raise UsageError(f"a meta-root has 1, 3 or 5 members, not {len(members)}")
        joins = True  # Only a new meta-root needs 1, 3 or 5 members. An existing one may be changing its size.

    # 3. Run it, under an address that the other members can call.
    daemon = settle(addr, workdir)
    others = [address for number, address in members.items() if number != node_id]
    members[node_id] = advertised_address(members[node_id], advertise_addr, others)
    config = RootConfig(node_id, addr, workdir, members, tick_interval_s=tick_ms / 1000, joins=joins)
    run_loop(_run_meta_root(config, f"meta-root node={node_id} addr={addr}", daemon, cluster_id))


def _has_been_member(workdir: str) -> bool:
    """Return True if the directory records that it was a member of a meta-root in an earlier run."""
    from nokv.cluster.multiraft.membership.directory import read_member
    from nokv.env.files import OsFiles

    record = read_member(workdir, OsFiles())
    return record is not None and bool(record.peer_id)


async def _run_meta_root(config: RootConfig, ready: str, daemon: DaemonOptions, cluster_id: str) -> None:
    from nokv.cluster.metaroot.server import RootServer, ServerPorts

    server = RootServer(config, ports=ServerPorts.over(daemon.tls, daemon.limits, cluster_id))
    await run_daemon(server, lambda: ready, daemon, server.waits_for, server.refused)
    if server.refusal is not None:
        raise server.refusal


@configurable("coordinator")
@click.group(
    "coordinator",
    cls=LazyGroup,
    lazy={"status": (".cluster.coordinator:status", "Alias of `nokv lease`.")},
    hidden=("status",),  # the same as `nokv lease`
    invoke_without_command=True,
)
@click.option("--addr", metavar="HOST:PORT", show_default="127.0.0.1:2379", help="Listen on this address.")
@click.option(
    "--coordinator-id",
    default="coordinator-1",
    show_default=True,
    help="The name under which it holds the lease. Must be unique in the cluster.",
)
@click.option(
    "--root-peer",
    "root_peers",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="A meta-root's id and address (repeatable).",
)
@contact_option
@click.option(
    "--workdir",
    type=click.Path(),
    help="Run a single meta-root inside this process, with this data directory, instead of --root-peer.",
)
@click.option(
    "--lease-ttl",
    "lease_ttl_s",
    type=click.FloatRange(0.1),
    default=4.0,
    show_default=True,
    help="Duration of the lease, in seconds. A standby coordinator takes over once it has expired.",
)
@click.option(
    "--lease-renew-before",
    "renew_s",
    type=click.FloatRange(0.01),
    default=3.0,
    show_default=True,
    help="Renew the lease this many seconds before it expires.",
)
@click.option(
    "--id-start",
    type=POSITIVE,
    default=1,
    show_default=True,
    help="The first id to allocate, unless higher ones were allocated before.",
)
@click.option(
    "--ts-start",
    type=POSITIVE,
    default=1,
    show_default=True,
    help="The first timestamp to allocate, unless higher ones were allocated before.",
)
@click.option(
    "--replicas",
    type=click.IntRange(0),
    default=0,
    help="Keep this many replicas of each region, balanced over the stores. 0 leaves replicas where they are.",
)
@click.option(
    "--store-grace",
    "store_grace_s",
    type=click.FloatRange(1),
    default=300.0,
    show_default=True,
    help="Seconds without a heartbeat after which a store's replicas are rebuilt on other stores.",
)
@click.option(
    "--spread-leaders",
    is_flag=True,
    help="Always spread the leaders over the stores. By default they spread when a store's processor is the limit.",
)
@click.option(
    "--watch-retention",
    "watch_retention_s",
    type=click.IntRange(1),
    default=900,
    show_default=True,
    help="Seconds for which the changes after a watcher's position are kept when it is away. At most three days.",
)
@server_options
def coordinator(
    addr: str | None,
    coordinator_id: str,
    root_peers: tuple[str, ...],
    contacts: tuple[str, ...],
    workdir: str | None,
    lease_ttl_s: float,
    renew_s: float,
    id_start: int,
    ts_start: int,
    replicas: int,
    store_grace_s: float,
    spread_leaders: bool,
    watch_retention_s: int,
    advertise_addr: str | None,
    cluster_id: str,
    topology: Topology | None,
    settle: Settle,
) -> None:
    """Run a coordinator, which serves routes, ids and timestamps. All of its durable state is in the meta-root.

    With --workdir instead of --root-peer, the process also runs a single meta-root, which is convenient for
    development. With only --addr, that meta-root is temporary, and nothing is kept when the process stops.
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    from nokv.cluster.coordinator.server import CoordinatorConfig

    # 1. The topology file supplies what the flags leave out.
    roots = parse_peers(root_peers, "--root-peer")
    all_coordinators: tuple[str, ...] = ()
    if topology is not None:
        listed = topology.coordinator
        advertise_addr = advertise_addr or _instead_of_wildcard(addr, listed.addr)
        addr = addr or listed.addr
        if not roots and workdir is None:
            roots = {peer.node_id: peer.addr for peer in topology.meta_root.peers}
            if not roots:
                workdir = listed.work_dir or None
        if listed.standbys:
            all_coordinators = (listed.addr, *listed.standbys)
    roots = _with_contacts(roots, contacts)

    # 2. The meta-root is either in other processes or in this one. A temporary one must be asked for with an address.
    has_own_root = workdir is not None
    is_temporary = bool(addr) and not roots and not has_own_root
    addr = addr or "127.0.0.1:2379"
    has_exactly_one_root = [bool(roots), has_own_root, is_temporary].count(True) == 1
    if not has_exactly_one_root:
        raise UsageError(
            "a coordinator needs a meta-root",
            hint="--root-peer ID=HOST:PORT, or --workdir DIR for one inside this process, or only --addr HOST:PORT "
            "for one that keeps nothing",
        )

    # 3. The lease must be renewed before it ends.
    if renew_s >= lease_ttl_s:
        raise UsageError("--lease-renew-before must be smaller than --lease-ttl", hint="give a larger --lease-ttl too")

    # 4. Run it.
    daemon = settle(addr, workdir)
    advertise_address = advertised_address(addr, advertise_addr, roots.values())
    with ExitStack() as stack:
        if is_temporary:
            workdir = stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-coordinator-"))
            logging.getLogger("nokv.coordinator").warning(
                "without --workdir or --root-peer, this coordinator keeps nothing: once it stops, the stores that "
                "have joined it need `nokv root recover`"
            )
        config = CoordinatorConfig(
            coordinator_id=coordinator_id,
            address=addr,
            advertise_address=advertise_address,
            root_peers=roots or None,
            workdir=workdir,
            coordinators=all_coordinators,
            introduces_itself=True,
            lease_ttl_s=lease_ttl_s,
            lease_renew_before_s=renew_s,
            id_start=id_start,
            ts_start=ts_start,
            replicas=replicas,
            replicas_up_to=bool(os.environ.get(LOCAL_VARIABLE)),  # `cluster up` asks for 3 even with one store.
            store_grace_s=store_grace_s,
            spread_leaders=spread_leaders,
            watch_retention_s=watch_retention_s,
        )
        run_loop(_run_coordinator(config, daemon, cluster_id))


def _instead_of_wildcard(addr: str | None, listed: str) -> str | None:
    """Return the address from the topology file if the server listens on a wildcard address, and otherwise None."""
    return listed if addr and is_wildcard(addr) and not is_wildcard(listed) else None


async def _run_coordinator(config: CoordinatorConfig, daemon: DaemonOptions, cluster_id: str) -> None:
    from nokv.cli.commands.servers.readiness import coordinator_readiness
    from nokv.cli.commands.servers.upgrading import UpgradingCoordinator
    from nokv.cluster.metaroot.server import ServerPorts

    server = UpgradingCoordinator(config, ports=ServerPorts.over(daemon.tls, daemon.limits, cluster_id))
    pages = {"/readyz": partial(coordinator_readiness, server, daemon.tls)}
    ready = f"coordinator id={config.coordinator_id} addr={config.address}"
    await run_daemon(server, lambda: ready, daemon, refused=server.refused, pages=pages)
    if server.refusal is not None:
        raise server.refusal


@configurable("serve")
@click.command()
@click.option("--addr", metavar="HOST:PORT", show_default="127.0.0.1:20160", help="Listen on this address.")
@click.option(
    "--workdir",
    type=click.Path(),
    help="The data directory: a promoted one, or an empty or missing one for a new store.",
)
@click.option(
    "--store-id", type=POSITIVE, required=True, help="This store's id. It must match the id recorded in the directory."
)
@click.option(
    "--coordinator-addr",
    "--coordinator",
    "--pd-addr",
    "coordinators",
    multiple=True,
    metavar="HOST:PORT",
    envvar="NOKV_COORDINATOR",
    shell_complete=complete_connections,
    help="A coordinator's address (repeatable).  [env: NOKV_COORDINATOR]",
)
@click.option(
    "--store-addr",
    "store_addrs",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="Another store's id and address, in addition to those that the coordinator reports (repeatable).",
)
@tick_option("--raft-tick-interval")
@click.option(
    "--election-tick",
    type=click.IntRange(2),
    default=10,
    show_default=True,
    help="Ticks without a leader before an election starts. A leader that stays connected gets up to 1.15 s.",
)
@click.option(
    "--heartbeat-tick", type=click.IntRange(1), default=2, show_default=True, help="Ticks between heartbeats."
)
@click.option(
    "--read-lease",
    is_flag=True,
    help="Let leaders serve reads under a lease, without contacting their followers. Needs clocks that run at "
    "nearly the same speed.",
)
@click.option(
    "--auto-split",
    "split_mib",
    type=click.IntRange(0),
    show_default="12288, or 512 if regions do not join",
    metavar="MIB",
    help="Split regions that are larger than this many MiB. 0 turns this off.",
)
@click.option(
    "--auto-merge",
    "merge_s",
    type=click.IntRange(0),
    default=300,
    show_default=True,
    metavar="SECONDS",
    help="Merge small neighbouring regions that have not been written for this long. 0 turns this off.",
)
@click.option(
    "--auto-join",
    "join_s",
    type=click.IntRange(0),
    default=30,
    show_default=True,
    metavar="SECONDS",
    help="Join neighbouring regions that have both been written for this long. 0 turns this off.",
)
@click.option(
    "--auto-split-busy",
    "split_ops",
    type=click.IntRange(100),
    metavar="OPS",
    help="Split regions that serve more than this many operations per second.",
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="zone=NAME",
    help="This store's failure zone. The coordinator puts a region's replicas in different zones.",
)
@click.option(
    "--snapshot-rate",
    "rate_mib",
    type=click.IntRange(1),
    metavar="MIB",
    help="Limit outgoing snapshots to this many MiB per second.",
)
@click.option(
    "--cache-mib",
    type=click.IntRange(1, 1 << 24),
    show_default="the engine's",
    help="Size of the block cache, in MiB. It holds decoded values that are read again.",
)
@click.option(
    "--write-buffer-mib",
    type=click.IntRange(1, 1024),
    show_default="the engine's",
    help="Size of one memtable, in MiB.",
)
@server_options
def serve(
    addr: str | None,
    workdir: str | None,
    store_id: int,
    coordinators: tuple[str, ...],
    store_addrs: tuple[str, ...],
    tick_ms: int,
    election_tick: int,
    heartbeat_tick: int,
    read_lease: bool,
    split_mib: int | None,
    merge_s: int,
    join_s: int,
    split_ops: int | None,
    labels: tuple[str, ...],
    rate_mib: int | None,
    cache_mib: int | None,
    write_buffer_mib: int | None,
    advertise_addr: str | None,
    cluster_id: str,
    topology: Topology | None,
    settle: Settle,
) -> None:
    """Run a store, which holds replicas of regions. It serves a promoted directory, or starts empty."""
    from nokv.cluster.raftstore.node import StoreConfig
    from nokv.cluster.raftstore.options import StoreOptions

    # 1. The topology file supplies what the flags leave out.
    coordinator_addrs = coordinators_of(coordinators)
    peers = parse_peers(store_addrs, "--store-addr")
    if topology is not None:
        from nokv.local.topology import store_section

        listed = store_section(topology, store_id)
        advertise_addr = advertise_addr or _instead_of_wildcard(addr, listed.addr)
        addr = addr or listed.addr
        workdir = workdir or listed.work_dir
        coordinator_addrs = coordinator_addrs or [topology.coordinator.addr]
        peers = {other.store_id: other.addr for other in topology.stores if other.store_id != store_id} | peers
    addr = addr or "127.0.0.1:20160"

    # 2. Check the result.
    if not workdir:
        raise UsageError("a store needs a directory", hint="--workdir DIR, or --config FILE with a work_dir")
    if not coordinator_addrs:
        raise UsageError(
            "serve needs a coordinator: it routes clients and knows the other stores",
            hint="--coordinator-addr HOST:PORT; start one with: nokv coordinator --workdir DIR",
        )
    for address in coordinator_addrs:
        split_address(address, "--coordinator-addr")
    if heartbeat_tick >= election_tick:
        raise UsageError("--heartbeat-tick must be smaller than --election-tick")
    store_labels = _parse_labels(labels)

    # 3. Collect the limits of the store and of its engine. NOKV_STORE_OPTIONS overrides the flags.
    store_limits: dict[str, Any] = {
        "election_ticks": election_tick,
        "heartbeat_ticks": heartbeat_tick,
        "merge_after_s": merge_s,
        "join_after_s": join_s,
        "split_above_ops": split_ops or 0,
        "split_above_bytes": None if split_mib is None else split_mib * MIB,
    }
    sizes_mib = {"block_cache_bytes": cache_mib, "write_buffer_bytes": write_buffer_mib}
    engine_options = {name: mib * MIB for name, mib in sizes_mib.items() if mib is not None}
    for name, value in _limits_for_tests({field.name for field in fields(StoreOptions)}).items():
        limits = engine_options if name in ENGINE_LIMITS else store_limits
        limits[name] = value

    # 4. Run it.
    daemon = settle(addr, workdir)
    config = StoreConfig(
        workdir=str(Path(workdir)),
        store_id=store_id,
        address=addr,
        advertise_address=advertised_address(addr, advertise_addr, coordinator_addrs),
        store_addresses=peers,
        coordinators=coordinator_addrs,
        tick_interval_s=tick_ms / 1000,
        election_ticks=election_tick,
        heartbeat_ticks=heartbeat_tick,
        read_lease=read_lease,
        labels=store_labels,
        snapshot_bytes_per_s=(rate_mib or 0) * MIB,
        options=StoreOptions(**store_limits),
        engine_options=engine_options,
        tls=daemon.tls,
    )
    run_loop(_run_store(config, daemon, cluster_id))


def _parse_labels(texts: tuple[str, ...]) -> dict[str, str]:
    labels = {}
    for text in texts:
        name, _, value = text.partition("=")
        if name != "zone" or not 0 < len(value) <= ZONE_CHARACTERS_MAX:
            hint = f"--label zone=NAME, of up to {ZONE_CHARACTERS_MAX} characters"
            raise UsageError(f"--label {text!r}: the only label is a zone", hint=hint)
        labels[name] = value
    return labels


def _limits_for_tests(store_names: Collection[str]) -> dict[str, int]:
    """Parse NOKV_STORE_OPTIONS (`name=number,...`), with which tests lower the limits of the store and the engine."""
    limits = {}
    for setting in filter(None, os.environ.get("NOKV_STORE_OPTIONS", "").split(",")):
        name, _, number = setting.partition("=")
        if not number.isdecimal() or name not in (*store_names, *ENGINE_LIMITS):
            raise UsageError(f"NOKV_STORE_OPTIONS: {setting!r} is not name=number of a known limit")
        limits[name] = int(number)
    return limits


async def _run_store(config: StoreConfig, daemon: DaemonOptions, cluster_id: str) -> None:
    from nokv.admin.promotion.seed import remove_seed
    from nokv.cli.commands.servers.reindexing import reindexing
    from nokv.client.unlocking import Unlocker
    from nokv.cluster.clients.coordinator import CoordinatorClient
    from nokv.cluster.raftstore.control.stalls import report_stall, reporter_command
    from nokv.cluster.raftstore.node import StoreNode, StorePorts
    from nokv.env.processor import BusyClock
    from nokv.rpc.callers import dial_with
    from nokv.rpc.client import with_cluster
    from nokv.rpc.cluster import ClusterId
    from nokv.rpc.server import open_server
    from nokv.server.stalls import StallWatch

    # The store cannot import the client or the promotion, which are higher layers, so it gets them as ports.
    cluster = ClusterId(cluster_id)
    dial = with_cluster(dial_with(daemon.tls), cluster)
    client = CoordinatorClient(config.coordinators, dial=dial)
    unlocker = Unlocker(client.coordinators, daemon.tls)
    ports = StorePorts(
        server=partial(open_server, limits=daemon.limits),
        cpu_clock=BusyClock(shares_cores=is_loopback(config.advertise_address or config.address)),
        finish_lock=unlocker.finish,
        send_step=unlocker.send,
        client=unlocker,
        remove_seed=remove_seed,
    )
    node = StoreNode(config, client, cluster=cluster, ports=ports)

    def ready() -> str:
        _print_catalog(node.regions())
        return f"store id={config.store_id} addr={config.address} regions={len(node.regions())}"

    report = partial(report_stall, client.coordinators, dial, config.store_id)
    directory = os.path.abspath(config.workdir)
    reporter = reporter_command(config.coordinators, daemon.tls, config.store_id, directory)
    try:
        with StallWatch(directory, node.ticks, config.tick_interval_s, report, reporter):
            async with reindexing(node, client.coordinators, daemon.tls):
                await run_daemon(node, ready, daemon, node.waits_for)
    finally:
        await unlocker.close()


def _print_catalog(regions: Collection[Region]) -> None:
    """Print one line for each region that this store hosts, after a heading."""
    click.echo(f"catalog: {len(regions)} regions")
    for region in regions:
        bounds = f"[{bound(region.start_key)}, {bound(region.end_key)})"
        epoch = f"{region.epoch.conf_version}.{region.epoch.version}"
        peers = ", ".join(f"{peer.store_id}:{peer.peer_id} {peer.role.value}" for peer in region.peers)
        click.echo(f"  region {region.region_id} {bounds} epoch {epoch} {peers}")
