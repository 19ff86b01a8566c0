"""Stores that return after the meta-root was rebuilt without them, and have regions that the new log lacks."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from nokv.admin.maintenance.lost_regions import RegionGoal, recover_regions
from nokv.admin.maintenance.move import move_region
from nokv.cli.losses import describe
from nokv.errors import NoKVError
from nokv.local.changes import SiteGoal
from nokv.local.recovery import MachineGoal
from tests.sim.cluster.status import sim_admin
from tests.sim.site.story import EPISODES, FIRST_KEYS, WAIT_S, SiteSim

pytestmark = pytest.mark.long(ci=True)

SURVIVOR = 4
"""This machine has no meta-root, and a replica of only the first of three regions."""


class Scripted(SiteSim):
    """A site of five machines, in which `script` runs in the place of an episode."""

    def __init__(self, script, places):
        super().__init__(EPISODES.index("move"))
        self.borders = [b"3-", b"6-"]
        self._script, self._places = script, places

    async def _story(self):
        await self._begin()
        await self._command("add", self._adding(self._new_machine()))
        admin = sim_admin(self, self.judge, wait_s=WAIT_S)
        for region, stores in zip(self.regions(), self._places, strict=True):
            await admin.until(partial(self._place, admin, region.region_id, stores), retry=NoKVError)
        await asyncio.sleep(10)  # In this virtual time, the stores delete the data that they have given away.
        for store in self.stores:  # A store that loses power then starts with these descriptors.
            store.life.call_soon(store.node.store.storage.db.flush)
        await asyncio.sleep(1)
        self._without_majority = [(b"", b"")]
        await self._script(self)

    async def _place(self, admin, region_id, stores):
        """Move the region to three stores. If `stores` is None, leave it a single replica on one of the first three."""
        region = await move_region(admin, region_id, stores or {1, 2, 3})
        if stores is None:
            (leader,) = [store for store, peer in self.operator.leaders() if peer.region_id == region_id]
            for peer in region.peers:
                if peer.store_id != leader.node_id:
                    await admin.store(leader.config.address).remove_peer(region_id, peer.peer_id)
        return region

    async def restart_often(self, number):
        """Give a store a high incarnation, and return that."""
        machine = self.machines[number]
        for _ in range(10):
            await machine.stop([machine.store.name])
            await machine.start([machine.store.name])
        return machine.store.node.link.incarnation

    def lose_the_others(self):
        for number in self.machines.keys() - {SURVIVOR}:
            self.machines[number].power_off()

    async def recover(self, number, **goal):
        machine = self.machines[number]
        report = await self._command("recover", self._recovery(machine, MachineGoal(**goal)), on=machine)
        assert not isinstance(report, NoKVError), self.picture()
        return report.regions

    async def keys(self):
        admin, db = sim_admin(self, self.judge, wait_s=WAIT_S), self._client()

        async def scan():
            return [key async for key, _ in db.scan(timeout_s=WAIT_S)]

        return await admin.until(scan, retry=NoKVError)

    def replicas_with(self, key):
        hosted = [peer for store in self.stores if store.serves for peer in store.hosted()]
        return {peer.region_id for peer in hosted if peer.region.contains(key)}


def play(script, places=({1, 2, 4}, {1, 2, 3}, {1, 2, 3})):
    with patch("tests.sim.site.machines.REPLICAS", 0):  # The coordinators leave the replicas where they are.
        Scripted(script, places).run()


def test_a_majority_that_returns_serves_its_keys_without_a_recovery():
    async def script(sim):
        await sim._client().put(b"7-last", b"paid", timeout_s=WAIT_S)
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        for number in (1, 2):  # The new log has never heard of store 3.
            sim.machines[number].boot()
        assert await sim.keys() == sorted([*FIRST_KEYS, b"7-last"])

    play(script)


def test_a_returning_coordinator_does_not_answer_its_store_from_the_lost_log():
    """Its meta-root has missed the store's last start, so that log would take the directory for an older copy."""

    async def script(sim):
        await sim.restart_often(3)
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        for number in (3, 1):
            sim.machines[number].boot()
            await asyncio.sleep(30)
        assert await sim.keys() == FIRST_KEYS

    play(script)


def test_a_majority_returns_after_the_third_machine_was_replaced():
    async def script(sim):
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        sim.lost = {2}
        sim.machines[5].boot()
        await asyncio.sleep(15)
        await sim._command("replace", sim._change(SiteGoal(add=[sim._new_machine()], replaced="host-2")))
        assert (await sim_admin(sim, sim.judge).state()).store(2).liveness == "tombstone"
        for number in (1, 3):
            sim.machines[number].boot()
        assert await sim.keys() == FIRST_KEYS

    play(script)


