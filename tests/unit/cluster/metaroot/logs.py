"""Events of the meta-root, and a log that applies them."""

import pytest
from hypothesis import strategies as st

from nokv.cluster.metaroot.events import (
    Allocator,
    AllocatorFenced,
    ClusterNamed,
    HandoffClosed,
    HandoffConfirmed,
    HandoffReattached,
    LeaseGranted,
    LeaseReleased,
    LeaseRenewed,
    LeaseSealed,
    PeerAdded,
    PeerAdditionCancelled,
    PeerAdditionPlanned,
    PeerRemovalCancelled,
    PeerRemovalPlanned,
    PeerRemoved,
    RegionBootstrapped,
    RegionMergeCancelled,
    RegionMergeCommitted,
    RegionMergePlanned,
    RegionPublished,
    RegionSplitCancelled,
    RegionSplitCommitted,
    RegionSplitPlanned,
    RegionTombstoned,
    RootEvent,
    RootRecord,
    StoreJoined,
    StoreLeft,
    StoreStarted,
)
from nokv.cluster.metaroot.state import RootState
from nokv.errors import (
    NoKVError,
)
from nokv.rpc.region import Peer, PeerRole, Region, RegionEpoch, Store

S1, S2, S3 = (Store(i, f"127.0.0.1:{20160 + i}") for i in (1, 2, 3))
P1, P2, P3 = (Peer(100 + i, i) for i in (1, 2, 3))
WHOLE = Region(1, b"", b"", RegionEpoch(1, 1), (P1,))
WITH_P2 = WHOLE.with_peers((P1, P2))


class Log:
    """A log together with its state. Every append also checks atomicity and the invariants."""

    def __init__(self) -> None:
        self.state = RootState()
        self.records: list[RootRecord] = []
        self.index = 0

    def append(self, *events: RootEvent, expected_revision: int = 0) -> int:
        self.index += 1
        before = self.state.copy()
        try:
            new = self.state.apply(events, term=1, index=self.index, expected_revision=expected_revision)
        except NoKVError:
            assert self.state == before  # atomic per batch
            self.state.check()
            raise
        self.records += new
        self.state.check()
        return len(new)


@pytest.fixture
def log() -> Log:
    log = Log()
    log.append(StoreJoined(S1), StoreJoined(S2), StoreJoined(S3), RegionBootstrapped(WHOLE))
    return log


WITH_P3 = WHOLE.with_peers((P1, P3))
KEYS = st.sampled_from([b"", b"a", b"c", b"m", b"z"])
PEERS = st.builds(Peer, st.integers(1, 4), st.integers(1, 4), st.sampled_from(PeerRole))
REGIONS = st.builds(
    Region,
    st.integers(1, 4),
    KEYS,
    KEYS,
    st.builds(RegionEpoch, st.integers(1, 4), st.integers(1, 3)),
    st.lists(PEERS, max_size=3).map(tuple),
)
NAMES = st.sampled_from(["", "t1", "t2"])
TOKENS = st.sampled_from(["", "aa", "bb"])
HOLDERS = st.sampled_from(["a", "b"])
SMALL = st.integers(0, 5)
EVENTS: st.SearchStrategy[RootEvent] = st.one_of(
    st.builds(StoreJoined, st.builds(Store, st.integers(0, 4), st.sampled_from(["x:1", "x:2"]))),
    st.builds(StoreLeft, st.integers(0, 4)),
    st.builds(AllocatorFenced, st.sampled_from(Allocator), SMALL, SMALL),
    st.builds(RegionBootstrapped, REGIONS),
    st.builds(RegionPublished, REGIONS),
    st.builds(RegionTombstoned, REGIONS),
    st.builds(PeerAdditionPlanned, NAMES, PEERS, REGIONS),
    st.builds(PeerAdded, NAMES, PEERS, REGIONS),
    st.builds(PeerAdditionCancelled, NAMES, SMALL),
    st.builds(PeerRemovalPlanned, NAMES, PEERS, REGIONS),
    st.builds(PeerRemoved, NAMES, PEERS, REGIONS),
    st.builds(PeerRemovalCancelled, NAMES, SMALL),
    st.builds(RegionSplitPlanned, NAMES, REGIONS, REGIONS),
    st.builds(RegionSplitCommitted, NAMES, REGIONS, REGIONS),
    st.builds(RegionSplitCancelled, NAMES, SMALL),
    st.builds(RegionMergePlanned, NAMES, REGIONS, REGIONS),
    st.builds(RegionMergeCommitted, NAMES, REGIONS, REGIONS),
    st.builds(RegionMergeCancelled, NAMES, SMALL),
    st.builds(LeaseGranted, HOLDERS, st.just("x:1"), SMALL, SMALL),
    st.builds(LeaseRenewed, HOLDERS, SMALL, SMALL),
    st.builds(LeaseReleased, HOLDERS, SMALL),
    st.builds(LeaseSealed, SMALL, SMALL, SMALL),
    st.builds(HandoffConfirmed, HOLDERS, SMALL, SMALL, SMALL),
    st.builds(HandoffClosed, HOLDERS, SMALL),
    st.builds(HandoffReattached, HOLDERS, SMALL),
    st.builds(ClusterNamed, TOKENS, st.booleans()),
    st.builds(StoreStarted, st.integers(0, 4), st.integers(0, 3), TOKENS, st.sampled_from(["", "x:1", "x:2"])),
)
