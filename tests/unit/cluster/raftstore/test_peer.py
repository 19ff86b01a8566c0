"""Tests of a single replica with the real engine and state machine, and a fake store and network."""

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import nokv
from nokv._ext.cluster import command
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader
from nokv.cluster.mvcc.locks import LockedKeys
from nokv.cluster.raft import (
    ConfChange,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    NodeRole,
    RaftConfig,
    RaftSnapshot,
    RawNode,
    ReadState,
    SnapshotMetadata,
    SoftState,
    encode_conf_change,
)
from nokv.cluster.raftstore.meta.localmeta import ApplyState, LocalMeta
from nokv.cluster.raftstore.plans.membership import plan_addition, plan_removal
from nokv.cluster.raftstore.replica.applier import AppliedChange, Applier
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.writes import SUCCESSOR_NS
from nokv.cluster.raftstore.request import KvRequest, ReadRequest, WriteRequest
from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, PreconditionFailed, RegionNotFound
from nokv.rpc.region import Peer, PeerRole, Region, RegionState
from tests.support.memory_storage import MemoryStorage

FIRST, TERM = 10, 5
VOTERS = (Peer(101, 1), Peer(201, 2))
REGION = Region(1, peers=VOTERS)


class OneStore:
    """Stands for everything around one replica, whose proposals wait in `log` until the test commits them."""

    newest = 1000
    gate = None
    tracers = ()

    def __init__(self, directory: Path) -> None:
        self.db = nokv.open(directory)
        for name in MVCC_FAMILIES:
            self.db.family(name, create=True)
        self.meta = LocalMeta(self.db, create=True)
        self.locked_keys = LockedKeys()
        self.log: list[Entry] = []
        self.last_index = FIRST
        self.rounds: list[bytes] = []  # ReadIndex contexts
        self.applied: list[AppliedChange] = []
        self.flushes = 0
        self.now = 0
        self.ids = 0
        conf = ConfState(tuple(peer.peer_id for peer in VOTERS))
        storage = MemoryStorage()
        storage.apply_snapshot(RaftSnapshot(SnapshotMetadata(FIRST, TERM, conf)))
        storage.set_hard_state(HardState(TERM, 101, FIRST))
        raw = RawNode(RaftConfig(id=101, applied=FIRST), storage, lambda bound: 0)
        state = ApplyState(FIRST, TERM, 1, False, conf)
        applier = Applier(self.db, self.meta, 1, 101, REGION, state, raw.apply_conf_change, self.locked_keys, None)
        events = SimpleNamespace(
            applied=self.ignore, leadership_changed=self.ignore, change_applied=self.change_applied
        )
        rounds = SimpleNamespace(flush_soon=self.flush_soon, watch_deadlines=self.ignore, applied=self.ignore)
        self.peer = StorePeer(
            raw,
            storage,
            applier,
            runtime=self,
            timestamps=self,
            host=self,
            rounds=rounds,
            address_of=self.address_of,
            listener=events,
        )

    # -- the runtime, the time and the host ---------------------------------------------------------------------------
    def now_ns(self) -> int:
        return self.now

    def now_ms(self) -> int:
        return self.newest >> 18

    def address_of(self, store_id: int) -> str:
        return f"store-{store_id}"

    def new_id(self) -> int:
        self.ids += 1
        return self.ids

    def propose(self, region_id: int, payload: bytes) -> None:
        self._append(EntryKind.NORMAL, payload)

    def propose_conf_change(self, region_id: int, change: ConfChange) -> None:
        self._append(EntryKind.CONF_CHANGE, encode_conf_change(change))

    def read_index(self, region_id: int, context: bytes) -> None:
        self.rounds.append(context)

    def flush_soon(self, peer: StorePeer) -> None:
        self.flushes += 1

    def change_applied(self, peer: StorePeer, applied: AppliedChange) -> None:
        self.applied.append(applied)

    def ignore(self, *news: object) -> None:
        """Ignore a notification that these tests do not need."""

    pin = ignore

    # -- the test's side ----------------------------------------------------------------------------------------------
    def _append(self, kind: EntryKind, data: bytes) -> None:
        self.last_index += 1
        self.log.append(Entry(TERM, self.last_index, kind, data))

    def commit(self) -> None:
        entries, self.log = self.log, []
        self.peer.apply(entries)

    def lead(self, leader: int = 101) -> None:
        self.peer.on_soft_state(SoftState(leader, NodeRole.LEADER if leader == 101 else NodeRole.FOLLOWER))

    def ask(self, commands: bytes, *, write: bool, **more: Any) -> list[tuple[NoKVError | None, bytes, int]]:
        """Submit a request, and return a list to which its response will be appended."""
        answers: list[tuple[NoKVError | None, bytes, int]] = []

        def reply(request: KvRequest, error: NoKVError | None, results: bytes, commit_ts: int) -> None:
            answers.append((error, results, commit_ts))

        more.setdefault("range_version", self.peer.region.epoch.version)
        request = (WriteRequest if write else ReadRequest)(1, commands, reply, more.pop("deadline_ns", 100), **more)
        if write:
            request.count = command.check_writes(commands, b"", b"")
        else:
            request.reads, request.all_gets = command.unpack_reads(commands, b"", b"")
        self.peer.requests.submit(request)
        return answers

    def put(self, key: bytes, value: bytes, **more: Any) -> list[tuple[NoKVError | None, bytes, int]]:
        return self.ask(command.pack_puts([(key, value)]), write=True, **more)

    def get(self, key: bytes, **more: Any) -> list[tuple[NoKVError | None, bytes, int]]:
        return self.ask(command.pack_gets([key]), write=False, **more)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[OneStore]:
    store = OneStore(tmp_path / "db")
    store.lead()
    yield store
    assert store.peer.requests.outstanding == 0
    store.db.close()


