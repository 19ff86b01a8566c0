"""`nokv grpc`: serve a directory or a cluster to gRPC clients in any language."""

from importlib import resources
from typing import TYPE_CHECKING, Any, cast

import click

from nokv.cli.commands.servers.options import certificate_options, limit_options, log_level_option, metrics_option
from nokv.cli.target import cluster_tls_option, coordinators_of, current_tls_dir, db_option
from nokv.errors import UsageError
from nokv.rpc.tls import Tls, load_tls
from nokv.server.config import configurable
from nokv.server.daemon import run_daemon, run_loop
from nokv.server.directory import gateway_directory
from nokv.server.options import DaemonOptions, tls_of

if TYPE_CHECKING:
    from nokv.api.protocols import AsyncStore

CLUSTER_TIMEOUT_S = 15.0
DIRECTORY_THREADS = 32
"""This many writes to a directory can wait for the same sync."""
SCAN_BYTES_MAX = 2 << 20


@configurable("grpc")
@click.command()
@click.option(
    "--addr", metavar="HOST:PORT", default="127.0.0.1:50051", show_default=True, help="Listen on this address."
)
@db_option("workdir", "directory", "coordinator", env=False, note="A missing directory is created.")
@click.option("--print-proto", is_flag=True, help="Print data.proto, which defines the service, and exit.")
@click.option(
    "--tls-dir", type=click.Path(), help="Require mutual TLS, with ca.crt, tls.crt and tls.key from this directory."
)
@certificate_options
@cluster_tls_option
@click.option("--insecure-listen", is_flag=True, help="Allow listening without TLS on an address other than loopback.")
@limit_options
@metrics_option
@log_level_option(help="Log messages of at least this level to stderr.")
def grpc(
    addr: str,
    workdir: str | None,
    directory: str | None,
    coordinator: tuple[str, ...],
    print_proto: bool,
    **common: Any,
) -> None:
    """Serve a directory or a cluster to gRPC clients in any language.

    Python programs can use the directory at the same time, if they open it with shared=True.

    \b
    Example:
      nokv grpc --db data
      nokv grpc --db 127.0.0.1:2379 --addr 127.0.0.1:50052
    """
    if print_proto:
        click.echo(resources.files("nokv.pb").joinpath("data.proto").read_text("utf-8"), nl=False)
        return
    from nokv.gateways.grpc.server import DataServer

    # 1. Check the target.
    coordinators = [] if workdir else coordinators_of(coordinator, directory)
    if not workdir and not coordinators:
        raise UsageError("nothing to serve", hint="--db DIRECTORY, or --db HOST:PORT of a coordinator")
    if any("://" in address for address in coordinators):
        raise UsageError("nokv grpc serves only NoKV's own databases", hint="--db HOST:PORT of a coordinator")

    # 2. Load two identities: one for the gRPC clients, and one for the calls to the cluster. What then remains in
    #    `common` are the options that every server has.
    files = [common.pop(name) for name in ("tls_dir", "cert_file", "key_file", "ca_file")]
    cluster_tls = None if workdir else load_tls(current_tls_dir())
    others = {"cluster": cluster_tls}
    options = DaemonOptions.settle(addr, tls=tls_of(*files), other_tls=others, workdir=workdir, **common)

    # 3. Serve until a signal arrives.
    async def serve() -> None:
        store = open_store(workdir, coordinators, cluster_tls)
        try:
            server = DataServer(store, addr, options.tls, options.limits)
            pages = {"/readyz": server.readiness}
            await run_daemon(server, lambda: f"grpc addr={server.address}", options, pages=pages)
        finally:
            await store.close()

    run_loop(serve())


def open_store(workdir: str | None, coordinators: list[str], tls_dir: str | Tls | None = None) -> AsyncStore:
    """Open a directory, or else connect to a cluster, with the options that `DataService` needs."""
    if not workdir:
        from nokv.client import connect_async

        client = connect_async(coordinators, timeout_s=CLUSTER_TIMEOUT_S, tls_dir=tls_dir)
        client.backend.orders_calls = False  # The calls come from independent clients, so none waits for another.
        return cast("AsyncStore", client)
    from nokv.aio.db import AsyncDB
    from nokv.aio.threads import Host
    from nokv.backup.opening import require_readable
    from nokv.engine.opening import open_db

    require_readable(workdir, write=True)
    with gateway_directory(workdir):
        db = open_db(workdir, shared=True, durability="sync")
    return cast("AsyncStore", AsyncDB(Host(DIRECTORY_THREADS, scan_bytes_max=SCAN_BYTES_MAX), db))
