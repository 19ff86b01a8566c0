"""Runs the product's repair commands in a simulated cluster of five stores, beside a client that writes.

A seed chooses an accident, in which up to two stores die or are cut off, perhaps after a survivor has missed a split or
a merge. A careless operator then issues random commands: needlessly, twice, interrupted, and without reaching every
store. Finally a careful operator follows the manual. The checks are:

- A region is recovered only if the accident has taken its majority, and no other region loses an acknowledged write.
- A recovered region keeps every write that all replicas had, and every write after its recovery.
- A store that runs is never removed, and one that was replaced stays empty.
- A lost store that was only cut off stops when it reaches either a coordinator or a recovered store.
- The status is healthy in the end, and the leaders agree with the rooted log.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.recovery import Recovery
from nokv.admin.maintenance.repair import Goal, repair
from nokv.admin.maintenance.retire import drain_store, replace_store, retire_store
from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.errors import AmbiguousTimestamp, NoKVError, PreconditionFailed
from nokv.rpc.region import Region, StoreState
from tests.sim.cluster.clients import connect
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.status import sim_admin, status
from tests.sim.cluster.world import JUDGE, OPERATOR, ClusterReport, ClusterSim
from tests.sim.control.mutants import Patch
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor

TICK_S = 0.2
"""Slow ticks make the long waits of a repair cheap."""
WRITE_PAUSE_S = 1.0
ELECTION_S = 4.0
FENCED_S = 10.0
WAIT_S = 90.0
RUN_S = 900.0


class RepairSim(ClusterSim):
    store_count = 5

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for coordinator in self.coordinators:
            coordinator.config = replace(
                coordinator.config, replicas=3 * (seed % 2), lease_ttl_s=10.0, lease_renew_before_s=3.0
            )
        for root in self.roots:
            root.config = replace(root.config, tick_interval_s=TICK_S, tail_heartbeat_s=1.0)
        for store in self.stores:
            store.config = replace(store.config, tick_interval_s=TICK_S, heartbeat_interval_s=1.0)
        self.lost: list[StoreProcess] = []
        self.leaving: list[StoreProcess] = []
        """The lost stores, and the running ones that the operator may take out of service."""
        self.emptied: list[StoreProcess] = []
        self.recovered_on: list[StoreProcess] = []
        self.everywhere = {b"%d-first" % digit for digit in range(10)}
        self.acknowledged: set[bytes] = set()
        self.history: list[str] = []

    def _draw_options(self) -> None:
        super()._draw_options()
        self.coordinator_count = 1
        self.drift = 0.0
        self.borders = self.borders[:2]

    def _run(self) -> ClusterReport:
        try:
            self.finish("the repairs", self._story(), RUN_S)
        except (Violation, NoKVError) as error:
            raise Violation("\n  ".join([str(error), *self.history, self.picture()])) from error
        self.checks.look(replicas=True)
        self.checker.audit()
        return self._report(0)

    async def _story(self) -> None:
        await self._client().put_many(dict.fromkeys(sorted(self.everywhere), b"paid"), timeout_s=WAIT_S)
        writer = asyncio.ensure_future(self._write())
        await asyncio.sleep(self.random.uniform(1.0, 5.0))
        await self._accident()
        for _ in range(2):
            await self.operator_life.spawn(self._careless_command())
        await self.operator_life.spawn(self._follow_the_manual())
        await self._until_healthy()
        if writer.done():
            writer.result()
        writer.cancel()
        await self._check_writes()

    async def _check_writes(self) -> None:
        async def scan() -> set[bytes]:
            return {key async for key, _ in self._client().scan(timeout_s=WAIT_S)}

        try:
            found = await scan()
        except AmbiguousTimestamp:  # A region that had no leader when the coordinator returned has only now heard it.
            found = await scan()
        if missing := (self.everywhere | self.acknowledged) - found:
            raise Violation(f"acknowledged writes are lost: {sorted(missing)}")

    def _client(self) -> Any:
        return connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())

    async def _write(self) -> None:
        db = self._client()
        for number in count():
            key = b"%d-write-%d" % (self.random.randrange(10), number)
            with suppress(NoKVError):  # A write that fails promises nothing.
                await db.put(key, b"paid", timeout_s=WRITE_PAUSE_S)
                self.acknowledged.add(key)
                self.told.done["put"] += 1
            await asyncio.sleep(WRITE_PAUSE_S)

    def _note(self, kind: str, detail: object = "") -> None:
        self.faults.counts[kind] = self.faults.counts.get(kind, 0) + 1
        self.history.append(f"{self.loop.time():.1f} s: {kind} {detail}")

    def _regions(self) -> list[Region]:
        return list(self.checker.state.ranges.overlapping(b"", b""))

    def _survivors(self) -> list[StoreProcess]:
        return [store for store in self.stores if store not in self.lost]

    def _has_majority(self, region: Region) -> bool:
        return region.has_majority({store.node_id for store in self._survivors()})

    # -- the accident -------------------------------------------------------------------------------------------------
    async def _accident(self) -> None:
        draw = self.random
        self.leaving = draw.sample(self.stores[: draw.choice((3, 3, 4))], 2)
        self.lost = self.leaving[: draw.choice((0, 1, 2, 2))]
        absent = draw.choice([store for store in self.stores[:3] if store not in self.lost])
        if draw.random() < 0.5:
            self._note("absent", absent.name)
            absent.kill()
        change = self.operator_life.spawn(self.operator.change(draw.choice(("split", "split", "merge"))))
        await asyncio.wait([change], timeout=draw.choice((draw.uniform(0.0, 0.05), 4.0)))
        is_cut = draw.random() < 0.4
        others = [OPERATOR, JUDGE, *(number for number, one in self.processes.items() if one not in self.lost)]
        for store in self.lost:
            self._note("cut_off" if is_cut else "killed", store.name)
            store.may_be_fenced = True
            if is_cut:
                self.links.blocked.update(_links(store.node_id, others))
            else:
                store.kill()
        absent.start()
        await asyncio.sleep(draw.uniform(0.1, 3.0))

    # -- the commands -------------------------------------------------------------------------------------------------
    def _admin(self) -> Admin:
        return sim_admin(self, self.operator_life, wait_s=WAIT_S, say=self.history.append)

    async def _careless_command(self) -> None:
        draw = self.random
        commands: dict[str, Callable[[], Awaitable[object]]] = {
            "recover": partial(self._recover, draw.choice(self._survivors())),
            "replace": partial(self._replace, draw.choice(self.leaving), draw.choice((0, self.stores[4].node_id))),
            "replicate": self._replicate,
            "drain": partial(drain_store, self._admin(), draw.choice(self.leaving).node_id),
            "undo": partial(self._take_back, draw.choice(self.leaving)),
            "remove": partial(self._remove, draw.choice(self.stores)),
        }
        name = draw.choice([*commands, "recover", "replace"])
        hidden = [store.node_id for store in draw.sample(self._survivors(), draw.choice((0, 1, 3)))]
        self.links.blocked.update(_links(OPERATOR, hidden))
        for _ in range(draw.choice((1, 1, 2))):
            self._note(name, f"without reaching {hidden}")
            try:
                async with asyncio.timeout(draw.choice((draw.uniform(0.0, 0.05), draw.uniform(0.0, 6.0), 10.0))):
                    await commands[name]()
            except TimeoutError:
                self._note("interrupted")
            except NoKVError as error:
                self._note("refused", error)
        self.links.blocked.difference_update(_links(OPERATOR, hidden))

    async def _recover(self, store: StoreProcess) -> None:
        """Stop the store, run `nokv region recover --all` on its directory, and start it again."""
        self._note("stopped", store.name)
        store.kill()
        options = {"files": store.files, "clock": store.clock, "executor": StepExecutor(inline=True)}
        try:
            with nokv.open("store", mode="cluster", wal_retainers=("raft",), **options) as db:
                recovery = Recovery(db, store.node_id)
                plan = await recovery.plan(self._admin())
                for region in plan.regions:
                    is_resumed = store in self.recovered_on and len(region.peers) == 1
                    if self._has_majority(region) and not is_resumed:
                        raise Violation(f"{store.name} recovers {region}, which has a majority")
                    if not is_resumed:
                        self.acknowledged = {key for key in self.acknowledged if not region.contains(key)}
                self.recovered_on.append(store)
                if self.random.random() < 0.3:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(self.random.uniform(0.0, 0.01)):
                            await recovery.carry_out(self._admin(), plan)
                    self._note("recovery_cut_short")
                    await asyncio.sleep(0.1)
                    recovery = Recovery(db, store.node_id)
                    plan = await recovery.plan(self._admin())
                await recovery.carry_out(self._admin(), plan)
                self._note("recovered", plan.regions)
        finally:
            store.start()

    async def _replace(self, store: StoreProcess, successor: int = 0) -> None:
        await replace_store(self._admin(), Goal(store.node_id, successor))
        self._note("replaced", store.name)
        self.emptied.append(store)

    async def _take_back(self, store: StoreProcess) -> None:
        # Replacing a running store that has no replica only drains it, which the operator may take back.
        if store.up and self.checker.state.stores[store.node_id].state is StoreState.UP:
            self.emptied = [other for other in self.emptied if other is not store]
        await drain_store(self._admin(), store.node_id, undo=True)

    async def _remove(self, store: StoreProcess) -> None:
        # No command can tell a stopped store from one that is starting and has not reached a coordinator yet.
        while store.up and store.starting:
            await asyncio.sleep(0.001)  # This polls in virtual time, up to the command's timeout.
        await retire_store(self._admin(), store.node_id)

    async def _replicate(self) -> None:
        await repair(self._admin(), Goal())

    async def _follow_the_manual(self) -> None:
        await asyncio.sleep(ELECTION_S if len(self.lost) > 1 else 0.0)
        for store in self._survivors() * 2:
            if self._needs_recovery(store):
                store.stop()
                while store.stopping and store.up:
                    await asyncio.sleep(TICK_S)
                try:
                    await self._recover(store)
                except PreconditionFailed as error:  # Another store may have more of the region.
                    self._note("refused", error)
                await asyncio.sleep(1.0)
        await self._let_lost_stores_return()
        for store in self.leaving:
            is_offline = self.checker.state.stores[store.node_id].state is StoreState.OFFLINE
            if store in self.lost or (is_offline and store not in self.emptied):
                await self._replace(store)
        for store in self.lost:
            await retire_store(self._admin(), store.node_id)
        await self._replicate()

    def _needs_recovery(self, store: StoreProcess) -> bool:
        """Return True if a region of the store has no majority, or if its recovery was interrupted."""
        hosted = {peer.region_id: peer.region for peer in store.hosted()}
        for region in self._regions():
            local = hosted.get(region.region_id)
            is_current = local is not None and local.epoch >= region.epoch
            newest = local if is_current else region
            is_interrupted = len(region.peers) == 1 and not is_current
            if newest.peer_on(store.node_id) and (is_interrupted or not self._has_majority(newest)):
                return True
        return False

    async def _let_lost_stores_return(self) -> None:
        """Connect each store that was declared lost to some members. It must stop, and may then be started again."""
        for store in list(self.lost):
            if not self.checker.state.incarnations[store.node_id].lost:
                continue
            if store.up:
                peers = {one.store_id for peer in store.hosted() for one in peer.region.voters() if peer.is_leader}
                members = [one for one in self.recovered_on if one.node_id in peers] or self.coordinators
                self._note("returned", f"{store.name} to {members[0].name}")
                self.links.blocked.difference_update(_links(store.node_id, [members[0].node_id]))
                deadline = self.loop.time() + FENCED_S
                while store.serves:
                    if self.loop.time() > deadline:
                        raise Violation(f"{store.name} is lost and reaches {members[0].name}, but still runs")
                    await asyncio.sleep(TICK_S)
                store.kill()
            is_removed = self.checker.state.stores[store.node_id].state is StoreState.TOMBSTONE
            if not is_removed and self.random.random() < 0.5:
                self._note("restarted", store.name)
                self.lost.remove(store)
                self.links.blocked.difference_update(_links(store.node_id, [OPERATOR, JUDGE, *self.processes]))
                self.links.blocked.update(_links(store.node_id, [one.node_id for one in self.lost]))
                store.may_be_fenced = False
                store.start()
        for store in self.lost:
            store.kill()

    async def _until_healthy(self) -> None:
        deadline = self.loop.time() + WAIT_S
        if self.seed % 2 and any(store.up for store in self.emptied):
            await asyncio.sleep(5.0)  # This gives the balancer the time to make a mistake.
        while True:
            for store in self.emptied:
                if any(region.peer_on(store.node_id) for region in self._regions()):
                    raise Violation(f"{store.name} was replaced, and has replicas again")
            health = await status(self, self.coordinator_addresses)
            assert health is not None
            problem = "; ".join(health["problems"]) or self.checks.disagreement(self.checker.state.regions)
            if not problem:
                return
            if self.loop.time() > deadline:
                raise Violation(f"the cluster does not become healthy: {problem}")
            await asyncio.sleep(1.0)


def _links(node_id: int, others: list[int]) -> set[tuple[int, int]]:
    return {link for other in others for link in ((node_id, other), (other, node_id))}


# -- planted bugs -----------------------------------------------------------------------------------------------------
def _heartbeats_ignored(collect: Any) -> Any:
    """Let a recovery take every store that it cannot reach for dead."""

    async def only_answers(recovery: Recovery, admin: Admin) -> Any:
        evidence = await collect(recovery, admin)
        return replace(evidence, running=set(evidence.hosted))

    return only_answers


def _nobody_fenced(heartbeat: Any) -> Any:
    def accept(node: CoordinatorNode, report: Any) -> Any:
        return heartbeat(node, replace(report, incarnation=0))

    return accept


REPAIR_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "unreachable_means_lost": ((Recovery, "_evidence", _heartbeats_ignored),),
    "lost_stores_serve_on": ((CoordinatorNode, "store_heartbeat", _nobody_fenced),),
}