def test_writes_of_an_iteration_are_one_entry_and_reads_wait_until_it_is_applied(store: OneStore) -> None:
    first, second = store.put(b"a", b"1"), store.put(b"b", b"2")
    store.peer.flush()
    assert len(store.log) == 1 and not first
    read = store.get(b"a")
    store.peer.flush()
    store.peer.on_read_states([ReadState(FIRST + 1, store.rounds[0])])
    assert not read
    store.commit()
    assert [answer[0][2] for answer in (first, second)] == [1001, 1002]
    assert command.unpack_results(read[0][1]) == [b"1"]
    assert store.meta.applied(1) == store.peer.applied and store.peer.applied.index == FIRST + 1


def test_what_a_lost_leadership_means(store: OneStore) -> None:
    proposed, confirmed = store.put(b"a", b"1"), store.get(b"a")
    store.peer.flush()
    queued = store.put(b"b", b"2")
    store.lead(201)
    for answer in (confirmed, queued):
        refusal = answer[0][0]
        assert isinstance(refusal, NotLeader) and (refusal.leader, refusal.address) == (VOTERS[1], "store-2")
    assert not proposed
    store.commit()  # the next leader also had the entry
    assert [(error, commit_ts) for error, _, commit_ts in proposed] == [(None, 1001)]
    assert MvccReader(store.db).get_many([b"a"], 1 << 60) == [b"1"]


def test_a_write_that_no_successor_commits_is_indeterminate_soon(store: OneStore) -> None:
    proposed, later = store.put(b"a", b"1", deadline_ns=1 << 60), store.put(b"b", b"1", deadline_ns=1 << 60)
    store.peer.flush()
    store.lead(201)
    store.peer.expire(SUCCESSOR_NS - 1)
    assert not proposed and store.peer.waited_for
    store.peer.expire(SUCCESSOR_NS)
    assert isinstance(proposed[0][0], Indeterminate) and isinstance(later[0][0], Indeterminate)
    assert "lost its leader" in str(proposed[0][0])
    store.commit()
    assert len(proposed) == 1


def test_a_leader_that_comes_back_knows_what_was_lost(store: OneStore) -> None:
    proposed = store.put(b"a", b"1")
    store.peer.flush()
    store.lead(201)
    store.log.clear()  # the other leader's log replaces it
    store.lead()
    again = store.put(b"a", b"2")
    store.peer.flush()
    assert isinstance(proposed[0][0], Indeterminate)
    store.commit()
    assert again[0][0] is None


