"""Kill, pause or partition one process of a local cluster for the duration of a `with` block, without root.

For example:

    with inflict("c", "partition", "store-2"):
        ...  # store-2 is running, but cannot reach any other process
"""

import http.client
import json
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

from nokv.admin.core.admin import Admin, require
from nokv.admin.core.system import connect_admin
from nokv.errors import NotSupported, PreconditionFailed, Unavailable, UsageError
from nokv.local import processes
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.server.partition import HEAL_SIGNAL, PARTITION_SIGNAL

__all__ = ["FAULTS", "check_fault", "inflict"]

ROLES = ("meta-root", "coordinator", "store")
ANSWER_S = 10.0


def inflict(directory: str | Path, fault: str, name: str) -> AbstractContextManager[None]:
    """Return a context manager that injects `fault` into the process `name`, and undoes it however the block ends.

    `directory` holds a local cluster, and `fault` is "kill", "pause" or "partition".
    """
    cluster = LocalCluster.load(directory)
    record = check_fault(cluster, fault, name)
    return FAULTS[fault](cluster, record)


def check_fault(cluster: LocalCluster, fault: str, name: str) -> ProcessRecord:
    """Return the record of the process `name`. Raise an error if the fault cannot be injected into it now."""
    if fault not in FAULTS:
        raise UsageError(f"there is no fault {fault!r}", hint=f"one of: {', '.join(FAULTS)}")
    record = cluster.get(name)
    if record.role not in ROLES:
        raise UsageError(f"{name} belongs to none of the three planes", hint="name a meta-root, coordinator or store")
    if not record.is_running:
        raise PreconditionFailed(f"{name} does not run", hint=f"nokv cluster start {name}")
    if fault == "partition" and _partitioned(record) is None:  # the signal would kill a process that does not expect it
        raise NotSupported(f"{name} cannot be partitioned", hint="use a cluster that runs wholly on this machine")
    return record


@contextmanager
def _kill(cluster: LocalCluster, record: ProcessRecord) -> Iterator[None]:
    try:
        with cluster.locked():
            cluster.kill(record.name)
        yield
    finally:
        if record.state == "dead":
            _revive(cluster, record.name)


def _revive(cluster: LocalCluster, name: str) -> None:
    try:
        with cluster.locked():
            if cluster.get(name).state == "dead":  # otherwise another command has restarted it or stopped the cluster
                cluster.start(name, wait=False)
    except PreconditionFailed as error:
        raise PreconditionFailed(f"{name} was not started again: {error}", hint=f"nokv cluster start {name}") from None


@contextmanager
def _pause(_cluster: LocalCluster, record: ProcessRecord) -> Iterator[None]:
    try:
        processes.send_signal(record.pid, record.identity, signal.SIGSTOP)
        yield
    finally:
        processes.send_signal(record.pid, record.identity, signal.SIGCONT)


@contextmanager
def _partition(_cluster: LocalCluster, record: ProcessRecord) -> Iterator[None]:
    async def check_partitioned() -> None:
        require(_partitioned(record), f"{record.name} is still connected")

    try:
        processes.send_signal(record.pid, record.identity, PARTITION_SIGNAL)
        connect_admin(wait_s=ANSWER_S, poll_s=0.01).run(Admin.until, check_partitioned)
        yield
    finally:
        processes.send_signal(record.pid, record.identity, HEAL_SIGNAL)


def _partitioned(record: ProcessRecord) -> bool | None:
    """Ask the process's metrics port whether it is partitioned. Return None if it does not support partitions."""
    try:
        with closing(http.client.HTTPConnection(record.metrics_address, timeout=ANSWER_S)) as connection:
            connection.request("GET", "/debug/vars")
            partitioned: bool | None = json.load(connection.getresponse()).get("partitioned")
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise Unavailable(f"{record.name} does not answer at {record.metrics_address}: {error}") from None
    return partitioned


FAULTS: dict[str, Callable[[LocalCluster, ProcessRecord], AbstractContextManager[None]]] = {
    "kill": _kill,
    "pause": _pause,
    "partition": _partition,
}
