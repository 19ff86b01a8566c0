"""Tests of key versions on real stores. A version starts at 1 and increases by 1 with every write of any kind."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.command import pack_scan, pack_writes, unpack_results
from nokv.cluster.mvcc.counting import present_version
from nokv.cluster.mvcc.requests import StepKind, decode_answer
from nokv.cluster.mvcc.steps import Answer, Outcome
from tests.counts import sampled
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER
from tests.unit.cluster.raftstore.steps import step
from tests.unit.cluster.raftstore.wall_time import START_MS, tell_time

from .sim import Sim

LONG = b"L" * 3000


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed({b"plain": b"old", b"other": b"old"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, 100 + store_id)
    tell_time(sim, START_MS)
    yield sim
    sim.check()
    sim.close()


def region_of(sim: Sim, key: bytes) -> int:
    """Return the id of the key's region, according to the store that has seen the latest split."""
    regions = [peer.region for store in sim.stores.values() for peer in store.store.hosted()]
    return max((r for r in regions if r.contains(key)), key=lambda region: region.epoch.version).region_id


def get_versioned(sim: Sim, key: bytes) -> tuple[bytes | None, int]:
    region_id = region_of(sim, key)
    commands = pack_scan(key, key + b"\0", 1, versions=True)
    packed, _ = sim.call(sim.leader(region_id), write=False, commands=commands, region_id=region_id)
    (result,) = unpack_results(packed)
    assert isinstance(result, tuple)
    return (result[0][0][1][8:], int.from_bytes(result[0][0][1][:8], "big")) if result[0] else (None, 0)


class Clock:
    def __init__(self) -> None:
        self.ts = START_MS << 18

    def next(self) -> int:
        self.ts += 1 << 18
        return self.ts


def ask(sim: Sim, kind: StepKind, start_ts: int, key: bytes, **more: Any) -> Answer:
    region_id = region_of(sim, key)
    packed = step(kind, start_ts, key, **more)
    return decode_answer(sim.call(sim.leader(region_id), write=True, commands=packed, region_id=region_id)[0])


def write_if(sim: Sim, key: bytes, value: bytes | None, expected: int, start_ts: int) -> Answer:
    return ask(sim, StepKind.PUT_IF_VERSION, start_ts, key, value=value, ts=expected)


def test_a_plain_write_between_read_and_write_is_noticed(sim: Sim) -> None:
    """This includes the first write after the region's first request for a version, whatever was written before."""
    sim.put({b"written": b"1"})
    for key in (b"plain", b"written"):
        assert get_versioned(sim, key)[1] == 1
        put_ts = sim.put({key: b"2"})
        assert write_if(sim, key, b"3", 1, START_MS << 18) == Answer(Outcome.CONFLICT, put_ts, key, version=2)
        assert get_versioned(sim, key) == (b"2", 2)
    assert get_versioned(sim, b"never") == (None, 0)
    sim.put({b"never": b"1"})
    assert write_if(sim, b"never", b"2", 0, START_MS << 18).outcome is Outcome.CONFLICT


def test_a_region_does_not_count_versions_until_it_is_asked(sim: Sim) -> None:
    for _ in range(3):
        sim.put({b"plain": b"new"})
    assert not any(store.peer().applier.counts_versions for store in sim.stores.values())
    assert get_versioned(sim, b"plain") == (b"new", 1)  # keys that were written earlier have version 1
    sim.settle()
    assert all(store.peer().applier.counts_versions for store in sim.stores.values())


def test_a_write_that_is_sent_again_happens_once(sim: Sim) -> None:
    first = write_if(sim, b"k", b"v", 0, START_MS << 18)
    assert (first.outcome, first.version) == (Outcome.DONE, 1)
    again = write_if(sim, b"k", b"v", 0, START_MS << 18)
    assert (again.outcome, again.version, again.ts) == (Outcome.COMMITTED, 1, first.ts)
    assert get_versioned(sim, b"k") == (b"v", 1)


def test_a_transaction_beside_the_first_question(sim: Sim) -> None:
    """The transaction's records are computed after the region has decided to count versions, but before that is
    applied.
    """
    leader = sim.leader()
    question = sim.submit(leader, write=False, commands=pack_scan(b"plain", b"plain\0", 1, versions=True))
    writes = step(StepKind.COMMIT_AT_ONCE, START_MS << 18, b"plain", value=b"new")
    done = sim.submit(leader, write=True, commands=writes)
    sim.loop.run_until(lambda: bool(question and done))
    assert get_versioned(sim, b"plain") == (b"new", 2)


