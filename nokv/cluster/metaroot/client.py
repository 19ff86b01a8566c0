"""The client of the meta-root service. It finds the leader, retries calls and enforces deadlines.

An append is safe to retry although it is a write: an event that is already in effect is not logged again, and
`expected_revision` is not checked for a batch that succeeded earlier. A retry goes to the next address after a short
pause. The error that is raised at the deadline says whether the outcome is known.
"""

import asyncio
import gc
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any

from nokv.cluster.metaroot.events import NO_TOKEN, RootEvent, RootPeer, RootRecord
from nokv.cluster.metaroot.ports import Appended, TailUpdate
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import (
    FORMAT_VERSION,
    Assessment,
    StateAssembler,
    assessment_from_pb,
    event_to_pb,
    record_from_pb,
    root_peer_from_pb,
    root_peer_to_pb,
    state_from_pb,
    token_from_pb,
)
from nokv.pb import diagnostics_pb2, root_pb2, root_pb2_grpc
from nokv.rpc.callers import Dial, Dispatcher, Redirector, dial_plain, unary
from nokv.rpc.http2.status import EOF, RpcError

__all__ = ["CHANGE_S", "Appended", "RootCalls", "RootClient", "TailUpdate"]

CHANGE_S = 10.0
"""Timeout of a membership change, which takes several log entries."""
JOIN_S = 3.0
"""Timeout of one attempt to join. It is short so that an unreachable member does not delay the next attempt."""
IDLE_UPDATES_MAX = 5
"""A client that follows the log switches to another replica after this many updates without an event."""
END_OF_STREAM: Any = EOF


class RootCalls:
    """The unary methods of the meta-root service, sent through any `Dispatcher`."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    async def append(
        self,
        events: Sequence[RootEvent],
        *,
        expected_revision: int = 0,
        author: str = "",
        time_ms: int = 0,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append `events` atomically. They are durable on a quorum when this returns.

        Raises PreconditionFailed, EpochNotMatch, NotFound or UsageError if the state rejects them, Unavailable if
        nothing was appended, and Indeterminate if the outcome is unknown.
        """
        request = root_pb2.RootAppendRequest(
            events=[event_to_pb(event, time_ms=time_ms, author=author) for event in events],
            expected_revision=expected_revision,
        )
        response: root_pb2.RootAppendResponse = await self._dispatcher.call(
            unary("Append", request), timeout_s, write=True
        )
        return Appended([record_from_pb(event) for event in response.events], state_from_pb(response.state))

    async def assess(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, timeout_s: float | None = None
    ) -> Assessment:
        """Report whether `append` would accept `events` now, without writing anything."""
        request = root_pb2.RootAssessRequest(
            events=[event_to_pb(event) for event in events], expected_revision=expected_revision
        )
        response: root_pb2.RootAssessResponse = await self._dispatcher.call(unary("Assess", request), timeout_s)
        return assessment_from_pb(response)

    async def snapshot(
        self, *, linearizable: bool = True, without_catalog: bool = False, timeout_s: float | None = None
    ) -> RootState:
        """Return the current state.

        If `linearizable` is true, it includes everything acknowledged before the call. Otherwise any replica may answer
        with the state that it has.
        """
        response = await self.snapshot_message(
            linearizable=linearizable, without_catalog=without_catalog, timeout_s=timeout_s
        )
        return state_from_pb(response.state)

    async def snapshot_message(
        self, *, linearizable: bool = True, without_catalog: bool = False, timeout_s: float | None = None
    ) -> root_pb2.RootSnapshotResponse:
        """Like `snapshot`, but return the undecoded response."""
        request = root_pb2.RootSnapshotRequest(linearizable=linearizable, without_catalog=without_catalog)
        return await self._dispatcher.call(unary("Snapshot", request), timeout_s)

    async def read(
        self, from_revision: int = 0, limit: int = 1000, *, timeout_s: float | None = None
    ) -> list[RootRecord]:
        """Return up to `limit` committed events, starting at `from_revision`, or at the oldest one if that is 0.

        Raises NotFound if the requested events have been discarded.
        """
        response = await self.read_message(from_revision, limit, timeout_s=timeout_s)
        return [record_from_pb(event) for event in response.events]

    async def read_message(
        self, from_revision: int = 0, limit: int = 1000, *, timeout_s: float | None = None
    ) -> root_pb2.RootReadResponse:
        """Like `read`, but return the undecoded response."""
        request = root_pb2.RootReadRequest(from_revision=from_revision, limit=limit, format=FORMAT_VERSION)
        return await self._dispatcher.call(unary("Read", request), timeout_s)

    async def stats(self) -> diagnostics_pb2.StatsResponse:
        return await self._dispatcher.call(unary("Stats", diagnostics_pb2.StatsRequest()))

    async def elections(self) -> diagnostics_pb2.ElectionsResponse:
        return await self._dispatcher.call(unary("Elections", diagnostics_pb2.ElectionsRequest()))

    async def status(
        self,
        address: str | None = None,
        *,
        asker: tuple[int, str] = (0, ""),
        incarnation: tuple[str, int] = ("", 0),
        timeout_s: float | None = None,
    ) -> root_pb2.RootStatusResponse:
        """Return the status of the meta-root at `address`, or of any meta-root if `address` is None.

        A meta-root passes its own id and address as `asker`. Its `incarnation` is the id of its directory and a number
        that rises at least with each start, by which the others recognise an old copy of that directory.
        """
        request = root_pb2.RootStatusRequest()
        request.node_id, request.address = asker
        request.directory, request.incarnation = incarnation
        ask = self._dispatcher.call if address is None else partial(self._dispatcher.at, address)
        return await ask(unary("Status", request), timeout_s)

    async def join(self, root: RootPeer, *, empty: bool, timeout_s: float | None = None) -> RootPeer:
        """Ask the leader to record a member's new address or, if `empty`, to give it a peer id for an empty log."""
        request = root_pb2.RootJoinRequest(root=root_peer_to_pb(root), empty=empty)
        answer: root_pb2.RootJoinResponse = await self._dispatcher.call(
            lambda stub, limit: stub.Join(request, timeout=JOIN_S if empty else limit), timeout_s
        )
        return root_peer_from_pb(answer.root)

    async def change_member(
        self, action: str, node_id: int, address: str = "", *, dry_run: bool = False, timeout_s: float | None = None
    ) -> str:
        """Perform `action` ("add", "replace" or "remove") on a meta-root, and return instructions for the operator."""
        request = root_pb2.RootChangeRequest(action=action, node_id=node_id, address=address, dry_run=dry_run)
        answer: root_pb2.RootChangeResponse = await self._dispatcher.call(
            lambda stub, _limit: stub.ChangeMember(request, timeout=CHANGE_S), timeout_s
        )
        return answer.text

    async def enable_format(self, name: str, without: Sequence[int] = (), *, timeout_s: float | None = None) -> None:
        """Ask the leader to turn on the format `name`. The meta-roots in `without` need not answer. Safe to repeat."""
        request = root_pb2.RootEnableRequest(name=name, without_node_ids=without)
        await self._dispatcher.call(unary("EnableFormat", request), timeout_s, write=True)

    async def close(self) -> None:
        await self._dispatcher.close()


