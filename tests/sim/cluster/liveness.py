"""The liveness mode of the cluster simulator: a healthy core must serve, whatever the other processes do.

    python -m tests.sim liveness --seeds 0:1000

After a time of random faults, the core is healed: two of three meta-roots, one coordinator, and a majority of each
region's voters. The other processes stay frozen, dead, slow or cut off for good (`tests/sim/outsiders.py`). Servers and
clients have the default options of the commands and of `nokv.connect`. From RECOVERY_S on, old clients and a new one
must complete every kind of operation within SERVED_S, and the replicas of the core must catch up.

A cut may affect any of a process's links, in one direction or in both. A coordinator may also be restarted behind a
firewall or with a wrong advertised address, after which the other one is restarted. In some seeds a leader of the core
is cut off from a follower. That follower may stay behind, so the status must report it.

The status is the product's own, and is checked in both directions. If it is healthy, a transaction over all regions
must succeed. At the end all faults are healed, and within SOUND_S it must be healthy.
"""

import asyncio
from dataclasses import replace
from typing import Any, TypeGuard

from nokv.admin.maintenance import health as health_module
from nokv.admin.maintenance.reports import Health
from nokv.cli.commands.servers import planes
from nokv.client import AsyncClusterClient
from nokv.cluster.coordinator.fitness import Fitness
from nokv.errors import NoKVError
from nokv.rpc.region import PeerRole
from tests.sim.cluster.checks import confirmed_leaders
from tests.sim.cluster.clients import SimClient, connect
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.status import status
from tests.sim.cluster.world import FIRST_CLIENT, JUDGE, LOOK_S, ClusterReport, ClusterSim
from tests.sim.control.mutants import Patch
from tests.sim.control.node import CoordinatorProcess, Process, RootProcess
from tests.sim.outsiders import DIRECTIONS, cut, strike
from tests.sim.values import Violation

FIRE_S = 2.0
CALM_S = 5.0
RECOVERY_S = 12.0
SERVED_S = 18.0
SOUND_S = 10.0
CLIENT_TIMEOUT_S = 5.0
HEALTHY_TIMEOUT_S = 10.0
"""The timeout of the transaction after a healthy status. It allows for a move of the lease that has just begun."""
CLIENTS_MAX = 40


def _takes_any_free_lease(original: Any) -> Any:
    return lambda self, free_ns, members: True


def _offers_only_to_a_reported_standby(original: Any) -> Any:
    """A holder that no store has ever reached has heard of no standby, and so keeps the lease."""
    return lambda self: original(self) if self._has_standby else ("", 0)


def _ignores_probes(original: Any) -> Any:
    """The status believes what the processes say about themselves."""
    return lambda facts: ()


LIVENESS_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "unreached_holder_stays": (
        (Fitness, "may_campaign", _takes_any_free_lease),
        (Fitness, "_reason_to_offer", _offers_only_to_a_reported_standby),
    ),
    "status_without_probes": ((health_module, "_judge_probes", _ignores_probes),),
}


def _default(command: object, name: str) -> float:
    return next(option.default for option in command.params if option.name == name)  # type: ignore[attr-defined,no-any-return]


class PatientClient(SimClient):
    """A client with the default timeout, which works slowly enough for long runs."""

    async def _work(self, db: AsyncClusterClient) -> None:
        db.backend.deadlines.timeout_s, self.pause_s = CLIENT_TIMEOUT_S, 0.4
        await super()._work(db)


