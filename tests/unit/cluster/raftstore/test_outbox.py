"""A region's changes stay in its outbox until the root log accepts them, whichever release wrote them."""

import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nokv import WriteBatch
from nokv._ext.base.crc32c import crc32c
from nokv.cluster.metaroot.events import PeerAdded, RegionSplitCommitted, RootEvent
from nokv.cluster.raftstore.meta.localmeta import decode_event
from nokv.errors import Corruption
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch
from tests.unit.cluster.raftstore.sim import Sim, SimStore

LEARNER = Peer(201, 2, PeerRole.LEARNER)
GROWN = Region(1, b"", b"", RegionEpoch(2, 1), (Peer(101, 1), LEARNER))
ADDED = PeerAdded("add-peer/1/201/learner/1", LEARNER, GROWN)

# A record of release 0.1.0: region 1 got its second conf_version when peer 201 joined.
OLD_KEY = b"event/" + bytes.fromhex("0000000000000001 0000000000000002")
OLD_BODY = bytes.fromhex(
    "01 05"  # version of the record, kind
    "08 15"  # RootEvent.kind: peer added
    "32 19 08 01 22 04 08 02 10 01 2a 04 08 65 10 01 2a 07 08 c9 01 10 02 18 01 30 01"  # .region
    "3a 07 08 c9 01 10 02 18 01"  # .peer
    "42 18"  # .transition_id
) + (b"add-peer/1/201/learner/1")
OLD_RECORD = OLD_BODY + struct.pack("<I", crc32c(OLD_BODY))


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


def waiting(store: SimStore) -> list[RootEvent]:
    """Return the events that the store would publish, in order."""
    return [pending.event for pending in store.store.outbox._queue]


def publish_all(store: SimStore) -> None:
    while (pending := store.store.outbox.next()) is not None:
        store.store.outbox.succeeded(pending)


def records(store: SimStore) -> list[tuple[bytes, bytes]]:
    return list(store.db.family("local").scan(prefix=b"event/"))


def test_an_event_of_the_first_release_is_published(sim: Sim) -> None:
    store = sim.seed({})
    batch = WriteBatch()
    batch.put(OLD_KEY, OLD_RECORD, store.db.family("local"))
    store.db.write(batch, sync=True)
    for _ in range(2):  # the event stays until it is published
        store.restart()
        sim.leader()
        assert waiting(store) == [ADDED]
    publish_all(store)
    assert records(store) == []
    store.db.flush()
    store.restart()
    sim.leader()
    assert waiting(store) == []


def test_changes_of_members_are_stored_as_the_first_release_stores_them(sim: Sim) -> None:
    store = sim.seed({})
    batch = WriteBatch()
    store.store.storage.meta.put_event(batch, GROWN, ADDED)
    store.db.write(batch)
    assert records(store) == [(OLD_KEY, OLD_RECORD)]


def test_a_split_keeps_what_waits_already(sim: Sim) -> None:
    store = sim.seed({})
    parent = replace(GROWN, end_key=b"m", epoch=RegionEpoch(2, 2))
    split = RegionSplitCommitted("split", parent, Region(7, b"m", b"", RegionEpoch(2, 2), GROWN.peers))
    later = replace(GROWN, end_key=b"m", epoch=RegionEpoch(3, 2))
    promoted = PeerAdded("promote", replace(LEARNER, role=PeerRole.VOTER), later)
    batch = WriteBatch()
    for region, event in ((later, promoted), (parent, split), (GROWN, ADDED)):
        store.store.storage.meta.put_event(batch, region, event)
    store.db.write(batch, sync=True)
    assert {len(key) for key, _ in records(store)} == {len(OLD_KEY)}
    assert [epoch for epoch, _ in store.store.storage.meta.events(1)] == [
        region.epoch for region in (GROWN, parent, later)
    ]
    store.restart()
    sim.leader()
    assert waiting(store) == [ADDED, split, promoted]
    publish_all(store)
    assert records(store) == []


def test_damage_is_noticed() -> None:
    assert decode_event(OLD_RECORD) == ADDED
    for bit in range(len(OLD_RECORD) * 8):
        damaged = bytearray(OLD_RECORD)
        damaged[bit // 8] ^= 1 << (bit % 8)
        with pytest.raises(Corruption):
            decode_event(bytes(damaged))
    unknown = b"\x01\x05\x08\x7f"  # an event kind from a later release
    with pytest.raises(Corruption, match="unknown kind 127"):
        decode_event(unknown + struct.pack("<I", crc32c(unknown)))
