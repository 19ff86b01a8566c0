"""The methods of the etcd API, with one file for each service.

They validate a request and its caller, and then submit it to the log or run it as a read. `core` executes requests, and
the protocol (gRPC or JSON) is handled elsewhere. Read `gate.py` first, then `kv.py`.
"""

from functools import partial

from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.member.membership import Membership
from nokv.gateways.etcd.member.node import EtcdNode, replied
from nokv.gateways.etcd.member.questions import Questions
from nokv.gateways.etcd.member.renewals import Renewals
from nokv.gateways.etcd.services.auth import AuthService
from nokv.gateways.etcd.services.cluster import ClusterService
from nokv.gateways.etcd.services.gate import Gate
from nokv.gateways.etcd.services.kv import KvService
from nokv.gateways.etcd.services.lease import LeaseService
from nokv.gateways.etcd.services.maintenance import MaintenanceService
from nokv.gateways.etcd.services.watch import WatchService

__all__ = ["Services"]


class Services:
    """All services of one member. `unary` and `streams` map gRPC paths to methods."""

    def __init__(self, node: EtcdNode, membership: Membership, questions: Questions, renewals: Renewals) -> None:
        self.membership = membership
        self.node = node
        self.gate = gate = Gate(node)
        self.unary, self.streams = gate.unary, gate.streams
        KvService(gate).register()
        WatchService(gate).register()
        LeaseService(gate, questions, renewals).register()
        ClusterService(gate, membership).register()
        MaintenanceService(gate, membership).register()
        AuthService(gate).register()

    async def call(self, path: str, request: bytes, caller: Caller) -> bytes:
        return await replied(partial(self.unary[path], request, caller))

    async def close(self) -> None:
        await self.gate.close()
