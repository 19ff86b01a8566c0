"""A store combines the answers of several coordinators, which have read the rooted log at different times."""

import asyncio
from itertools import permutations

import pytest

from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.pb.coordinator_pb2 import StoreIdentityResponse

ANSWERS = {
    "before": StoreIdentityResponse(version="1.0.0"),
    "after": StoreIdentityResponse(version="1.0.0", cluster_id="c1", format_v5=True),
}


class Coordinators:
    def __init__(self, addresses):
        self.addresses = list(addresses)

    async def at(self, address, send, timeout_s=None):
        return ANSWERS[address]


@pytest.mark.parametrize("addresses", list(permutations(ANSWERS)))
def test_a_store_that_starts_while_the_cluster_is_founded_learns_its_id(addresses):
    record = asyncio.run(CoordinatorCalls(Coordinators(addresses), 1.0).store_identity(2))
    assert (record.cluster_id, record.is_converted) == ("c1", True)