def test_an_outdated_replica_that_returns_first_does_not_keep_the_present_regions_out():
    async def script(sim):
        admin = sim_admin(sim, sim.judge, wait_s=WAIT_S)
        sim.machines[3].power_off()
        await asyncio.sleep(8)
        await admin.until(partial(move_region, admin, sim.regions()[2].region_id, {1, 2, 5}), retry=NoKVError)
        await sim._patiently(b"8-", partial(sim.operator.split, key=b"8-"))
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        for number in (3, 1, 2, 5):
            sim.machines[number].boot()
            await asyncio.sleep(20)
        assert [route.region for route in (await admin.state()).routes] == sim.regions()
        assert await sim.keys() == FIRST_KEYS

    play(script)


def test_the_data_of_a_region_that_has_moved_away_is_not_recovered_unasked():
    async def script(sim):
        admin, region_id = sim_admin(sim, sim.judge, wait_s=WAIT_S), sim.regions()[2].region_id
        await admin.until(partial(move_region, admin, region_id, {1, 2, 3}), retry=NoKVError)
        await sim._client().put(b"7-last", b"paid", timeout_s=WAIT_S)
        sim.lose_the_others()
        report = await sim.recover(SURVIVOR)
        assert [str(reason) for reason in report.skipped.values()] == [f"region {region_id} has moved to other stores"]
        for machine in sim.machines.values():
            machine.boot()
        assert b"7-last" in await sim.keys()

    play(script, places=({1, 2, 4}, {1, 2, 3}, {1, 2, 4}))


def test_lost_machines_that_return_together_do_not_overrule_the_recovered_regions():
    """Their meta-roots have a majority of the lost log for a moment, so nothing stops their replicas at the start."""

    async def script(sim):
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        await sim._client().put(b"7-last", b"paid", timeout_s=WAIT_S)
        for machine in sim.machines.values():
            machine.boot()
        await asyncio.sleep(30)
        assert await sim.keys() == sorted([*FIRST_KEYS, b"7-last"])

    play(script, places=[{1, 2, 4}] * 3)


def test_a_new_disk_starts_above_the_incarnations_that_the_other_stores_remember():
    async def script(sim):
        last_start = await sim.restart_often(3)
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        sim._meet_fate(sim.machines[3], "new_disk")
        await asyncio.sleep(5)
        assert sim.machines[3].store.node.link.incarnation > last_start

    play(script)


def test_the_hints_recover_the_keys_from_one_store_that_returns():
    async def script(sim):
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        sim.lost = {1, 2}
        for number in (3, 5):
            sim.machines[number].boot()
        await sim._follow_hints()
        assert await sim.keys() == FIRST_KEYS

    play(script)


def test_a_stopped_store_recovers_its_part_of_a_range_without_regions():
    async def script(sim):
        sim.lose_the_others()
        await sim.recover(SURVIVOR)
        machine = sim.machines[3]
        with machine.open_store(machine.role("store")[0]) as db:
            report = await recover_regions(sim_admin(sim, sim.judge), db, 3, RegionGoal(every_region=True))
        assert [(loss.region.start_key, loss.region.end_key) for loss in report.recovered] == [(b"3-", b"6-")]
        assert [loss.missing for loss in report.gone] == [[(b"6-", b"")]]
        assert "peer" in describe(report.recovered[0], 3)["loses"][0]  # The log does not know the other members.
        machine.boot()
        assert await sim._client().get(b"4-first", timeout_s=WAIT_S) == b"paid"

    play(script, places=({1, 3, 4}, {1, 2, 3}, {1, 2, 5}))


@pytest.mark.parametrize("owners", [{1, 2, 3}, None], ids=["three", "one"])
@pytest.mark.parametrize("have_stopped", [True, False], ids=["stopped", "cut_off"])
def test_the_former_owners_of_recreated_keys_stop_serving_them(have_stopped, owners):
    async def script(sim):
        if have_stopped:
            sim.lose_the_others()
        else:
            sim.machines[5].power_off()
            for number in (1, 2, 3):
                await sim.machines[number].stop([f"meta-root-{number}", f"coordinator-{number}"])
            sim.network.partition([1, 2, 3], [SURVIVOR])
            outside = {SURVIVOR, sim.judge.node_id, sim.operator_life.node_id}
            sim.links.blocked = {pair for a in (1, 2, 3) for b in outside for pair in ((a, b), (b, a))}
        sim.doomed = set(FIRST_KEYS[3:])
        await sim.recover(SURVIVOR)
        await sim.recover(SURVIVOR, recreate_empty=True)
        assert await sim.keys() == FIRST_KEYS[:3]
        (recreated,) = [
            region.region_id for region in sim.regions() if region.start_key == b"3-" and not region.end_key
        ]

        sim.network.heal()
        sim.links.blocked = set()
        for machine in sim.machines.values():
            machine.boot()
        await asyncio.sleep(30)
        assert sim.replicas_with(b"4-") == sim.replicas_with(b"7-") == {recreated}
        assert len({peer.region.epoch for store in sim.stores for peer in store.hosted() if peer.region_id == 1}) == 1
        await sim._follow_hints()
        assert await sim.keys() == FIRST_KEYS[:3]

    play(script, places=({1, 2, 4}, {1, 2, 3}, owners))
