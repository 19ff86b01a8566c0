"""The queue of contenders for a lock or an election.

Each contender has the key `NAME/LEASE`, and the oldest key is first. Clients that implement the same recipe with
ordinary transactions, as `etcdctl lock` does, share the queue.
"""

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from google.protobuf.message import DecodeError

from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.services import Services
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import METHODS
from nokv.rpc.http2.status import RpcError, StatusCode

logger = logging.getLogger("nokv.etcd")

LEASE_TTL_S = 60
"""The TTL of the lease that is granted to a contender without one."""


async def each(*requests: bytes) -> AsyncIterator[bytes]:
    """Yield the requests, as the request stream of a call."""
    for request in requests:
        yield request


def add_method(services: Services, name: str, answers: Callable[[Session, Any], AsyncGenerator[Any]]) -> None:
    """Register `answers` as a method. Even a unary one is served as a stream, so that it is cancelled with its call."""

    async def stream(requests: AsyncIterator[bytes], caller: Caller) -> AsyncGenerator[bytes]:
        try:
            request = METHODS[name].request.FromString(await anext(requests))
        except DecodeError, StopAsyncIteration:
            raise RpcError(StatusCode.INTERNAL, "the request is missing or cannot be read") from None
        try:
            async with aclosing(answers(Session(services, caller), request)) as responses:
                async for response in responses:
                    yield response.SerializeToString()
        except RpcError as error:
            raise RpcError(StatusCode.UNKNOWN, error.details()) from None  # etcd also keeps only the message.

    services.streams[METHODS[name].path] = stream


def if_created(key: bytes, revision: int, **operation: Any) -> pb.TxnRequest:
    """Build a transaction that runs `operation` if `key` was created at `revision` or, for 0, does not exist."""
    compare = pb.Compare(key=key, target=pb.Compare.CREATE, create_revision=revision)
    return pb.TxnRequest(compare=[compare], success=[pb.RequestOp(**operation)])


class Session:
    """Calls the services on behalf of one caller."""

    def __init__(self, services: Services, caller: Caller) -> None:
        self._services = services
        self._caller = replace(caller, push=None)  # The responses of its watches are not for the client.

    async def call(self, name: str, request: Any) -> Any:
        """Call the unary method `name`, and return its decoded response."""
        method = METHODS[name]
        answer = await self._services.call(method.path, request.SerializeToString(), self._caller)
        return method.response.FromString(answer)

    async def contender(self, name: bytes, *, before: int = 0) -> Any:
        """Return a range response with the first key in the queue, or the last one created before revision `before`."""
        # The byte "0" follows "/", so this range has all keys of the queue.
        request = pb.RangeRequest(key=name + b"/", range_end=name + b"0", limit=1, sort_target=pb.RangeRequest.CREATE)
        request.sort_order = pb.RangeRequest.DESCEND if before else pb.RangeRequest.ASCEND
        request.max_create_revision = max(before - 1, 0)  # The bound is inclusive, and 0 means none.
        return await self.call("Range", request)

    async def events(self, key: bytes, end: bytes, after: int) -> AsyncGenerator[Any]:
        """Yield (header, event) for each change after revision `after`. Stop if that revision has been compacted."""
        create = pb.WatchCreateRequest(key=key, range_end=end, start_revision=after + 1)
        requests = each(pb.WatchRequest(create_request=create).SerializeToString())
        async with aclosing(self._services.streams[METHODS["Watch"].path](requests, self._caller)) as answers:
            async for answer in answers:
                response = pb.WatchResponse.FromString(answer)
                if response.compact_revision:
                    return
                if response.canceled:
                    raise RpcError(StatusCode.UNKNOWN, response.cancel_reason)
                for event in response.events:
                    yield response.header, event

    async def next_change(self, key: bytes, end: bytes, after: int) -> None:
        """Wait for the first change of the range after revision `after`, or until that revision is compacted."""
        async with aclosing(self.events(key, end, after)) as events:
            await anext(events, None)

    async def become_first(self, name: bytes, lease: int, value: bytes) -> tuple[Any, pb.LeaderKey] | None:
        """Join the queue and wait to be first. Return a header and the caller's key, or None if the key was deleted."""
        # 1. Create the key. If it exists, the caller keeps its place, and only its value is updated.
        lease = lease or (await self.call("LeaseGrant", pb.LeaseGrantRequest(TTL=LEASE_TTL_S))).ID
        key = b"%b/%x" % (name, lease)
        put, get = pb.PutRequest(key=key, value=value, lease=lease), pb.RangeRequest(key=key)
        join = if_created(key, revision=0, request_put=put)
        join.failure.add(request_range=get)
        joined = await self.call("Txn", join)
        revision = joined.header.revision  # The key's create revision, which is its place in the queue.
        if not joined.succeeded:
            (known,) = joined.responses[0].response_range.kvs
            revision = known.create_revision
            if known.value != value:
                await self.call("Txn", if_created(key, revision, request_put=put))

        # 2. Watch only the contender directly ahead, so that a release wakes one waiter and not all of them.
        try:
            while (ahead := await self.contender(name, before=revision)).kvs:
                await self.next_change(ahead.kvs[0].key, b"", ahead.header.revision)
            still = await self.call("Txn", if_created(key, revision, request_range=get))  # Its lease may have ended.
        except BaseException:
            if joined.succeeded:  # Otherwise an earlier call created the key, and may hold the lock.
                self._leave(key, revision)
            raise
        return (still.header, pb.LeaderKey(name=name, key=key, rev=revision, lease=lease)) if still.succeeded else None

    def _leave(self, key: bytes, revision: int) -> None:
        """Delete the key of a contender without waiting, because its call may have been cancelled."""

        def left(answer: bytes | RpcError) -> None:
            if isinstance(answer, RpcError):
                logger.warning("%r stays in its queue until its lease ends: %s", key, answer)

        request = if_created(key, revision, request_delete_range=pb.DeleteRangeRequest(key=key))
        self._services.unary[METHODS["Txn"].path](request.SerializeToString(), self._caller, left)
