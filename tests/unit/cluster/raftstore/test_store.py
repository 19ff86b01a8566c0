"""Tests of one and three stores on the simulated network: serving a promoted directory, expanding, losing replicas."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.cluster import command
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.errors import (
    Busy,
    EpochNotMatch,
    Indeterminate,
    NotLeader,
    PreconditionFailed,
    RegionNotFound,
    StoreNotMatch,
    UsageError,
)
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch, RegionState
from tests.unit.cluster.raftstore.sim import Sim

PLAIN = {b"key-%04d" % i: b"value-%d" % i for i in range(300)}


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def test_a_promoted_directory_serves_what_it_held(sim: Sim) -> None:
    sim.seed(PLAIN)
    assert sim.get([b"key-0000", b"key-0299", b"nothing"]) == [b"value-0", b"value-299", None]
    pairs, more = sim.scan(b"key-0010", b"key-0013")
    assert pairs == [(b"key-%04d" % i, b"value-%d" % i) for i in range(10, 13)] and not more
    assert sim.scan(limit=2) == ([(b"key-0000", b"value-0"), (b"key-0001", b"value-1")], True)


def test_writes_hide_plain_records_and_survive_a_restart(sim: Sim) -> None:
    store = sim.seed(PLAIN)
    ts = sim.put({b"key-0000": b"new", b"key-0001": None, b"long": b"L" * 5000})
    expected = [b"new", None, b"L" * 5000, b"value-2"]
    keys = [b"key-0000", b"key-0001", b"long", b"key-0002"]
    assert sim.get(keys) == expected
    assert sim.get(keys, ts=ts - 1) == [b"value-0", b"value-1", None, b"value-2"]
    store.restart()  # nothing was flushed, so it recovers from the Raft log
    assert sim.get(keys) == expected
    store.db.flush()
    sim.put({b"key-0002": b"later"})
    store.restart()
    assert sim.get(keys) == [*expected[:3], b"later"]
    assert sim.put({b"x": b"1"}) > ts


def test_requests_of_one_iteration_become_one_entry(sim: Sim) -> None:
    store = sim.seed({})
    sim.leader()
    before = store.peer().applied.index
    answers = [sim.submit(store, write=True, commands=command.pack_puts([(b"k%d" % i, b"v")])) for i in range(50)]
    reads = [sim.submit(store, write=False, commands=command.pack_gets([b"k0"])) for _ in range(5)]
    sim.loop.run_until(lambda: all(answers) and all(reads))
    assert store.peer().applied.index == before + 1
    assert len({answer[0][2] for answer in answers}) == 50
    assert [command.unpack_results(answer[0][1]) for answer in answers] == [[1]] * 50


def test_every_refusal_is_typed(sim: Sim) -> None:
    store = sim.seed(PLAIN)
    sim.leader()
    get = command.pack_gets([b"k"])
    for changes, error in (
        ({"store_id": 9}, StoreNotMatch),
        ({"region_id": 9}, RegionNotFound),
        ({"epoch": RegionEpoch(7, 7)}, EpochNotMatch),
    ):
        with pytest.raises(error):
            sim.call(store, write=False, commands=get, **changes)
    with pytest.raises(UsageError):
        sim.call(store, write=True, commands=get)
    too_large = command.pack_puts([(b"k", bytes(40 << 20)), (b"l", bytes(40 << 20))])
    with pytest.raises(UsageError, match="at most"):
        sim.call(store, write=True, commands=too_large)
    with pytest.raises(UsageError, match="minute in the future"):
        sim.get([b"k"], ts=1 << 63)
    outcomes = {admission.outcome.value for admission in store.store.runtime.diagnostics.last_refusal.values()}
    assert outcomes == {"invalid"}
    counted = {outcome.value for _, outcome in store.store.runtime.diagnostics.admissions}
    assert counted >= {"store-not-match", "not-hosted", "epoch-mismatch", "invalid"}


def test_expand_transfer_remove(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.put({b"during-%d" % store_id: b"x" * 3000})
        sim.expand(store_id, store_id * 100 + 1)
    sim.put({b"key-0000": b"new", b"key-0001": None})
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1
    region = sim.leader().peer().region
    assert [(p.peer_id, p.role.value) for p in region.peers] == [(101, "voter"), (201, "voter"), (301, "voter")]
    assert region.epoch.conf_version == 5

    sim.stores[1].store.topology.transfer_leader(1, 201)
    sim.loop.run_until(lambda: sim.stores[2].peer().serves_own_term)
    assert sim.get([b"key-0000", b"key-0001", b"key-0002"], at=sim.stores[2]) == [b"new", None, b"value-2"]
    with pytest.raises(NotLeader) as caught:
        sim.get([b"k"], at=sim.stores[1])
    assert caught.value.leader == Peer(201, 2)

    sim.remove(301)
    sim.loop.run_until(lambda: not sim.stores[3].hosts())
    sim.stores[3].restart()
    sim.loop.run_for(5)
    assert not sim.stores[3].hosts()
    assert sim.stores[3].store.storage.meta.regions() == []
    sim.stores[3].delete_outdated()
    assert not list(sim.stores[3].db.scan(limit=1)) and not list(sim.stores[3].db.family("write").scan(limit=1))
    sim.expand(3, 302)  # a new incarnation on the same store
    sim.settle()
    assert sim.stores[3].digest() == sim.stores[2].digest()


def test_a_follower_that_was_away_catches_up_by_log_and_by_snapshot(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    sim.stores[3].crash()
    for i in range(20):
        sim.put({b"key-%04d" % i: None, b"new-%d" % i: b"v" * 2000})
    sim.stores[3].start()
    sim.settle()
    assert sim.stores[3].digest() == sim.leader().digest()

    sim.stores[3].crash()
    for i in range(20, 40):
        sim.put({b"key-%04d" % i: None})
    leader = sim.leader()
    leader.db.flush()
    flushed = leader.store.storage.meta.flushed_applied(1)
    assert flushed is not None and flushed.index == leader.peer().applied.index
    leader.peer().log.compact(flushed.index)
    installs = 0
    sim.stores[3].start()
    sim.put({b"after": b"1"})
    sim.settle()
    installs += sim.stores[3].store.snapshots.installs
    assert installs == 1
    assert sim.stores[3].digest() == sim.leader().digest()
    sim.stores[3].restart()
    sim.settle()
    assert sim.stores[3].digest() == sim.leader().digest()


def test_a_crash_before_publish_hosts_nothing_and_the_retry_works(sim: Sim) -> None:
    sim.seed(PLAIN)
    target = sim.empty(2)
    target.may_die = True
    target.failpoints["snapshot-before-publish"] = RuntimeError("the process dies here")
    peer = Peer(201, 2)
    target.store.new_replicas.prepare_target(sim.leader().peer().region, peer, {1: "store-1"})
    sim.add_learner(peer, "store-2")
    sim.loop.run_until(lambda: target.fatal is not None)
    sim.put({b"meanwhile": b"1"})  # the quorum never depended on the learner
    target.crash()
    target.fatal = None
    target.start()
    assert not target.hosts() and target.store.storage.meta.all_regions() == []
    sim.loop.run_until(target.hosts)
    sim.settle()
    assert target.digest() == sim.leader().digest()


def test_leadership_loss_is_indeterminate_for_proposed_writes(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    old = sim.leader()
    sim.network.partition([old.store_id], [s for s in sim.stores if s != old.store_id])
    write = sim.submit(old, write=True, commands=command.pack_puts([(b"k", b"v")]), deadline_ms=60_000)
    read = sim.submit(old, write=False, commands=command.pack_gets([b"k"]), deadline_ms=60_000)
    sim.loop.run_until(lambda: bool(write) and bool(read))
    assert isinstance(write[0][0], Indeterminate)
    assert isinstance(read[0][0], NotLeader)
    sim.network.heal()
    sim.put({b"k2": b"v"})
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1


def test_deadlines(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    old = sim.leader()
    sim.network.partition([old.store_id], [s for s in sim.stores if s != old.store_id])
    write = sim.submit(old, write=True, commands=command.pack_puts([(b"k", b"v")]), deadline_ms=200)
    read = sim.submit(old, write=False, commands=command.pack_gets([b"k"]), deadline_ms=200)
    sim.loop.run_for(0.5)
    assert type(write[0][0]).__name__ == "Indeterminate"
    assert type(read[0][0]).__name__ == "DeadlineExceeded"
    assert old.peer().requests.outstanding == 0


def test_a_tick_costs_nothing_for_regions_without_requests(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    one = sim.seed(PLAIN)
    sim.put({b"k": b"v"})
    sim.loop.run_for(1.0)
    looked_at: list[int] = []
    monkeypatch.setattr(StorePeer, "expire", lambda peer, now: looked_at.append(peer.region_id))
    monkeypatch.setattr(Router, "__iter__", lambda router: pytest.fail("a walk over all peers"))
    one.store.tick()
    assert not looked_at and not one.store.leaders.leaderless() and len(one.store.leaders.led()) == 1
    monkeypatch.undo()


def test_data_that_wait_for_trust_stay_although_a_removed_region_had_their_keys(sim: Sim) -> None:
    store = sim.seed(PLAIN)
    sim.empty(2)
    sim.expand(2, 201)
    merged = Region(7, b"key-0100", b"", peers=(Peer(701, 1),), state=RegionState.TOMBSTONE)
    with store.store.storage.meta.durably() as batch:
        store.store.storage.meta.put_region(batch, merged)
    store.trusted = False  # as after a start without a coordinator: region 1 waits
    store.restart()
    assert [region.region_id for region in store.store.replicas.waiting] == [1]
    sim.loop.run_for(2.0)
    store.store.trust()
    sim.settle()
    assert store.digest() == sim.stores[2].digest()
    assert sim.get([b"key-0299"]) == [b"value-299"]


def test_membership_is_refused_with_a_reason(sim: Sim) -> None:
    sim.seed(PLAIN)
    sim.empty(2)
    leader = sim.leader()
    topology = leader.store.topology
    for plan, wanted, text in (
        (topology.plan_addition, Peer(101, 2), "already"),
        (topology.plan_addition, Peer(201, 1), "already"),
        (topology.plan_promotion, 9, "not a member"),
        (topology.plan_removal, 101, "only voter"),
    ):
        with pytest.raises(PreconditionFailed, match=text):
            plan(1, wanted)
    sim.add_learner(Peer(301, 3))  # adding a learner on a nonexistent store does no harm
    with pytest.raises(Busy, match="snapshot"):
        topology.plan_promotion(1, 301)
    with pytest.raises(PreconditionFailed, match=r"not empty|hosts peer"):
        leader.store.new_replicas.prepare_target(leader.peer().region, Peer(401, 1), {})


def test_a_store_with_data_of_its_own_is_no_target(sim: Sim) -> None:
    """Another directory was promoted on the target's machine, with the same ids that the expansion would assign."""
    leader, other = sim.seed(PLAIN), sim.seed({b"own": b"1"}, store_id=2, peer_id=201)
    sim.loop.run_until(lambda: leader.peer().is_leader and other.peer().is_leader)
    with pytest.raises(PreconditionFailed, match="not empty: it hosts region 1 as peer 201, with data of its own"):
        other.store.new_replicas.prepare_target(leader.peer().region, Peer(201, 2), {1: "store-1"})
    assert sim.get([b"own"], at=other) == [b"1"]


