"""`nokv doctor`: find problems of this machine that would affect NoKV, and suggest fixes."""

import os
from collections.abc import Iterable, Iterator
from typing import Any

import click

from nokv.cli.commands.data.status import cluster_view
from nokv.cli.output import counted, emit, output_option, table
from nokv.cli.target import Target, coordinators_of, current_tls_dir, db_option, load_cluster, tls_option
from nokv.errors import NoKVError
from nokv.local import checkup
from nokv.local.checkup import OK, PROBLEM, Finding

USUAL_ADDRESSES = ("127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:20160")
"""The default addresses of a coordinator, a meta-root and a store."""


@click.command()
@db_option("workdir", "directory", "coordinator", note="By default, the disk of the current directory is checked.")
@click.option(
    "--addr", multiple=True, metavar="HOST:PORT", help="Check that a server could listen on this address (repeatable)."
)
@tls_option
@output_option
def doctor(
    workdir: str | None, coordinator: tuple[str, ...], directory: str | None, addr: tuple[str, ...], output: str
) -> int:
    """Check versions, resource limits, ports, the clock, free disk space, fsync latency and certificates.

    Given a cluster, also check its health and its clock. The exit code is 1 if there is a problem; warnings do not
    count.
    """
    target = Target(workdir, coordinators_of(coordinator, directory), directory=directory)
    checks = [
        {"check": subject, **finding._asdict()}
        for subject, findings in _subjects(target, addr)
        for finding in _catching_errors(findings)
    ]
    fit = all(check["state"] != PROBLEM for check in checks)
    emit("doctor", {"ok": fit, "checks": checks}, output, _text)
    return 0 if fit else 1


def _subjects(target: Target, addresses: tuple[str, ...]) -> Iterator[tuple[str, Iterable[Finding]]]:
    """Yield the name and the findings of each check. `addresses` are those of --addr."""
    local = None if target.directory is None else load_cluster(target.directory)
    identities = list(filter(None, [current_tls_dir()]))  # the certificate folders to check
    yield "versions", checkup.versions()
    yield "limits", checkup.limits()

    # A local cluster adds the ports that its stopped processes will need, and the certificate of each process.
    if local is not None:
        stopped = [record for record in local.records if not record.is_running]
        addresses += tuple(address for record in stopped for address in (record.address, record.metrics_address))
        identities += [os.path.join(local.tls_dir, record.name) for record in local.records if local.tls_dir]
    if addresses or not target.coordinators:
        yield "ports", checkup.ports(addresses or USUAL_ADDRESSES, needed=bool(addresses))
    else:
        yield "ports", [Finding(OK, "no server is about to start; --addr checks one")]

    yield "clock", checkup.clock()
    if target.coordinators:
        yield "cluster", _health(target)
    yield "disk", checkup.disk(target.workdir or target.directory or ".")
    for identity in identities:
        yield "certificates", checkup.certificates(identity)
    if not identities:
        yield "certificates", [Finding(OK, "none in use; --tls-dir checks one")]


def _health(target: Target) -> Iterator[Finding]:
    """Yield the cluster's problems, and compare its clock with this machine's."""
    view = cluster_view(target)
    # The suggested commands belong to all problems together, so they are attached to the last one.
    for number, problem in enumerate(view["problems"], 1):
        yield Finding(PROBLEM, problem, "\n".join(view["next"]) if number == len(view["problems"]) else "")
    if view["healthy"]:
        yield Finding(OK, f"every process answers; {counted(len(view['regions']), 'region')}")
    if view["lease_holder"]:
        yield from checkup.cluster_clock(target.coordinators, current_tls_dir())


def _catching_errors(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings of one check. An exception becomes a finding, so that the other checks still run."""
    try:
        yield from findings
    except (NoKVError, OSError, ImportError) as error:
        yield Finding(PROBLEM, str(error), getattr(error, "hint", ""))


def _text(payload: dict[str, Any]) -> str:
    """Format the checks as a table, followed by each suggested command once."""
    checks = payload["checks"]
    rows = [(c["check"], "PROBLEM" if c["state"] == PROBLEM else c["state"], c["detail"]) for c in checks]
    steps = dict.fromkeys(f"next  {step}" for check in checks for step in check["next"].splitlines())
    return "\n".join([table(["check", "state", "found"], rows), *steps])
