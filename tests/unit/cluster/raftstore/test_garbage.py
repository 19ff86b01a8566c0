"""Every replica collects old versions below the safe point, and reads below it get an error."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.cluster.mvcc import FAMILY_DEFAULT
from nokv.cluster.raftstore.data.snapshot import decode_manifest, encode_manifest, export_region
from nokv.cluster.raftstore.meta.collected import decode_collected, encode_collected
from nokv.errors import Corruption, PreconditionFailed
from tests.unit.cluster.raftstore.garbage import collect, records

from .sim import Sim

LONG = bytes(2000)


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def test_overwritten_and_deleted_versions_go(sim: Sim) -> None:
    store = sim.seed({b"plain": b"old", b"kept": b"promoted"})
    for turn in range(50):
        sim.put({b"counter": b"%d" % turn, b"long": LONG + b"%d" % turn, b"plain": b"new"})
    for item in range(200):
        sim.put({b"queue%03d" % item: b"x"})
        sim.put({b"queue%03d" % item: None})
    early = sim.put({b"last": b"1"})
    sim.loop.run_for(1.0)
    late = sim.put({b"last": b"2"})
    collect(sim, early)
    assert (records(store), records(store, FAMILY_DEFAULT)) == (5, 1)
    assert list(store.db.scan()) == [(b"kept", b"promoted")]
    assert sim.get([b"counter", b"kept", b"plain", b"last", b"queue007"], ts=early) == [
        b"49",
        b"promoted",
        b"new",
        b"1",
        None,
    ]
    collect(sim, late)
    assert records(store) == 4
    with pytest.raises(PreconditionFailed, match="too old"):
        sim.get([b"last"], ts=early)
    store.restart()
    with pytest.raises(PreconditionFailed, match="too old"):
        sim.get([b"last"], ts=early)
    assert sim.get([b"last", b"queue007", b"long"]) == [b"2", None, LONG + b"49"]


def test_replicas_stay_equal_and_a_new_one_knows_how_far_back_it_can_look(sim: Sim) -> None:
    first = sim.seed({b"a": b"plain"})
    for turn in range(30):
        sim.put({b"a": b"%d" % turn, b"b": LONG})
    ts = sim.put({b"b": None})
    early = ts - 3
    collect(sim, ts)
    sim.expand(sim.empty(2).store_id, 102)
    second = sim.stores[2]
    assert second.peer().applier.collected_ts == first.peer().applier.collected_ts > early
    for turn in range(30):
        sim.put({b"a": b"%d" % turn})
    first.store.timestamps.safe_point = sim.put({b"c": b"1"})
    sim.loop.run_for(5.0)  # only one of them sweeps
    sim.settle()
    assert records(first) < records(second)
    assert first.digest() == second.digest()


def test_a_client_that_reads_on_holds_it_back(sim: Sim) -> None:
    store = sim.seed({})
    held = sim.put({b"a": b"1"})
    store.store.timestamps.pin(held)
    late = sim.put({b"a": b"2"})
    collect(sim, late)
    assert sim.get([b"a"], ts=held) == [b"1"]
    sim.loop.run_for(60.0)
    sim.put({b"a": b"3"})
    collect(sim, sim.put({b"b": b"3"}))
    with pytest.raises(PreconditionFailed):
        sim.get([b"a"], ts=held)


@pytest.mark.parametrize("meanwhile", ["nothing", "split", "compact"])
def test_a_region_is_swept_section_by_section_and_nothing_is_left(sim: Sim, monkeypatch, meanwhile: str) -> None:
    monkeypatch.setattr("nokv.cluster.raftstore.plans.sweeps.SECTION_ENTRIES", 4)
    monkeypatch.setattr("nokv.cluster.raftstore.garbage.APPLY_ENTRIES", 0)
    monkeypatch.setattr("nokv.cluster.raftstore.garbage.DELETE_ENTRIES", 1)
    store, keys = sim.seed({}), [b"%02d" % number for number in range(100)]
    sim.put(dict.fromkeys(keys, b"old"))
    store.store.timestamps.safe_point = sim.put(dict.fromkeys(keys, b"new"))
    sim.loop.run_for(1.0)
    assert 100 < records(store) < 200
    left: list[int] = []
    if meanwhile == "split":
        sim.split(b"80")
    elif meanwhile == "compact":
        store.store.garbage.sweep_now(store.peer(), lambda: left.append(records(store)))
    sim.loop.run_for(30.0)
    assert records(store) == 100 and left == [100] * (meanwhile == "compact")


def test_a_split_causes_no_sweep(sim: Sim) -> None:
    store = sim.seed({})
    collect(sim, sim.put({b"a": b"1", b"z": b"1"}))
    before = store.store.garbage.sweeps
    sim.split(b"m")
    sim.loop.run_for(10.0)
    assert store.store.garbage.sweeps == before > 0


def test_nothing_is_swept_without_a_safe_point(sim: Sim) -> None:
    store = sim.seed({})
    for turn in range(10):
        sim.put({b"a": b"%d" % turn})
    sim.loop.run_for(10.0)
    assert records(store) == 10
    assert store.store.garbage.sweeps == 0


def test_the_records_of_it(sim: Sim) -> None:
    assert decode_collected(encode_collected(1 << 60)) == 1 << 60
    for at in range(14):
        damaged = bytearray(encode_collected(77))
        damaged[at] ^= 4
        with pytest.raises(Corruption):
            decode_collected(bytes(damaged))
    store = sim.seed({b"a": b"1"})
    sim.loop.run_for(1.0)
    storage, peer = store.store.storage, store.peer()
    with storage.db.snapshot() as view:
        directory = store.store.exports.folder.new_path(1, 0)
        manifest = export_region(storage.db, storage.files, directory, view, peer.region, peer.applied)
    assert b"collected_ts" not in encode_manifest(manifest)  # as the first release wrote it
    from dataclasses import replace

    swept = replace(manifest, collected_ts=5)
    assert decode_manifest(encode_manifest(swept)) == swept
