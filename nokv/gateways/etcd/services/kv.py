"""The KV service. A write goes through the log, and a read runs on the state of the member that has received it.

Nothing here may block the event loop. A long read is therefore a generator (`Steps`) that runs in *slices* of limited
cost. A read runs `without_waiting`, so it raises NotInMemory if it needs the disk, and is then continued on a thread.
"""

import math
from collections.abc import Callable
from functools import partial

from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.gateways.etcd.calls import Caller, Reply
from nokv.gateways.etcd.core.checks import DELETE, PUT, RANGE, check_key, check_put, check_range, check_txn, walk
from nokv.gateways.etcd.core.commands import Op
from nokv.gateways.etcd.core.kv import KeyValues
from nokv.gateways.etcd.core.steps import Steps, advance
from nokv.gateways.etcd.member.node import replied
from nokv.gateways.etcd.member.requests import answer
from nokv.gateways.etcd.services.gate import Gate, require
from nokv.gateways.etcd.services.long_reads import SLICE_COST, LongReads
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.roles import Role


class KvService:
    """Serves etcd's methods on keys. All but `compact` get the request both parsed and as `data`, and call `reply`."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._node = gate.node
        self._long_reads = LongReads(gate.cold_reads)

    def register(self) -> None:
        self._gate.add_direct("Range", Role.READER, self.range)
        self._gate.add_direct("Put", Role.WRITER, self.put)
        self._gate.add_direct("DeleteRange", Role.WRITER, self.delete)
        self._gate.add_direct("Txn", Role.READER, self.txn)
        self._gate.add(Role.WRITER, Compact=self.compact)

    def range(self, request: pb.RangeRequest, data: bytes, caller: Caller, user: str, reply: Reply) -> None:
        node = self._node

        def read() -> bytes | None:
            if node.machine.guarded:  # Authentication or an alarm is on.
                node.machine.check(user, [(RANGE, request)])
            if not request.range_end:
                # A single key needs no snapshot. While an entry is half applied, the state machine's view has a part of
                # its changes, so the directory's is read instead. A read needs no leases, hence the empty tuple.
                kv = KeyValues(node.directory.keyspace, ()) if node.applying else node.machine.kv
                try:
                    return node.header() + without_waiting(kv.get, request)
                except NotInMemory:
                    pass  # `_read_in_slices` can wait for the disk.
            return self._read_in_slices(lambda kv: kv.range(request), reply)

        check_range(request)
        node.ranges += 1
        if request.serializable:
            answer(read, reply)
        else:
            node.read(read, reply)

    def _read_in_slices(self, read: Callable[[KeyValues], Steps[list[bytes]]], reply: Reply) -> bytes | None:
        """Return the response if the read fits into one slice. Otherwise return None, and reply from the background."""
        directory, header = self._node.directory, self._node.header()
        keyspace, snapshot = directory.keyspace, directory.snapshot()

        def begin() -> Steps[list[bytes]]:
            return (yield from read(KeyValues(keyspace.on(snapshot), ())))

        steps: Steps[list[bytes]] | None
        try:
            steps = begin()
            if (parts := without_waiting(advance, steps, SLICE_COST)) is not None:
                return b"".join([header, *parts])
        except NotInMemory:
            steps = None  # The exception has ended the generator, so the read has to begin again.
        self._gate.spawn(self._long_reads.finish(header, steps, begin, reply), reply)
        return None

    def put(self, request: pb.PutRequest, data: bytes, caller: Caller, user: str, reply: Reply) -> None:
        check_put(request)
        try:
            # Applying the put reads the row with the key's newest version, which is b"k" and the key. This tests
            # whether that row is in memory.
            without_waiting(self._node.directory.db.get, b"k" + request.key)
        except NotInMemory:
            self._gate.spawn(self._put_after_load(request.key, data, user), reply)
        else:
            self._gate.write(Op.PUT, user, data, reply, grows=True)

    async def _put_after_load(self, key: bytes, data: bytes, user: str) -> bytes:
        """Read the key before the put enters the log, where later entries and reads would wait for it."""
        await self._gate.cold_reads.on_thread(partial(self._node.directory.db.get, b"k" + key))
        return await replied(partial(self._gate.write, Op.PUT, user, data, grows=True))

    def delete(self, request: pb.DeleteRangeRequest, data: bytes, caller: Caller, user: str, reply: Reply) -> None:
        check_key(request.key, request.range_end)
        self._gate.write(Op.DELETE, user, data, reply, grows=False)

    def txn(self, request: pb.TxnRequest, data: bytes, caller: Caller, user: str, reply: Reply) -> None:
        node = self._node
        kinds = check_txn(request, node.config.txn_operations_max)
        if PUT in kinds or DELETE in kinds:
            require(caller, Role.WRITER)
            return self._gate.write(Op.TXN, user, data, reply, grows=PUT in kinds)

        def read() -> bytes | None:
            node.machine.check(user, walk(request))
            return self._read_in_slices(lambda kv: kv.txn(request), reply)

        # As in etcd, a transaction is serializable only if all of its operations are.
        if kinds and all(op.request_range.serializable for op in (*request.success, *request.failure)):
            answer(read, reply)
        else:
            node.read(read, reply)

    async def compact(self, request: pb.CompactionRequest, caller: Caller) -> bytes:
        node = self._node
        user = await self._gate.admit(caller)
        node.machine.accounts.check_admin(user)
        response = await node.command(Op.COMPACT, request.revision)
        if request.physical:
            await node.until(lambda: node.machine.keyspace.is_swept(request.revision), math.inf)
        return response
