"""The liveness mode of the etcd simulator: a healthy majority must serve, whatever the other members do.

    python -m tests.sim.etcd_liveness FIRST_SEED COUNT

After a time of random faults, a majority is healed, and the other members stay frozen, dead, slow or cut off for good
(`outsiders.py`). The options are the defaults. From RECOVERY_S on, every member of the core must complete every kind of
call within SERVED_S. The exception is a member that is cut off from a leader that still has a majority, which stays
unavailable, as in etcd.
"""

import asyncio
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from tests.sim.etcd_world import EtcdWorld, Faults
from tests.sim.outsiders import strike
from tests.support.etcd_history import Workload

FIRE_S = 3.0
RECOVERY_S = 5.0
SERVED_S = 10.0


async def _every_call(world: EtcdWorld, node_id: int) -> None:
    key, events = b"core/%d" % node_id, []

    async def requests() -> AsyncIterator[Any]:
        yield pb.WatchRequest(create_request={"key": key, "start_revision": revision})

    lease = (await world.call(node_id, "LeaseGrant", TTL=60)).ID
    revision = (await world.call(node_id, "Put", key=key, lease=lease)).header.revision
    assert (await world.call(node_id, "Range", key=key)).header.revision >= revision
    assert (await world.call(node_id, "LeaseTimeToLive", ID=lease)).TTL > 0
    await world.call(node_id, "Txn", success=[{"request_delete_range": {"key": key}}])
    await world.call(node_id, "MemberList")
    watching = asyncio.ensure_future(world.watch(node_id, requests(), lambda response: events.extend(response.events)))
    try:
        await world.until(lambda: len(events) >= 2, SERVED_S)
    finally:
        watching.cancel()
    assert not world.members[node_id].server.waits_for()


async def _served(world: EtcdWorld, node_id: int) -> None:
    """Return when the member has served every kind of call, or is cut off from the leader."""
    while True:
        leader = world.leader()
        leads = world.members[leader].running and world.members[leader].server.node.leads
        if leads and {(leader, node_id), (node_id, leader)} & world.links.blocked and _has_majority(world, leader):
            return
        with suppress(RpcError):
            return await _every_call(world, node_id)
        await asyncio.sleep(0.1)


def _has_majority(world: EtcdWorld, leader: int) -> bool:
    linked = [other for other in world.ids if not {(leader, other), (other, leader)} & world.links.blocked]
    return 2 * len(linked) > len(world.ids)


def simulate(seed: int) -> Counter[str]:
    rng, struck = random.Random(seed), []

    async def scenario(world: EtcdWorld) -> Counter[str]:
        await world.whole()
        workload = Workload(world, seed, pause_s=0.2)
        faults = Faults(world, workload)
        world.timeout_s = 2.0
        world.loop.call_later(FIRE_S, setattr, workload, "running", False)
        await asyncio.gather(workload.run(), faults.run())
        for member in world.members.values():
            member.files.crash_at = None
        await world.until(
            lambda: faults.heal() or world.is_whole()
        )  # A member with a new disk is no part of a majority.
        outsiders = rng.sample(world.ids, len(world.ids) // 2)
        if rng.random() < 0.7 and world.leader() not in outsiders:
            outsiders[0] = world.leader()
        struck.extend(
            strike(world.members[one], world.links, world.ids, [[i] for i in world.ids], rng) for one in outsiders
        )
        core = [one for one in world.ids if one not in outsiders]
        if rng.random() < 0.5:
            restarted = world.members[rng.choice(core)]
            restarted.kill(), restarted.start()
        await asyncio.sleep(RECOVERY_S)
        async with asyncio.timeout(SERVED_S):
            await asyncio.gather(*(_served(world, one) for one in core))
        return workload.seen + Counter(for_good=len(outsiders))

    try:
        return EtcdWorld(seed, rng.choice([3, 3, 5])).run(scenario)
    except Exception as error:
        error.add_note(f"{'; '.join(struck)}\nagain: python -m tests.sim.etcd_liveness {seed} 1")
        raise


if __name__ == "__main__":
    first, number = map(int, sys.argv[1:])
    print(dict(sum(map(simulate, range(first, first + number)), Counter())))
