"""The compiled division of keys by region, against the rules that its callers rely on."""

import random
from itertools import pairwise

import pytest

from nokv._ext.cluster.routing import Partition
from nokv.client.routing.routes import Route
from nokv.rpc.region import Region

COUNT_MAX, BYTES_MAX = 7, 60


def some_key(rng):
    return bytes(rng.choices(b"\0ab\xff", k=rng.randrange(4)))


def some_routes(rng):
    bounds = [b"", *sorted({some_key(rng) for _ in range(rng.randrange(12))} - {b""}), b""]
    return [Route(Region(number, *ends)) for number, ends in enumerate(pairwise(bounds), 1)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("changing", [False, True], ids=["fixed routes", "changing routes"])
def test_every_item_is_in_one_group_of_its_region(changing):
    for seed in range(300):
        rng = random.Random(seed)
        items = [(some_key(rng), rng.choice([None, b"", bytes(rng.randrange(70))])) for _ in range(100)]
        positions = sorted(rng.sample(range(len(items)), rng.randrange(len(items))))
        routes, lookups = some_routes(rng), 0
        partition = Partition(items, positions, COUNT_MAX, BYTES_MAX)
        while (key := partition.next_unrouted()) is not None:
            routes, lookups = some_routes(rng) if changing else routes, lookups + 1
            partition.route(next(route for route in routes if route.region.contains(key)))

        assert sorted(at for _, group in partition.groups for at in group) == positions, seed
        for route, group in partition.groups:
            assert all(route.region.contains(items[at][0]) for at in group), seed
            assert group == sorted(group) and 0 < len(group) <= COUNT_MAX, seed
            size = sum(len(items[at][0]) + len(items[at][1] or b"") for at in group)
            assert len(group) == 1 or size <= BYTES_MAX, seed
        if not changing:
            assert lookups <= len(routes), seed
            for route in routes:  # The last write of a key must be sent last.
                sent = [at for other, group in partition.groups if other is route for at in group]
                assert sent == sorted(sent), seed


def test_a_group_is_full_before_the_next_one_begins():
    partition = Partition([(b"k", b"v")] * 15, range(15), COUNT_MAX, BYTES_MAX)
    assert partition.next_unrouted() == b"k"
    partition.route(Route(Region(1, b"", b"")))
    assert partition.next_unrouted() is None
    assert [len(group) for _, group in partition.groups] == [7, 7, 1]
