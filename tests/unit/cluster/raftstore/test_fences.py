"""Fences in real stores: which writes they refuse, and how they follow splits, merges, snapshots and restarts."""

from functools import partial

import pytest

import nokv
from nokv._ext.cluster.command import pack_writes, unpack_results
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc import FAMILY_LOCK, MVCC_FAMILIES, fences
from nokv.cluster.mvcc.requests import (
    Add,
    CheckLocks,
    CommitAtOnce,
    CommitLocks,
    Fence,
    LockRanges,
    Prewrite,
    PutIfVersion,
    RollBack,
    StepGroup,
    decode_answer,
    decode_step,
    encode_step,
)
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.offline import bootstrap, rollback
from nokv.cluster.raftstore.replica import step_queue
from nokv.errors import KeyNotInRegion, NotFound, UsageError
from nokv.rpc.region import Peer, Region
from tests.unit.cluster.raftstore.garbage import records
from tests.unit.cluster.raftstore.range_locks import delete, lock, send
from tests.unit.cluster.raftstore.steps import START

from .sim import Sim

SPACE, OTHER = Keyspace("declared", 256), Keyspace("other", 257)
WHOLE = SPACE.bounds(b"", b"")
A, M, Z = (SPACE.wrap(key) for key in (b"a", b"m", b"z"))
FENCE_TS = START - 100
refused = partial(pytest.raises, NotFound, match="newest declaration")


@pytest.fixture
def sim(tmp_path):
    sim = Sim(tmp_path)
    sim.seed({})
    yield sim
    sim.check()
    sim.close()


def prewrite(key, start_ts=START, **fields):
    return Prewrite(start_ts, [(key, b"1")], primary=key, lock_ttl_ms=3000, **fields)


WRITES = {
    "at once": lambda **fields: CommitAtOnce(START, [(A, b"1")], **fields),
    "by value": lambda **fields: CommitAtOnce(START, [(A, b"1")], checks={A: b""}, **fields),
    "prewrite": partial(prewrite, A),
    "parallel": partial(prewrite, A, secondaries=[]),
    "range": partial(LockRanges, START, [(A, M)], primary=A, lock_ttl_ms=3000),
    "range from outside": partial(LockRanges, START, [(b"", b"")], primary=b"", lock_ttl_ms=3000),
    "drop": partial(LockRanges, START, [WHOLE], primary=A, lock_ttl_ms=3000, drops_family=True),
    "add": partial(Add, START, [(A, b"1")]),
}
UNDECLARED = {
    "expect": partial(PutIfVersion, START, [(A, b"1")], expected_version=0),
}


@pytest.mark.parametrize("kind", WRITES)
def test_a_step_passes_only_if_its_client_has_read_the_declarations_since_the_fence(sim, kind):
    send(sim, Fence(FENCE_TS, [WHOLE]))
    before = sim.stores[1].peer().log.last_index()
    for declared_ts in (0, FENCE_TS - 1):
        with refused():
            send(sim, WRITES[kind](declared_ts=declared_ts))
    assert sim.stores[1].peer().log.last_index() == before
    step = WRITES[kind](declared_ts=FENCE_TS)
    assert decode_step(encode_step(step), b"", b"") == step
    assert len(encode_step(step)) == len(encode_step(WRITES[kind]())) + 8
    assert send(sim, step).outcome is Outcome.DONE


def test_writes_that_name_no_declaration_are_refused_and_reads_are_not(sim):
    sim.put({A: b"5"})
    send(sim, Fence(FENCE_TS, [WHOLE]))
    for step in (PutIfVersion(START, [(A, b"1")], expected_version=1), WRITES["add"]()):
        with refused():
            send(sim, step)
    for pairs in ({A: b"1"}, {A: None}, {b"plain": b"1", Z: b"1"}):
        with refused():
            sim.put(pairs)
    sim.put({OTHER.wrap(b"a"): A})
    assert sim.get([A, Z, b"plain", OTHER.wrap(b"a")]) == [b"5", None, None, A]


@pytest.mark.parametrize("kind", WRITES | UNDECLARED)
def test_a_step_that_was_carried_out_before_the_fence_is_not_refused_when_it_comes_again(sim, kind):
    step = (WRITES | UNDECLARED)[kind]()
    first = send(sim, step)
    assert first.outcome is Outcome.DONE
    send(sim, Fence(FENCE_TS, [WHOLE]))
    assert send(sim, step).outcome is (Outcome.DONE if isinstance(step, Prewrite | LockRanges) else Outcome.COMMITTED)


def test_only_the_stale_member_of_a_group_is_left_out_and_the_others_take_the_compiled_path(sim, monkeypatch):
    send(sim, Fence(FENCE_TS, [WHOLE]))
    in_python, carry_out = [], step_queue.carry_out
    monkeypatch.setattr(
        step_queue, "carry_out", lambda step, *a, **k: in_python.append(step) or carry_out(step, *a, **k)
    )
    stale = CommitAtOnce(START, [(M, b"1")])
    members = [
        CommitAtOnce(START + 1, [(A, b"1")], declared_ts=FENCE_TS),
        stale,
        CommitAtOnce(START + 2, [(b"k", b"1")]),
    ]
    packed, _ = sim.call(sim.leader(), write=True, commands=encode_step(StepGroup(members)))
    assert [result and decode_answer(result).outcome for result in unpack_results(packed)] == [
        Outcome.DONE,
        None,
        Outcome.DONE,
    ]
    assert in_python == [stale] and sim.get([A, M, b"k"]) == [b"1", None, b"1"]


