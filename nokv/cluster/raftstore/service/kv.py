"""The Kv service of one store, which carries the reads and writes of clients.

It has one bidirectional stream per client, and uses no task, future or thread hop per command. A message holds
*groups*, each with the commands of one request (`RegionCommands`). They go to the store, the answers come back through
a callback, and all answers that are ready at the end of an event-loop iteration are sent in one message.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Any

import grpc

from nokv._ext.cluster.protowire import RegionCommands, decode_request, encode_response
from nokv._ext.rpc.metering import TimedReply
from nokv.cluster.mvcc.locks import decode_lock
from nokv.cluster.mvcc.view import lock_record
from nokv.cluster.raftstore.control.cut_off import hand_over_all
from nokv.cluster.raftstore.kv.admission import undecoded
from nokv.cluster.raftstore.locks.reaper import FinishLock
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.service.compaction import compact
from nokv.cluster.raftstore.service.errors import abort
from nokv.cluster.raftstore.service.reply_buffer import ReplyBuffer
from nokv.cluster.raftstore.store import RegionStore
from nokv.errors import Busy, NoKVError, NotSupported, PreconditionFailed, ReadOnly, UsageError
from nokv.pb import kv_pb2, kv_pb2_grpc
from nokv.rpc.access import Caller, caller_of, client_of
from nokv.rpc.latencies import REQUESTS
from nokv.rpc.roles import Role
from nokv.rpc.service import reports_errors

UPLOAD_BYTES_MAX = 80 << 20
"""Maximum number of bytes that one stream may buffer for groups whose pieces are still arriving."""
LAST_READ = "nokv-last-read"
"""The trailer that holds the id of a stream's last request. Requests with a greater id never reached the store."""
RESUMES_SCANS = "nokv-resumes-scans"
"""The header of a client that takes a key to continue from as the result of a scan. Others are refused."""
QUEUES_WRITES = "nokv-queues-writes"
"""The header of a client that queues a write which a claim has refused. Release 0.10.0 only repeats it."""
OLD_CLIENT = "this client is too old for the cluster: upgrade its package nokv to the release that the cluster runs"

_Batch = tuple[list[RegionCommands], list[int]]
"""A decoded KvBatchRequest: its groups, and the ids of the requests that the client has dropped."""
_Submit = Callable[[RegionCommands, ReplyBuffer], None]


