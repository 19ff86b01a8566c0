"""Renews leases in the leader's memory where `core/leases.py` allows it, and otherwise through the log.

The leader must have confirmed its term with a read index in the last UNCONFIRMED_S, or after the renewal arrived. A
follower asks the leader, with one call at a time for all its waiting renewals. Whatever fails goes through the log.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from nokv._ext.cluster.etcdwire import number
from nokv.etcd.calls import Reply
from nokv.etcd.core.commands import Op, arguments
from nokv.etcd.core.leases import UNCONFIRMED_S
from nokv.etcd.member.node import EtcdNode
from nokv.etcd.member.peers import Peers
from nokv.etcd.member.requests import ENTRY_COMMANDS_MAX
from nokv.rpc.http2.status import RpcError

__all__ = ["Renewals"]


class Renewals:
    def __init__(self, node: EtcdNode, peers: Peers) -> None:
        self._node = node
        self._peers = peers
        self._waiting: list[tuple[int, Reply]] = []
        self._asking: asyncio.Task[None] | None = None
        self._confirmed_until_ns = -math.inf

    def renew(self, lease_id: int, reply: Reply) -> None:
        node = self._node
        if not (node.leader_id and node.machine.leases.is_kept_alive(lease_id) and self._all_extend()):
            self._finish(lease_id, 0, reply)
        elif node.leads and self._is_current():
            self._finish(lease_id, self._extend([lease_id])[0], reply)
        else:
            self._waiting.append((lease_id, reply))
            if self._asking is None:
                self._asking = asyncio.create_task(self._ask())

    async def answer(self, lease_ids: list[int]) -> list[int]:
        """Renew leases as the leader, and return their TTLs, with 0 for each that needs the log."""
        node = self._node
        if node.leads and not self._is_current():
            asked_ns = node.ports.clock.monotonic_ns()
            try:
                await node.barrier()
            except RpcError:
                return [0] * len(lease_ids)
            self._confirmed_until_ns = max(self._confirmed_until_ns, asked_ns + UNCONFIRMED_S * 1e9)
        return self._extend(lease_ids)

    async def close(self) -> None:
        if (asking := self._asking) is not None:
            asking.cancel()
            await asyncio.wait([asking])

    async def _ask(self) -> None:
        node = self._node
        timeout_s = node.config.election_ticks * node.config.tick_interval_s
        while self._waiting:
            batch, self._waiting = self._waiting[:ENTRY_COMMANDS_MAX], self._waiting[ENTRY_COMMANDS_MAX:]
            lease_ids, ttls = [lease_id for lease_id, _ in batch], []
            if node.leads:
                ttls = await self.answer(lease_ids)
            elif node.leader_id:
                with suppress(RpcError):  # the log outlives a leader
                    ttls = await self._peers.renew(node.leader_id, lease_ids, timeout_s)
            if len(ttls) != len(batch):  # The others would only wait for the same failure.
                batch, self._waiting = batch + self._waiting, []
                ttls = [0] * len(batch)
            for (lease_id, reply), ttl_s in zip(batch, ttls, strict=True):
                self._finish(lease_id, ttl_s, reply)
        self._asking = None

    def _finish(self, lease_id: int, ttl_s: int, reply: Reply) -> None:
        if ttl_s:
            reply(self._node.header() + number(2, lease_id) + number(3, ttl_s))
        else:
            self._node.submit(Op.RENEW, "", arguments(lease_id, 0), reply)

    def _all_extend(self) -> bool:
        """Return True if every member would honour renewals in memory as the next leader. Release 0.3.0 does not."""
        return self._node.machine.roster.members.keys() <= self._peers.extending

    def _is_current(self) -> bool:
        """Return True if the term is confirmed, and no revocation can have been acknowledged unseen."""
        node = self._node
        caught_up = node.raft is not None and node.raft.state.log.committed == node.machine.applied.index
        return caught_up and node.ports.clock.monotonic_ns() < self._confirmed_until_ns

    def _extend(self, lease_ids: list[int]) -> list[int]:
        node = self._node
        leads = node.leads and node.raft is not None and node.raft.state.term == node.machine.applied.term
        if not leads or node.applying or not self._all_extend():
            return [0] * len(lease_ids)
        node.read_clock()
        return [node.machine.leases.extend(lease_id) for lease_id in lease_ids]
