"""The format cluster-v5, and the events of regions that are divided and join all the time."""

import pytest

from nokv.cluster.metaroot import events
from nokv.cluster.metaroot.wire import RootBatch, decode_batch, encode_batch, state_from_pb, state_to_pb
from nokv.cluster.raftstore.plans.merge import after_merge
from nokv.cluster.raftstore.plans.split import RegionSplit
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Boundary
from tests.unit.cluster.metaroot.logs import S1, WHOLE, Log

ENABLE = events.ClusterNamed("c", format_v5=True)


def test_the_format_follows_its_predecessor() -> None:
    log = Log()
    log.append(events.ClusterNamed("c", format_v3=True))
    with pytest.raises(PreconditionFailed, match="needs the formats before it"):
        log.append(ENABLE)
    log.append(events.ClusterNamed("c", format_v4=True), events.ReplicasWanted(3), ENABLE)
    entry = encode_batch(RootBatch(1, 2, [ENABLE]))
    assert (entry[0], decode_batch(entry).events, log.state.log_version) == (4, [ENABLE], 4)
    assert state_from_pb(state_to_pb(log.state)) == log.state


def test_a_split_may_be_reported_again_after_its_parent_was_merged_away() -> None:
    log, split = Log(), RegionSplit.of(WHOLE, b"m", 500, Boundary.OPERATOR)
    parent, child = split.apply_to(WHOLE)
    log.append(events.StoreJoined(S1), events.RegionBootstrapped(WHOLE), split.event(parent, child))
    assert state_from_pb(state_to_pb(log.state)).regions[500].boundary is Boundary.OPERATOR
    log.append(events.RegionMergeCommitted("merge", after_merge(child, parent), parent))
    assert log.state.regions[500].boundary is Boundary.AUTOMATIC
    assert log.append(split.event(parent, child)) == 0
