"""Stores learn the coordinators that they were not started with. Real servers in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from nokv.cluster.clients.learning import LEARNED_MAX, LearnedCoordinators, follows_same_log
from nokv.errors import Busy, PreconditionFailed, Unavailable, WrongCluster
from nokv.pb import coordinator_pb2 as pb
from tests.sim.cluster.clients import connect
from tests.sim.cluster.status import status
from tests.sim.outages import holder_and_standby, in_cluster, restart, transact


async def move(sim, coordinator, address):
    coordinator.config = replace(coordinator.config, address=address, introduces_itself=True)
    await restart(sim, coordinator)


@pytest.mark.long(ci=True)
def test_a_standby_at_a_new_address_is_learned_and_forgotten():
    async def script(sim, db):
        holder, standby = holder_and_standby(sim)
        configured = list(sim.stores[0].node.control.coordinators)
        await move(sim, standby, "new:2379")
        await asyncio.sleep(8)
        assert (await status(sim, [holder.config.address, "new:2379"]))["problems"] == []
        standby.kill()
        await asyncio.sleep(18)
        assert all(store.node.control.coordinators == configured for store in sim.stores)

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_stores_serve_and_restart_after_all_coordinators_have_moved():
    async def script(sim, db):
        addresses = ["new-1:2379", "new-2:2379"]
        for coordinator, address in zip(sim.coordinators, addresses, strict=True):
            await move(sim, coordinator, address)
        for stores in (sim.stores[:1], sim.stores):  # In the second round, no running store knows the new addresses.
            await asyncio.gather(*(restart(sim, store) for store in stores))
            await asyncio.sleep(12)
            await transact(connect(sim.rpc, sim.judge, addresses, sim._rng()))
            assert (await status(sim, addresses))["problems"] == []

    in_cluster(script)


def test_a_store_refuses_a_coordinator_that_is_foreign_outdated_or_unreachable():
    async def script(sim, db):
        node = sim.stores[0].node
        link = node.link
        for error, cluster_id, incarnation in (
            (WrongCluster, "another", link.incarnation),
            (PreconditionFailed, link.cluster_id, link.incarnation - 1),
            (Unavailable, link.cluster_id, link.incarnation),
        ):
            with pytest.raises(error):
                await link.meet_coordinator("c9", "nowhere:2379", cluster_id, incarnation)
        assert "nowhere:2379" not in node.control.coordinators

    in_cluster(script)


def test_a_coordinator_on_a_copy_of_the_rooted_log_is_recognised_by_its_lease():
    def seeing(era, catch_up="current"):
        return pb.CoordinatorStatusResponse(lease={"era": era}, view={"catch_up": catch_up})

    assert follows_same_log(seeing(2), [seeing(1), seeing(2)])
    assert not follows_same_log(seeing(2), [seeing(1), seeing(2, "stalled")])
    assert follows_same_log(seeing(2), [seeing(1, "stalled")])


def test_a_coordinator_is_called_under_one_address_and_their_number_is_limited():
    addresses = ["name:1"]
    learned = LearnedCoordinators(addresses)
    learned.add("c1", "number:1")
    answer = pb.StoreHeartbeatResponse(coordinator_id="c1", address="number:1", view="v")
    learned.answered(dict.fromkeys(addresses, answer))
    learned.add("c1", "number:1")
    assert addresses == ["name:1"]
    for port in range(LEARNED_MAX):
        learned.add("c2", f"other:{port}")
    with pytest.raises(Busy):
        learned.add("c3", "last:1")
