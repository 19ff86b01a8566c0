"""Loses a zone, a leader, the coordinator or a majority at one stage of a move, on six stores in three zones.

Consecutive seeds go through all pairs of a stage and a loss. A seed also chooses the move, whether a split or a merge
is requested at that stage, and which members miss the leader's last messages. The checks are:

- While a zone, the leader or the coordinator is away, every region takes writes, and a running swap ends.
- If the old or the new voters lose their majority, the manual's repair revives the region (repairs.py).
- Afterwards the move is finished or taken back, and the leaders agree with the rooted log.
- No acknowledged write is lost, except in a recovery.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from nokv.admin.maintenance.retire import drain_store
from nokv.cluster.coordinator import replicas
from nokv.cluster.coordinator.moves import PROMOTE, SWAP_VOTERS
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.topology.swaps import Swaps
from nokv.errors import Busy, NoKVError
from nokv.rpc.region import Region
from tests.sim.cluster.faults import POWER
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.repairs import RUN_S, TICK_S, WAIT_S, RepairSim
from tests.sim.cluster.world import ClusterReport
from tests.sim.control.mutants import Patch
from tests.sim.control.node import Process
from tests.sim.values import Violation

SERVED_S = 20.0
"""Several election timeouts, and the pauses of a client that tries again."""


def _is_proposing(leader: StorePeer) -> bool:
    return leader.serves_own_term and leader.raw.state.pending_conf_index > leader.applied_index


STAGES: dict[str, Callable[[StorePeer], bool]] = {
    "learner_proposed": _is_proposing,
    "learner_added": lambda leader: len(leader.region.peers) > 3,
    "learners_copied": lambda leader: (
        len(leader.raw.state.progress) > 3
        and leader.region.stores().issuperset(leader.region.destination)
        and all(one.match for one in leader.raw.state.progress.values())
    ),
    "swap_proposed": _is_proposing,
    "joint": lambda leader: len(leader.raw.state.membership.voters) > 3,
    "leave_proposed": _is_proposing,
    "joint_left": lambda leader: not leader.raw.state.membership.is_joint,
    "end_proposed": _is_proposing,
    "ended": lambda leader: not leader.region.former_voters,
}
"""The stages of a move in their order. Each condition on the leader is awaited after the one before it."""
CASES = list(product(STAGES, ("zone", "leader", "coordinator", "majority")))


class MoveSim(RepairSim):
    store_count = 6

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.stage, self.loss = CASES[seed % len(CASES)]
        self.zones = [self.stores[first::3] for first in range(3)]
        for name, stores in zip("abc", self.zones, strict=True):
            for store in stores:
                store.config = replace(store.config, labels={"zone": name})
        (self.coordinator,) = self.coordinators
        self.coordinator.config = replace(
            self.coordinator.config, replicas=0, spread_leaders=False, lease_ttl_s=3.0, lease_renew_before_s=1.0
        )
        self.sizes = {3}
        """The numbers of voters before and after the move."""
        self.leaves_all = False
        self.drained: StoreProcess | None = None

    def _draw_options(self) -> None:
        super()._draw_options()
        self.borders = self.borders[:1]

    def _run(self) -> ClusterReport:
        try:
            self.finish("the first step", self._begin_move(), WAIT_S)
            leader = self._reach_stage()
            self.finish("the loss", self._lose(leader), RUN_S)
            if not self.until(WAIT_S, lambda: not self._unfinished(), every_s=TICK_S):
                raise Violation(f"the move is neither finished nor taken back: {self._unfinished()}")
            self.finish("the last scan", self._check_writes(), WAIT_S)
        except (Violation, NoKVError) as error:
            raise Violation("\n  ".join([str(error), *self.history, self.picture()])) from error
        self.checks.look(replicas=True)
        self.checker.audit()
        return self._report(0)

    # -- the move -----------------------------------------------------------------------------------------------------
    async def _begin_move(self) -> None:
        """Drain a store, or take only the first step of `region move`, so that the coordinator has to finish it."""
        draw = self.random
        self.db = self._client()
        await self.db.put_many(dict.fromkeys(sorted(self.everywhere), b"paid"), timeout_s=WAIT_S)
        await asyncio.sleep(2 * TICK_S)
        kind = draw.choice(("drain", "drain", "command", "command", "command" if self.loss == "majority" else "growth"))
        zones = draw.sample(self.zones, 3)
        if kind == "drain":
            self.drained = zones[0][0]
            self._note(kind, self.drained.name)
            self.operator_life.spawn(drain_store(self._admin(), self.drained.node_id))
            return
        new = draw.randint(1, 3) if kind == "command" else 2
        stores = [zone[1] for zone in zones[:new]] + [zone[0] for zone in zones[new if kind == "command" else 0 :]]
        self.leaves_all = new == 3
        self.sizes.add(len(stores))
        self._note(kind, [store.name for store in stores])
        self.operator_life.spawn(self._add_learner(stores[0], [store.node_id for store in stores]))

    async def _add_learner(self, target: StoreProcess, destination: list[int]) -> None:
        ((store, _),) = self._leaders()
        peer_id = await self.operator._ids.alloc_id()
        leader = self._admin().store(store.config.address)
        with suppress(NoKVError):
            while True:
                with suppress(Busy):  # A join may come first. The command tries again too.
                    await leader.add_learner(
                        1, peer_id, target.node_id, target.config.address, 5.0, destination=destination
                    )
                    return
                await asyncio.sleep(TICK_S)  # This pause passes virtual time.

    def _leaders(self) -> list[tuple[StoreProcess, StorePeer]]:
        return [(store, peer) for store, peer in self.operator.leaders() if peer.region_id == 1]

    def _reach_stage(self) -> tuple[StoreProcess, StorePeer]:
        for name, is_reached in STAGES.items():

            def reached(is_reached: Callable[[StorePeer], bool] = is_reached) -> bool:
                return any(is_reached(peer) for _, peer in self._leaders())

            if not (reached() or self.until(WAIT_S, reached)):
                raise Violation(f"the move does not reach the stage {name}")
            if name == self.stage:
                break
        self._note(self.stage)
        return self._leaders()[0]

    # -- the loss -----------------------------------------------------------------------------------------------------
    async def _lose(self, leader: tuple[StoreProcess, StorePeer]) -> None:
        draw, (store, peer) = self.random, leader
        members = [one for one in self.stores if peer.region.peer_on(one.node_id)]
        self._interfere(peer.region)
        writes = [asyncio.ensure_future(self._try_write(b"0-racing-%d" % number)) for number in range(3)]
        for member in draw.sample(members, draw.randrange(len(members))):
            self.loop.world_later(draw.uniform(0.0, 0.004), self.links.blocked.add, (store.node_id, member.node_id))
        await asyncio.sleep(draw.choice((0.0, draw.uniform(0.0, 0.008))))
        victims: list[Process] = {
            "zone": draw.choice(self.zones),
            "leader": [store],
            "coordinator": [self.coordinator],
            "majority": draw.sample(members, 2),
        }[self.loss]
        self._note(self.loss, [victim.name for victim in victims])
        for victim in victims:
            if isinstance(victim, StoreProcess):
                victim.crash_mode = draw.choice(("process", *POWER))
            victim.kill()
        await asyncio.sleep(TICK_S)
        self.links.blocked.clear()
        if self.loss == "majority":
            await asyncio.gather(*writes)
            await self._repair(victims)
            return
        # Only a coordinator can tell the client of a region that has left all of its stores.
        has_route = self.loss != "coordinator" or not self.leaves_all
        await asyncio.gather(*writes, *map(self._write_soon, (b"0-during", b"9-during") if has_route else ()))
        await self._until_swapped()
        for victim in victims:
            victim.start()

    def _interfere(self, region: Region) -> None:
        """Perhaps request a split or a merge, and undo the drain."""
        if kind := self.random.choice(("", "split", "merge")):
            self._note(f"{kind}_in_swap" if region.former_voters else kind)
            self.operator_life.spawn(self.operator.change(kind))
        if self.drained is not None and self.random.random() < 0.5:
            self._note("undo")
            self.operator_life.spawn(self._undo_drain(self.drained))
            self.drained = None

    async def _undo_drain(self, store: StoreProcess) -> None:
        with suppress(NoKVError):  # If the store or the coordinator is lost first, the drain goes on.
            await drain_store(self._admin(), store.node_id, undo=True)

    async def _try_write(self, key: bytes) -> None:
        await asyncio.sleep(self.random.uniform(0.0, 0.004))
        with suppress(NoKVError):  # A write that fails promises nothing.
            await self.db.put(key, b"paid", timeout_s=2.0)
            self.acknowledged.add(key)
            self.told.done["put"] += 1

    async def _write_soon(self, key: bytes) -> None:
        deadline = self.loop.time() + SERVED_S
        while key not in self.acknowledged:
            if self.loop.time() > deadline:
                raise Violation(f"the region of {key!r} takes no write without the {self.loss}")
            await self._try_write(key)

    async def _until_swapped(self) -> None:
        deadline = self.loop.time() + SERVED_S
        while any(peer.region.former_voters for _, peer in self.operator.leaders()):
            if self.loop.time() > deadline:
                raise Violation(f"a swap does not end without the {self.loss}")
            await asyncio.sleep(TICK_S)

    async def _repair(self, victims: list[StoreProcess]) -> None:
        self.lost, self.leaving = list(victims), victims
        await asyncio.sleep(SERVED_S / 4)  # The survivors may still commit the beginning of the swap.
        regions = [peer.region for store in self.stores for peer in store.hosted()]
        if any(region.former_voters and not self._has_majority(region) for region in regions):
            self._note("recover_in_swap")
        await self.operator_life.spawn(self._follow_the_manual())

    # -- the end ------------------------------------------------------------------------------------------------------
    def _unfinished(self) -> str:
        for region in self._regions():
            is_moving = region.destination or region.former_voters or region.stores() != region.voter_stores()
            if is_moving or len(region.peers) not in self.sizes:
                return str(region)
            if self.drained is not None and region.peer_on(self.drained.node_id):
                return f"{self.drained.name} still has {region}"
        return self.checks.disagreement(self.checker.state.regions)


# -- planted bugs -----------------------------------------------------------------------------------------------------
def _without_swaps(next_step: Any) -> Any:
    def one_by_one(region: Any, leader_store: int, stores: Any, **options: Any) -> Any:
        step = next_step(region, leader_store, stores, **options)
        if step is None or step.kind != SWAP_VOTERS:
            return step
        learners = [peer for peer in region.peers if peer.store_id not in region.voter_stores()]
        leaving = sorted(region.stores() - stores, key=lambda store_id: store_id == leader_store)
        if len(learners) >= len(leaving):
            return replace(step, kind=PROMOTE, store_id=learners[0].store_id, peer_id=learners[0].peer_id)
        voters = replace(region, peers=tuple(peer for peer in region.peers if peer not in learners))
        return next_step(voters, leader_store, region.voter_stores() - {leaving[0]}, **options)

    return one_by_one


def _only_by_its_proposer(follow: Any) -> Any:
    return lambda swaps, peer: peer.pending_change and follow(swaps, peer)


MOVE_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "voter_added_before_removal": ((replicas, "next_step", _without_swaps),),
    "new_leader_ignores_swap": ((Swaps, "follow", _only_by_its_proposer),),
}
