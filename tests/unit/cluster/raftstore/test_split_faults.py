"""Regions split at random keys while stores crash, messages are lost and logs are truncated.

The faults are those of test_faults.py, with splits interleaved. The history of every key must be linearizable, and at
the end the regions of each store must cover every key exactly once. A failing seed is printed.
"""

import random
from collections.abc import Hashable
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster import command
from nokv.cluster.raftstore.options import StoreOptions
from nokv.errors import Indeterminate, NoKVError
from nokv.rpc.region import Peer, PeerRole
from nokv.testing.histories.linearizability import Operation, find_violation
from tests.counts import sampled
from tests.unit.cluster.raftstore.faults import fault
from tests.unit.cluster.raftstore.sim import Sim, SimStore, submit

KEYS = [b"key-%02d" % i for i in range(24)]
STEPS = 150


def register(state: Hashable, argument: Any, result: Any, _known: bool) -> tuple[bool, Hashable]:
    return (result == state, state) if argument[0] == "get" else (True, argument[1])


class Clients:
    """Clients that send each request to a store that leads the key's region, with that store's descriptor."""

    def __init__(self, sim: Sim, rng: random.Random) -> None:
        self.sim = sim
        self.rng = rng
        self.histories: dict[bytes, list[Operation]] = {key: [] for key in KEYS}
        self.calls = 0
        self.waiting: dict[Operation, object] = {}
        self.answers = 0
        self.merges = 0

    def merged(self, error: NoKVError | None) -> None:
        self.merges += error is None

    def now(self) -> int:
        self.calls += 1
        return self.calls

    def call(self, key: bytes) -> None:
        leaders = [
            (store, peer)
            for store in self.sim.stores.values()
            if store.alive
            for peer in store.store.leaders.led()
            if peer.region.contains(key)
        ]
        if not leaders:
            return
        store, peer = self.rng.choice(leaders)
        write = self.rng.random() < 0.5
        value = b"%d" % self.calls if self.rng.random() < 0.8 else None
        operation = Operation(self.now(), ("put", value) if write else ("get",))
        self.histories[key].append(operation)

        def reply(_request: object, error: NoKVError | None, results: bytes, _ts: int) -> None:
            if error is None:
                operation.ret = self.now()
                self.answers += 1
                if not write:
                    operation.result = command.unpack_results(results)[0]
            elif not (write and isinstance(error, Indeterminate)):
                self.histories[key].remove(operation)  # the request had no effect

        commands = command.pack_writes([(key, value)]) if write else command.pack_gets([key])
        submit(
            store.store,
            request_id=self.calls,
            region_id=peer.region_id,
            store_id=store.store_id,
            epoch=peer.region.epoch,
            write=write,
            commands=commands,
            reply=reply,
            deadline_ms=1500,
        )

    def check(self) -> None:
        for key, history in self.histories.items():
            told = [op for op in history if op.ret is not None or op.argument[0] == "put"]
            violation = find_violation(told, register, None)
            assert violation is None, f"{key!r}: {violation}"


def split_somewhere(sim: Sim, rng: random.Random, clients: Clients) -> None:
    """Split a random region, and send requests during the milliseconds that the split takes."""
    leading = [(s, peer) for s in sim.stores.values() if s.alive for peer in s.store.leaders.led()]
    if not leading:
        return
    store, peer = rng.choice(leading)
    sim.next_id += 10
    try:
        split = store.store.topology.plan_split(peer.region_id, rng.choice(KEYS), sim.next_id)
        store.store.topology.propose(split, split.region_id, 2_000, lambda error, region: None)
    except NoKVError:
        return  # the key is already a boundary, or the leader has changed
    for _ in range(12):
        clients.call(rng.choice(KEYS))
        sim.loop.run_for(rng.random() * 0.003)


def merge_somewhere(sim: Sim, rng: random.Random, clients: Clients) -> None:
    """Merge two adjacent regions if one store leads both. Otherwise move their leaders to one store for next time."""
    leading = [(s, peer) for s in sim.stores.values() if s.alive for peer in s.store.leaders.led()]
    pairs = [
        (one, other)
        for one in leading
        for other in leading
        if one[1].region.end_key and one[1].region.end_key == other[1].region.start_key
    ]
    if not pairs:
        return
    pair = list(rng.choice(pairs))
    rng.shuffle(pair)
    (store, target), (elsewhere, source) = pair
    beside = source.region.peer_on(store.store_id)
    try:
        if store is not elsewhere:
            if beside is not None:
                elsewhere.store.topology.transfer_leader(source.region_id, beside.peer_id)
            return
        plan = store.store.topology.plan_merge(target.region_id, source.region_id)
        store.store.topology.propose(plan, plan.target.region_id, 2_000, lambda error, region: clients.merged(error))
    except NoKVError:
        return  # a member is offline, or one of the regions is on other stores
    for _ in range(12):
        clients.call(rng.choice(KEYS))
        sim.loop.run_for(rng.random() * 0.003)


def change_members(sim: Sim, rng: random.Random, *, removes: bool) -> None:
    """Make one membership change in one region: remove a replica, add a learner, or promote a learner."""
    leading = [(s, peer) for s in sim.stores.values() if s.alive for peer in s.store.leaders.led()]
    if not leading:
        return
    store, leader = rng.choice(leading)
    region, topology, region_id = leader.region, store.store.topology, leader.region_id
    learners = [peer for peer in region.peers if peer.role is PeerRole.LEARNER]
    missing = [target for target in sim.stores.values() if target.alive and region.peer_on(target.store_id) is None]
    try:
        if learners:
            change = topology.plan_promotion(region_id, learners[0].peer_id)
        elif missing:
            sim.next_id += 10
            peer, address = Peer(sim.next_id, missing[0].store_id, PeerRole.LEARNER), f"store-{missing[0].store_id}"
            change = topology.plan_addition(region_id, peer, address)
            addresses = {member.store_id: f"store-{member.store_id}" for member in region.peers}
            missing[0].store.new_replicas.prepare_target(region, change.peer, addresses)
        elif removes and len(region.peers) == 3:
            others = [peer.peer_id for peer in region.peers if peer.peer_id != leader.peer_id]
            change = topology.plan_removal(region_id, rng.choice(others))
        else:
            return
        topology.propose(change, region_id, 2_000, lambda error, region: None)
    except NoKVError:
        return  # another change is in progress, or a member is offline


