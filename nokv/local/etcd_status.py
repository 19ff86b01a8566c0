"""Queries the status of the etcd members of a local cluster."""

from collections.abc import Sequence
from typing import Protocol

from nokv.local.reports import EtcdStatus
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.blocking import open_blocking_channel
from nokv.rpc.etcd import EtcdStub
from nokv.rpc.tls import Tls

TIMEOUT_S = 2.0
SILENT = "it does not answer"


class Member(Protocol):
    """The fields of a `ProcessRecord` that are needed here."""

    name: str
    id: int
    address: str


def _status(address: str, tls: Tls | None, timeout_s: float) -> pb.StatusResponse:
    import grpc  # after nokv.rpc.blocking, which prepares its import

    with open_blocking_channel(address, tls=tls) as channel:
        try:
            status: pb.StatusResponse = EtcdStub(channel).Status(pb.StatusRequest(), timeout=timeout_s)
        except grpc.RpcError:
            return pb.StatusResponse(errors=[SILENT])
    return status


def member_waits_for(address: str, tls: Tls | None, timeout_s: float) -> str:
    """Return "" if the member serves requests, and otherwise its errors. An active alarm does not count as one."""
    return "; ".join(error for error in _status(address, tls, timeout_s).errors if "alarm:" not in error)


def etcd_status(members: Sequence[Member], tls: Tls | None) -> tuple[EtcdStatus, list[str]]:
    """Return the endpoints, leader and revision of the members, and one line for each problem."""
    answers = {member.name: _status(member.address, tls, TIMEOUT_S) for member in members}
    leaders = [member.name for member in members if answers[member.name].leader == member.id]
    facts: EtcdStatus = {
        "endpoints": [f"{'http' if tls is None else 'https'}://{member.address}" for member in members],
        "leader": max(leaders, key=lambda name: answers[name].raftTerm, default=None),
        "revision": max(status.header.revision for status in answers.values()),
    }
    return facts, [f"{name}: {'; '.join(status.errors).strip()}" for name, status in answers.items() if status.errors]
