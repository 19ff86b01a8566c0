"""Chooses the kind of target from its name."""

import os

from nokv.cli.connections import is_connection_name
from nokv.cli.locations import resolve_target
from nokv_shell.target import Target


def open_target(text: str, tls_dir: str | None = None) -> Target:
    """Open the target that `text` names, in any form that `--db` takes.

    The certificate comes from `tls_dir`, or else from the named connection, or else from NOKV_TLS_DIR.
    """
    kind, address, named_tls_dir = resolve_target(text)
    target: Target
    if kind == "workdir":
        from nokv_shell.directory import DirectoryTarget

        target = DirectoryTarget(address)
    else:
        from nokv_shell.cluster import ClusterTarget

        if kind == "coordinator" and "://" not in address:
            address = f"nokv://{address}"
        target = ClusterTarget(address, tls_dir or named_tls_dir or os.environ.get("NOKV_TLS_DIR") or None)
    if is_connection_name(text) and not os.path.isdir(text):
        target.label = text
    return target
