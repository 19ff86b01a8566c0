"""Introduces a coordinator to the stores that send it no heartbeats, because they may not know its address.

The rooted log has the address of every store, so this works even if all the coordinators that a store was started with
are gone. `nokv/cluster/clients/learning.py` is the store's side.
"""

import asyncio
import logging

from nokv.cluster.coordinator.follower import CatchUp
from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.errors import NoKVError
from nokv.pb import admin_pb2
from nokv.rpc.callers import Dial
from nokv.rpc.http2.status import RpcError
from nokv.rpc.methods import method

log = logging.getLogger("nokv.coordinator")

SILENCE_NS = 2_000_000_000
"""A store is called after this long without a heartbeat."""
PAUSE_S = 1.0
"""The pause between two rounds of calls."""
TIMEOUT_S = 3.0
"""The timeout of one call, during which the store calls this coordinator back."""


async def introduce_forever(node: CoordinatorNode, dial: Dial) -> None:
    """Keep calling the silent stores, while the coordinator follows the rooted log."""
    while True:
        await asyncio.sleep(PAUSE_S)
        if node.follower.catch_up() is not CatchUp.CURRENT:
            continue  # The view may have outdated addresses of the stores.
        truth = node.view.truth
        calls = []
        for store_id in sorted(node.stores.silent(SILENCE_NS)):
            request = admin_pb2.MeetCoordinatorRequest(
                address=node.lease.address,
                coordinator_id=node.coordinator_id,
                cluster_id=truth.cluster_id,
                store_incarnation=truth.incarnations[store_id].number,
            )
            calls.append(_introduce(dial, truth.stores[store_id].address, request))
        await asyncio.gather(*calls)


async def _introduce(dial: Dial, address: str, request: admin_pb2.MeetCoordinatorRequest) -> None:
    """Call one store on a connection of its own. After a failure, the next round tries again."""
    try:
        channel = dial(address)
        try:
            await method(channel, admin_pb2.DESCRIPTOR, "Admin", "MeetCoordinator")(request, timeout=TIMEOUT_S)
        finally:
            await channel.close(None)
    except (RpcError, NoKVError) as error:  # The store is down or refuses. Its silence is logged.
        log.debug("the store at %s has not accepted this coordinator: %s", address, error)
