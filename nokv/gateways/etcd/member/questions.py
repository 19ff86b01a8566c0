"""Queries between members: the remaining time of a lease, and the hash of a member's data."""

import asyncio
import logging

from nokv.errors import Corruption
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.dump import hash_changes
from nokv.gateways.etcd.member.node import EtcdNode
from nokv.gateways.etcd.member.peers import Peers, Question
from nokv.rpc.http2.status import RpcError

log = logging.getLogger("nokv.etcd")

ATTEMPTS = 5
"""`seconds_left` asks the leader this often, with a pause of RETRY_S, before it fails."""
RETRY_S = 0.2
NO_LEASE = -1
"""The remaining seconds of a lease that does not exist."""


class Questions:
    """Asks the questions and answers them. An answer is a tuple of one value, which is None if the member has none."""

    def __init__(self, node: EtcdNode, peers: Peers) -> None:
        self._node = node
        self._peers = peers

    async def seconds_left(self, lease_id: int) -> int:
        """Return a lease's remaining seconds on the clock of the leader, which decides its expiry, or NO_LEASE."""
        node = self._node
        for _ in range(ATTEMPTS):
            await node.barrier()
            left: int | None = None
            if node.leads:
                (left,) = await self.answer_lease(Question(lease_id))
            elif node.leader_id:
                try:
                    left = await self._peers.question(node.leader_id, "Lease", Question(lease_id))
                except RpcError as error:
                    log.debug("the leader did not tell the time of a lease: %s", error.details())
            if left is not None:
                return left
            await asyncio.sleep(RETRY_S)
        raise errors.TIMEOUT()

    async def answer_lease(self, question: Question) -> tuple[int | None]:
        """Return the remaining seconds of the lease `question.subject`, or NO_LEASE. Only the leader has an answer."""
        node = self._node
        try:
            await node.barrier()
            lease = node.machine.leases.live.get(question.subject)
            if node.leads and lease is not None and lease.restarted and len(node.machine.roster.members) > 1:
                # The next leader may count from an earlier renewal. Renewing now keeps this answer valid under that
                # leader too.
                await node.command(Op.RENEW, question.subject, 0)  # A renewal ignores its second argument.
        except RpcError:
            return (None,)  # the caller asks again
        return (self._left_here(question.subject) if node.leads else None,)

    def _left_here(self, lease_id: int) -> int:
        """Return a lease's remaining seconds on this member's clock, between 0 and its TTL, or NO_LEASE."""
        self._node.read_clock()
        leases = self._node.machine.leases
        lease = leases.live.get(lease_id)
        return NO_LEASE if lease is None else min(max(0, int(lease.deadline_s - leases.now_s)), lease.ttl_s)

    async def compare_hashes(self) -> None:
        """Raise Corruption if a running member has different data at this member's revision."""
        node, keyspace = self._node, self._node.directory.keyspace
        question = Question(keyspace.revision, keyspace.compacted)
        mine = None  # This member's hash is computed only when there is another to compare it with.
        for node_id in sorted(node.machine.roster.members.keys() - {node.config.node_id}):
            try:
                theirs = await self._peers.question(node_id, "Hash", question)
            except RpcError as error:
                log.info("cannot compare the data with member %d: %s", node_id, error.details())
                continue
            if theirs is None:
                log.info("cannot compare the data with member %d: it is behind, or compacted differently", node_id)
                continue
            if mine is None:
                (mine,) = await self.answer_hash(question)
            if theirs != mine:
                raise Corruption(
                    f"the data at revision {question.subject} differs from that of member {node_id}",
                    path=node.config.workdir,
                    hint="find the odd member with etcdctl endpoint hashkv, and start it with an empty directory",
                )

    async def answer_hash(self, question: Question) -> tuple[int | None]:
        """Return the hash up to a revision, if this member has that revision and the caller's compacted one."""
        with self._node.dump() as dump:
            if dump.revision < question.subject or dump.compacted != question.compacted:
                return (None,)
            return (await asyncio.to_thread(hash_changes, dump, question.subject),)
