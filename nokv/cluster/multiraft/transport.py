"""RaftTransport carries Raft messages and snapshots between processes over gRPC.

It chooses a stream for each outgoing message and delivers incoming ones. The caller provides the gRPC server and the
addresses. Everything runs on the event loop on which the transport was created.

    transport = RaftTransport(store_id, resolve)      # resolve(node_id) -> "host:port" or None
    transport.attach(host, snapshot_receiver)
    server = open_server(MESSAGE_BYTES_MAX, cluster); transport.register(server)
    ...
    await transport.close()                           # before the server stops

Message streams are in `stream.py`, snapshots in `snapshot_stream.py`, and their shared state in `endpoint.py`. The
service is defined in proto/nokv/pb/raft.proto, and the payloads in docs/internals/formats/raft_message.md.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from nokv._ext.cluster.protowire import decode_raft_batch
from nokv.cluster.multiraft.endpoint import Endpoint, TransportOptions
from nokv.cluster.multiraft.ports import MessageSink, SnapshotPayload, SnapshotReceiver
from nokv.cluster.multiraft.snapshot_stream import SnapshotStreams
from nokv.cluster.multiraft.stream import PeerStream
from nokv.cluster.multiraft.wire import GroupMessage, decode_messages
from nokv.cluster.raft.types import Message, MessageType
from nokv.errors import Corruption
from nokv.pb import raft_pb2, raft_pb2_grpc
from nokv.rpc.tls import Tls

if TYPE_CHECKING:
    from nokv.server.stats import ServerStats

CONGESTED_BYTES = 256 << 10
"""When more than this is queued for a process, heartbeats, votes and responses use a separate stream."""

_Batch = tuple[int, int, bytes]
"""A decoded RaftBatch: the sender, the receiver and the payload."""


class RaftTransport:
    """The host's `Network` over gRPC. It also serves the calls of the other processes' transports."""

    def __init__(
        self,
        node_id: int,
        resolve: Callable[[int], str | None],
        *,
        options: TransportOptions | None = None,
        tls: Tls | None = None,
        rng: Random | None = None,
        identity: Callable[[], tuple[str, int]] = lambda: ("", 0),
        accepts: Callable[[int, str, int], str] = lambda node_id, cluster_id, incarnation: "",
    ) -> None:
        """Create a transport on the running event loop. `tls` applies only to outgoing connections.

        `identity()` returns this process's (cluster id, incarnation), which is sent whenever a stream opens.
        `accepts(node_id, cluster_id, incarnation)` returns the reason for refusing a caller, or "". Values that are
        unknown are "" and 0.
        """
        self._loop = asyncio.get_running_loop()
        self.endpoint = Endpoint(
            node_id,
            resolve,
            options=options if options is not None else TransportOptions(),
            tls=tls,
            identity=identity,
            accepts=accepts,
        )
        self._rng = rng if rng is not None else Random(node_id)  # only for the jitter of retries
        self._streams: dict[int, PeerStream] = {}
        self._urgent: dict[int, PeerStream] = {}  # second streams that bypass a congested one
        self._snapshots = SnapshotStreams(self.endpoint, self._deliver)
        self._sending_snapshots: set[asyncio.Task[None]] = set()
        self._sink: MessageSink | None = None

    def attach(self, sink: MessageSink, receiver: SnapshotReceiver | None = None) -> None:
        """Set the recipients of incoming messages and snapshots. Without a `receiver`, snapshot files are refused."""
        self._sink = sink
        self._snapshots.receiver = receiver

    def on_refused(self, callback: Callable[[int], None]) -> None:
        """Call `callback` with the id of a node whenever that node refuses a stream from this process."""
        self.endpoint.on_refused = callback

    def register(self, server: Any) -> None:
        """Add the service to `server`, which must not be started yet and must accept MESSAGE_BYTES_MAX."""
        servicer = _Servicer(self, self._snapshots)
        raft_pb2_grpc.add_RaftTransportServicer_to_server(servicer, server)
        # Step is registered again with the compiled decoder, which avoids a protobuf object for each batch.
        step = grpc.stream_unary_rpc_method_handler(
            servicer.Step, decode_raft_batch, raft_pb2.RaftBatchAck.SerializeToString
        )
        server.add_registered_method_handlers("nokv.v1.RaftTransport", {"Step": step})

    # -- addresses and blocking ----------------------------------------------------------------------------------------
    def set_peer(self, node_id: int, address: str | None) -> None:
        """Override the address of a node, or use `resolve` again if it is None.

        A stream to the old address is closed.
        """
        endpoint = self.endpoint
        if address is None:
            endpoint.addresses.pop(node_id, None)
        else:
            endpoint.addresses[node_id] = address
        for stream in self._streams_to(node_id):
            if stream.address is not None and stream.address != endpoint.address_of(node_id):
                stream.hang_up()
            stream.end_backoff.set()

    def hang_up(self, node_id: int) -> None:
        """Close the streams to a process. The next message opens a new one, which presents the current identity."""
        for stream in self._streams_to(node_id):
            stream.hang_up()
            stream.end_backoff.set()

    def is_connected(self, node_id: int) -> bool:
        """Return True if a stream to the process is open. The system closes the streams of a process that ends."""
        stream = self._streams.get(node_id)
        return stream is not None and stream.call is not None and node_id not in self.endpoint.blocked

    def block_peer(self, node_id: int) -> None:
        """Drop all messages to and from a process until `unblock_peer`. This is for tests and fault injection."""
        self.endpoint.blocked.add(node_id)

    def unblock_peer(self, node_id: int) -> None:
        self.endpoint.blocked.discard(node_id)
        for stream in self._streams_to(node_id):
            stream.end_backoff.set()

    # -- Network ------------------------------------------------------------------------------------------------------
    def send(self, node_id: int, messages: list[GroupMessage]) -> bool:
        """Queue messages for a process. Return False if they leave only when the event loop runs again."""
        endpoint = self.endpoint
        if endpoint.closed:
            return True  # The messages are dropped, so nothing waits for the loop.
        if node_id == endpoint.node_id:
            self._loop.call_soon(self._loopback, messages)
            return True
        if node_id in endpoint.blocked:
            endpoint.counters["blocked_messages"] += len(messages)
            self._loop.call_soon(self._report_undelivered, node_id, messages)
            return True

        stream = self._streams.get(node_id)
        if stream is None:
            stream = self._streams[node_id] = PeerStream(endpoint, node_id, self._report_undelivered, self._rng)
        if stream.queued_bytes + stream.sending_bytes > CONGESTED_BYTES:
            # A group's appends must arrive in order, so they stay on one stream. Other messages may overtake them.
            urgent = [(group_id, message) for group_id, message in messages if message.type is not MessageType.APP]
            if urgent:
                self._urgent_stream(node_id).put(urgent)
                messages = [(group_id, message) for group_id, message in messages if message.type is MessageType.APP]
        return not messages or stream.put(messages)

    def send_snapshot(
        self,
        node_id: int,
        group_id: int,
        message: Message,
        payload: SnapshotPayload | None,
        done: Callable[[bool], None],
    ) -> None:
        """Start to stream a MsgSnap and its files. `done` is called with True if the receiver has accepted them."""
        task = self._loop.create_task(self._snapshots.send(node_id, (group_id, message), payload, done))
        self._sending_snapshots.add(task)
        task.add_done_callback(self._sending_snapshots.discard)

    def _urgent_stream(self, node_id: int) -> PeerStream:
        if node_id not in self._urgent:
            self._urgent[node_id] = PeerStream(self.endpoint, node_id, self._report_undelivered, self._rng, urgent=True)
        return self._urgent[node_id]

    def _streams_to(self, node_id: int) -> list[PeerStream]:
        return [streams[node_id] for streams in (self._streams, self._urgent) if node_id in streams]

    def _loopback(self, messages: list[GroupMessage]) -> None:
        if not self.endpoint.closed:
            self._deliver(self.endpoint.node_id, messages)

    def _deliver(self, from_node: int, messages: list[GroupMessage]) -> None:
        if self._sink is not None:
            self._sink.receive(from_node, messages)

    def _report_undelivered(self, node_id: int, messages: list[GroupMessage]) -> None:
        if self._sink is not None and not self.endpoint.closed:
            self._sink.undelivered(node_id, messages)

    # -- receiving ----------------------------------------------------------------------------------------------------
    async def serve_step(self, requests: AsyncIterator[_Batch], context: Any, metadata: Any = ()) -> Any:
        """Serve a Step call, which is a stream of batches from one process."""
        endpoint = self.endpoint
        is_accepted = False
        async for from_node, to_node, payload in requests:
            # The caller's identity is in the call's metadata, so it is checked once, with the first batch.
            if not is_accepted and (reason := endpoint.refusal(from_node, metadata)):
                endpoint.counters["rejected_batches"] += 1
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
            is_accepted = True
            if endpoint.closed:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "closing")

            # End the call if the batch is meant for another process or is malformed. `abort` raises.
            if to_node != endpoint.node_id:
                endpoint.counters["rejected_batches"] += 1
                await context.abort(
                    grpc.StatusCode.FAILED_PRECONDITION, f"this is node {endpoint.node_id}, not {to_node}"
                )
            try:
                messages = decode_messages(payload)
            except Corruption as error:
                endpoint.counters["rejected_batches"] += 1
                endpoint.last_failure = f"from node {from_node}: {error}"
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))

            if from_node in endpoint.blocked:
                endpoint.counters["blocked_messages"] += len(messages)
                continue
            self._take(from_node, messages)
            # Later batches are delivered straight from the connection, without waking this task.
            context.take_directly(partial(self._take_directly, from_node))
        return raft_pb2.RaftBatchAck()

    def _take(self, from_node: int, messages: list[GroupMessage]) -> None:
        """Count a batch that has arrived, and deliver its messages."""
        counters = self.endpoint.counters
        counters["received_batches"] += 1
        counters["received_messages"] += len(messages)
        if self._sink is not None:
            self._sink.receive(from_node, messages)

    def _take_directly(self, from_node: int, batch: _Batch) -> bool:
        """Deliver a batch from an already accepted process. Return False to let `serve_step` handle a problem."""
        endpoint = self.endpoint
        if endpoint.closed or from_node in endpoint.blocked:
            return False
        sender, receiver, payload = batch
        if sender != from_node or receiver != endpoint.node_id:
            return False
        try:
            messages = decode_messages(payload)
        except Corruption:
            return False
        self._take(from_node, messages)
        return True

    # -- statistics and shutdown ---------------------------------------------------------------------------------------
    def stats(self) -> ServerStats:
        """Return the connection and message counters, the last failure and the watchdog's state."""
        endpoint = self.endpoint
        # The watchdog is active while some stream has failed `watchdog_threshold` times in a row.
        worst = max(self._streams.values(), key=lambda stream: stream.consecutive_failures, default=None)
        consecutive = worst.consecutive_failures if worst is not None else 0
        active = consecutive >= endpoint.options.watchdog_threshold
        return {
            **endpoint.counters,
            "blocked_peers": sorted(endpoint.blocked),
            "last_failure": endpoint.last_failure,
            "queued_messages": sum(len(stream.queue) for stream in self._streams.values()),
            "queued_bytes": sum(stream.queued_bytes for stream in self._streams.values()),
            "peers": {
                node_id: {
                    "address": stream.address,
                    "connected": stream.call is not None,
                    "queued_messages": len(stream.queue),
                    "dropped_messages": stream.dropped,
                    "consecutive_failures": stream.consecutive_failures,
                    "last_failure": stream.last_failure,
                }
                for node_id, stream in sorted(self._streams.items())
            },
            "watchdog": {
                "active": active,
                "consecutive": consecutive,
                "threshold": endpoint.options.watchdog_threshold,
                "reason": f"node {worst.node_id}: {worst.last_failure}" if active and worst is not None else "",
            },
        }

    async def close(self) -> None:
        """Drop queued messages, and end all streams and snapshots. Nothing is delivered or reported afterwards."""
        self.endpoint.closed = True
        for task in list(self._sending_snapshots):
            task.cancel()
        await asyncio.gather(*self._sending_snapshots, return_exceptions=True)
        for stream in (*self._streams.values(), *self._urgent.values()):
            await stream.close()
        self._streams.clear()
        self._urgent.clear()


class _Servicer(raft_pb2_grpc.RaftTransportServicer):
    def __init__(self, transport: RaftTransport, snapshots: SnapshotStreams) -> None:
        self._transport = transport
        self._snapshots = snapshots

    async def Step(self, request_iterator: AsyncIterator[Any], context: Any) -> Any:
        return await self._transport.serve_step(request_iterator, context, context.invocation_metadata())

    async def InstallSnapshot(self, request_iterator: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        async with aclosing(self._snapshots.serve(request_iterator, context)) as answers:
            async for answer in answers:
                yield answer