def test_foreign_payload_is_rejected_alike_everywhere(sim: Sim) -> None:
    sim.seed(PLAIN)
    sim.empty(2)
    sim.expand(2, 201)
    sim.leader().host.propose(1, b"raw key value")
    sim.put({b"k": b"v"})
    sim.settle()
    assert [store.peer().applier.rejected_entries for store in sim.stores.values()] == [1, 1]
    assert len({store.digest() for store in sim.stores.values()}) == 1


def test_a_read_at_a_timestamp_binds_later_leaders(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    ts = (sim.loop.clock.time_ms() << 18) + 5
    assert sim.get([b"k"], ts=ts) == [None]
    sim.leader().store.topology.transfer_leader(1, 301)
    sim.loop.run_until(lambda: sim.stores[3].peer().serves_own_term)
    assert sim.put({b"k": b"v"}, at=sim.stores[3]) > ts
    assert sim.get([b"k"], ts=ts) == [None]


def test_long_logs_are_cut_below_what_was_flushed(sim: Sim) -> None:
    from nokv.cluster.raftstore.options import StoreOptions

    store = sim.seed(PLAIN)
    store.store.runtime.options = StoreOptions(log_entries_max=20, log_entries_slack=5)
    for i in range(40):
        sim.put({b"k": b"%d" % i})
    store.store.cut_logs()
    assert store.peer().log.first_index() == 11  # nothing was flushed yet
    store.db.flush()
    store.store.cut_logs()
    assert store.peer().log.first_index() == store.peer().applied.index - 5 + 1
    store.restart()
    assert sim.get([b"k"]) == [b"39"]


def test_logs_are_cut_by_their_bytes(sim: Sim) -> None:
    from nokv.cluster.raftstore.options import StoreOptions

    store = sim.seed(PLAIN)
    store.store.runtime.options = StoreOptions(log_bytes_max=100_000, logs_bytes_max=1 << 20)
    log = store.peer().log
    for i in range(30):
        sim.put({b"k": bytes([i]) * 10_000})
    store.db.flush()
    store.store.cut_logs()
    assert 40_000 < log.live_bytes <= 50_000  # half of it is kept for followers
    store.store.runtime.options = StoreOptions(log_bytes_max=100_000, logs_bytes_max=20_000)
    store.store.cut_logs()
    assert log.live_bytes == 0  # the limit for all regions together is exceeded
    store.restart()
    assert sim.get([b"k"]) == [bytes([29]) * 10_000]


def test_a_long_log_is_cut_once_the_store_has_logged_much_since(sim: Sim) -> None:
    store = sim.seed(PLAIN)
    log, wal = store.peer().log, store.db._wal
    for i in range(5):
        sim.put({b"k": bytes([i]) * 1_000_000})
    store.db.flush()
    store.store.cut_logs()
    assert log.live_bytes > 5_000_000
    for _ in range(9):
        wal.shrink()  # This begins a new segment.
        sim.put({b"small": b"1"})
    store.store.cut_logs()
    assert 0 < log.live_bytes < 10_000
    store.restart()
    assert sim.get([b"k", b"small"]) == [bytes([4]) * 1_000_000, b"1"]


def test_a_received_snapshot_that_raft_does_not_take_is_freed_in_the_background(sim: Sim, monkeypatch) -> None:
    monkeypatch.setattr("nokv.cluster.raftstore.topology.snapshots.STAGED_TICKS_MAX", 1)
    store = sim.seed({})
    snapshots, tables = store.store.snapshots, [object()]
    directory = Path(snapshots.folder.new_path(1, 0))
    directory.mkdir()
    manifest = SimpleNamespace(linked=[], region=store.peer().region, applied_index=1, applied_term=1)
    snapshots._arrived(str(directory), manifest, tables)
    snapshots.tick()
    assert directory.exists()
    sim.loop.run_until(lambda: not directory.exists())
    assert not tables


def test_a_replica_that_just_came_outlives_a_restart(sim: Sim) -> None:
    """Closing flushes the data and starts a new log segment. The Raft records in the old segment must be kept."""
    sim.seed({b"k": b"old"})
    sim.empty(2)
    sim.expand(2, 201)
    for number in range(10):
        sim.put({b"k%d" % number: bytes(10_000)})
    sim.settle()
    for store in sim.stores.values():
        store.restart()
        assert not len(store.store.storage.lost)
    assert sim.get([b"k"]) == [b"old"]


def test_one_export_serves_two_learners_that_are_added_in_turn(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.cluster.raftstore.plans.catch_up.SECOND_LEARNER_BYTES", 0)
    source, targets = sim.seed(PLAIN), [sim.empty(2), sim.empty(3)]
    for number, target in enumerate(targets, 2):
        peer = Peer(100 * number + 1, number, PeerRole.LEARNER)
        target.store.new_replicas.prepare_target(source.peer().region, peer, {1: "store-1"})
        sim.add_learner(peer, f"store-{number}")
        sim.loop.run_for(0.4)
    sim.loop.run_until(lambda: all(target.hosts() for target in targets))
    assert source.store.exports.count == 1
    assert [target.digest() for target in targets] == [source.digest()] * 2


def test_a_new_replica_gets_tables_as_they_are_even_if_its_store_has_had_the_range(sim: Sim) -> None:
    with nokv.open(sim.directory / "store-1", table_bytes=1024) as db:
        db.put_many((b"old-%04d" % number, b"%d" % number) for number in range(2000))
        db.compact()
    source, target = sim.seed(PLAIN), sim.empty(2)

    def checksums(store) -> set[int]:
        return {meta.crc32c for level in store.db._view.version.files() for meta in level}

    sim.put({b"old-0500": None, b"old-0600": b"new"})
    sim.expand(2, 201)
    assert len(checksums(source) & checksums(target)) > 3
    assert target.digest() == source.digest()
    sim.loop.run_for(0.5)
    assert not list(Path(source.workdir, "raft", "export").iterdir())

    sim.remove(201)
    sim.loop.run_until(lambda: not target.hosts())
    target.delete_outdated()
    assert target.db.get(b"old-1999") is None  # the deletes are newer than the linked tables
    sim.expand(2, 202)
    assert target.digest() == source.digest() and source.store.exports.count == 2
    target.restart()
    sim.settle()
    assert target.digest() == source.digest()


def test_a_restart_without_a_raft_log_is_degraded_and_names_the_region(sim: Sim) -> None:
    store = sim.seed(PLAIN)
    sim.put({b"x": b"1"})
    store.db.flush()
    assert store.store.runtime.diagnostics.restart.state == "ready"
    store.raftlog.remove(1)
    store.restart()
    posture = store.store.runtime.diagnostics.restart
    assert (posture.state, posture.missing_raft_pointers) == ("degraded", [1])
