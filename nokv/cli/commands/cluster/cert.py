"""`nokv cert init | issue`: create certificates for a cluster that has no certificate authority of its own."""

from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, output_option
from nokv.rpc.certificates import CA_DAYS, IDENTITY_DAYS, init_ca
from nokv.rpc.certificates import issue as issue_certificate
from nokv.rpc.roles import Role

COMMANDS = {
    "init": (".cluster.cert:init", "Create a certificate authority in the directory CA."),
    "issue": (".cluster.cert:issue", "Issue a certificate into CA/NAME, for use as --tls-dir."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def cert() -> None:
    """Create certificates for --tls-dir. Copy CA/NAME to the machine that uses it, and keep CA/ca.key private."""


def _text(payload: dict[str, Any]) -> str:
    hosts = f" for {', '.join(payload['hosts'])}" if payload["hosts"] else ""
    role = f", role {payload['role']}" if payload["role"] else ""
    return f"{payload['directory']}: {payload['name']}{hosts}{role}, valid until {payload['not_after']}"


@click.command()
@click.argument("ca", type=click.Path())
@click.option("--name", default="NoKV CA", show_default=True, help="The authority's common name.")
@click.option("--days", type=int, default=CA_DAYS, show_default=True, help="Number of days until it expires.")
@output_option
def init(ca: str, name: str, days: int, output: str) -> None:
    """Create a certificate authority in the directory CA. Fails if the directory already has one."""
    issued = init_ca(ca, name=name, days=days, now=datetime.now(UTC))
    emit("cert-init", asdict(issued), output, _text)


@click.command()
@click.argument("ca", type=click.Path())
@click.argument("name")
@click.option(
    "--host", "hosts", multiple=True, metavar="HOST", help="A host name or IP address of the server (repeatable)."
)
@click.option("--days", type=int, default=IDENTITY_DAYS, show_default=True, help="Number of days until it expires.")
@click.option(
    "--role",
    type=click.Choice([role.value for role in Role]),
    help="The role, which decides what the holder may do.  [default: node with --host, otherwise admin; "
    "--renew keeps the role]",
)
@click.option("--renew", is_flag=True, help="Replace the certificate and key. Keeps the hosts, unless --host is given.")
@output_option
def issue(ca: str, name: str, hosts: tuple[str, ...], days: int, role: str | None, renew: bool, output: str) -> None:
    """Issue a certificate and key for NAME into CA/NAME: for a server with --host, and for a client without.

    A server's certificate must list every name and address by which it is reached. Running servers pick up a renewed
    certificate automatically.
    """
    issued = issue_certificate(ca, name, hosts, days=days, renew=renew, role=role, now=datetime.now(UTC))
    emit("cert-issue", asdict(issued), output, _text)