class LivenessSim(ClusterSim):
    client_type = PatientClient

    def __init__(self, seed: int) -> None:
        super().__init__(seed, seconds=FIRE_S)
        self.client_count = 2
        self.outsiders: list[Process] = []
        self.struck: list[str] = []
        self.broken_link: set[int] = set()  # the two stores of the core between which a link is cut
        self.roots = [self._root(number) for number in (1, 2, 3)]
        self.coordinators = [self._coordinator(number) for number in (11, 12)]
        self.coordinator_addresses[:] = [each.config.address for each in self.coordinators]
        self.processes = {each.node_id: each for each in (*self.roots, *self.coordinators, *self.stores)}

    # -- the default options ------------------------------------------------------------------------------------------
    def _root(self, number: int) -> RootProcess:
        process = super()._root(number)
        peers = {other: f"root-{other}:2380" for other in (1, 2, 3)}
        tick_s = _default(planes.meta_root, "tick_ms") / 1000
        process.config = type(process.config)(number, peers[number], "root", peers, tick_interval_s=tick_s)
        return process

    def _coordinator(self, number: int) -> CoordinatorProcess:
        process = super()._coordinator(number)
        ttl_s, renew_s = (_default(planes.coordinator, name) for name in ("lease_ttl_s", "renew_s"))
        process.config = replace(process.config, lease_ttl_s=ttl_s, lease_renew_before_s=renew_s, spread_leaders=False)
        return process

    def _store(self, number: int) -> StoreProcess:
        process = super()._store(number)
        config, tick_s = process.config, _default(planes.serve, "tick_ms") / 1000
        process.config = type(config)(workdir="store", store_id=number, address=config.address, tick_interval_s=tick_s)
        return process

    # -- the run ------------------------------------------------------------------------------------------------------
    def _run(self) -> ClusterReport:
        for _ in range(self.client_count):
            self.new_client()
        self.operator_life.spawn(self.operator.work(self.change_pause_s))
        self.faults.begin()
        self.until(self.seconds, lambda: False)
        self.operator_life.kill()
        self.faults.heal()
        self.until(0.5, lambda: False)
        self.until(SERVED_S, self._is_settled, every_s=LOOK_S)
        self.until(self.random.choice((0.0, CALM_S)), lambda: False)
        self._strike_outsiders()
        early = self.judge.spawn(self._check_if_healthy(after_s=self.random.uniform(0, RECOVERY_S)))
        self.until(RECOVERY_S, lambda: False)

        since_ns = self.told.healed_ns = self.loop.now_ns
        commits = {peer.region_id: peer.raw.state.log.committed for _, peer in confirmed_leaders(self.stores)}
        self.new_client()
        if not self.until(SERVED_S, lambda: self._served(since_ns) and not self._behind(commits), every_s=LOOK_S):
            problems = "; ".join([*self.struck, *self._behind(commits)])
            raise Violation(f"the core does not serve after {RECOVERY_S:g} s: {problems}: {self.picture(since_ns)}")
        served_after_ns = self.loop.now_ns - since_ns
        for client in list(self.clients):
            self.kill_client(client)
        self.finish("the check of the status", self._check_last_status(early), 4 * SERVED_S)
        self.checks.look(replicas=True)
        if problem := self.told.history.violation() or self.told.ordered.violation():
            raise Violation(problem)
        self._heal_outsiders()
        self.finish("the status of the sound cluster", self._check_sound(), 3 * SOUND_S)
        return self._report(served_after_ns)

    def _is_settled(self) -> bool:
        """Return True if all processes run, and it is known which stores the regions' majorities need."""
        if not all(each.running for each in self.processes.values()):
            return False
        if not all(
            store.serves and store.node is not None and not store.node.store.replicas.waiting for store in self.stores
        ):
            return False
        peers = [peer for store in self.stores for peer in store.hosted()]
        return not any(peer.pending_change or self._has_new_members(peer) for peer in peers)

    @staticmethod
    def _has_new_members(peer: object) -> bool:
        log = peer.raw.state.log  # type: ignore[attr-defined]
        return log.last_index() > log.applied and log.has_conf_change(log.applied + 1, log.last_index() + 1, 1 << 30)

    # -- the lasting faults -------------------------------------------------------------------------------------------
    def _strike_outsiders(self) -> None:
        draw, links = self.random, self.links
        links.blocked = self.network._blocked = set()  # The timers of earlier cuts must not heal these.
        roots, coordinators, each_store = (
            [[each.node_id] for each in group] for group in (self.roots, self.coordinators, self.stores)
        )
        store_groups = draw.choice((each_store, [[each.node_id for each in self.stores]]))
        servers = list(self.processes)
        clients = [JUDGE, *range(FIRST_CLIENT, FIRST_CLIENT + CLIENTS_MAX)]
        everybody = [*servers, *clients]
        stores = [store for store in self.stores if self._can_spare(store)] if self._is_settled() else []
        leaders = [store for store in stores if any(peer.is_leader for peer in store.hosted())]
        holders = [each for each in self.coordinators if each.serving()]
        hidden = draw.random() < 0.2
        if hidden:
            self._hide_standby([*clients, *(each.node_id for each in (*self.stores, *self.coordinators))])
        for candidates, some in (
            ([root for root in self.roots if root.leads] * 3 + self.roots, roots + coordinators),
            ([] if hidden else holders * 3 + self.coordinators, [*roots, *store_groups, clients]),
            (leaders * 3 + stores, [*roots, *coordinators, *each_store, clients]),
        ):
            if candidates and draw.random() < 0.7:
                self.outsiders.append(draw.choice(candidates))
                self.struck.append(strike(self.outsiders[-1], links, everybody, some, draw))
                self.faults.counts["for_good"] += 1
        if not any(store in self.outsiders for store in self.stores) and draw.random() < 0.7:
            self._cut_off_follower(stores)

    def _hide_standby(self, callers: list[int]) -> None:
        """Restart the standby where `callers` cannot reach it, and then restart the holder as for an upgrade."""
        holder, standby = sorted(self.coordinators, key=lambda each: not each.serving())
        way = self.random.choice((*DIRECTIONS, "address"))
        standby.kill()
        if way == "address":
            standby.config = replace(standby.config, advertise_address="nowhere:2379")
        else:
            for caller in callers:
                cut(self.links, standby.node_id, caller, way)
        standby.start()
        self.until(self.random.uniform(0.2, 2.0), lambda: False)
        holder.stop()
        self.faults._back(holder)  # This starts it as soon as it has stopped.
        self.outsiders.append(standby)
        self.struck.append(f"{standby.name} is hidden ({way})")
        self.faults.counts["hidden_standby"] += 1

    def _cut_off_follower(self, spare: list[StoreProcess]) -> None:
        """Cut the link between a leader and a follower, if every region has a majority without that follower."""
        pairs = [
            (leading, store)
            for leading, leader in confirmed_leaders(self.stores)
            for store in spare
            if store is not leading and leader.region.peer_on(store.node_id)
        ]
        if pairs:
            leading, follower = self.random.choice(pairs)
            direction = self.random.choice(DIRECTIONS)
            cut(self.links, follower.node_id, leading.node_id, direction)
            self.broken_link = {leading.node_id, follower.node_id}
            self.struck.append(f"{follower.name} is cut from {leading.name} ({direction})")
            self.faults.counts["cut_follower"] += 1

    def _heal_outsiders(self) -> None:
        """End the lasting faults. Only a process that is slow or has a wrong address is restarted for that."""
        self.links.blocked.clear()
        for process, fault in zip(self.outsiders, self.struck, strict=False):
            if fault.endswith(("slow", "(address)")):
                process.kill()
            if isinstance(process, CoordinatorProcess):
                process.config = replace(process.config, advertise_address="")
            if process.life is not None:
                process.life.resume()
            process.start()

    def _can_spare(self, store: StoreProcess) -> bool:
        for region in {peer.region for each in self.stores for peer in each.hosted()}:
            voters = [peer.store_id for peer in region.peers if peer.role is PeerRole.VOTER]
            if 2 * sum(voter != store.node_id for voter in voters) <= len(voters):
                return False
        return True

    def _served(self, since_ns: int) -> bool:
        return all(client.served_since(since_ns) for client in self.clients)

    def _behind(self, commits: dict[int, int]) -> list[str]:
        """Describe the replicas of the core that have not applied what was committed when the check began."""
        found = []
        for leading, leader in confirmed_leaders(self.stores):
            for store in self.stores:
                link = {(leading.node_id, store.node_id), (store.node_id, leading.node_id)}
                if store in self.outsiders or not leader.region.peer_on(store.node_id) or link & self.links.blocked:
                    continue
                applied = [peer.applied_index for peer in store.hosted() if peer.region_id == leader.region_id]
                if max(applied, default=0) < commits.get(leader.region_id, 0):
                    found.append(f"{store.name} is behind in region {leader.region_id}")
        return found

    # -- the status ---------------------------------------------------------------------------------------------------
    async def _check_if_healthy(self, after_s: float = 0.0) -> None:
        """Ask some coordinators for the status. If it is healthy, a new client with their addresses must be served."""
        await asyncio.sleep(after_s)
        addresses = self.random.sample(self.coordinator_addresses, self.random.choice((1, 2)))
        if _finds_no_failure(await status(self, addresses)):
            await self._check_served(addresses)

    async def _check_served(self, addresses: list[str]) -> None:
        self.faults.counts["seen_healthy"] += 1
        db = connect(self.rpc, self.judge, addresses, self._rng())
        keys = [b"%d-status" % number for number in range(10)]
        try:
            async with db.transaction(timeout_s=HEALTHY_TIMEOUT_S) as txn:
                await txn.get_many(keys)
                for key in keys:
                    txn.put(key, b"")
        except NoKVError as error:
            raise Violation(f"the status at {addresses} is healthy, but {error!r}: {'; '.join(self.struck)}") from None

    async def _check_last_status(self, early: asyncio.Task[None]) -> None:
        await early
        await self._check_if_healthy()
        if not self.broken_link or not _finds_no_failure(await status(self, self.coordinator_addresses)):
            return
        for leading, leader in confirmed_leaders(self.stores):
            voters = {peer.store_id for peer in leader.region.peers if peer.role is PeerRole.VOTER}
            if leading.node_id in self.broken_link and self.broken_link <= voters:
                raise Violation(f"the status is healthy, but {'; '.join(self.struck)}")

    async def _check_sound(self) -> None:
        """Check that the status is healthy within SOUND_S. Some seeds wait that long, to see that it stays so."""
        deadline = self.loop.time() + SOUND_S
        await asyncio.sleep(self.random.choice((0.5, 0.5, 0.5, SOUND_S)))
        while True:
            is_last = self.loop.time() >= deadline
            health = await status(self, self.coordinator_addresses)
            regions = [leader.region for _, leader in confirmed_leaders(self.stores)]
            voters = {sum(peer.role is PeerRole.VOTER for peer in region.peers) for region in regions}
            if _finds_no_failure(health) and health["healthy"] == (len(voters) == 1):
                await self._check_served(self.coordinator_addresses)
                return
            if is_last:
                found = health and health["problems"]
                raise Violation(f"{SOUND_S:g} s after {self.struck}, with {voters} voters, the status is {found}")
            await asyncio.sleep(1.0)


def _finds_no_failure(health: Health | None) -> TypeGuard[Health]:
    """Return True if the status is healthy, apart from warnings.

    The operator's random changes often leave a region with another number of replicas. That must not hide a failure.
    """
    return health is not None and not health_module.disruptions(health)
