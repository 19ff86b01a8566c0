"""Canned facts about a cluster, and a real dashboard server that shows them."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from nokv.admin.maintenance.facts import Facts, RootFacts, StoreFacts, coordinator_facts
from nokv.admin.maintenance.health import judge
from nokv.admin.maintenance.views import overview
from nokv.api.hints import Target
from nokv.cli.commands.servers.dashboard import read_key
from nokv.cluster.clients.store import RegionStatus
from nokv.dashboard.responses import Reading
from nokv.dashboard.server import DashboardConfig, DashboardServer
from nokv.dashboard.tokens import Token
from nokv.local.reports import as_status
from nokv.pb import admin_pb2, coordinator_pb2, root_pb2
from nokv.rpc.region import Peer, Region
from nokv.rpc.roles import Role

TOKENS = {role: Token(f"the-{role}", role, f"{role}-" * 6) for role in Role}
STORES = (1, 2, 3)


def healthy(regions: int | list[bytes]) -> Facts:
    """Return one meta-root, one coordinator and three stores that lead the regions in rotation.

    `regions` is their number, or the keys at which they are split.
    """
    splits = [b"k%05d" % number for number in range(2, regions + 1)] if isinstance(regions, int) else regions
    root = RootFacts(1, "127.0.0.1:1")
    root.update(root_pb2.RootStatusResponse(node_id=1, leader_id=1, term=2, standing="voter"))
    holder = coordinator_pb2.CoordinatorStatusResponse(
        coordinator_id="coordinator-1", lease_holder=True, lease={"holder": "coordinator-1", "era": 1}
    )
    facts = Facts(1, [coordinator_facts("127.0.0.1:2", holder)], [root])
    bounds = zip([b"", *splits], [*splits, b""], strict=True) if regions else ()
    for number, (start, end) in enumerate(bounds, 1):
        facts.regions.append(Region(number, start, end, peers=tuple(Peer(10 * number + one, one) for one in STORES)))
        lead(facts, facts.regions[-1], STORES[(number - 1) % 3])
    for number in STORES:
        hosted = {region.region_id: region for region in facts.regions}
        answer = admin_pb2.ExecutionStatusResponse(release={"version": "0.10.0.dev0"})
        facts.stores[number] = StoreFacts(number, f"127.0.0.1:{2 + number}", answer=answer, regions=hosted)
    return facts


def lead(facts: Facts, region: Region, store_id: int) -> None:
    peer_id = 10 * region.region_id + store_id
    facts.leaders[region.region_id] = RegionStatus("", True, region, peer_id, peer_id, store_id, "", 1, 1, 1, 1, (), "")


def lose(facts: Facts, store_id: int) -> list[Region]:
    """Let a store fall silent, and return the regions that it has led."""
    leaders = {number: one for number, one in facts.leaders.items() if one.leader_store_id != store_id}
    led = [one.region for number, one in facts.leaders.items() if number not in leaders]
    # Another thread may be reading the facts, so each part is replaced as a whole.
    facts.stores, facts.leaders = facts.stores | {store_id: replace(facts.stores[store_id], error="refused")}, leaders
    return led


def reading(facts: Facts) -> Reading:
    health = judge(facts, Target("c"))
    return Reading(as_status(overview(health)), facts, health["disrupted"])


@contextmanager
def serving(facts: Facts | None = None, address: str = "127.0.0.1:0", **options: Any) -> Iterator[DashboardServer]:
    """Run a dashboard on a thread. If `facts` are given, it shows those and asks no process."""
    options = {"tokens": list(TOKENS.values()), "read_key": read_key} | options
    server = DashboardServer(DashboardConfig(address=address, **options))

    async def read() -> Reading:
        return reading(replace(facts))

    async def nothing(*_: object) -> None:
        pass

    if facts is not None:
        server.watcher.read, server.watcher._counters = read, nothing
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(server.start(), loop).result()
        try:
            yield server
        finally:
            asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
