"""Finds the names of a cluster's families, so that a command can print its raw keys."""

import click

import nokv
from nokv.cli.target import current_coordinators, current_tls_dir
from nokv.errors import NoKVError

TIMEOUT_S = 2.0
_NAMES = "nokv.cli.family_names"


def current_family_names() -> dict[int, str]:
    """Return the names of the families of the running command's cluster, by id. The cluster is asked only once.

    The result is empty if there is no cluster, or if it does not answer: diagnostics must work during an outage."""
    coordinators = current_coordinators()
    if not coordinators:
        return {}
    meta = click.get_current_context().meta
    if _NAMES not in meta:
        try:
            with nokv.connect(coordinators, timeout_s=TIMEOUT_S, tls_dir=current_tls_dir()) as client:
                meta[_NAMES] = {number: name for name, number in client._stored_families().items()}
        except NoKVError:
            meta[_NAMES] = {}
    names: dict[int, str] = meta[_NAMES]
    return names
