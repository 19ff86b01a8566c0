"""`nokv etcd`: run one member of a store that speaks the etcd v3 API.

The command has two ways to say where the members are. With --addr and --peer, a member has an id and one port, as the
other servers of NoKV do. With etcd's URL flags it has a name and separate ports, so that it can replace etcd in an
existing deployment. The two cannot be mixed. Click parses only our own options: `etcd_flags.py` reads those of etcd,
and `etcd_settings.py` turns them into the configuration.
"""

import logging
import os
from functools import partial
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from nokv.cli.commands.servers.etcd_flags import OWN, Settings, gather, split_flags
from nokv.cli.commands.servers.options import (
    insecure_option,
    log_level_option,
    metrics_option,
    mutual_tls_option,
    peer_option,
)
from nokv.cli.main import LazyGroup
from nokv.cli.paths import data_directory
from nokv.cli.target import POSITIVE, parse_peers
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.gateways.etcd.config import EtcdConfig
    from nokv.rpc.tls import Tls
    from nokv.server.options import DaemonOptions

COMMANDS = {
    "import": (".servers.etcd_files:import_", "Create a member's directory from an etcd snapshot."),
    "export": (".servers.etcd_files:export", "Write a stopped member's data as an etcd snapshot."),
}


class _EtcdGroup(LazyGroup):
    """Removes etcd's flags from the command line before click parses it.

    Some of them, such as --name, are also declared as options below, but only so that --help lists them.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for param in self.params:
            if (name := param.opts[0].removeprefix("--")) in OWN:
                param.envvar = f"NOKV_ETCD_{name}".upper().replace("-", "_")

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        takes_value = {name: not getattr(param, "is_flag", False) for param in self.params for name in param.opts}
        if not ctx.resilient_parsing:
            ctx.meta["etcd.flags"], args = split_flags(args, takes_value)
        return super().parse_args(ctx, args)


@click.group(
    "etcd", cls=_EtcdGroup, lazy=COMMANDS, invoke_without_command=True, context_settings={"show_default": True}
)
@click.option("--workdir", type=click.Path(), help="This member's data directory. It is created if it is missing.")
@click.option("--config-file", metavar="FILE", help="Read etcd's YAML file instead of its flags and variables.")
@click.option("--max-connections", type=POSITIVE, default=10_000, help="Maximum number of client connections.")
@click.option(
    "--max-concurrent-streams",
    type=POSITIVE,
    default=100_000,
    help="Maximum number of concurrent calls on one connection.",
)
@click.option("--version", is_flag=True, help="Print the etcd version that this server is compatible with, and exit.")
@click.option(
    "--addr", metavar="HOST:PORT", show_default="its own --peer, or 127.0.0.1:2379", help="Listen on this address."
)
@click.option("--node-id", type=POSITIVE, default=1, help="This member's id.")
@peer_option
@click.option("--join", "joins", is_flag=True, help="Join a running cluster, after `etcdctl member add`.")
@click.option("--name", default="", show_default="member-ID", help="This member's name in the member list.")
@click.option(
    "--quota-backend-bytes",
    "quota_bytes",
    type=POSITIVE,
    default=2 << 30,
    help="Raise the NOSPACE alarm when the data exceeds this many bytes.",
)
@click.option(
    "--max-request-bytes",
    "request_bytes_max",
    type=POSITIVE,
    default=1536 << 10,
    help="Maximum size of one write request, in bytes.",
)
@click.option(
    "--max-txn-ops",
    "txn_operations_max",
    type=POSITIVE,
    default=128,
    help="Maximum number of operations in one transaction.",
)
@click.option(
    "--keep-revisions",
    type=click.IntRange(0),
    default=0,
    help="Compact automatically, keeping this many revisions. With 0, only clients compact.",
)
@click.option(
    "--watch-progress-notify-interval",
    "progress_interval_s",
    type=click.FloatRange(0.5),
    default=600.0,
    help="Seconds between progress notifications to idle watchers.",
)
@click.option(
    "--tick-interval",
    "tick_ms",
    type=click.IntRange(1),
    default=50,
    help="Length of a Raft tick, in milliseconds. The election timeout is 10 ticks.",
)
@click.option(
    "--table-format",
    type=click.IntRange(2, 4),
    help="Format of new tables.  [default: 4]",
)
@metrics_option
@mutual_tls_option
@click.option(
    "--ca-file",
    type=click.Path(),
    help="The trusted authorities (PEM). With --cert-file and --key-file, it replaces --tls-dir.",
)
@insecure_option
@log_level_option()
def etcd(**options: Any) -> None:
    """Run a store that speaks the etcd v3 API: alone, or as one of 3 or 5 members.

    It also takes etcd's own flags, ETCD_* variables and YAML file, such as --data-dir, --listen-client-urls,
    --initial-cluster and --cert-file. docs/reference/etcd.md lists them.

    \b
    Example:
      nokv etcd --workdir data
      nokv etcd --workdir m1 --node-id 1 --peer 1=127.0.0.1:2379 --peer 2=127.0.0.1:22379 --peer 3=127.0.0.1:32379
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        return
    from nokv import __version__
    from nokv.cli.commands.servers.etcd_settings import configure, listeners_of, log_level_of, tls_of, urls_of
    from nokv.gateways.etcd.config import EtcdConfig
    from nokv.gateways.etcd.files.restored import restored_members
    from nokv.gateways.etcd.member.directory import import_restored
    from nokv.gateways.etcd.services.maintenance import VERSION
    from nokv.server.addresses import check_listen
    from nokv.server.daemon import run_loop
    from nokv.server.directory import private_directory
    from nokv.server.options import DaemonOptions

    if options["version"]:
        click.echo(f"etcd Version: {VERSION}\nnokv Version: {__version__}")
        return

    # 1. Collect the settings from the flags, the variables and the file.
    flags = context.meta["etcd.flags"]
    settings = gather(flags, os.environ)
    options |= _options_in_file(context, settings)
    workdir = options["workdir"]
    addr = options["addr"]
    node_id = options["node_id"]
    peers = options["peers"]
    if options["ca_file"]:
        settings.values["trusted-ca-file"] = options["ca_file"]

    # 2. Decide which kind of addresses applies. Only etcd's kind has a default directory, NAME.etcd.
    by_id = bool(addr or peers or options["joins"] or options["tls_dir"] or node_id != 1)
    by_url = _uses_urls(settings, flags, by_id=by_id, workdir=workdir)
    workdir = workdir or data_directory(settings.text("data-dir"))
    if not workdir and not (by_url and settings.values):
        raise UsageError("nokv etcd needs a directory", hint="--workdir DIR")
    workdir = workdir or f"{settings.text('name', 'default')}.etcd"
    members = parse_peers(peers, "--peer")
    addr = addr or members.get(node_id, "127.0.0.1:2379")

    # 3. Build the configuration.
    config = EtcdConfig(node_id, addr, workdir, members, options["joins"], tick_interval_s=options["tick_ms"] / 1000)
    config.keep_revisions = options["keep_revisions"]
    config.engine_options["table_format"] = options["table_format"] or 0
    configure(config, settings)
    client_tls = tls_of(settings, "")
    peer_tls = tls_of(settings, "peer-")
    if by_url:
        config.name = config.name or "default"
        config.urls, peer_tls = urls_of(settings, client_tls, peer_tls, restored_members(workdir))
        config.certificate_users = settings.switch("client-cert-auth")
    else:
        client_tls = peer_tls = _one_identity(options["tls_dir"], client_tls, peer_tls)
        if client_tls is None:
            for address in (addr, members.get(node_id, addr)):
                check_listen(address, options["insecure_listen"])
    config.metrics = listeners_of(settings, "listen-metrics-urls", "", client_tls)

    # 4. Run the member. The notes wait until now, because `settle` sets up the log.
    daemon = DaemonOptions.settle(
        None,
        metrics_addr=options["metrics_addr"],
        insecure_listen=options["insecure_listen"],
        log_level=log_level_of(settings),
        tls=client_tls,
        other_tls={"peer": peer_tls},
        workdir=workdir,
        max_connections=options["max_connections"],
        max_streams=min(settings.number("max-concurrent-streams", options["max_concurrent_streams"]), 1 << 30),
    )
    for note in settings.notes:
        logging.getLogger("nokv.etcd").warning("%s", note)
    if os.path.isdir(workdir):
        with private_directory(workdir):
            import_restored(workdir)
    run_loop(_serve(config, daemon, peer_tls))


