"""Runs `nokv cluster status` in a simulated cluster: the product's own collection and judgement, on other channels."""

import asyncio
from collections.abc import Callable
from typing import Any, Unpack

from nokv.admin.core.admin import Admin, Settings
from nokv.admin.maintenance.facts import TIMEOUT_S, collect
from nokv.admin.maintenance.health import judge
from nokv.admin.maintenance.reports import Health
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import Unavailable
from nokv.pb import admin_pb2_grpc, coordinator_pb2_grpc, root_pb2_grpc
from nokv.rpc.callers import Endpoint
from tests.sim.cluster.streams import StoreChannel
from tests.sim.cluster.world import ClusterSim
from tests.sim.control.host import Life


async def status(sim: ClusterSim, coordinators: list[str]) -> Health | None:
    """Return the status as it is seen from the clients' network, or None if no process answers."""
    try:
        return judge(await collect(sim_admin(sim, sim.judge).using(coordinators=coordinators), probe=True))
    except Unavailable:
        return None


def sim_admin(sim: ClusterSim, life: Life, **settings: Unpack[Settings]) -> Admin:
    """Return the `Admin` of a command that runs in the process `life`."""
    admin = Admin(SimNetwork(sim, life), SimAdminClock(sim), sim.coordinator_addresses, poll_s=0.5, timeout_s=TIMEOUT_S)
    return admin.using(**settings)


class SimNetwork:
    def __init__(self, sim: ClusterSim, life: Life) -> None:
        self._life = life
        self._sim = sim

    def _endpoint(self, address: str, make_stub: Any, timeout_s: float) -> Endpoint:
        return Endpoint(address, make_stub(StoreChannel(self._sim.rpc, self._life, address)), timeout_s)

    def root(self, address: str, timeout_s: float) -> RootCalls:
        return RootCalls(self._endpoint(address, root_pb2_grpc.RootStub, timeout_s))

    def coordinator(self, address: str, timeout_s: float) -> CoordinatorCalls:
        return CoordinatorCalls(self._endpoint(address, coordinator_pb2_grpc.CoordinatorStub, timeout_s), timeout_s)

    def store(self, address: str, timeout_s: float) -> StoreCalls:
        return StoreCalls(self._endpoint(address, admin_pb2_grpc.AdminStub, timeout_s))

    async def certificate_expiry_s(self, address: str, timeout_s: float) -> float | None:
        return None

    def with_tls(self, tls: object) -> SimNetwork:
        return self

    def close(self) -> None:
        pass


class SimAdminClock:
    def __init__(self, sim: ClusterSim) -> None:
        self._sim = sim

    def now_s(self) -> float:
        return self._sim.loop.time()

    def time_ms(self) -> int:
        return self._sim.coordinators[0].clock.time_ms()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def offload(self, work: Callable[[], Any], stop: Callable[[], None]) -> Any:
        return work()
