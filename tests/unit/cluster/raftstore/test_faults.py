"""Seeded random faults on three stores. No acknowledged write is lost, replicas agree, and reads are linearizable.

The faults are lost, duplicated and reordered messages, partitions, process crashes (which lose applied data that was
not flushed), flushes, log truncation (so that catching up needs snapshots), and leader transfers. The simulator in
tests/sim/cluster adds changes of membership. A failing seed is printed. Run it alone with `-k "seed and N"`.
"""

import itertools
import random
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster import command
from nokv.cluster.raftstore.options import StoreOptions
from nokv.errors import Indeterminate, NoKVError
from nokv.testing.histories.linearizability import Operation, find_violation, register_step
from tests.counts import sampled
from tests.unit.cluster.raftstore.faults import fault
from tests.unit.cluster.raftstore.sim import Sim, SimStore

KEYS = [b"key-%02d" % i for i in range(12)]


class History:
    """The operations on each key. They follow each other, but an indeterminate write may take effect at any time."""

    def __init__(self, plain: dict[bytes, bytes]) -> None:
        self._plain = plain
        self._times = itertools.count()
        self._operations: dict[bytes, list[Operation]] = {key: [] for key in KEYS}

    def written(self, key: bytes, value: bytes | None, *, acknowledged: bool) -> None:
        call = next(self._times)
        self._operations[key].append(Operation(call, ("put", value), next(self._times) if acknowledged else None))

    def seen(self, key: bytes, value: bytes | None) -> None:
        self._operations[key].append(Operation(next(self._times), ("get",), next(self._times), value))

    def check(self) -> None:
        for key, operations in self._operations.items():
            violation = find_violation(operations, register_step, self._plain.get(key))
            assert violation is None, f"{key!r}: {violation}"


def run(directory: Path, seed: int, *, read_lease: bool = False) -> None:
    plain = dict.fromkeys(KEYS[::2], b"plain")
    sim = Sim(directory, seed=seed, read_lease=read_lease)
    rng = random.Random(seed)
    sim.seed(plain)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    for store in sim.stores.values():
        store.store.runtime.options = store.options = StoreOptions(log_entries_max=25, log_entries_slack=5)
    sim.network.loss, sim.network.duplication = 0.03, 0.03
    history = History(plain)
    acknowledged = 0
    for number in range(120):
        fault(sim, rng)
        leaders = [s for s in sim.stores.values() if s.alive and s.hosts() and s.peer().is_leader]
        if leaders:
            acknowledged += operation(sim, rng, rng.choice(leaders), history, number)
        sim.loop.run_for(rng.random() * 0.3)
        sim.check()
    sim.network.heal()
    sim.network.loss = sim.network.duplication = 0.0
    for store in sim.stores.values():
        if not store.alive:
            store.start()
    sim.loop.run_for(3)
    sim.put({b"last": b"1"})
    sim.settle()
    for key, value in zip(KEYS, sim.get(KEYS), strict=True):
        history.seen(key, value)
    assert len({store.digest() for store in sim.stores.values()}) == 1
    assert acknowledged > 20
    print(f"{acknowledged} acknowledged, {sum(s.store.snapshots.installs for s in sim.stores.values())} installs")
    for store in sim.stores.values():  # check again after recovering from the disk
        store.restart()
    sim.settle()
    for key, value in zip(KEYS, sim.get(KEYS), strict=True):
        history.seen(key, value)
    history.check()
    sim.check()
    sim.close()


def operation(sim: Sim, rng: random.Random, leader: SimStore, history: History, number: int) -> int:
    key = rng.choice(KEYS)
    value: bytes | None = None if rng.random() < 0.2 else b"%d-" % number + b"x" * rng.choice([1, 2000])
    write = sim.submit(leader, write=True, commands=command.pack_writes([(key, value)]), deadline_ms=1500)
    life = leader.host
    if rng.random() < 0.3:
        sim.loop.run_for(rng.random() * 0.004)
        fault(sim, rng)
    answer = wait(sim, write, leader, life)
    acknowledged = 0
    follower = next((s for s in sim.stores.values() if s.alive and s.hosts() and s is not leader), None)
    if answer is None:
        history.written(key, value, acknowledged=True)
        acknowledged = 1
    elif isinstance(answer, Indeterminate):
        history.written(key, value, acknowledged=False)
    if leader.alive and leader.hosts() and leader.host is life:
        look(sim, leader, history)
    if follower is not None and follower.alive and follower.hosts():
        look(sim, follower, history)
    return acknowledged


def look(sim: Sim, store: SimStore, history: History) -> None:
    """Read all keys on this store, whether it is the leader or not. An answer may be partial."""
    left = list(KEYS)
    while left and store.alive and store.hosts():
        read = sim.submit(store, write=False, commands=command.pack_gets(left), deadline_ms=1500, follower=True)
        if wait(sim, read, store, store.host) is not None:
            return
        for found in command.unpack_results(read[0][1]):
            history.seen(left.pop(0), found)  # type: ignore[arg-type]


def wait(sim: Sim, answer: list[Any], leader: SimStore, life: object) -> NoKVError | None:
    """Wait for the request and return its error, if any. If the process died first, the outcome is indeterminate."""
    sim.loop.run_until(lambda: bool(answer) or not leader.alive or leader.host is not life)
    if not answer:
        return Indeterminate("the process died")
    error: NoKVError | None = answer[0][0]
    return error


def test_a_read_that_goes_back_behind_an_indeterminate_write_is_noticed() -> None:
    history = History({KEYS[0]: b"old"})
    history.written(KEYS[0], b"new", acknowledged=False)
    history.seen(KEYS[0], b"new")
    history.check()
    history.seen(KEYS[0], b"old")
    with pytest.raises(AssertionError):
        history.check()


# Seed 12 found that an intermediate compaction mark in the Raft log was treated as a gap. The other seeds install
# snapshots.
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", sampled([0, 1, 6, 12, 19, 23], 3))
def test_seed(tmp_path: Path, seed: int) -> None:
    run(tmp_path, seed)


@pytest.mark.parametrize("seed", sampled([2, 3, 5], 3))
def test_seed_with_read_leases(tmp_path: Path, seed: int) -> None:
    run(tmp_path, seed, read_lease=True)
