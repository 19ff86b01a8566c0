"""The state machine that decides when a leader copies a region."""

import random
from dataclasses import replace

import pytest

from nokv.cluster.raft import ConfState, RaftSnapshot, SnapshotMetadata
from nokv.cluster.raftstore.plans import catch_up
from nokv.cluster.raftstore.plans.catch_up import CatchUps, CopyState, Export, SnapshotRequest
from nokv.rpc.region import Peer, Region, RegionEpoch

PART_BYTES = 1000
PEERS = (Peer(101, 1), Peer(201, 2), Peer(301, 3))
SECOND_NS = 10**9


def request(region_id=1, size=100, *, following=(1, 2), now_ns=1, version=1):
    region = Region(region_id, epoch=RegionEpoch(1, version), peers=PEERS)
    return SnapshotRequest(region, 50, frozenset(following), frozenset({3}), PART_BYTES, lambda: size, now_ns)


def export(name, *, has_links=False):
    return Export(name, RaftSnapshot(SnapshotMetadata(50, 1, ConfState()), name.encode()), has_links)


def ready(machine, region_id=1, size=100, **options):
    copy = machine.request(request(region_id, size))
    machine.exported(copy, export(f"export-{region_id}", **options))
    return copy


def test_a_large_region_is_divided_exported_and_sent():
    machine = CatchUps(PART_BYTES)
    copy = machine.request(request(size=4000))
    assert copy.state is CopyState.DIVIDING
    assert machine.request(request(size=2000, version=2)) is None
    assert copy.size_bytes == 2000
    machine.divided(copy)
    assert machine.request(request(size=1000, version=3)) is copy
    assert copy.state is CopyState.EXPORTING
    machine.exported(copy, files := export("a"))
    assert machine.usable_export(request(version=3).region, first_index=51) is files
    assert machine.usable_export(request(version=3).region, first_index=52) is None
    assert machine.usable_export(request(version=4).region, first_index=51) is None
    assert machine.begin_transfer(1, files.snapshot, 301) is copy
    assert copy.state is CopyState.SENDING
    machine.end_transfer(copy)
    machine.tick(lambda _: False)
    assert (copy.state, machine.take_unused(), list(machine)) == (CopyState.ENDED, ["a"], [])


@pytest.mark.parametrize(("size", "exports"), [(600, catch_up.UNSENT_MIN), (100, 10), (1, catch_up.UNSENT_MAX)])
def test_only_about_one_part_waits_for_a_store(size, exports):
    machine = CatchUps(PART_BYTES)
    copies = [ready(machine, region_id, size) for region_id in range(exports)]
    assert machine.request(request(99, size)) is None
    assert (machine.find(99).state, machine.find(99).size_bytes) == (CopyState.WAITING, size)
    machine.end_transfer(machine.begin_transfer(0, copies[0].export.snapshot, 301))
    assert machine.request(request(99, size)).state is CopyState.EXPORTING


def test_a_region_without_a_majority_is_sent_in_one_piece_after_a_moment():
    machine = CatchUps(PART_BYTES)
    copy = machine.request(request(size=4000, following=[1]))
    assert machine.request(request(size=4000, following=[1], now_ns=SECOND_NS)) is None
    assert machine.request(request(size=4000, following=[1], now_ns=3 * SECOND_NS)) is copy
    machine.divided(copy)  # The late result of the split changes nothing.
    assert copy.state is CopyState.EXPORTING


def test_a_failed_division_is_repeated_for_a_while_and_again_for_the_next_export():
    machine = CatchUps(PART_BYTES)
    copy = machine.request(request(size=4000))
    machine.division_failed(copy, 29 * SECOND_NS, may_retry=True)
    assert copy.state is CopyState.DIVIDING
    machine.division_failed(copy, 31 * SECOND_NS, may_retry=True)
    assert machine.request(request(size=4000)).state is CopyState.EXPORTING
    machine.exported(copy, export("a"))
    assert machine.request(request(size=4000)).state is CopyState.DIVIDING
    assert machine.take_unused() == ["a"]


def test_linked_tables_that_were_refused_are_rewritten():
    machine = CatchUps(PART_BYTES)
    snapshot = ready(machine, has_links=True).export.snapshot
    machine.end_transfer(machine.begin_transfer(1, snapshot, 301))
    assert machine.begin_transfer(1, snapshot, 301) is None
    assert not machine.request(request()).may_link


def test_a_copy_that_raft_no_longer_asks_for_ends_unless_it_is_being_sent():
    machine = CatchUps(PART_BYTES)
    dividing, idle, sending = machine.request(request(1, 4000)), ready(machine, 2), ready(machine, 3)
    machine.begin_transfer(3, sending.export.snapshot, 301)
    for _ in range(catch_up.WAITING_TICKS_MAX):
        machine.tick(lambda _: True)
    assert (dividing.state, idle.state) == (CopyState.ENDED, CopyState.READY)
    for _ in range(catch_up.EXPORT_TICKS_MAX):
        machine.tick(lambda _: True)
    assert list(machine) == [sending]


@pytest.mark.parametrize("seed", range(10))
def test_every_export_is_given_up_once_and_never_during_a_transfer(seed):
    rng, machine = random.Random(seed), CatchUps(PART_BYTES)
    dividing, exporting, transfers, existing = [], [], [], set()

    def collect():
        machine.check()
        for directory in machine.take_unused():
            existing.remove(directory)
            assert directory not in [name for _, name in transfers]

    for step in range(500):
        action, region_id = rng.randrange(7), rng.randrange(4)
        if action < 2:
            asked = request(region_id, rng.choice((10, 900, 3000)), now_ns=step * SECOND_NS, version=1 + step // 90)
            asked = replace(asked, following=frozenset(rng.choice(([1], [1, 2]))))
            if files := machine.usable_export(asked.region, rng.choice((40, 40, 60))):
                if copy := machine.begin_transfer(region_id, files.snapshot, rng.choice((201, 301))):
                    transfers.append((copy, files.directory))
            elif copy := machine.request(asked):
                (dividing if copy.state is CopyState.DIVIDING else exporting).append(copy)
        elif action == 2 and dividing:
            rng.choice((machine.divided, lambda one: machine.division_failed(one, 0, may_retry=False)))(dividing.pop(0))
        elif action == 3 and exporting and rng.random() < 0.2:
            machine.export_failed(exporting.pop(0))
        elif action == 3 and exporting:
            existing.add(f"export-{step}")
            machine.exported(exporting.pop(0), export(f"export-{step}", has_links=rng.random() < 0.5))
        elif action == 4 and transfers:
            machine.end_transfer(transfers.pop(rng.randrange(len(transfers)))[0])
        elif action == 5:
            machine.tick(lambda _: rng.random() < 0.9)
        assert len({copy.region_id for copy in exporting}) == len(exporting)
        collect()
    while transfers:
        machine.end_transfer(transfers.pop()[0])
    machine.tick(lambda _: False)
    collect()
    assert not existing
