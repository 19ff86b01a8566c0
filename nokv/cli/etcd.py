"""`nokv etcd`: run one member of a store that speaks the etcd v3 API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.target import POSITIVE, parse_peers
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.gateway.etcd.config import EtcdConfig
    from nokv.server.options import DaemonOptions

__all__ = ["etcd"]

COMMANDS = {
    "import": ("nokv.cli.etcd_files:import_", "Make a member's directory of a snapshot file of etcd."),
    "export": ("nokv.cli.etcd_files:export", "Write a stopped member's data as such a file."),
}


@click.group("etcd", cls=LazyGroup, lazy=COMMANDS, invoke_without_command=True, context_settings={"show_default": True})
@click.option("--workdir", type=click.Path(), help="This member's directory; created if it is missing.")
@click.option("--addr", metavar="HOST:PORT", show_default="its own --peer, or 127.0.0.1:2379", help="Listen here.")
@click.option("--node-id", type=POSITIVE, default=1, help="This member's id.")
@click.option("--peer", "peers", multiple=True, metavar="ID=HOST:PORT", help="Every member, this one too (repeatable).")
@click.option("--join", "joins", is_flag=True, help="Join a cluster that runs, after: etcdctl member add.")
@click.option("--name", default="", show_default="member-ID", help="Its name in the member list.")
@click.option(
    "--quota-backend-bytes", "quota_bytes", type=POSITIVE, default=2 << 30, help="More data raises the NOSPACE alarm."
)
@click.option("--max-request-bytes", "request_bytes_max", type=POSITIVE, default=1536 << 10, help="Limit of one write.")
@click.option("--max-txn-ops", "txn_operations_max", type=POSITIVE, default=128, help="Limit of one transaction.")
@click.option("--keep-revisions", type=click.IntRange(0), default=0, help="Compact older ones. 0: clients compact.")
@click.option(
    "--watch-progress-notify-interval",
    "progress_interval_s",
    type=click.FloatRange(0.5),
    default=600.0,
    help="Seconds between notices to idle watchers.",
)
@click.option(
    "--tick-interval", "tick_ms", type=click.IntRange(1), default=50, help="Milliseconds; 10 start an election."
)
@click.option("--metrics-addr", metavar="HOST:PORT", help="Serve /metrics, /healthz, /readyz here.")
@click.option("--tls-dir", type=click.Path(), help="ca.crt, tls.crt, tls.key: mutual TLS on every connection.")
@click.option("--insecure-listen", is_flag=True, help="Allow an address that others can reach, in plain text.")
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info", help="What goes to stderr."
)
def etcd(
    workdir: str | None, addr: str | None, node_id: int, peers: tuple[str, ...], tick_ms: int, **options: Any
) -> None:
    """Run a store that speaks the etcd v3 API: alone, or as one of 3 or 5 members.

    \b
    Example:
      nokv etcd --workdir data
      nokv etcd --workdir m1 --node-id 1 --peer 1=127.0.0.1:2379 --peer 2=127.0.0.1:22379 --peer 3=127.0.0.1:32379
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    from nokv.gateway.etcd.config import EtcdConfig
    from nokv.server.addresses import check_listen
    from nokv.server.daemon import run_loop
    from nokv.server.options import DaemonOptions

    if not workdir:
        raise UsageError("nokv etcd needs a directory", hint="--workdir DIR")
    members = parse_peers(peers, "--peer")
    addr = addr or members.get(node_id, "127.0.0.1:2379")
    common = {name: options.pop(name) for name in ("metrics_addr", "tls_dir", "insecure_listen", "log_level")}
    config = EtcdConfig(node_id, addr, workdir, members, tick_interval_s=tick_ms / 1000, **options)
    if node_id in members and common["tls_dir"] is None:
        check_listen(members[node_id], common["insecure_listen"])
    run_loop(_serve(config, DaemonOptions.settle(addr, workdir=workdir, **common)))


async def _serve(config: EtcdConfig, options: DaemonOptions) -> None:
    from nokv.gateway.etcd.server import EtcdServer
    from nokv.metaroot.server import ServerPorts
    from nokv.server.daemon import run_daemon

    server = EtcdServer(config, ports=ServerPorts.over(options.tls, options.limits))

    def ready() -> str:
        return f"etcd node={config.node_id} addr={server.address}"

    await run_daemon(server, ready, options, server.waits_for, server.refused)
    if server.refusal is not None:
        raise server.refusal