def _options_in_file(context: click.Context, settings: Settings) -> dict[str, Any]:
    """Return the options in OWN that the YAML file sets, except those that a flag or a variable sets too."""
    options = {}
    for param in context.command.params:
        key, name = param.opts[0].removeprefix("--"), str(param.name)
        if key in OWN and settings.text(key) and context.get_parameter_source(name) is ParameterSource.DEFAULT:
            value = settings.items(key) if param.multiple else settings.text(key)
            options[name] = param.type_cast_value(context, value)
    return options


def _one_identity(tls_dir: str | None, client_tls: Tls | None, peer_tls: Tls | None) -> Tls | None:
    """Return the certificate that a member without URL flags uses for both clients and members."""
    from nokv.rpc.tls import load_tls

    if peer_tls is not None:
        raise UsageError("--peer-cert-file goes with etcd's URL flags", hint="use --listen-peer-urls, or leave it out")
    if client_tls is None:
        return load_tls(tls_dir)
    if tls_dir:
        raise UsageError("--tls-dir excludes --cert-file, --key-file and --ca-file", hint="give one or the other")
    if not client_tls.files.client_certificates:  # Any client could act as a member.
        raise UsageError(
            "members need an authority to check each other against",
            hint="add --ca-file FILE, or use --listen-client-urls for clients without certificates",
        )
    return client_tls


