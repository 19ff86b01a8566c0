"""The Maintenance service, except Snapshot. Hashing and defragmentation run on a thread while requests continue."""

import asyncio
import math

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.dump import hash_all, hash_changes
from nokv.gateways.etcd.core.members import CORRUPT, NO_SPACE
from nokv.gateways.etcd.member.directory import GROUP_ID
from nokv.gateways.etcd.member.membership import Membership
from nokv.gateways.etcd.services.gate import Gate
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.roles import Role

VERSION = "3.5.24"
"""The reported etcd version. The API is that of 3.5, and kubeadm 1.34 refuses earlier patch releases."""


class MaintenanceService:
    def __init__(self, gate: Gate, membership: Membership) -> None:
        self._gate = gate
        self._node = gate.node
        self._membership = membership
        self._thread = asyncio.Lock()  # leaves the other threads free for flushes and snapshots

    def register(self) -> None:
        self._gate.add(Role.READER, Status=self.status, Alarm=self.alarm)
        self._gate.add(Role.ADMIN, Hash=self.hash, HashKV=self.hash_kv)
        self._gate.add(Role.ADMIN, Defragment=self.defragment, MoveLeader=self.move_leader)

    async def status(self, request: pb.StatusRequest, caller: Caller) -> pb.StatusResponse:
        node, stats = self._node, self._node.stats()
        problems = [] if node.leader_id else [errors.NO_LEADER().details()]
        if reason := self._membership.waits_for():
            problems.append(reason)
        problems += [f"memberID:{i} alarm:{pb.AlarmType.Name(kind)} " for i, kind in node.machine.roster.alarms]
        return pb.StatusResponse(
            version=VERSION,
            dbSize=stats["db_bytes"],
            dbSizeInUse=stats["db_bytes_in_use"],
            dbSizeQuota=stats["quota_bytes"],
            leader=node.leader_id,
            raftIndex=stats["proposals_committed"],
            raftTerm=node.raft.state.term if node.raft is not None else node.machine.applied.term,
            raftAppliedIndex=stats["proposals_applied"],
            errors=problems,
            isLearner=node.is_learner,
        )

    async def alarm(self, request: pb.AlarmRequest, caller: Caller) -> pb.AlarmResponse:
        """List, raise or clear alarms, and return those concerned. The kind 0 lists all of them."""
        node, action = self._node, request.action
        await self._gate.admit(caller, admin=action != pb.AlarmRequest.GET, on_keys=False)
        if not (0 <= action <= pb.AlarmRequest.DEACTIVATE and request.alarm in (0, NO_SPACE, CORRUPT)):
            raise errors.INVALID_ALARM()
        await node.barrier()
        alarms = [(node_id, kind) for node_id, kind in node.machine.roster.alarms if request.alarm in (0, kind)]
        if action != pb.AlarmRequest.GET:
            alarm, activates = (request.memberID, request.alarm), action == pb.AlarmRequest.ACTIVATE
            alarms = [alarm] if alarm in alarms or (activates and request.alarm) else []
            if alarms:
                await self._swept()  # Otherwise the next write would raise the alarm again.
                await node.command(Op.ALARM, *alarm, activates)
        return pb.AlarmResponse(alarms=[{"memberID": node_id, "alarm": kind} for node_id, kind in alarms])

    async def _swept(self) -> None:
        revision = self._node.machine.keyspace.compacted
        await self._node.until(lambda: self._node.machine.keyspace.is_swept(revision), math.inf)

    async def defragment(self, request: pb.DefragmentRequest, caller: Caller) -> pb.DefragmentResponse:
        await self._gate.admit(caller, admin=True, learners=True)
        async with self._thread:
            await self._swept()
            await asyncio.to_thread(self._node.directory.db.compact)
        return pb.DefragmentResponse()

    async def hash(self, request: pb.HashRequest, caller: Caller) -> bytes:
        await self._gate.admit(caller, admin=True, learners=True)
        async with self._thread:
            with self._node.dump() as dump:
                checksum = await asyncio.to_thread(hash_all, dump)
        return self._node.header(dump.revision) + pb.HashResponse(hash=checksum).SerializeToString()

    async def hash_kv(self, request: pb.HashKVRequest, caller: Caller) -> bytes:
        await self._gate.admit(caller, admin=True, learners=True)
        async with self._thread:
            with self._node.dump() as dump:
                revision = request.revision if request.revision > 0 else dump.revision
                self._node.directory.keyspace.check_revision(revision)
                checksum = await asyncio.to_thread(hash_changes, dump, revision)
        response = pb.HashKVResponse(hash=checksum, compact_revision=dump.compacted, hash_revision=revision)
        return self._node.header(dump.revision) + response.SerializeToString()

    async def move_leader(self, request: pb.MoveLeaderRequest, caller: Caller) -> pb.MoveLeaderResponse:
        node = self._node
        await self._gate.admit(caller, admin=True)
        if not node.leads:
            raise errors.NOT_LEADER()
        target = node.machine.roster.members.get(request.targetID)
        if target is None or target.peer_id not in node.machine.applied.membership.voters:
            raise errors.BAD_TRANSFEREE()
        node.host.transfer_leader(GROUP_ID, target.peer_id, "a client called MoveLeader")
        await node.until(lambda: node.leader_id == request.targetID)
        return pb.MoveLeaderResponse()
