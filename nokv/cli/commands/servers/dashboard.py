"""`nokv dashboard`: serve a live web page about a cluster."""

import getpass
import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nokv.cli.commands.servers.options import certificate_options, log_level_option, metrics_option
from nokv.cli.notation import key_word
from nokv.cli.output import note
from nokv.cli.target import coordinators_of, current_tls, db_option, load_cluster, tls_option
from nokv.dashboard.tokens import links, load_tokens, new_tokens
from nokv.errors import UsageError
from nokv.local.dashboard import seed_of
from nokv.rpc.tls import CERTIFICATE_FILE, KEY_FILE, Tls, TlsFiles
from nokv.server.addresses import is_loopback
from nokv.server.config import configurable
from nokv.server.daemon import run_daemon, run_loop
from nokv.server.options import DaemonOptions, tls_of

if TYPE_CHECKING:
    from nokv.dashboard.server import DashboardConfig


@configurable("dashboard")
@click.command()
@db_option("directory", "coordinator")
@click.option(
    "--addr", metavar="HOST:PORT", default="127.0.0.1:8379", show_default=True, help="Listen on this address."
)
@click.option("--drills", is_flag=True, help="Let admins kill, pause and partition the processes of a local cluster.")
@click.option(
    "--workdir",
    type=click.Path(exists=True, file_okay=False),
    help="Also show the progress of this directory's promotion.",
)
@click.option(
    "--backups",
    metavar="REPOSITORY",
    envvar="NOKV_BACKUPS",
    help="Show the age of the newest backups in this repository.",
)
@click.option(
    "--tokens",
    type=click.Path(path_type=Path),
    help="File of access tokens, one NAME ROLE TOKEN per line. It is created if it is missing.",
)
@click.option(
    "--https-dir", type=click.Path(path_type=Path), help="Serve HTTPS with tls.crt and tls.key from this directory."
)
@click.option(
    "--allow-host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="A further host name by which browsers reach the dashboard (repeatable).",
)
@click.option("--insecure-listen", is_flag=True, help="Allow listening on a non-loopback address without HTTPS.")
@metrics_option
@tls_option
@certificate_options
@log_level_option()
def dashboard(
    coordinator: tuple[str, ...],
    directory: str | None,
    addr: str,
    drills: bool,
    workdir: str | None,
    backups: str | None,
    tokens: Path | None,
    https_dir: Path | None,
    hosts: tuple[str, ...],
    insecure_listen: bool,
    metrics_addr: str | None,
    cert_file: str | None,
    key_file: str | None,
    ca_file: str | None,
    log_level: str,
) -> None:
    """Serve a live web page about a cluster's health, load and regions. Prints the URL to open, with a token.

    \b
    Example:
      nokv dashboard --db 127.0.0.1:2379
      nokv dashboard --db c --drills
    """
    from nokv.dashboard.server import CONNECTIONS_MAX, DashboardConfig

    # 1. Check the options. A drill is a fault that an admin injects, such as killing a process.
    coordinators = coordinators_of(coordinator, directory)
    if not coordinators:
        raise UsageError("no cluster was named", hint="--db HOST:PORT, or --db DIRECTORY of a local cluster")
    if not is_loopback(addr):
        if drills:
            raise UsageError("a dashboard with drills listens on loopback only", hint="reach it with ssh -L")
        if https_dir is None and not insecure_listen:
            hint = "--https-dir DIR, or listen on 127.0.0.1, or pass --insecure-listen on a trusted network"
            raise UsageError(f"refusing to listen on {addr} in plain text: others could read the tokens", hint=hint)

    # 2. Describe the dashboard. `tls` is for its calls to the cluster, and `https` is for browsers.
    cluster = None if directory is None else load_cluster(directory)
    config = DashboardConfig(
        address=addr,
        tokens=new_tokens() if tokens is None else load_tokens(tokens),
        read_key=read_key,
        coordinators=coordinators,
        cluster=cluster,
        drills=drills,
        workdir=workdir or (seed_of(cluster) if cluster is not None else None),
        tls=tls_of(tls_dir=None, cert_file=cert_file, key_file=key_file, ca_file=ca_file) or current_tls(),
        https=None if https_dir is None else _browser_tls(https_dir),
        hosts=hosts,
        backups=backups,
    )

    # 3. Run it.
    options = DaemonOptions.settle(
        addr=None,  # It was checked above.
        metrics_addr=metrics_addr,
        insecure_listen=insecure_listen,
        log_level=log_level,
        tls=config.tls,
        other_tls={"https": config.https},
        max_connections=CONNECTIONS_MAX,
    )
    run_loop(_serve(config, tokens, options))


def read_key(text: str, family: str | None) -> bytes:
    """Return the key that the page's search is for. The dashboard reads no data, so a typed reading always wins."""
    word = key_word(text, family)
    return word.plain if word.typed is None else word.typed


def _browser_tls(directory: Path) -> Tls:
    """Load the certificate for browsers. The password of an encrypted key is asked for once, and kept for reloads."""
    key, password = directory / KEY_FILE, None
    if key.is_file() and os.access(key, os.R_OK) and b"ENCRYPTED" in key.read_bytes():
        try:
            password = getpass.getpass(f"Password of {key}: ")
        except EOFError:
            raise UsageError(f"{key} is encrypted", hint="start on a terminal, or remove its password") from None
    return Tls(TlsFiles(directory / CERTIFICATE_FILE, key, ca=None, client_certificates=False, password=password))


async def _serve(config: DashboardConfig, tokens: Path | None, options: DaemonOptions) -> None:
    """Run the dashboard until a signal arrives. `tokens` is the file of --tokens, or None for temporary tokens."""
    from nokv.dashboard.server import DashboardServer

    server = DashboardServer(config)

    def ready() -> str:
        if tokens is not None:  # tokens from a file outlive the process, so they must not be logged
            note(f"open {server.url} and enter a token of {tokens}")
        else:
            for role, link in links(server.url, config.tokens, drills=config.drills).items():
                click.echo(f"open as {role}: {link}")
        return f"dashboard url={server.url}"

    await run_daemon(server, ready, options, refused=server.failed)
