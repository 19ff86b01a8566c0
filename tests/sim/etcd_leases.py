"""Clients that hold leases in the etcd simulator, and the check that no lease ends early.

- No lease ends before its last confirmed renewal was sent, plus its TTL.
- A leader that has received a renewal in time does not expire the lease before it has answered, nor within a TTL.
- Every lease ends once its renewals have stopped.

The end of a lease is read from the members themselves, because a client would hear of it too late during a fault.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from tests.support.etcd_history import Workload

TTLS_S = (2, 2, 3, 6, 6)
"""There is one holder for each. Only a long lease outlasts an election, and only a short one ends behind a backlog."""
LOOK_S = 0.02


@dataclass
class Held:
    ttl_s: int
    confirmed_s: float
    """When the grant or the last confirmed renewal was sent."""
    owed_s: dict[int, float] = field(default_factory=dict)
    """For each term, until when its leader has to keep the lease for the renewals that it has received in time."""
    ended_s: float = math.inf
    ended_term: int = 0


class LeaseHolders:
    def __init__(self, world: Any, workload: Workload, seed: int) -> None:
        self._world = world
        self._workload = workload
        self._rng = random.Random(seed)
        self._now = world.loop.time
        self._held: dict[int, Held] = {}
        self._live: dict[Any, set[int]] = {}  # the leases that each state machine had at the last look
        self._looking = asyncio.ensure_future(self._look())

    async def run(self) -> None:
        await asyncio.gather(*map(self._hold, TTLS_S))

    async def check(self) -> None:
        """Wait until all leases have ended, and check when they did. Call this after the cluster has healed."""
        members = self._world.members.values()
        await self._world.until(lambda: not any(one.server.node.machine.leases.live for one in members))
        self._looking.cancel()
        for held in self._held.values():
            early_s = held.confirmed_s + held.ttl_s - held.ended_s
            assert early_s <= 0, f"a lease of {held.ttl_s} s ended {early_s:.2f} s early"
            assert held.ended_s >= held.owed_s.get(held.ended_term, 0.0), "a lease ended while its renewal was waiting"

    async def _look(self) -> None:
        while True:
            for member in self._world.members.values():
                if member.running:
                    machine = member.server.node.machine
                    before, self._live[machine] = self._live.get(machine, set()), set(machine.leases.live)
                    for lease_id in before - self._live[machine]:
                        held = self._held.get(lease_id)
                        if held is not None and held.ended_s == math.inf:
                            held.ended_s, held.ended_term = self._now(), machine.applied.term
            await asyncio.sleep(LOOK_S)

    async def _hold(self, ttl_s: int) -> None:
        """Hold one lease after another. As etcd's client does, send renewals without waiting for the answers."""
        world, rng, renewals = self._world, self._rng, []
        while self._workload.running:
            held = Held(ttl_s, self._now())
            try:
                lease_id = (await world.call(rng.choice(world.ids), "LeaseGrant", TTL=ttl_s)).ID
            except RpcError:
                await asyncio.sleep(0.2)
                continue
            self._held[lease_id] = held
            pause_s, until_s = ttl_s * rng.choice([0.2, 0.33, 0.8]), self._now() + rng.uniform(0.0, 20.0)
            while self._workload.running and self._now() < until_s and held.ended_s == math.inf:
                node_id = rng.choice([world.leader(), rng.choice(world.ids)])
                renewals.append(asyncio.ensure_future(self._renew(node_id, lease_id, held)))
                await asyncio.sleep(pause_s)
        await asyncio.gather(*renewals)

    async def _renew(self, node_id: int, lease_id: int, held: Held) -> None:
        sent_s, term = self._now(), None

        async def requests() -> AsyncIterator[Any]:
            nonlocal term
            node = self._world.members[node_id].server.node  # This runs when the member reads the request.
            if node.leads and self._now() < held.confirmed_s + held.ttl_s:
                term = node.raft.state.term
                held.owed_s[term] = max(held.owed_s.get(term, 0.0), self._now() + held.ttl_s)
            yield pb.LeaseKeepAliveRequest(ID=lease_id)

        def take(response: Any) -> None:
            if response.TTL:
                held.confirmed_s = max(held.confirmed_s, sent_s)
                self._workload.seen["renewals"] += 1
            elif term is not None:
                held.owed_s[term] = math.inf

        with suppress(RpcError, TimeoutError):
            async with asyncio.timeout(8):
                await self._world.watch(node_id, requests(), take, "LeaseKeepAlive")
