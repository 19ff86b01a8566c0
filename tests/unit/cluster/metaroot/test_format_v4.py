"""The events of the format cluster-v4, and the encodings that stand in for them in older logs."""

from dataclasses import replace

import pytest

from nokv.cluster.metaroot import events
from nokv.cluster.metaroot.state import Incarnation, fold
from nokv.cluster.metaroot.wire import RootBatch, decode_batch, encode_batch, state_from_pb, state_to_pb
from nokv.errors import MemberRefused, PreconditionFailed
from tests.unit.cluster.metaroot.logs import P1, P2, S1, S2, WHOLE, WITH_P2, Log

ENABLE = events.ClusterNamed("c", format_v4=True)
NEW_EVENTS = [
    events.StoreDrainSet(1, drains=True),
    events.StoreLost(1, 2),
    events.ReplicasWanted(5),
    events.HoldsAnnounced(1, events.HoldTimes(15, 900)),
    events.SwapBegun("swap", replace(WITH_P2, former_voters=(P1.peer_id,))),
    events.SwapEnded("swap", WITH_P2.with_peers((P2,))),
]


@pytest.fixture
def log() -> Log:
    log = Log()
    log.append(events.ClusterNamed("c", format_v3=True), events.LeaseGranted("c1", "c1:1", 1, 1_000))
    log.append(events.StoreStarted(1, 1, "token", S1.address), events.StoreJoined(S2), events.RegionBootstrapped(WHOLE))
    return log


def test_the_new_events_wait_for_the_format(log: Log) -> None:
    assert {event.kind for event in NEW_EVENTS} == events.KINDS_OF_VERSION_3
    for event in NEW_EVENTS:
        with pytest.raises(PreconditionFailed, match="needs a newer format"):
            log.append(event)
    for event in (ENABLE, *NEW_EVENTS):
        entry = encode_batch(RootBatch(1, 2, [event]))
        assert (entry[0], decode_batch(entry).events) == (3, [event])
        assert log.append(event) == 1
        assert state_from_pb(state_to_pb(log.state)) == fold(log.records) == log.state
    assert log.append(*NEW_EVENTS) == 1  # Only an announcement of holds counts again.


def test_a_lost_store_needs_a_new_start(log: Log) -> None:
    log.append(ENABLE, events.StoreLost(1, 2))
    with pytest.raises(MemberRefused):
        log.append(events.StoreStarted(1, 2, "token", S1.address))
    log.append(events.StoreStarted(1, 3, "next", S1.address))
    with pytest.raises(PreconditionFailed, match="started meanwhile"):
        log.append(events.StoreLost(1, 3))
    assert log.state.incarnations[1] == Incarnation(3, "next")


def test_the_facts_in_old_tokens_outlast_the_upgrade(log: Log) -> None:
    log.append(events.StoreStarted(1, 2, "lost:token:drains", S1.address), ENABLE)
    old_checkpoint = state_to_pb(log.state)
    old_checkpoint.incarnations[0].lost = old_checkpoint.incarnations[0].drains = False
    for state in (log.state, state_from_pb(old_checkpoint)):
        assert state.incarnations[1].lost and state.incarnations[1].drains