def test_writes_that_arrive_while_the_fence_is_in_the_log_are_refused(sim):
    sim.expand(sim.empty(2).store_id, 102)
    leader = sim.leader()
    commands = [encode_step(Fence(FENCE_TS, [WHOLE])), pack_writes([(A, b"1")]), encode_step(prewrite(Z))]
    answers = [sim.submit(leader, write=True, commands=packed) for packed in commands]
    sim.loop.run_until(lambda: all(answers))
    assert [type(error) for ((error, _, _),) in answers] == [type(None), NotFound, NotFound]


def test_a_fence_only_rises_and_goes_with_its_family(sim):
    found = [send(sim, Fence(FENCE_TS + offset, [WHOLE])).ts - FENCE_TS for offset in (0, 5, 5, 2)]
    assert found == [0, 5, 5, 5] and records(sim.stores[1], FAMILY_LOCK) == 1
    ranges = sim.stores[1].peer().applier.view.ranges
    delete(sim, *WHOLE, declared_ts=START)
    assert ranges.fenced == {SPACE.prefix: FENCE_TS + 5}
    delete(sim, *WHOLE, START + 50, declared_ts=START, drops_family=True)
    assert not ranges.fenced and not ranges.fences
    with pytest.raises(NotFound, match="dropped"):
        send(sim, Fence(START, [WHOLE]))


def test_a_fence_follows_a_split_a_merge_a_snapshot_and_a_restart(sim):
    send(sim, Fence(FENCE_TS, [WHOLE]))
    child = sim.split(M)[1].region_id
    for key, region_id in ((A, 1), (Z, child)):
        with refused():
            sim.put({key: b""}, region_id=region_id)
    with pytest.raises(KeyNotInRegion):
        send(sim, Fence(FENCE_TS, [WHOLE]))
    send(sim, Fence(FENCE_TS + 1, [(M, WHOLE[1])]), child)
    sim.merge(1, child)
    sim.expand(sim.empty(2).store_id, 102)
    for store in sim.stores.values():
        store.restart()
    assert [store.peer().applier.view.ranges.fenced for store in sim.stores.values()] == [
        {SPACE.prefix: FENCE_TS + 1}
    ] * 2
    send(sim, Fence(FENCE_TS, [WHOLE]))
    sim.settle()
    assert [records(store, FAMILY_LOCK) for store in sim.stores.values()] == [1, 1]
    with refused():
        send(sim, prewrite(A, declared_ts=FENCE_TS))


def test_the_search_for_locks_finds_those_of_earlier_transactions_in_the_family(sim, monkeypatch):
    def search(low=WHOLE[0]):
        answer = send(sim, CheckLocks(START + 10, [(low, WHOLE[1])]))
        return answer.outcome, answer.key

    send(sim, prewrite(OTHER.wrap(b"a"), START))
    send(sim, prewrite(A, START + 10))
    send(sim, prewrite(Z, START + 9))
    assert search() == (Outcome.LOCKED, Z)
    monkeypatch.setattr(fences, "RECORDS_SEEN_MAX", 1)
    assert [search(), search(A + b"\0")] == [(Outcome.ALIVE, A + b"\0"), (Outcome.LOCKED, Z)]
    send(sim, CommitLocks(START + 9, [(Z, None)], commit_ts=START + 999, records_outcome=True))
    send(sim, RollBack(START + 10, [(A, None)]))
    assert [search(), search(Z + b"\0")] == [(Outcome.ALIVE, Z + b"\0"), (Outcome.DONE, b"")]
    lock(sim, M, Z, START + 1)
    assert search() == (Outcome.LOCKED, M)


@pytest.mark.parametrize("kind", [Fence, CheckLocks])
def test_a_step_for_a_fence_names_one_range_of_one_named_family(sim, kind):
    for ranges in ([], [WHOLE, WHOLE], [(b"a", b"b")], [(A, b"")], [(A, None)], [(A, OTHER.wrap(b"a"))], [(Z, A)]):
        with pytest.raises(UsageError):
            send(sim, kind(START, ranges))


def test_a_promotion_fences_the_declared_families_and_can_be_rolled_back(tmp_path):
    peer, names = Peer(101, 1), ["één", "two", "three", "undeclared"]
    region = Region(1, peers=(peer,))
    with nokv.open(tmp_path, wal_retainers=("raft",)) as db:
        prefixes = [Keyspace(name, db.family(name, create=True).id).prefix for name in names]
        declarations = db.family("nokv:records", create=True)
        declarations.put_many({b"d" + name.encode(): b"{}" for name in [*names[:3], "left behind"]})
        fenced = [*prefixes[:3], Keyspace(declarations.name, declarations.id).prefix]
        for _ in range(2):
            bootstrap.write_seed_catalog(db, region, 1, names)
        bootstrap.init_raft_seed(db, region)
        assert RegionView(db).ranges.fenced == dict.fromkeys(fenced, bootstrap.SEED_TS)
        assert rollback.changed_since_seed(db, 1, peer) == ""
        rollback.forget_store(db)
        assert [db.family(name).count() for name in MVCC_FAMILIES] == [0, 0, 0]