def tell_removed(sim: Sim) -> None:
    """Replicas without a leader ask whether they are still members, as stale_peers.py does."""
    living = [store for store in sim.stores.values() if store.alive]
    for store in living:
        for peer in [peer for peer in store.store.hosted() if peer.isolated]:
            for other in living:
                if other is store or peer.removed:
                    continue
                end = other.store.storage.merged.end_of(peer.region_id)
                if other.hosts(peer.region_id):
                    store.store.replicas.peer_was_removed(other.peer(peer.region_id).region)
                elif end is not None:
                    store.store.replicas.peer_was_merged(*end)


def run(directory: Path, seed: int, *, merges: bool = False) -> int:
    sim, rng = Sim(directory, seed=seed), random.Random(seed)
    sim.introduces = True
    sim.seed({})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    for store in sim.stores.values():
        store.store.runtime.options = store.options = StoreOptions(log_entries_max=25, log_entries_slack=5)
    sim.network.loss, sim.network.duplication = 0.03, 0.03
    clients, moves = Clients(sim, rng), seed % 2 == 1
    """In every second schedule, replicas are also added and removed."""
    for _ in range(STEPS):
        fault(sim, rng)
        if rng.random() < 0.15:
            split_somewhere(sim, rng, clients)
        if merges and rng.random() < 0.4:
            merge_somewhere(sim, rng, clients)
        if moves and rng.random() < 0.3:
            change_members(sim, rng, removes=True)
        for _ in range(rng.randrange(6)):
            clients.call(rng.choice(KEYS))
            sim.loop.run_for(rng.random() * 0.01)
        sim.loop.run_for(rng.random() * 0.3)
        sim.check()
    sim.network.heal()
    sim.network.loss = sim.network.duplication = 0.0
    for store in sim.stores.values():
        if not store.alive:
            store.start()
    sim.loop.run_for(2)  # a split or merge may be under way
    while moves and not all(is_full(store) for store in sim.stores.values()):
        change_members(sim, rng, removes=False)
        sim.loop.run_for(0.5)
        tell_removed(sim)
    count = whole(sim)
    for key in KEYS:
        sim.loop.run_until(lambda key=key: answered(clients, key))
    clients.check()
    assert clients.answers > STEPS / 2
    for store in sim.stores.values():  # check again after recovering from the disk
        store.restart()
    assert whole(sim) == count
    sim.check()
    sim.close()
    print(f"{count} regions at the end, {clients.merges} merges")
    return count


def is_full(store: SimStore) -> bool:
    """Return whether every region that this store leads has three voters, and none of its regions lacks a leader."""
    voters = [[p for p in peer.region.peers if p.role is PeerRole.VOTER] for peer in store.store.leaders.led()]
    return all(len(found) == 3 for found in voters) and not store.store.leaders.leaderless()


def answered(clients: Clients, key: bytes) -> bool:
    before = clients.answers
    clients.call(key)
    clients.sim.loop.run_for(0.1)
    return clients.answers > before


def whole(sim: Sim) -> int:
    """Wait until all stores have the same regions and data, covering every key once. Return the number of regions."""

    def catalog(store: SimStore) -> list[tuple[bytes, bytes, int, int]]:
        regions = sorted((peer.region for peer in store.store.hosted()), key=lambda region: region.start_key)
        return [(r.start_key, r.end_key, r.region_id, store.peer(r.region_id).applied.index) for r in regions]

    def same() -> bool:
        first, *others = [catalog(store) for store in sim.stores.values()]
        ends = [b"", *(end for _, end, _, _ in first)]
        covers = [start for start, _, _, _ in first] == ends[:-1] and ends[-1] == b""
        return (
            covers
            and all(other == first for other in others)
            and not any(peer.applier.frozen for s in sim.stores.values() for peer in s.store.hosted())
            and not any(s.store.leaders.leaderless() for s in sim.stores.values())
        )

    sim.loop.run_until(same)
    for store in sim.stores.values():
        assert not [lost.text for lost in store.store.storage.lost]
    regions = catalog(sim.stores[1])
    for _, _, region_id, _ in regions:
        assert len({store.digest(region_id) for store in sim.stores.values()}) == 1
    return len(regions)


# Seed 31 found a replica that was removed before it had applied a split. The other half's replica on that store was
# then treated as lost.
@pytest.mark.parametrize("seed", sampled([0, 2, 3, 4, 5, 6, 31], 7))
def test_seed(tmp_path: Path, seed: int) -> None:
    assert run(tmp_path, seed) > 2


@pytest.mark.long(ci=True)
def test_a_seed_whose_faults_let_few_splits_through(tmp_path: Path) -> None:
    assert run(tmp_path, 1) > 1


# Seed 129 found a learner that was removed while it was offline and then blocked other replicas. Seed 146 found a
# merge that went ahead without a follower that had not received the freeze.
@pytest.mark.parametrize("seed", sampled([2, 4, 129, 146], 4))
def test_seed_with_merges(tmp_path: Path, seed: int) -> None:
    run(tmp_path, seed, merges=True)
