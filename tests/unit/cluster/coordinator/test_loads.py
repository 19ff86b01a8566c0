"""A table of cases for the decision to move the leader of a busy region, one pair of stores at a time."""

import pytest

from nokv.cluster.coordinator.loads import Led, load_steps
from nokv.rpc.region import Peer, PeerRole, Region


def led(region_id: int, load: int, *members: int, learner: int = 0) -> Led:
    peers = [Peer(region_id * 100 + store, store) for store in members]
    if learner:
        peers.append(Peer(region_id * 100 + learner, learner, PeerRole.LEARNER))
    return Led(Region(region_id, peers=tuple(peers)), load)


@pytest.mark.parametrize(
    ("counts", "led_by", "expected"),
    [
        # A store with more leaders hands one over.
        ({1: 2, 2: 1}, {1: [led(1, 900, 1, 2), led(2, 800, 1, 2)], 2: [led(3, 0, 1, 2)]}, [(1, 1, 2)]),
        # Otherwise the two stores exchange leaders.
        ({1: 2, 2: 2}, {1: [led(1, 900, 1, 2), led(2, 900, 1, 2)], 2: [led(3, 5, 1, 2), led(4, 9, 1, 2)]},
         [(1, 1, 2), (3, 2, 1)]),
        # A move would only shift all the load to the other store.
        ({1: 2, 2: 1}, {1: [led(1, 900, 1, 2), led(2, 0, 1, 2)], 2: [led(3, 0, 1, 2)]}, []),
        # The difference in load is too small.
        ({1: 2, 2: 1}, {1: [led(1, 900, 1, 2), led(2, 900, 1, 2)], 2: [led(3, 1_000, 1, 2)]}, []),
        ({1: 2, 2: 1}, {1: [led(1, 200, 1, 2), led(2, 200, 1, 2)], 2: []}, []),
        # Store 2 has the least work, but no voter of a busy region.
        ({1: 2, 2: 1, 3: 1}, {1: [led(1, 900, 1, 3, learner=2), led(2, 900, 1, 3)], 2: [], 3: [led(4, 9, 1, 3)]},
         [(1, 1, 3)]),
        # Nothing that store 2 leads can be led by store 1.
        ({1: 2, 2: 2}, {1: [led(1, 900, 1, 2), led(2, 900, 1, 2)], 2: [led(3, 0, 2, 3)]}, []),
        # A store that is leaving is not counted.
        ({2: 1}, {1: [led(1, 900, 1, 2), led(2, 900, 1, 2)], 2: []}, []),
    ],
)  # fmt: skip
def test_who_leads_instead(
    counts: dict[int, int], led_by: dict[int, list[Led]], expected: list[tuple[int, int, int]]
) -> None:
    loads = {store: sum(one.load for one in regions) for store, regions in led_by.items()}
    steps = load_steps(1, counts, loads, lambda store, _quiet: led_by[store])
    assert [(one.region.region_id, one.source, one.step.store_id) for one in steps] == expected
