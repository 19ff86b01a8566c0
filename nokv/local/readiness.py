"""Checks whether a process of a cluster is ready to serve, with one query for each role."""

from __future__ import annotations

import socket

from nokv.cluster.clients.blocking import AdminClient, CoordinatorAdmin, RootAdmin
from nokv.cluster.control import FORMATS
from nokv.errors import NoKVError
from nokv.rpc.tls import Tls, split_address

__all__ = ["awaited_format", "connect_error", "probe"]


def probe(role: str, address: str, tls: Tls | None = None, *, timeout_s: float = 1.0, needs_quorum: bool = True) -> str:
    """Return "" if the process is ready, and otherwise one line that says what it is waiting for.

    A NoKVError is returned as that line instead of being raised. Without `needs_quorum`, the process need not have
    found the other machines yet.
    """
    if role == "dashboard":
        return connect_error(address, timeout_s)
    try:
        if role == "meta-root":
            with RootAdmin(address, timeout_s=timeout_s, tls=tls) as root:
                return "" if root.status().leader_id or not needs_quorum else "no leader elected yet"
        if role == "etcd":
            from nokv.local.etcd_status import member_waits_for

            return member_waits_for(address, tls, timeout_s)
        if role == "coordinator":
            with CoordinatorAdmin(address, timeout_s=timeout_s, tls=tls) as coordinator:
                status = coordinator.status()
                return "" if status.lease_holder or status.lease.holder or not needs_quorum else "no lease yet"
        with AdminClient(address, timeout_s=timeout_s, tls=tls) as store:
            state = store.execution_status().restart.state
            return "" if state == "ready" else f"restart posture {state or 'unknown'}"
    except NoKVError as error:
        return str(error)


def awaited_format(name: str, address: str, tls: Tls | None) -> str:
    """Return "" if the store `name` of a new cluster uses all formats, and otherwise the one that it waits for."""
    with AdminClient(address, tls=tls) as store:
        enabled = store.execution_status(brief=True).release.enabled
    missing = [format_name for format_name in FORMATS if format_name not in enabled]
    return f"{name} has not heard yet that {missing[0]} is on" if missing else ""


def connect_error(address: str, timeout_s: float) -> str:
    """Return "" if a process listens at `address`, and otherwise the reason why it cannot be reached."""
    try:
        socket.create_connection(split_address(address), timeout_s).close()
    except OSError as error:
        return str(error)
    return ""
