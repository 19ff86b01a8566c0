"""Renews leases in the leader's memory where `core/leases.py` allows it, and otherwise through the log.

The leader must have confirmed its term with a read index in the last UNCONFIRMED_S, or after the renewal arrived. A
follower asks the leader, with one call at a time for all its waiting renewals. Whatever fails goes through the log.

A follower also asks about a renewal that it expects to need the log. Its own state may be old, and the leader must hear
of every renewal at once, so that it does not expire the lease meanwhile (`expiries.py`).
"""

import asyncio
import math
from contextlib import suppress
from functools import partial

from nokv._ext.cluster.etcdwire import number
from nokv.gateways.etcd.calls import Reply
from nokv.gateways.etcd.core.commands import Op, arguments
from nokv.gateways.etcd.core.leases import UNCONFIRMED_S
from nokv.gateways.etcd.member.node import EtcdNode
from nokv.gateways.etcd.member.peers import Peers
from nokv.gateways.etcd.member.requests import ENTRY_COMMANDS_MAX
from nokv.rpc.http2.status import RpcError


class Renewals:
    """Renews leases for the clients of one member. Throughout, a TTL of 0 means that the renewal needs the log."""

    def __init__(self, node: EtcdNode, peers: Peers) -> None:
        self._node = node
        self._peers = peers
        self._waiting: list[tuple[int, Reply]] = []  # the lease id and the reply of each renewal for `_ask`
        self._asking: asyncio.Task[None] | None = None  # runs `_ask` while renewals are waiting
        self._confirmed_until_ns = -math.inf  # Until then, the leader may renew without a new read index.

    def renew(self, lease_id: int, reply: Reply) -> None:
        """Renew a lease, and pass the LeaseKeepAliveResponse or an error to `reply`."""
        node = self._node

        # 1. A leader whose term is confirmed answers at once.
        if node.leads and self._is_current():
            (ttl_s,) = self._extend([lease_id])
            if ttl_s:
                self._finish(lease_id, ttl_s, reply)
                return

        # 2. The renewal has to wait, so keep the lease from expiring until it is answered.
        node.expiries.hold(lease_id)
        release_and_reply = partial(self._release, lease_id, reply)

        # 3. Use the log if there is no leader to ask, or if this leader has logged no renewal of it in its term.
        needs_log = node.leads and not node.machine.leases.is_kept_alive(lease_id)
        if needs_log or not node.leader_id:
            self._finish(lease_id, ttl_s=0, reply=release_and_reply)
        else:
            self._waiting.append((lease_id, release_and_reply))
            if self._asking is None:
                self._asking = asyncio.create_task(self._ask())

    async def answer(self, lease_ids: list[int]) -> list[int]:
        """Renew leases as the leader, and return their TTLs, with 0 for each that needs the log."""
        node = self._node
        for lease_id in lease_ids:
            node.expiries.hold(lease_id)
        try:
            if not node.leads or not any(map(node.machine.leases.is_kept_alive, lease_ids)):
                return [0] * len(lease_ids)
            if not self._is_current():  # Confirm the term with a read index.
                asked_ns = node.ports.clock.monotonic_ns()
                await node.barrier()
                self._confirmed_until_ns = max(self._confirmed_until_ns, asked_ns + UNCONFIRMED_S * 1e9)
            return self._extend(lease_ids)
        except RpcError:
            return [0] * len(lease_ids)
        finally:
            for lease_id in lease_ids:
                node.expiries.release(node.machine.leases, lease_id)

    async def close(self) -> None:
        if (asking := self._asking) is not None:
            asking.cancel()
            await asyncio.wait([asking])

    async def _ask(self) -> None:
        """Have the leader, which may be this member, renew the waiting leases in batches."""
        node = self._node
        timeout_s = node.config.election_ticks * node.config.tick_interval_s
        while self._waiting:
            batch, self._waiting = self._waiting[:ENTRY_COMMANDS_MAX], self._waiting[ENTRY_COMMANDS_MAX:]
            lease_ids = [lease_id for lease_id, _ in batch]
            ttls: list[int] = []
            if node.leads:
                ttls = await self.answer(lease_ids)
            elif node.leader_id:
                with suppress(RpcError):  # The renewals then go through the log, which survives a leader change.
                    ttls = await self._peers.renew(node.leader_id, lease_ids, timeout_s)

            # If no leader has answered, all waiting renewals go through the log, because later calls would fail too.
            if len(ttls) != len(batch):
                batch, self._waiting = batch + self._waiting, []
                ttls = [0] * len(batch)
            for (lease_id, reply), ttl_s in zip(batch, ttls, strict=True):
                self._finish(lease_id, ttl_s, reply)
        self._asking = None

    def _finish(self, lease_id: int, ttl_s: int, reply: Reply) -> None:
        """Answer a renewal that was made in memory, or submit it to the log."""
        if ttl_s:
            reply(self._node.header() + number(2, lease_id) + number(3, ttl_s))  # the fields ID and TTL
        else:
            self._node.submit(Op.RENEW, "", arguments(lease_id, 0), reply)

    def _release(self, lease_id: int, reply: Reply, response: bytes | RpcError) -> None:
        """Let the lease expire again, and pass the response to the client."""
        self._node.expiries.release(self._node.machine.leases, lease_id)
        reply(response)

    def _is_current(self) -> bool:
        """Return True if the term is confirmed, and no revocation can have been acknowledged unseen."""
        node = self._node
        caught_up = node.raft is not None and node.raft.state.log.committed == node.machine.applied.index
        return caught_up and node.ports.clock.monotonic_ns() < self._confirmed_until_ns

    def _extend(self, lease_ids: list[int]) -> list[int]:
        """Renew leases in this leader's memory, and return their TTLs."""
        node = self._node
        if not node.owns_leases or node.applying:
            return [0] * len(lease_ids)
        node.read_clock()
        return [node.machine.leases.extend(lease_id) for lease_id in lease_ids]
