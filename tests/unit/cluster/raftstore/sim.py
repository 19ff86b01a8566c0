"""Complete stores in one thread for the tests in this folder: real engine and Raft, simulated network and time."""

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import nokv
from nokv._ext.cluster import command
from nokv._ext.cluster.protowire import RegionCommands
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.raftstore.data.digest import region_digest
from nokv.cluster.raftstore.data.outdated import key_ranges
from nokv.cluster.raftstore.offline import bootstrap
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.plans.membership import MembershipChange, MembersMissing
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.cluster.raftstore.plans.split import RegionSplit
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.errors import NoKVError
from nokv.rpc.region import Peer, PeerRole, Region
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.network import SimLoop, SimNetwork

TICK_S = 0.1
PROMISE_NS = 900_000_000


def submit(store, *, commands, region_id, store_id, epoch, reply, stream=None, **fields):
    """Pass a store the message of a client, with these fields."""
    group = RegionCommands(commands, region_id, store_id, epoch.conf_version, epoch.version)
    for name, value in fields.items():
        setattr(group, name, tuple(value) if name == "passing" else value)
    store.admission.submit(group, reply, stream)


class SimStore:
    """A store process. `start` opens its directory, and `crash` loses everything that is not stored there."""

    def __init__(self, sim: Sim, store_id: int, workdir: Path) -> None:
        self.sim = sim
        self.store_id = store_id
        self.workdir = str(workdir)
        self.fatal: BaseException | None = None
        self.failpoints: dict[str, Exception] = {}
        self.alive = False
        self.may_die = False
        self.trusted = True
        self.busy_clock = lambda: 0
        self.options = StoreOptions()
        self.vote_promise_ns = sim.vote_promise_ns

    def start(self) -> None:
        sim, files = self.sim, OsFiles()
        self.executor = StepExecutor()
        self.db = nokv.open(self.workdir, mode=CLUSTER, executor=self.executor, wal_retainers=("raft",))
        self.raftlog = RaftLog.open(self.db._wal)
        runtime = Runtime(
            clock=sim.loop.clock,
            randrange=sim.rng.randrange,
            schedule=sim.loop.call_soon,
            call_later=sim.loop.call_later,
            background=self._background,
            load_pages=lambda read, retry: self._background(read, lambda _result, _error: retry()),
            options=self.options,
            failpoint=self._failpoint,
            busy_clock=lambda: self.busy_clock(),
            lease_clock=sim.loop.clock.monotonic_ns,
        )
        endpoint = sim.network.endpoint(self.store_id)
        make_host = partial(
            MultiRaftHost,
            self.raftlog,
            endpoint,
            sim.loop,
            tick_interval_s=TICK_S,
            on_fatal=self._on_fatal,
            lease_clock=sim.loop.clock.monotonic_ns,
            shared_checks=True,
        )
        storage = Storage(self.store_id, f"store-{self.store_id}", self.db, self.raftlog, files)
        self.store = RegionStore(storage, runtime, make_host, vote_promise_ns=self.vote_promise_ns)
        self.host = self.store.host
        if sim.introduces:
            self.store.new_replicas.on_unknown_peer = self._on_unknown_peer
        endpoint.attach(self.host, self.store.snapshots)
        self.store.open(trusted=self.trusted)
        self.host.start()
        self.alive = True
        self._tick(self.host)

    def _on_unknown_peer(self, from_store: int, region_id: int, peer_id: int, by_leader: bool) -> None:
        """Ask the sender about the unknown peer, as stale_peers.py does. The response arrives later."""

        def ask() -> None:
            other = self.sim.stores[from_store]
            if self.alive and other.alive and other.hosts(region_id):
                self.store.new_replicas.introduced(other.peer(region_id).region, peer_id, by_leader)

        self.sim.loop.call_later(0.02, ask)

    def delete_outdated(self) -> None:
        """Delete all outdated data, as control/cleaner.py does when the other stores have confirmed their replicas."""
        storage = self.store.storage
        storage.removed.give_up(key_ranges(outdated.region for outdated in storage.outdated))

    def _tick(self, host: MultiRaftHost) -> None:
        if self.alive and self.host is host:
            self.store.tick()
            self.store.check()
            self.check_lists()
            self.sim.loop.call_later(TICK_S, self._tick, host)

    def _background(
        self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None], pool: object = None
    ) -> None:
        db = self.db

        def run() -> None:
            if not self.alive or self.db is not db:
                return
            try:
                result = work()
            except Exception as error:
                done(None, error)
            else:
                done(result, None)

        self.sim.loop.call_later(0.01, run)

    def _failpoint(self, name: str) -> None:
        if name in self.failpoints:
            raise self.failpoints.pop(name)

    def _on_fatal(self, error: BaseException) -> None:
        self.fatal = error
        if not self.may_die:
            raise error

    def crash(self) -> None:
        """Crash the store. Memtable data without a log record is lost, and the WAL keeps what was written to it."""
        self.alive = False
        self.host.stop()
        self.sim.network.kill(self.store_id)
        self.db.close()

    def restart(self) -> None:
        self.crash()
        self.start()

    def check_lists(self) -> None:
        """Check the store's incrementally maintained lists against a walk over all peers."""
        peers = [peer for peer in self.store.router if peer.hosted]
        leaders = self.store.leaders
        ids = [sorted(peer.region_id for peer in found) for found in (leaders.led(), leaders.leaderless())]
        assert ids[0] == sorted(peer.region_id for peer in peers if peer.is_leader)
        assert ids[1] == sorted(peer.region_id for peer in peers if peer.leader is None)

    def peer(self, region_id: int = 1) -> StorePeer:
        return self.store.router.hosted(region_id)

    def hosts(self, region_id: int = 1) -> bool:
        peer = self.store.router.find(region_id)
        return peer is not None and peer.hosted

    def digest(self, region_id: int = 1) -> str:
        peer = self.peer(region_id)
        return region_digest(self.db, peer.region, peer.applied.max_ts).digest


