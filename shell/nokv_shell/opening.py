"""Chooses the kind of target from its name."""

from __future__ import annotations

import os

from nokv.cli.connections import connection_of
from nokv_shell.target import Target

__all__ = ["open_target"]


def open_target(text: str, tls_dir: str | None = None) -> Target:
    """Open the target that `text` names.

    `nokv://HOST:PORT[,HOST:PORT]` and `HOST:PORT` name the coordinators of a cluster. A directory that contains
    cluster.json is a local cluster, and any other directory is an embedded database. `@NAME` is a named connection.
    The certificate is that of `tls_dir`, or else the connection's, or else that of NOKV_TLS_DIR.
    """
    if (connection := connection_of(text)) is not None:
        target = open_target(connection.address, tls_dir or connection.tls_dir)
        target.label = text
        return target
    if "://" in text or os.path.isfile(os.path.join(text, "cluster.json")):
        from nokv_shell.cluster import ClusterTarget

        return ClusterTarget(text, tls_dir or os.environ.get("NOKV_TLS_DIR") or None)
    if text.rpartition(":")[2].isdigit() and ":" in text and not os.path.exists(text):
        return open_target(f"nokv://{text}", tls_dir)
    from nokv_shell.directory import DirectoryTarget

    return DirectoryTarget(text)