def test_each_request_is_answered_once(store: OneStore) -> None:
    late, timely = store.put(b"a", b"1", deadline_ns=5), store.put(b"b", b"2")
    store.peer.flush()
    waiting = store.get(b"a", deadline_ns=5)
    store.peer.expire(5)
    assert isinstance(late[0][0], Indeterminate) and isinstance(waiting[0][0], DeadlineExceeded)
    store.commit()
    assert (len(late), timely[0][0], timely[0][2]) == (1, None, 1002)


def test_a_dropped_proposal_did_not_happen(store: OneStore) -> None:
    answer = store.put(b"a", b"1")
    store.peer.flush()
    store.peer.on_dropped([store.log.pop().data])
    assert isinstance(answer[0][0], Busy)


def test_a_large_batch_is_cut_and_the_next_write_waits_for_its_end(store: OneStore) -> None:
    value = bytes(12 << 20)
    large, small = store.put(b"large", value), store.put(b"small", b"1")
    store.peer.flush()
    assert len(store.log) == 8
    change = plan_addition(REGION, Peer(301, 3))
    with pytest.raises(Busy):
        store.peer.propose_change(change, 100, lambda error, region: None)
    store.commit()
    assert store.peer.applied.index == FIRST  # a restart reads the parts again
    while not small:
        store.peer.flush()
        store.commit()
    assert large[0][0] is None and small[0][2] == large[0][2] + 1
    assert MvccReader(store.db).get_many([b"large"], 1 << 60) == [value]


def test_a_slow_client_that_takes_its_answer_after_the_replica_has_left(store: OneStore) -> None:
    held: list[Callable[[], None]] = []

    class SlowClient:
        full = True

        def hold(self, request: KvRequest, resume: Callable[[], None]) -> None:
            held.append(resume)

    answer = store.get(b"a", stream=SlowClient())
    store.peer.flush()
    store.peer.on_read_states([ReadState(FIRST, store.rounds[0])])
    assert not answer and store.peer.requests.outstanding == 0
    store.peer.close("the peer was removed")
    held[0]()
    assert isinstance(answer[0][0], RegionNotFound)


def test_members_change_once(store: OneStore) -> None:
    learner = Peer(301, 3, PeerRole.LEARNER)
    change = plan_addition(REGION, learner)
    outcomes: list[tuple[NoKVError | None, Region | None]] = []
    store.peer.propose_change(change, 100, lambda error, region: outcomes.append((error, region)))
    # a duplicate, for the old epoch.
    store.propose_conf_change(1, change.entry(store.peer.region))
    store.commit()
    grown = REGION.with_peers((*VOTERS, learner))
    assert outcomes == [(None, grown)]
    assert [applied.region for applied in store.applied] == [grown]
    assert (store.meta.region(1), store.meta.events(1)) == (grown, [(grown.epoch, change.event(grown))])
    assert store.peer.applier.rejected_entries == 1
    assert store.peer.applied.conf_state.learners == (301,)


def test_a_change_that_came_second(store: OneStore) -> None:
    first = plan_addition(REGION, Peer(301, 3))
    second = plan_addition(REGION, Peer(401, 4))
    outcomes: list[NoKVError | None] = []
    store.peer.propose_change(first, 10, lambda error, region: outcomes.append(error))
    store.peer.expire(10)
    assert isinstance(outcomes[0], Indeterminate)
    store.peer.propose_change(second, 100, lambda error, region: outcomes.append(error))
    store.commit()
    assert isinstance(outcomes[1], PreconditionFailed) and store.peer.pending_change is None


def test_a_replica_that_is_removed_leaves_a_tombstone(store: OneStore) -> None:
    change = plan_removal(REGION, 101, leader_peer_id=201)
    store.lead(201)
    store.propose_conf_change(1, change.entry(store.peer.region))
    store.commit()
    (applied,) = store.applied
    assert applied.region.state is RegionState.TOMBSTONE
    assert store.meta.regions() == []
