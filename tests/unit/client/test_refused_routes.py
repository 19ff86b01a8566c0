"""While the coordinators are down, one store that refuses a route does not keep a client from the other voters."""

import asyncio
import random
from collections import defaultdict
from unittest.mock import AsyncMock, Mock

import pytest

from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.locator import GROUP_BYTES_MAX
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.errors import Unavailable
from nokv.pb import kv_pb2
from nokv.rpc.region import Peer, Region, RegionEpoch
from nokv.rpc.region_wire import region_to_pb
from tests.sim.control.host import VirtualLoop

CURRENT = Region(1, b"", b"", RegionEpoch(5, 1), (Peer(11, 1), Peer(12, 2), Peer(13, 3)))
OUTDATED = Region(1, b"", b"", RegionEpoch(1, 1), (Peer(11, 1),))
REFUSALS = {
    "lags": kv_pb2.RegionError(kind=kv_pb2.REGION_ERROR_EPOCH_NOT_MATCH, current_regions=[region_to_pb(OUTDATED)]),
    "is another store": kv_pb2.RegionError(kind=kv_pb2.REGION_ERROR_STORE_NOT_MATCH),
}


@pytest.mark.parametrize("requests", [1, 2, 3, 6])
@pytest.mark.parametrize("refusal", REFUSALS)
def test_concurrent_requests_go_on_to_the_next_voter(refusal, requests):
    asked = []

    async def main():
        deadlines, pool = Deadlines(5, random.Random(0).randrange, ("coordinator",), ""), Mock()
        pool.stream().is_stalled.return_value = False
        sender = Sender(deadlines, Mock(route=AsyncMock(side_effect=Unavailable("down"))), pool, defaultdict(int))
        sender.resolver = Mock()
        sender.cache.insert(Route(CURRENT, CURRENT.peers[0], {number: f"store-{number}" for number in (1, 2, 3)}))
        deadline = deadlines.deadline(None)

        async def exchange(route, _address, group, *_arguments, **_options):
            asked.append(group.store_id)
            await asyncio.sleep(0.001)  # All requests are sent before the first answer.
            if group.store_id == 1:
                raise sender._judge(route, REFUSALS[refusal], True)

        async def write(route, _positions):
            await sender.attempt(route, b"", write=True, deadline=deadline)

        sender._exchange = exchange
        await sender.everywhere([(b"%d" % n, bytes(GROUP_BYTES_MAX)) for n in range(requests)], write, deadline)

    VirtualLoop().run(main(), 10)
    assert asked == [1] * requests + [2] * requests
