"""The Lock service."""

from collections.abc import AsyncGenerator

from nokv.gateways.etcd.front.waiting import Session, add_method
from nokv.gateways.etcd.services import Services
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode


def add_lock(services: Services) -> None:
    add_method(services, "Lock", _lock)
    add_method(services, "Unlock", _unlock)


async def _lock(session: Session, request: pb.LockRequest) -> AsyncGenerator[pb.LockResponse]:
    first = await session.become_first(request.name, request.lease, b"")
    if first is None:
        raise RpcError(StatusCode.UNKNOWN, "mutex: session is expired")
    header, owner = first
    yield pb.LockResponse(header=header, key=owner.key)


async def _unlock(session: Session, request: pb.UnlockRequest) -> AsyncGenerator[pb.UnlockResponse]:
    deleted = await session.call("DeleteRange", pb.DeleteRangeRequest(key=request.key))
    yield pb.UnlockResponse(header=deleted.header)
