"""The nokv.v1.Root gRPC service. It converts between protobuf and a RootNode, and makes no decisions itself."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import asdict
from typing import Any, NoReturn

import grpc

from nokv.cluster.control import no_way_back
from nokv.cluster.metaroot.membership import MemberNode
from nokv.cluster.metaroot.node import RootNode
from nokv.cluster.metaroot.wire import (
    FORMAT_VERSION,
    assessment_to_pb,
    events_from_pb,
    record_to_pb,
    root_peer_from_pb,
    root_peer_to_pb,
    state_chunks,
    state_to_pb,
    token_to_pb,
)
from nokv.cluster.multiraft.history import LeaderHistory
from nokv.errors import EpochNotMatch, NoKVError, NotLeader
from nokv.pb import diagnostics_pb2, root_pb2, root_pb2_grpc
from nokv.rpc.access import caller_of
from nokv.rpc.errors import ErrorForm, control_error_form
from nokv.rpc.region_wire import region_to_pb
from nokv.rpc.roles import Role
from nokv.rpc.service import reports_errors, stats_to_pb

Context = grpc.aio.ServicerContext[Any, Any]

READ_EVENTS_MAX = 1000


async def abort_with(context: Context, error: NoKVError, form: ErrorForm | None = None) -> NoReturn:
    """End the call with `error`, sending its name in the `nokv-error` trailer and any leader in `nokv-leader`.

    `form` overrides the name and status code that the error's class would give.
    """
    name, status = form or control_error_form(error)
    trailers: list[tuple[str, str | bytes]] = [("nokv-error", name)]
    if error.hint:
        trailers.append(("nokv-hint", error.hint.encode("ascii", "replace").decode()))
    if isinstance(error, NotLeader) and error.address:
        trailers.append(("nokv-leader", error.address))
    if isinstance(error, EpochNotMatch) and error.regions:
        trailers.append(("nokv-region-bin", region_to_pb(error.regions[0]).SerializeToString()))
    await context.abort(grpc.StatusCode[status], str(error), tuple(trailers))
    raise AssertionError("abort raises")


@reports_errors(abort_with)
class RootService(root_pb2_grpc.RootServicer):
    """Serves one RootNode. An idle Tail stream sends the newest token every `tail_heartbeat_s` seconds."""

    def __init__(
        self,
        node: RootNode,
        member: MemberNode,
        history: LeaderHistory,
        stats: Callable[[], Mapping[str, object]],
        *,
        tail_heartbeat_s: float = 0.5,
    ) -> None:
        self._node = node
        self._member = member
        self._history = history
        self._stats = stats
        self._tail_heartbeat_s = tail_heartbeat_s
        self.tails = 0

    async def Append(self, request: root_pb2.RootAppendRequest, context: Context) -> root_pb2.RootAppendResponse:
        events, first = events_from_pb(request.events), request.events[0]
        try:
            result = await self._node.append(
                events, expected_revision=request.expected_revision, author=first.author, time_ms=first.time_ms
            )
        except NotLeader as error:
            if error.address and first.author:
                self._member.redirected(first.author)
            raise
        return root_pb2.RootAppendResponse(
            events=[record_to_pb(record) for record in result.records],
            state=state_to_pb(result.state, catalog=False),
            already=result.already,
        )

    async def Assess(self, request: root_pb2.RootAssessRequest, context: Context) -> root_pb2.RootAssessResponse:
        assessment = await self._node.assess(
            events_from_pb(request.events), expected_revision=request.expected_revision
        )
        return assessment_to_pb(assessment)

    async def Read(self, request: root_pb2.RootReadRequest, context: Context) -> root_pb2.RootReadResponse:
        machine = self._node.machine
        limit = min(request.limit or READ_EVENTS_MAX, READ_EVENTS_MAX)
        start = request.from_revision or machine.first_revision
        records = machine.read(start, limit)
        return root_pb2.RootReadResponse(
            events=[record_to_pb(record) for record in records],
            last=token_to_pb(machine.last),
            first_revision=machine.first_revision,
        )

    async def Snapshot(self, request: root_pb2.RootSnapshotRequest, context: Context) -> root_pb2.RootSnapshotResponse:
        if request.linearizable:
            await self._node.barrier()
        state = state_to_pb(self._node.machine.state, catalog=not request.without_catalog)
        return root_pb2.RootSnapshotResponse(state=state)

    async def Tail(
        self, request: root_pb2.RootTailRequest, context: Context
    ) -> AsyncIterator[root_pb2.RootTailResponse]:
        """Stream the updates after `from_revision`. A replica that is behind waits until it has caught up."""
        self.tails += 1
        try:
            async for update in self._node.follow(request.from_revision, heartbeat_s=self._tail_heartbeat_s):
                if self._node.machine.state.is_converted and 0 < request.format < FORMAT_VERSION:
                    raise no_way_back("this subscriber")
                last = token_to_pb(update.last)
                if update.state is None:
                    events = [record_to_pb(record) for record in update.records]
                    yield root_pb2.RootTailResponse(outcome=update.outcome, events=events, last=last)
                    continue
                for chunk, more in state_chunks(update.state):  # Yield between chunks so that Raft can tick.
                    yield root_pb2.RootTailResponse(outcome=update.outcome, state=chunk, last=last, more=more)
                    await asyncio.sleep(0)
        except NoKVError as error:
            await abort_with(context, error)
        finally:
            self.tails -= 1

    async def Status(self, request: root_pb2.RootStatusRequest, context: Context) -> root_pb2.RootStatusResponse:
        if request.node_id and request.address and caller_of(context).may(Role.NODE):
            self._member.met(request.node_id, request.address, request.directory, request.incarnation)
        return self._member.status()

    async def Stats(self, request: diagnostics_pb2.StatsRequest, context: Context) -> diagnostics_pb2.StatsResponse:
        return stats_to_pb(self._stats())

    async def Elections(
        self, request: diagnostics_pb2.ElectionsRequest, context: Context
    ) -> diagnostics_pb2.ElectionsResponse:
        return diagnostics_pb2.ElectionsResponse(changes=map(asdict, self._history.changes))

    async def Join(self, request: root_pb2.RootJoinRequest, context: Context) -> root_pb2.RootJoinResponse:
        granted = await self._member.join(root_peer_from_pb(request.root), empty=request.empty)
        return root_pb2.RootJoinResponse(root=root_peer_to_pb(granted))

    async def EnableFormat(self, request: root_pb2.RootEnableRequest, context: Context) -> root_pb2.RootEnableResponse:
        await self._member.enable_format(request.name, without=request.without_node_ids)
        return root_pb2.RootEnableResponse()

    async def ChangeMember(self, request: root_pb2.RootChangeRequest, context: Context) -> root_pb2.RootChangeResponse:
        text = await self._member.change_member(
            request.action, request.node_id, request.address, dry_run=request.dry_run
        )
        return root_pb2.RootChangeResponse(text=text)
