"""The Election service. The leader is the first contender in the queue of the election's name (`waiting.py`)."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from nokv.gateways.etcd.front.waiting import Session, add_method, if_created
from nokv.gateways.etcd.services import Services
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode

NOT_LEADER = "election: not leader"


def add_election(services: Services) -> None:
    add_method(services, "Campaign", _campaign)
    add_method(services, "Proclaim", _proclaim)
    add_method(services, "Leader", _leader)
    add_method(services, "Observe", _observe)
    add_method(services, "Resign", _resign)


async def _campaign(session: Session, request: pb.CampaignRequest) -> AsyncGenerator[pb.CampaignResponse]:
    first = await session.become_first(request.name, request.lease, request.value)
    if first is None:
        raise RpcError(StatusCode.UNKNOWN, NOT_LEADER)
    header, leader = first
    yield pb.CampaignResponse(header=header, leader=leader)


def _leader_of(request: pb.ProclaimRequest | pb.ResignRequest) -> pb.LeaderKey:
    if not request.HasField("leader"):
        raise RpcError(StatusCode.UNKNOWN, '"leader" field must be provided')
    return request.leader


async def _proclaim(session: Session, request: pb.ProclaimRequest) -> AsyncGenerator[pb.ProclaimResponse]:
    leader = _leader_of(request)
    put = pb.PutRequest(key=leader.key, value=request.value, ignore_lease=True)
    done = await session.call("Txn", if_created(leader.key, leader.rev, request_put=put))
    if not done.succeeded:
        raise RpcError(StatusCode.UNKNOWN, NOT_LEADER)
    yield pb.ProclaimResponse(header=done.header)


async def _resign(session: Session, request: pb.ResignRequest) -> AsyncGenerator[pb.ResignResponse]:
    leader = _leader_of(request)
    delete = pb.DeleteRangeRequest(key=leader.key)
    done = await session.call("Txn", if_created(leader.key, leader.rev, request_delete_range=delete))
    yield pb.ResignResponse(header=done.header)


async def _leader(session: Session, request: pb.LeaderRequest) -> AsyncGenerator[pb.LeaderResponse]:
    first = await session.contender(request.name)
    if not first.kvs:
        raise RpcError(StatusCode.UNKNOWN, "election: no leader")
    yield pb.LeaderResponse(header=first.header, kv=first.kvs[0])


async def _observe(session: Session, request: pb.LeaderRequest) -> AsyncGenerator[pb.LeaderResponse]:
    """Send the present leader, each value that it proclaims, and then the same for each of its successors."""
    while True:
        first = await session.contender(request.name)
        if not first.kvs:
            # The byte "0" follows "/", so this range has all keys of the queue.
            await session.next_change(request.name + b"/", request.name + b"0", first.header.revision)
            continue
        yield pb.LeaderResponse(header=first.header, kv=first.kvs[0])
        async with aclosing(session.events(first.kvs[0].key, b"", first.header.revision)) as events:
            async for header, event in events:
                if event.type == pb.Event.DELETE:
                    break
                header.revision = event.kv.mod_revision
                yield pb.LeaderResponse(header=header, kv=event.kv)