class Sim:
    def __init__(self, directory: Path, *, seed: int = 1, loss: float = 0.0, read_lease: bool = False) -> None:
        print(f"seed {seed}")
        self.directory = directory
        self.vote_promise_ns = PROMISE_NS if read_lease else 0
        self.rng = random.Random(seed)
        self.loop = SimLoop()
        self.network = SimNetwork(self.loop, seed=seed, loss=loss)
        self.stores: dict[int, SimStore] = {}
        self._request_id = 0
        self.next_id = 1000
        self.introduces = False
        """If True, stores ask about peers that were not announced to them."""

    def seed(self, pairs: dict[bytes, bytes], *, store_id: int = 1, peer_id: int = 101) -> SimStore:
        """Fill an embedded directory with `pairs`, promote it in place, and return its store."""
        workdir = self.directory / f"store-{store_id}"
        with nokv.open(workdir) as db:
            db.put_many(pairs.items())
        region = Region(1, peers=(Peer(peer_id, store_id),))
        with nokv.open(workdir, wal_retainers=("raft",)) as db:
            bootstrap.write_seed_catalog(db, region, store_id)
            bootstrap.init_raft_seed(db, region)
            bootstrap.check_raft_seed(db, region)
        write_mode(str(workdir), ModeRecord("seeded", store_id, 1, peer_id), OsFiles())
        return self._add(store_id, workdir)

    def empty(self, store_id: int) -> SimStore:
        workdir = self.directory / f"store-{store_id}"
        workdir.mkdir()
        write_mode(str(workdir), ModeRecord(CLUSTER, store_id), OsFiles())
        return self._add(store_id, workdir)

    def _add(self, store_id: int, workdir: Path) -> SimStore:
        store = self.stores[store_id] = SimStore(self, store_id, workdir)
        store.start()
        return store

    def leader(self, region_id: int = 1) -> SimStore:
        def leading() -> list[SimStore]:
            return [
                s for s in self.stores.values() if s.alive and s.hosts(region_id) and s.peer(region_id).serves_own_term
            ]

        self.loop.run_until(lambda: bool(leading()))
        return max(leading(), key=lambda s: s.peer(region_id).term)

    def submit(self, at: SimStore, *, write: bool, commands: bytes, **changes: Any) -> list[Any]:
        """Submit a request, and return a list to which (error, results, commit_ts) will be appended."""
        answer: list[Any] = []
        self._request_id += 1
        region_id = changes.get("region_id", 1)
        region = at.peer(region_id).region if at.hosts(region_id) else Region(1)
        fields: dict[str, Any] = {"region_id": 1, "store_id": at.store_id, "epoch": region.epoch} | changes
        submit(
            at.store,
            request_id=self._request_id,
            write=write,
            commands=commands,
            reply=lambda request, error, results, ts: answer.append((error, results, ts)),
            **fields,
        )
        return answer

    def call(self, at: SimStore, *, write: bool, commands: bytes, **changes: Any) -> tuple[bytes, int]:
        answer = self.submit(at, write=write, commands=commands, **changes)
        self.loop.run_until(lambda: bool(answer))
        error, results, ts = answer[0]
        if error is not None:
            raise error
        return results, ts

    def put(self, pairs: dict[bytes, bytes | None], at: SimStore | None = None, region_id: int = 1) -> int:
        at = at or self.leader(region_id)
        return self.call(at, write=True, commands=command.pack_writes(list(pairs.items())), region_id=region_id)[1]

    def get(self, keys: list[bytes], at: SimStore | None = None, ts: int = 0, region_id: int = 1) -> list[Any]:
        """Read the keys. Like a client, ask again for those that a partial answer has left out."""
        at = at or self.leader(region_id)
        values: list[Any] = []
        while len(values) < len(keys):
            commands = command.pack_gets(keys[len(values) :])
            packed, _ = self.call(at, write=False, commands=commands, read_ts=ts, region_id=region_id)
            values += command.unpack_results(packed)
        return values

    def scan(self, start: bytes = b"", end: bytes = b"", limit: int = 0, **options: Any) -> Any:
        packed = command.pack_scan(start, end, limit, **options)
        return command.unpack_results(self.call(self.leader(), write=False, commands=packed)[0])[0]

    def add_learner(self, peer: Peer, address: str = "") -> Region:
        return self._change(lambda topology: topology.plan_addition(1, peer, address))

    def promote(self, peer_id: int) -> Region:
        return self._change(lambda topology: topology.plan_promotion(1, peer_id))

    def remove(self, peer_id: int) -> Region:
        return self._change(lambda topology: topology.plan_removal(1, peer_id))

    def _change(self, plan: Callable[[RegionTopology], MembershipChange]) -> Region:
        """Make one membership change through the leader, as the admin service does."""
        outcome: list[tuple[NoKVError | None, Region | None]] = []
        at = self.leader()
        change = plan(at.store.topology)
        at.store.topology.propose(change, 1, 10_000, lambda error, region: outcome.append((error, region)))
        self.loop.run_until(lambda: bool(outcome))
        error, region = outcome[0]
        if error is not None:
            raise error
        assert region is not None
        return region

    def start_split(self, key: bytes, region_id: int = 1) -> tuple[RegionSplit, list[NoKVError | None]]:
        """Propose a split without applying it. Return it with a list to which its outcome will be appended."""
        at, ended = self.leader(region_id), []
        self.loop.run_until(lambda: at.peer(region_id).changes_nothing)
        split = at.store.topology.plan_split(region_id, key, self.next_id)
        self.next_id += 10
        at.store.topology.propose(split, split.region_id, 10_000, lambda error, region: ended.append(error))
        return split, ended

    def split(self, key: bytes, region_id: int = 1) -> tuple[Region, Region]:
        """Split a region, and return it and the new region."""
        split, ended = self.start_split(key, region_id)
        self.loop.run_until(lambda: bool(ended))
        if ended[0] is not None:
            raise ended[0]
        at = self.leader(region_id)
        return at.peer(region_id).region, at.peer(split.child_id).region

    def lead_both(self, target_id: int, source_id: int) -> SimStore:
        """Transfer the leadership of the source region to the store that leads the target, and return that store."""
        at = self.leader(target_id)

        def leads() -> bool:
            found = self.leader(source_id)
            if found is at:
                return at.peer(target_id).changes_nothing and at.peer(source_id).changes_nothing
            beside = found.peer(source_id).region.peer_on(at.store_id)
            assert beside is not None
            found.host.transfer_leader(source_id, beside.peer_id)
            self.loop.run_for(0.1)
            return False

        while not leads():
            self.loop.run_for(0.05)
        return at

    def start_merge(self, target_id: int, source_id: int) -> tuple[MergePlan, list[NoKVError | None]]:
        """Propose a merge without applying it. Return it with a list to which its outcome will be appended."""
        at, ended = self.lead_both(target_id, source_id), []
        plan = self.plan_merge(at, target_id, source_id)
        at.store.topology.propose(plan, plan.target.region_id, 10_000, lambda error, region: ended.append(error))
        return plan, ended

    def plan_merge(self, at: SimStore, target_id: int, source_id: int) -> MergePlan:
        while True:
            try:
                return at.store.topology.plan_merge(target_id, source_id)
            except MembersMissing:  # A new leader has not heard from the members yet.
                self.loop.run_for(0.05)

    def merge(self, target_id: int, source_id: int) -> Region:
        _, ended = self.start_merge(target_id, source_id)
        self.loop.run_until(lambda: bool(ended))
        if ended[0] is not None:
            raise ended[0]
        return self.leader(target_id).peer(target_id).region

    def expand(self, store_id: int, peer_id: int) -> None:
        target = self.stores[store_id]
        peer = Peer(peer_id, store_id, PeerRole.LEARNER)
        region = self.leader().peer().region
        addresses = {p.store_id: f"store-{p.store_id}" for p in region.peers}
        target.store.new_replicas.prepare_target(region, peer, addresses)
        self.add_learner(peer, f"store-{store_id}")
        self.loop.run_until(target.hosts)
        applied = self.leader().peer().applied.index
        self.loop.run_until(lambda: target.peer().applied.index >= applied)
        self.loop.run_for(0.5)
        self.promote(peer_id)

    def settle(self, region_id: int = 1) -> None:
        """Wait until all live replicas have the same applied index."""

        def even() -> bool:
            living = [s for s in self.stores.values() if s.alive]
            if region_id != 1 and not all(s.hosts(region_id) for s in living):
                return False
            found = {s.peer(region_id).applied.index for s in living if s.hosts(region_id)}
            return len(found) == 1

        self.loop.run_until(even)

    def check(self) -> None:
        for store in self.stores.values():
            if store.alive:
                assert store.fatal is None, store.fatal
                for peer in store.store.router:
                    check_peer(peer)

    def close(self) -> None:
        for store in self.stores.values():
            if store.alive:
                store.crash()


def check_peer(peer):
    """Assert the invariants of a replica."""
    region, applied = peer.applier.region, peer.applier.state
    peer.requests.check()
    assert applied.index <= peer.raw.state.log.committed
    if region is not None and not peer.removed:
        assert set(applied.conf_state.voters) == {one.peer_id for one in region.peers if one.role is PeerRole.VOTER}
    assert applied.max_ts <= peer.requests.writes.newest_ts
