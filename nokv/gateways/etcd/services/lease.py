"""The Lease service, which grants, renews, revokes and describes etcd's leases."""

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import closing
from functools import partial

from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.auth import READ
from nokv.gateways.etcd.core.commands import Op, arguments
from nokv.gateways.etcd.member.node import replied
from nokv.gateways.etcd.member.questions import NO_LEASE, Questions
from nokv.gateways.etcd.member.renewals import Renewals
from nokv.gateways.etcd.services.duplex import Duplex
from nokv.gateways.etcd.services.gate import Gate, require
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from nokv.rpc.roles import Role

RENEWALS_MAX = 16_384
"""Maximum number of unanswered renewals on one stream. Reading pauses at this limit.

A renewal protects its lease only once it is read, so the limit must exceed the number of leases that one client holds.
"""


class LeaseService:
    def __init__(self, gate: Gate, questions: Questions, renewals: Renewals) -> None:
        self._renewals = renewals
        self._questions = questions
        self._gate = gate
        self._node = gate.node

    def register(self) -> None:
        self._gate.add(Role.WRITER, LeaseGrant=self.grant, LeaseRevoke=self.revoke)
        self._gate.add(Role.READER, LeaseTimeToLive=self.time_to_live, LeaseLeases=self.leases)
        self._gate.add_stream("LeaseKeepAlive", self.keep_alive)

    async def _user(self, caller: Caller) -> str:
        """Admit the caller and return its user name. Raise RpcError if authentication is on and it has none."""
        user = await self._gate.admit(caller)
        self._node.machine.accounts.check_known(user)
        return user

    async def grant(self, request: pb.LeaseGrantRequest, caller: Caller) -> bytes:
        user = await self._user(caller)
        # Without an id from the client, choose a random one. Bit 62 is set, so that it is a positive int64 and never 0.
        lease_id = request.ID or (self._node.ports.rng.getrandbits(62) | 1 << 62)
        return await replied(partial(self._gate.write, Op.GRANT, user, arguments(lease_id, request.TTL), grows=True))

    async def revoke(self, request: pb.LeaseRevokeRequest, caller: Caller) -> bytes:
        # All commands on leases have a second argument, which a revocation ignores.
        return await self._node.command(Op.REVOKE, request.ID, 0, user=await self._user(caller))

    async def time_to_live(self, request: pb.LeaseTimeToLiveRequest, caller: Caller) -> pb.LeaseTimeToLiveResponse:
        """Return a lease's remaining seconds, which are -1 if it does not exist, and its keys if they are asked for."""
        user = await self._user(caller)
        left_s = await self._questions.seconds_left(request.ID)
        machine = self._node.machine
        lease = machine.leases.live.get(request.ID)
        if lease is None or left_s == NO_LEASE:
            return pb.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
        response = pb.LeaseTimeToLiveResponse(ID=request.ID, TTL=left_s, grantedTTL=lease.ttl_s)

        # The keys are read in batches on a thread, because there may be many. The user must be allowed to read each.
        if request.keys:
            directory, is_admin = self._node.directory, machine.accounts.is_admin(user)
            slices = directory.keyspace.as_saved(directory.snapshot()).attached(request.ID)
            while keys := await self._gate.cold_reads.on_thread(lambda: next(slices, [])):
                for key in () if is_admin else keys:
                    machine.accounts.check(user, READ, key)
                response.keys.extend(keys)
        return response

    async def leases(self, request: pb.LeaseLeasesRequest, caller: Caller) -> pb.LeaseLeasesResponse:
        await self._user(caller)
        await self._node.barrier()
        live = self._node.machine.leases.live.copy()  # a revocation may be running on another thread
        soonest_first = sorted(live, key=lambda lease_id: live[lease_id].deadline_s)
        return pb.LeaseLeasesResponse(leases=[pb.LeaseStatus(ID=lease_id) for lease_id in soonest_first])

    async def keep_alive(self, requests: AsyncIterator[bytes], caller: Caller) -> AsyncGenerator[bytes]:
        """Renew leases and respond in request order. As in etcd, knowing a lease's id is enough to renew it."""
        require(caller, Role.WRITER)
        await self._gate.ready(caller)
        # Each renewal has a slot, which is empty until its response has arrived. They may arrive in any order.
        slots: deque[list[bytes | RpcError]] = deque()

        def fill(slot: list[bytes | RpcError], response: bytes | RpcError) -> None:
            # The only waiting response can be sent directly, unless the loop below must wake up to end the call.
            alone = len(slots) == 1 and duplex.is_reading
            if alone and isinstance(response, bytes) and caller.push is not None and caller.push(response):
                slots.clear()
            else:
                slot.append(response)
                duplex.wake()

        async def renew(data: bytes) -> None:
            lease_id = self._gate.parse(pb.LeaseKeepAliveRequest, data).ID
            slots.append([])
            self._renewals.renew(lease_id, partial(fill, slots[-1]))

        duplex = Duplex(self._node, caller, requests, renew, lambda: len(slots) >= RENEWALS_MAX)
        with closing(duplex):
            while slots or not duplex.requests_ended():
                await duplex.wait()
                while slots and slots[0]:
                    (response,) = slots.popleft()
                    if isinstance(response, RpcError):
                        raise response
                    yield response
