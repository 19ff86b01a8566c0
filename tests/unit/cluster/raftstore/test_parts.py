"""Batches larger than an entry are cut into parts and joined again.

If the leader dies partway, every replica drops the incomplete batch.
"""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from nokv._ext.cluster import command
from nokv.cluster.raftstore.replica.parts import PART_BYTES, PartJoiner, cut
from nokv.errors import Indeterminate

from .sim import Sim

LARGE = 6 << 20


def batch(size: int, number: int = 7) -> tuple[list[bytes], bytes]:
    """Return the parts of a batch and the whole batch."""
    group = command.pack_writes([(b"k", Random(size).randbytes(size))])
    return list(cut(number, 5, 9, group)), command.pack_batch(number, 5, [(9, group)])


def test_parts_join_to_what_was_cut() -> None:
    group = command.pack_writes([(b"k", bytes(range(256)))])
    whole = command.pack_batch(7, 5, [(9, group)])
    for size in range(1, len(whole) + 2):
        pieces = [command.unpack_part(part) for part in command.pack_parts(7, 5, 9, group, size)]
        assert b"".join(piece[3] for piece in pieces if piece) == whole, size
    parts, whole = batch(LARGE)
    assert {command.batch_proposal_id(part) for part in parts} == {7}
    joiner = PartJoiner()
    assert [joiner.take(part) for part in parts] == [None] * (len(parts) - 1) + [whole]
    assert max(map(len, parts)) < PART_BYTES + 64


def test_what_does_not_follow_is_no_batch() -> None:
    (one, _), (two, whole) = batch(LARGE, 1), batch(LARGE, 2)
    joiner = PartJoiner()
    assert joiner.take(one[1]) == b""
    assert [joiner.take(one[0]), joiner.take(two[1])] == [None, b""]
    assert [joiner.take(one[0]), joiner.take(one[2])] == [None, b""]
    assert [joiner.take(one[0]), joiner.take(one[1][:-1])] == [None, b""]
    assert joiner.take(one[0]) is None
    joiner.clear()
    assert joiner.take(one[1]) == b""
    assert [joiner.take(part) for part in two][-1] == whole


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def three(sim: Sim) -> None:
    sim.seed({})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, 100 + store_id)


@pytest.mark.long(ci=True)
def test_large_values_are_replicated_and_survive_restarts(sim: Sim) -> None:
    three(sim)
    value = Random(1).randbytes(LARGE)
    sim.put({b"large": value, b"small": b"1"})
    assert sim.get([b"large", b"small"]) == [value, b"1"]
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1
    for store in sim.stores.values():
        store.restart()  # nothing was flushed: the parts are read again
    sim.put({b"after": b"2"})
    assert sim.get([b"large", b"small", b"after"]) == [value, b"1", b"2"]


def test_a_leader_that_dies_in_the_middle_leaves_nothing(sim: Sim) -> None:
    three(sim)
    leader = sim.leader()
    for part in batch(LARGE)[0][:3]:  # the others were never appended
        leader.host.propose(1, part)
    sim.loop.run_for(1.0)
    before = leader.peer().applied.index
    sim.put({b"next": b"1"})
    assert sim.get([b"k", b"next"]) == [None, b"1"]
    assert leader.peer().applied.index > before + 3
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1


def test_leadership_lost_under_a_large_write(sim: Sim) -> None:
    three(sim)
    leader = sim.leader()
    others = [store for store in sim.stores.values() if store is not leader]
    answer = sim.submit(leader, write=True, commands=command.pack_writes([(b"k", bytes(LARGE))]))
    sim.loop.run_for(0.001)
    leader.may_die = True
    leader.crash()
    sim.leader()
    sim.put({b"next": b"1"})
    outcome = sim.get([b"k"])
    assert outcome in ([None], [bytes(LARGE)])
    assert not answer or isinstance(answer[0][0], Indeterminate) or outcome != [None]
    leader.start()
    sim.settle()
    assert len({store.digest() for store in [leader, *others]}) == 1
