"""The liveness mode of the cluster simulator: a healthy core must serve, whatever the other processes do.

    python -m tests.sim liveness --seeds 0:1000

After a time of random faults, the core is healed: two of three meta-roots, one coordinator, and a majority of each
region's voters. The other processes stay frozen, dead, slow or cut off for good (`tests/sim/outsiders.py`). Servers and
clients have the default options of the commands and of `nokv.connect`. From RECOVERY_S on, old clients and a new one
must complete every kind of operation within SERVED_S, and the replicas of the core must catch up.

Two kinds of partial cut are left out, because the product does not recover from them: a lease holder that reaches only
some of the stores, and a follower that is cut off from a leader that still has a majority. The second only keeps that
follower behind.
"""

from __future__ import annotations

from dataclasses import replace

from nokv.cli.commands.servers import planes
from nokv.client import AsyncClusterClient
from nokv.region import PeerRole
from tests.sim.cluster.checks import confirmed_leaders
from tests.sim.cluster.clients import SimClient
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.world import FIRST_CLIENT, JUDGE, LOOK_S, ClusterReport, ClusterSim
from tests.sim.control.node import CoordinatorProcess, Process, RootProcess
from tests.sim.outsiders import strike
from tests.sim.values import Violation

__all__ = ["LivenessSim"]

FIRE_S = 2.0
CALM_S = 5.0
RECOVERY_S = 12.0
SERVED_S = 18.0
CLIENT_TIMEOUT_S = 5.0
CLIENTS_MAX = 40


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
        calm = self.random.random() < 0.5
        self.until(CALM_S * calm, lambda: False)
        self._strike_outsiders(calm)
        self.until(RECOVERY_S, lambda: False)

        since_ns = self.told.healed_ns = self.loop.now_ns
        commits = {peer.region_id: peer.raw.state.log.committed for _, peer in confirmed_leaders(self.stores)}
        self.new_client()
        if not self.until(SERVED_S, lambda: self._served(since_ns) and not self._behind(commits), every_s=LOOK_S):
            problems = "; ".join([*self.struck, *self._behind(commits)])
            raise Violation(f"the core does not serve after {RECOVERY_S:g} s: {problems}: {self.picture(since_ns)}")
        for client in list(self.clients):
            self.kill_client(client)
        self.checks.look(replicas=True)
        if problem := self.told.history.violation() or self.told.ordered.violation():
            raise Violation(problem)
        return self._report(self.loop.now_ns - since_ns)

    def _is_settled(self) -> bool:
        """Return True if all processes run, and it is known which stores the regions' majorities need."""
        if not all(each.running for each in self.processes.values()):
            return False
        if not all(store.serves and store.node is not None and not store.node.store.waiting for store in self.stores):
            return False
        peers = [peer for store in self.stores for peer in store.hosted()]
        return not any(peer.pending_change or self._has_new_members(peer) for peer in peers)

    @staticmethod
    def _has_new_members(peer: object) -> bool:
        log = peer.raw.state.log  # type: ignore[attr-defined]
        return log.last_index() > log.applied and log.has_conf_change(log.applied + 1, log.last_index() + 1, 1 << 30)

    def _strike_outsiders(self, calm: bool) -> None:
        draw, links = self.random, self.links
        links.blocked = self.network._blocked = set()  # The timers of earlier cuts must not heal these.
        roots, coordinators, each_store = (
            [[each.node_id] for each in group] for group in (self.roots, self.coordinators, self.stores)
        )
        all_stores = [[each.node_id for each in self.stores]] * calm  # A holder learns of its standby from a store.
        servers = list(self.processes)
        clients = [JUDGE, *range(FIRST_CLIENT, FIRST_CLIENT + CLIENTS_MAX)]
        everybody = [*servers, *clients]
        stores = [store for store in self.stores if self._can_spare(store)] if self._is_settled() else []
        leaders = [store for store in stores if any(peer.is_leader for peer in store.hosted())]
        for candidates, some in (
            ([root for root in self.roots if root.leads] * 3 + self.roots, roots + coordinators),
            (
                [each for each in self.coordinators if each.serving()] * 3 + self.coordinators,
                [*roots, *all_stores, clients],
            ),
            (leaders * 3 + stores, [*roots, *coordinators, *each_store, clients]),
        ):
            if candidates and draw.random() < 0.7:
                self.outsiders.append(draw.choice(candidates))
                self.struck.append(strike(self.outsiders[-1], links, everybody, some, draw))
                self.faults.counts["for_good"] += 1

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