def _uses_urls(settings: Settings, flags: dict[str, str], *, by_id: bool, workdir: str | None) -> bool:
    """Return True if etcd's settings give the addresses, and False if --addr and --peer do."""
    from nokv.cli.commands.servers.etcd_settings import ADDRESS_SETTINGS

    given = [name for name in ADDRESS_SETTINGS if settings.text(name)]
    if not by_id:
        return bool(given) or not workdir  # Without --workdir either, etcd's default URLs apply.
    # Flags and the file of --config-file conflict with our own addresses. Variables are only ignored.
    conflicting = [name for name in given if name in flags or "config-file" in flags]
    if conflicting:
        raise UsageError(f"--{conflicting[0]} excludes --addr, --peer, --node-id, --join and --tls-dir")
    settings.notes += [f"--{name} from the environment is ignored beside --addr or --peer" for name in given]
    return False


async def _serve(config: EtcdConfig, daemon: DaemonOptions, peer_tls: Tls | None) -> None:
    from nokv.cluster.metaroot.server import ServerPorts
    from nokv.gateways.etcd.front.site import PROBES
    from nokv.gateways.etcd.server import EtcdServer
    from nokv.server.daemon import run_daemon
    from nokv.server.vitals import vitals

    server = EtcdServer(config, ports=ServerPorts.over(peer_tls, daemon.limits), vitals=partial(vitals, daemon))

    def ready() -> str:
        return f"etcd node={config.node_id} addr={server.address}"

    async def probe(path: str, query: str) -> tuple[int, str, bytes]:
        response = await server.pages.probe(path, query)
        return response.status, response.content_type, response.body

    pages = {path: partial(probe, path) for path in PROBES}
    await run_daemon(server, ready, daemon, server.waits_for, server.refused, collectors=[server], pages=pages)
    if server.refusal is not None:
        raise server.refusal
