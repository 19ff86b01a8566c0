"""The Cluster service. It changes the roster, and waits until the leader has updated Raft's membership.

The *roster* is the replicated list of the members that the cluster should have.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from urllib.parse import urlsplit

from nokv.cluster.multiraft.membership.decide import node_of
from nokv.cluster.multiraft.membership.leader import has_caught_up
from nokv.errors import UsageError
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.member.membership import Membership
from nokv.gateways.etcd.services.gate import Gate
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.roles import Role
from nokv.rpc.tls import split_address

URL_CHARS_MAX = 300


def _address_of(urls: Sequence[str]) -> str:
    """Return the HOST:PORT of the single peer URL in a request."""
    if len(urls) > 1:
        raise RpcError(StatusCode.UNIMPLEMENTED, "etcdserver: more than one peer URL is not supported")
    try:
        url = urlsplit(urls[0])
        split_address(url.netloc)
    except IndexError, ValueError, UsageError:
        raise errors.BAD_URLS() from None
    if url.scheme not in ("http", "https") or url.path or len(urls[0]) > URL_CHARS_MAX:
        raise errors.BAD_URLS()
    return url.netloc


class ClusterService:
    """Serves etcd's Member* methods. Removals at one member run one at a time, so each checks the current voters."""

    def __init__(self, gate: Gate, membership: Membership) -> None:
        self._gate = gate
        self._node = gate.node
        self._membership = membership
        self._removing = asyncio.Lock()

    def register(self) -> None:
        self._gate.add(Role.READER, MemberList=self.members)
        self._gate.add(Role.ADMIN, MemberAdd=self.add, MemberRemove=self.remove)
        self._gate.add(Role.ADMIN, MemberUpdate=self.update, MemberPromote=self.promote)

    def _members(self) -> list[pb.Member]:
        scheme = "http" if self._node.ports.tls is None else "https"
        return [
            pb.Member(
                ID=node_id,
                name=member.name,
                peerURLs=[f"{member.peer_scheme or scheme}://{member.peer_address}"],
                # A member that has never started has no client address, and so no URL.
                clientURLs=(
                    member.client_urls or ([f"{scheme}://{member.client_address}"] if member.client_address else [])
                ),
                isLearner=member.learner,
            )
            for node_id, member in sorted(self._node.machine.roster.members.items())
        ]

    def _voters(self) -> set[int]:
        return {node_of(peer_id) for peer_id in self._node.machine.applied.membership.voters}

    async def members(self, request: pb.MemberListRequest, caller: Caller) -> pb.MemberListResponse:
        await self._gate.ready(caller)
        if request.linearizable:
            await self._node.barrier()
        return pb.MemberListResponse(members=self._members())

    async def add(self, request: pb.MemberAddRequest, caller: Caller) -> pb.MemberAddResponse:
        await self._gate.admit(caller, admin=True)
        address = _address_of(request.peerURLs)
        await self._node.command(Op.ADD_MEMBER, address, request.isLearner)
        await self._record_scheme(request.peerURLs)
        members = self._members()
        added = next((member for member in members if _address_of(member.peerURLs) == address), None)
        return pb.MemberAddResponse(member=added, members=members)

    async def update(self, request: pb.MemberUpdateRequest, caller: Caller) -> pb.MemberUpdateResponse:
        await self._gate.admit(caller, admin=True)
        await self._node.command(Op.MOVE_MEMBER, request.ID, _address_of(request.peerURLs))
        await self._record_scheme(request.peerURLs)
        return pb.MemberUpdateResponse(members=self._members())

    async def _record_scheme(self, urls: Sequence[str]) -> None:
        """Record how the member at this URL is called. Without etcd's URL flags, all members are called alike."""
        address, scheme = _address_of(urls), urlsplit(urls[0]).scheme
        for node_id, member in list(self._node.machine.roster.members.items()):
            if self._node.config.urls and member.peer_address == address and member.peer_scheme != scheme:
                await self._node.command(Op.PUBLISH, node_id, replace(member, peer_scheme=scheme))

    async def remove(self, request: pb.MemberRemoveRequest, caller: Caller) -> pb.MemberRemoveResponse:
        node = self._node
        await self._gate.admit(caller, admin=True)
        async with self._removing:
            await node.barrier()
            node.machine.roster.member(request.ID)  # This raises the error for an unknown id.

            # A majority of the voters that are left must be working, or the removal would stop the cluster.
            left = (self._voters() & node.machine.roster.members.keys()) - {request.ID}
            if not left:
                raise errors.NOT_ENOUGH_STARTED()
            others = await self._membership.ask_others()
            working = {other.report.node_id for other in others if other.report.knows_leader}
            working_voters = left & {node.config.node_id, *working}
            if len(working_voters) <= len(left) // 2:
                raise errors.UNHEALTHY()

            await node.command(Op.REMOVE_MEMBER, request.ID)
            if node.config.node_id != request.ID:  # A member may never learn that Raft has removed it.
                await node.until(lambda: request.ID not in self._voters())
        return pb.MemberRemoveResponse(members=self._members())

    async def promote(self, request: pb.MemberPromoteRequest, caller: Caller) -> pb.MemberPromoteResponse:
        node = self._node
        await self._gate.admit(caller, admin=True)
        await node.barrier()
        if not node.machine.roster.member(request.ID).learner:
            raise errors.NOT_LEARNER()

        # The learner must answer and have caught up, because a majority may need its vote from now on.
        applied = node.machine.applied.index
        answers = [other for other in await self._membership.ask_others() if other.report.node_id == request.ID]
        if not any(has_caught_up(learner.applied_index, applied) for learner in answers):
            raise errors.LEARNER_NOT_READY()

        await node.command(Op.PROMOTE_MEMBER, request.ID)
        await node.until(lambda: request.ID in self._voters())
        return pb.MemberPromoteResponse(members=self._members())