class RootClient(RootCalls):
    """Calls the leader among the meta-roots. `addresses` may name any or all of them. Use it on one event loop."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float = 5.0,
        rng: random.Random | None = None,
        dial: Dial = dial_plain,
    ) -> None:
        self._rng = rng if rng is not None else random.Random()
        self._roots: Redirector[Any] = Redirector(
            addresses,
            root_pb2_grpc.RootStub,
            "meta-root",
            timeout_s=timeout_s,
            rng=self._rng,
            dial=dial,
        )
        self.addresses = self._roots.addresses
        """The addresses that are called. The owner may change this list in place."""
        super().__init__(self._roots)

    async def tail(self, from_revision: int = 0, *, silence_s: float = 2.0) -> AsyncIterator[TailUpdate]:
        """Yield updates of the log after `from_revision` forever, from any replica that answers.

        Revisions never go back, even across reconnections. If a stream is silent for `silence_s` seconds, the client
        switches to another replica. It also does so after IDLE_UPDATES_MAX updates without an event, because a replica
        that is partly cut off may know a leader and still never learn of a commit.

        A recovery forks the log. A new stream therefore begins with the last record that was yielded, and a replica
        that has another record in its place is passed over.
        """
        revision = from_revision
        yielded = NO_TOKEN  # the position at `revision`, once an update has brought it
        address = ""
        for attempt in itertools.count():
            # Open a stream at another replica than the last one, if there is another.
            others = [other for other in self._roots.addresses if other != address]
            address = self._rng.choice(others or self._roots.addresses)
            after = revision - 1 if yielded.revision > 1 else revision  # To start after 0 would ask for the state.
            call = self._roots.stub(address).Tail(root_pb2.RootTailRequest(from_revision=after, format=FORMAT_VERSION))
            assembler = StateAssembler(settled=gc.freeze)
            idle = 0  # the number of consecutive updates without an event
            try:
                while idle < IDLE_UPDATES_MAX or len(self._roots.addresses) == 1:
                    async with asyncio.timeout(silence_s):
                        message = await call.read()
                    if message is END_OF_STREAM:
                        break
                    last = token_from_pb(message.last)

                    # An "advance" has the next records, or none if it is a heartbeat.
                    if message.outcome == "advance":
                        records = [record_from_pb(event) for event in message.events]
                        if records and records[0].token.revision == yielded.revision:
                            if records.pop(0).token != yielded:
                                break
                            if not records:
                                continue
                        if records:
                            yielded = records[-1].token
                            revision = yielded.revision
                        idle = 0 if records else idle + 1
                        if last.revision >= revision:
                            yield TailUpdate("advance", records, state=None, last=last)
                        continue

                    # A whole state arrives in chunks. It is dropped if this replica is behind an earlier one.
                    assembler.add(message.state)
                    if message.more:
                        continue
                    state = assembler.finish()
                    if state.last.revision >= revision:
                        yielded = state.last
                        revision = yielded.revision
                        yield TailUpdate(message.outcome, records=[], state=state, last=last)
            except TimeoutError:
                pass  # Try the next replica.
            except RpcError as error:
                await self._roots.untrusted(address, error)  # Log a certificate problem, then try the next replica.
            finally:
                call.cancel()
            await asyncio.sleep(self._roots.pause_s(min(attempt, 3)))  # The pause doubles at most three times.
