"""The cost of the check with which a store gives up its outdated data."""

from __future__ import annotations

from types import SimpleNamespace

from nokv.cluster.raftstore.control.stale_peers import StalePeerChecker
from nokv.rpc.region import Peer, Region


def test_regions_with_three_voters_are_not_compared_with_each_outdated_range():
    """The check runs on the event loop, and a rebuilt store may have an outdated range for each of its regions."""
    passes, given_up = [], []

    class Outdated:
        def __iter__(self):
            passes.append(self)
            return iter(())

    peers = Peer(2, 2), Peer(3, 3), Peer(4, 4)
    elsewhere = [Region(number, bytes([number]), bytes([number + 1]), peers=peers) for number in range(1, 101)]
    storage = SimpleNamespace(store_id=1, outdated=Outdated(), lost=SimpleNamespace(find=lambda _: None))
    storage.removed = SimpleNamespace(give_up=given_up.extend)
    control = SimpleNamespace(lost_starts={})
    checker = StalePeerChecker(storage, SimpleNamespace(router=None), None, None, None, control, None)

    checker._give_up_outdated(elsewhere)

    assert given_up == [(bytes([1]), bytes([101]))]
    assert len(passes) <= 1
