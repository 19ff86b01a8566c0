"""Checks whether a process of a cluster is ready to serve, with one query for each role."""

import socket

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.core.system import connect_admin
from nokv.cluster.control import NEWEST_FORMAT
from nokv.errors import NoKVError
from nokv.rpc.tls import Tls, split_address


def probe(role: str, address: str, tls: Tls | None = None, *, timeout_s: float = 1.0, needs_quorum: bool = True) -> str:
    """Return "" if the process is ready, and otherwise one line that says what it is waiting for.

    A NoKVError is returned as that line instead of being raised. Without `needs_quorum`, the process need not have
    found the other machines yet.
    """
    if role == "dashboard":
        return connect_error(address, timeout_s)
    try:
        if role == "etcd":
            from nokv.local.etcd_status import member_waits_for

            return member_waits_for(address, tls, timeout_s)
        return connect_admin(tls=tls, timeout_s=timeout_s).run(_waits_for, role, address, needs_quorum=needs_quorum)
    except NoKVError as error:
        return str(error)


async def _waits_for(admin: Admin, role: str, address: str, *, needs_quorum: bool) -> str:
    if role == "meta-root":
        return "" if (await admin.root(address).status()).leader_id or not needs_quorum else "no leader elected yet"
    if role == "coordinator":
        status = await admin.coordinator(address).status_message()
        # The conversion of an older cluster waits for the stores, which are started later.
        is_ready = status.lease_holder or status.lease.holder or status.awaits_conversion or not needs_quorum
        return "" if is_ready else "no lease yet"
    state = (await admin.store(address).execution_status()).restart.state
    return "" if state == "ready" else f"restart posture {state or 'unknown'}"


async def check_joined(admin: Admin, name: str, address: str) -> None:
    """Raise NotYet until the store `name` has heard that its new cluster is founded, and so takes replicas."""
    if NEWEST_FORMAT not in (await admin.store(address).execution_status(brief=True)).release.enabled:
        raise NotYet(f"{name} has not heard yet that the cluster is founded")


def connect_error(address: str, timeout_s: float) -> str:
    """Return "" if a process listens at `address`, and otherwise the reason why it cannot be reached."""
    try:
        socket.create_connection(split_address(address), timeout_s).close()
    except OSError as error:
        return str(error)
    return ""
