"""The options that several server commands have."""

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from nokv.cli.options import combined
from nokv.rpc.limits import CONNECTIONS_MAX, STREAMS_MAX


def _file_option[F: Callable[..., Any]](flag: str, text: str) -> Callable[[F], F]:
    return click.option(flag, type=click.Path(), help=text)


mutual_tls_option = _file_option(
    "--tls-dir", "Use mutual TLS on every connection, with ca.crt, tls.crt and tls.key from this directory."
)
certificate_options = combined(
    _file_option("--cert-file", "This server's certificate and its intermediates (PEM), instead of --tls-dir."),
    _file_option("--key-file", "The private key of --cert-file (PEM)."),
    _file_option("--ca-file", "The authorities whose certificates are trusted (PEM)."),
)
limit_options = combined(
    click.option(
        "--max-connections",
        type=click.IntRange(1),
        default=CONNECTIONS_MAX,
        show_default=True,
        help="Maximum number of client connections.",
    ),
    click.option(
        "--max-concurrent-streams",
        "max_streams",
        type=click.IntRange(1, 1 << 30),
        default=STREAMS_MAX,
        show_default=True,
        help="Maximum number of concurrent calls on one connection.",
    ),
)
peer_option = click.option(
    "--peer",
    "peers",
    multiple=True,
    metavar="ID=HOST:PORT",
    help="A member's id and address. Name every member, including this one (repeatable).",
)
insecure_option = click.option(
    "--insecure-listen", is_flag=True, help="Allow listening on a non-loopback address without TLS."
)
metrics_option = click.option(
    "--metrics-addr", metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz on this address."
)
log_level_option = partial(
    click.option,
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    help="Lowest severity of the messages logged to stderr.",
)