@reports_errors(abort)
class KvService(kv_pb2_grpc.KvServicer):
    """The Kv service. `stores` is used to pass a request on to another store."""

    def __init__(
        self, store: RegionStore, stores: PeerStores | None = None, finish_lock: FinishLock | None = None
    ) -> None:
        self._stores = stores
        self._finish_lock = finish_lock
        self._store = store
        self._streams: dict[ReplyBuffer, asyncio.Task[None]] = {}
        self._ended = False

    def register(self, server: Any) -> None:
        """Add the service to `server`. Its stream uses the compiled codec instead of the generated one."""
        kv_pb2_grpc.add_KvServicer_to_server(self, server)
        batch: Any = grpc.stream_stream_rpc_method_handler(self.Batch, decode_request, bytes)
        server.add_registered_method_handlers("nokv.v1.Kv", {"Batch": batch})

    def end_streams(self) -> None:
        """Stop reading from all streams, because the store stops.

        The requests that were read are still answered, and each client is told which ones were not read. A stream that
        is opened later ends at once.
        """
        self._ended = True
        for replies, reading in self._streams.items():
            reading.cancel()
            replies.finished = True
            replies.wake()

    async def About(self, request: kv_pb2.AboutRequest, context: Any) -> kv_pb2.AboutResponse:
        """Return the newest timestamp that this store has received from a coordinator."""
        return kv_pb2.AboutResponse(heard_timestamp=self._store.timestamps.newest)

    async def ClearLock(self, request: kv_pb2.ClearLockRequest, context: Any) -> kv_pb2.ClearLockResponse:
        """Finish a transaction's lock for a reader.

        This trusts only the stored lock, not the caller's account of it.
        """
        if self._finish_lock is None:
            raise NotSupported("this store cannot finish transactions for a reader")
        self._store.timestamps.check_read(request.read_ts, 0)  # No region's applied timestamp vouches for `read_ts`.
        # A replica's view also shows the range lock that covers the key. Without a replica, the engine is asked.
        views = (peer.applier.view for peer in self._store.hosted() if peer.region.contains(request.key))
        record = lock_record(next(views, self._store.storage.db), request.key)
        lock = None if record is None else decode_lock(record)
        if lock is None or lock.start_ts != request.start_ts:
            return kv_pb2.ClearLockResponse()
        return kv_pb2.ClearLockResponse(min_commit_ts=await self._finish_lock(request.key, lock, request.read_ts))

    async def Compact(self, request: kv_pb2.CompactRequest, context: Any) -> kv_pb2.CompactResponse:
        if request.end_key and request.start_key >= request.end_key:
            raise UsageError("the range to compact is empty")
        await compact(self._store, request.start_key, request.end_key)
        return kv_pb2.CompactResponse()

    async def HandOver(self, request: kv_pb2.HandOverRequest, context: Any) -> kv_pb2.HandOverResponse:
        """Move the leaderships of a store that a client cannot reach. The target store passes the request on."""
        store, own_id = self._store, self._store.storage.store_id
        address = store.storage.other_stores.address_of(request.from_store_id)
        if request.from_store_id == own_id:
            if store.admission.backlog.is_overloaded:
                raise Busy(f"store {own_id} is slow to answer because it is overloaded")
            hand_over_all(store.router, [request.to_store_id], "a client cannot reach this store")
        elif request.to_store_id == own_id and address:
            if self._stores is not None:
                await self._stores.call_kv(address, "HandOver", request)
        else:
            raise PreconditionFailed(f"store {own_id} cannot pass this on to store {request.from_store_id}")
        return kv_pb2.HandOverResponse()

    async def Batch(self, request_iterator: AsyncIterator[_Batch], context: Any) -> AsyncIterator[bytes]:
        """Serve the stream of one client. A task reads its requests, while this generator sends the answers."""
        await context.send_initial_metadata(())
        if self._ended:
            context.set_trailing_metadata(((LAST_READ, "0"),))
            return
        replies = ReplyBuffer(lambda ready: context.write_now(encode_response(ready)), resumes_scans=True)
        replies.client = client_of(context)
        replies.queues_writes = QUEUES_WRITES in dict(context.invocation_metadata())
        reading = self._streams[replies] = asyncio.create_task(self._read(request_iterator, replies, context))
        try:
            while ready := await replies.take():
                yield encode_response(ready)
            context.set_trailing_metadata(((LAST_READ, str(replies.last_read)),))
        finally:
            del self._streams[replies]
            replies.is_gone = True
            reading.cancel()

    async def _read(self, requests: AsyncIterator[_Batch], replies: ReplyBuffer, context: Any) -> None:
        """Submit the requests of one stream until it ends. A group that comes in pieces is submitted after its last."""
        uploads = _Uploads()
        submit = self._submit_for(context)
        context.take_directly(partial(self._take_directly, submit, replies, uploads))
        try:
            async for groups, dropped in requests:
                for group in groups:
                    if group.more or uploads.begun:
                        try:
                            whole = uploads.take(group)
                        except UsageError as error:
                            _refuse(group, replies, error)
                            continue
                        if whole is None:
                            continue
                        group.commands = whole
                    submit(group, replies)
                if dropped:
                    uploads.drop(dropped)
                    replies.drop(dropped)
                await replies.room()
        finally:
            replies.finished = True
            replies.wake()

    def _submit_for(self, context: Any) -> _Submit:
        """Return the function that submits a stream's requests, and refuses those that its client may not make."""
        if RESUMES_SCANS not in dict(context.invocation_metadata()):
            # If the stream were ended instead, the client would retry, and take its writes for indeterminate.
            return partial(_refuse, error=NotSupported(OLD_CLIENT))
        caller = caller_of(context)
        return self._submit if caller.may(Role.WRITER) else _ReadsOnly(caller, self._submit)

    def _take_directly(self, submit: _Submit, replies: ReplyBuffer, uploads: _Uploads, message: _Batch) -> bool:
        """Submit a message at once if it needs no waiting, as is usual. Return False to leave it to `_read`."""
        groups, dropped = message
        if uploads.begun or dropped or replies.crowded:
            return False
        for group in groups:
            if group.more:
                return False
        for group in groups:
            submit(group, replies)
        return True

    def _submit(self, group: RegionCommands, replies: ReplyBuffer) -> None:
        replies.unanswered += 1
        if group.request_id > replies.last_read:  # a group in pieces may end after a later one
            replies.last_read = group.request_id
        timed_reply = TimedReply(replies.reply, self._store.meter, REQUESTS, group, replies.client)
        if group.key_regions:
            self._store.admission.submit_spanning(group, timed_reply, replies)
        else:
            self._store.admission.submit(group, timed_reply, replies)


class _ReadsOnly:
    """Refuses the writes on the stream of a client with the reader role. Other roles submit to the store directly."""

    def __init__(self, caller: Caller, submit: _Submit) -> None:
        self._caller = caller
        self._submit = submit
        self._logged = False

    def __call__(self, group: RegionCommands, replies: ReplyBuffer) -> None:
        if not group.write:  # the store decodes such a group as reads, whatever its bytes say
            self._submit(group, replies)
            return
        if not self._logged:
            self._logged = True
            self._caller.refused("a write", Role.WRITER)
        _refuse(group, replies, ReadOnly(self._caller.lacks("a write", Role.WRITER)))


def _refuse(group: RegionCommands, replies: ReplyBuffer, error: NoKVError) -> None:
    """Answer a group with an error, without submitting it to the store."""
    replies.unanswered += 1
    replies.reply(undecoded(group, replies.reply), error, b"", 0)


class _Uploads:
    """Collects the groups of one stream that arrive in pieces."""

    def __init__(self) -> None:
        self.begun: dict[int, list[bytes] | None] = {}
        """The pieces so far by request id, or None if they are discarded because the group is too large."""
        self._bytes = 0

    def take(self, group: RegionCommands) -> bytes | None:
        """Add a piece. Return the group's commands if it is complete, and None if more pieces follow.

        A group that exceeds UPLOAD_BYTES_MAX is discarded, and its last piece raises UsageError.
        """
        request_id = group.request_id
        pieces = self.begun.get(request_id, [])
        if not group.more:
            self.drop([request_id])
            if pieces is None:
                raise UsageError(f"a request has at most {UPLOAD_BYTES_MAX:,} bytes", hint="pass fewer keys at once")
            return b"".join([*pieces, group.commands])
        if pieces is None or self._bytes + len(group.commands) > UPLOAD_BYTES_MAX:
            self.drop([request_id])
            self.begun[request_id] = None
        else:
            pieces.append(group.commands)
            self.begun[request_id] = pieces
            self._bytes += len(group.commands)
        return None

    def drop(self, request_ids: Iterable[int]) -> None:
        for request_id in request_ids:
            self._bytes -= sum(map(len, self.begun.pop(request_id, None) or ()))