def test_promoted_values_that_expire_have_no_version(tmp_path: Path) -> None:
    """Each store expires these values by its own clock, so no version may depend on them."""
    sim = Sim(tmp_path)
    with nokv.open(tmp_path / "store-1") as db:
        db.put(b"session", b"old", ttl_ms=10**9)
    sim.seed({b"plain": b"old"})
    assert get_versioned(sim, b"session") == (b"old", 0)
    taken = ask(sim, StepKind.PUT_IF_VERSION, START_MS << 18, b"session", value=b"new", flag=True)  # "if it is missing"
    assert (taken.outcome, taken.ts) == (Outcome.CONFLICT, 1 << 32 | crc32c(b"old"))
    assert write_if(sim, b"session", b"new", 0, START_MS << 18).version == 1
    assert get_versioned(sim, b"session") == (b"new", 1)
    sim.close()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", sampled(range(5), 3))
@drawn_from(CLUSTER)
def test_any_writes_against_a_model(sim: Sim, seed: int) -> None:
    """Run writes of all kinds, interleaved with splits, merges, restarts, new replicas and sweeps."""
    print(f"seed {seed}")
    rng, clock = random.Random(seed), Clock()
    keys = [b"%c%d" % (97 + at % 5, at) for at in range(12)]
    model: dict[bytes, tuple[bytes | None, int]] = dict.fromkeys(keys, (None, 0))
    get_versioned(sim, b"a")  # this switches version counting on

    def written(key: bytes, value: bytes | None) -> None:
        model[key] = (None, 0) if value is None else (value, model[key][1] + 1)

    for turn in range(150):
        tell_time(sim, clock.ts >> 18)
        key = rng.choice(keys)
        value = rng.choice([b"%d" % turn, LONG + b"%d" % turn, None])
        match rng.randrange(8):
            case 0 | 1 | 2:
                region_id = region_of(sim, key)
                again = [(key, b"twice"), (key, value)] if rng.random() < 0.3 else [(key, value)]
                at = sim.leader(region_id)
                sim.call(at, write=True, commands=pack_writes(again), region_id=region_id)
                written(key, value)
            case 3:
                start_ts = clock.next()
                if rng.random() < 0.5:
                    ask(sim, StepKind.COMMIT_AT_ONCE, start_ts, key, value=value)
                else:
                    earliest = ask(sim, StepKind.PREWRITE, start_ts, key, value=value).ts
                    ask(sim, StepKind.COMMIT, start_ts, key, ts=earliest)
                written(key, value)
            case 4 | 5:
                expected = model[key][1] + rng.choice([0, 0, 0, -1, 1])
                answer = write_if(sim, key, value, max(expected, 0), clock.next())
                if max(expected, 0) == model[key][1]:
                    written(key, value)
                    assert (answer.outcome, answer.version) == (Outcome.DONE, model[key][1])
                else:
                    assert (answer.outcome, answer.version) == (Outcome.CONFLICT, model[key][1])
            case 6:
                assert get_versioned(sim, key) == model[key]
            case 7:
                disturb(sim, rng, clock, turn)
    for key in keys:
        assert get_versioned(sim, key) == model[key]
    for region_id in {region_of(sim, key) for key in keys}:
        sim.settle(region_id)
    for store in sim.stores.values():
        assert {key: present_version(store.db, key, clock.ts >> 18) for key in keys} == {
            key: version for key, (_, version) in model.items()
        }


def disturb(sim: Sim, rng: random.Random, clock: Clock, turn: int) -> None:
    store = rng.choice(list(sim.stores.values()))
    match rng.randrange(5):
        case 0:
            if rng.random() < 0.5:
                store.db.flush()
            store.restart()
        case 1:
            store.store.timestamps.safe_point = clock.ts
            sim.loop.run_for(1.5)
        case 2:
            border = b"%c" % rng.choice(b"bcde")
            region_id = region_of(sim, border)
            if sim.leader(region_id).peer(region_id).region.start_key != border:
                sim.split(border, region_id)
        case 4:
            border = b"%c" % rng.choice(b"bcde")
            source = region_of(sim, border)
            start = sim.leader(source).peer(source).region.start_key
            if start:
                sim.merge(region_of(sim, start[:-1] + bytes([start[-1] - 1]) + b"\xff"), source)
        case 3:
            if len(sim.stores) == 3 and len(sim.leader().store.hosted()) == 1:
                sim.expand(sim.empty(4).store_id, 104)


def test_a_leader_does_not_rely_on_a_lost_entry_that_began_the_counting(sim: Sim) -> None:
    steps = sim.leader().peer().requests.writes.steps
    steps.counts = True  # as after a proposal that Raft dropped
    assert ask(sim, StepKind.PUT_IF_VERSION, Clock().next(), b"page", value=b"draft", ts=0).version == 1
    sim.put({b"page": b"corrected"})
    assert get_versioned(sim, b"page") == (b"corrected", 2)
