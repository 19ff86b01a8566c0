"""Transfers snapshots between processes. A snapshot is one group's MsgSnap and its files.

Each snapshot has its own connection, so that bulk data never delays heartbeats. Incoming data is validated before the
receiver sees it.

The files travel in chunks on the event loop, or *unframed* (docs/internals/formats/raft_message.md): a thread on each
side then borrows the connection's socket, and moves them between it and the disk. That takes less than half the
processor time.
"""

import asyncio
import mmap
import socket
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.multiraft.endpoint import FAILURES, Endpoint, reason_of
from nokv.cluster.multiraft.ports import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    SnapshotOffer,
    SnapshotPayload,
    SnapshotReceiver,
    SnapshotStaging,
)
from nokv.cluster.multiraft.wire import GroupMessage, decode_messages, encode_messages
from nokv.cluster.raft.types import MessageType
from nokv.errors import Corruption, NoKVError, PreconditionFailed, UsageError
from nokv.pb import raft_pb2, raft_pb2_grpc
from nokv.rpc.http2.connection import GIVE_UP_S, Connection, LentSocket

FILE_NAME_BYTES_MAX = 255
CHUNK_BYTES = 60 << 10
"""A chunk fits into one HTTP/2 frame. Chunks of 1 MiB cost twice as much, because each copy gets fresh pages."""
UNFRAMED_SEND_BYTES = 16 << 20
UNFRAMED_WRITE_BYTES = 1 << 20
"""A sync of the log waits for the write that the disk has begun, so larger writes make it slower."""
DISK_COOLDOWN = 2.0
"""Beside a log that is in use, a write is followed by a pause of this many times its length. A longer pause leaves the
clients more of their rate, but the region stays longer without its replica."""
DISK_COOLDOWN_MAX_S = 0.1


class SnapshotStreams:
    """Sends and receives snapshots. Without a `receiver`, it refuses incoming ones with files.

    It sends up to `snapshots_max` at a time, and one at a time to each process. A frozen process therefore cannot take
    all slots, and a failure loses at most one transfer for each receiver.
    """

    def __init__(self, endpoint: Endpoint, deliver: Callable[[int, list[GroupMessage]], None]) -> None:
        self.receiver: SnapshotReceiver | None = None
        self._endpoint = endpoint
        self._deliver = deliver
        self._slots = asyncio.Semaphore(endpoint.options.snapshots_max)
        self._to_node: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._counting = threading.Lock()  # guards the counter that the receiving threads raise
        self._free_at = 0.0
        """The loop time at which `snapshot_bytes_per_s` allows more data to be sent."""

    # -- sending ------------------------------------------------------------------------------------------------------
    async def send(
        self, node_id: int, message: GroupMessage, payload: SnapshotPayload | None, done: Callable[[bool], None]
    ) -> None:
        """Stream the MsgSnap and its files, then call `done` with True if the receiver accepted everything."""
        group_id, _ = message
        accepted = False
        try:
            async with self._to_node[node_id], self._slots:
                if node_id in self._endpoint.blocked:
                    raise OSError("peer is blocked")
                accepted = await self._stream(node_id, message, payload)
        except (*FAILURES, NoKVError, ValueError) as error:
            self._endpoint.counters["failures"] += 1
            self._endpoint.last_failure = f"node {node_id}: snapshot of group {group_id}: {reason_of(error)}"
        finally:
            if payload is not None:
                payload.close()
        self._endpoint.counters["snapshots_sent" if accepted else "snapshots_failed"] += 1
        if not self._endpoint.closed:
            done(accepted)

    async def _stream(self, node_id: int, message: GroupMessage, payload: SnapshotPayload | None) -> bool:
        """Make one InstallSnapshot call. Return True once the receiver has accepted everything, and otherwise raise."""
        address = self._endpoint.address_of(node_id)
        if address is None:
            raise OSError("no address")
        group_id, _ = message
        header = raft_pb2.SnapshotHeader(
            group_id=group_id,
            from_node=self._endpoint.node_id,
            to_node=node_id,
            message=encode_messages([message]),
            manifest=payload.manifest if payload is not None else b"",
            total_bytes=payload.total_bytes if payload is not None else 0,
        )
        contents = [(name, memoryview(data)) for name, data in payload.contents()] if payload is not None else []

        # `stalled` ends a transfer that stops advancing. Each call of `_sent` postpones it, and the first starts it.
        async with self._endpoint.open_channel(address) as channel, asyncio.timeout(None) as stalled:
            await self._sent(0, stalled)
            call = raft_pb2_grpc.RaftTransportStub(channel).InstallSnapshot(metadata=self._endpoint.introduction())
            try:
                # 1. Send the header. A port other than 0 in it offers to send the files unframed.
                await call.wait_for_connection()
                connection, open_file = channel.live(), payload.open if payload is not None else None
                if connection is not None and open_file is not None:
                    own_port, _ = connection.ports()
                    header.port = own_port
                    header.pieces.extend(raft_pb2.SnapshotPiece(file=name, size=len(data)) for name, data in contents)
                await call.write(raft_pb2.SnapshotChunk(header=header))

                # 2. Send the files in the way that the receiver has chosen.
                if (await self._answer(call)).unframed and header.port:
                    assert connection is not None and open_file is not None
                    await self._send_unframed(connection, header, open_file, stalled)
                else:
                    await self._send_chunks(call, contents, stalled)

                # 3. Wait until the receiver has verified them.
                await call.done_writing()
                await self._answer(call)
            finally:
                call.cancel()
        return True

    async def _send_chunks(self, call: Any, contents: list[tuple[str, memoryview]], stalled: asyncio.Timeout) -> None:
        for name, content in contents:
            # An empty file needs one chunk too.
            for at in range(0, len(content) or 1, CHUNK_BYTES):
                data = bytes(content[at : at + CHUNK_BYTES])
                await call.write(raft_pb2.SnapshotChunk(file=name, data=data, crc32c=crc32c(data)))
                await self._sent(len(data), stalled)

    async def _send_unframed(
        self,
        connection: Connection,
        header: raft_pb2.SnapshotHeader,
        open_file: Callable[[str], BinaryIO],
        stalled: asyncio.Timeout,
    ) -> None:
        """Send the pieces that `header` lists straight from their files to the connection's socket."""
        # Under a rate limit, each send takes an eighth of a second's bytes, which keeps the bursts short.
        step = self._endpoint.options.snapshot_bytes_per_s // 8 or UNFRAMED_SEND_BYTES

        def send(name: str, offset: int, size: int) -> None:
            with open_file(name) as file:
                if out.sendfile(file, offset, size) != size:
                    raise Corruption("a file of the snapshot has become shorter", path=name)

        with _borrowed(connection) as (out, thread):
            for piece in header.pieces:
                for at in range(0, piece.size, step):
                    size = min(step, piece.size - at)
                    await asyncio.wrap_future(thread.submit(send, piece.file, at, size))
                    await self._sent(size, stalled)

    async def _sent(self, size: int, stalled: asyncio.Timeout) -> None:
        """Postpone the transfer's timeout, because it has advanced by `size` bytes, and keep to the rate limit."""
        options, now = self._endpoint.options, asyncio.get_running_loop().time()
        pause_s = 0.0
        if options.snapshot_bytes_per_s and size:
            self._free_at = max(self._free_at, now) + size / options.snapshot_bytes_per_s
            pause_s = self._free_at - now
        if not stalled.expired():
            stalled.reschedule(now + pause_s + options.snapshot_timeout_s)
        if pause_s:
            await asyncio.sleep(pause_s)

    @staticmethod
    async def _answer(call: Any) -> raft_pb2.SnapshotAck:
        """Return the receiver's next acknowledgement. Raises OSError if it has refused or gone away."""
        ack = await call.read()
        if not isinstance(ack, raft_pb2.SnapshotAck):
            raise OSError("the receiver went away")
        if not ack.accepted:
            raise OSError(f"refused: {ack.reason}")
        return ack

    # -- receiving ----------------------------------------------------------------------------------------------------
    async def serve(self, requests: AsyncIterator[Any], context: Any) -> AsyncGenerator[Any]:
        """Serve an InstallSnapshot call. It acknowledges once after the header and once after the last chunk."""
        staging: SnapshotStaging | None = None
        try:
            # 1. Check the header, and let the receiver accept or refuse the offer.
            first = await anext(requests, None)
            if first is None or not first.HasField("header"):
                raise Corruption("snapshot stream: the first chunk has no header")
            if reason := self._endpoint.refusal(first.header.from_node, context.invocation_metadata()):
                raise PreconditionFailed(reason)
            offer = self._offer(first.header)
            if self.receiver is not None:
                staging = self.receiver.begin(offer)
            elif offer.total_bytes:
                raise UsageError("this process takes no snapshot files")

            # 2. Receive the files. They may bypass the framing of HTTP/2 only on a direct connection. A proxy, which
            #    may read the frames, connects from another port than the one that the sender has named.
            is_direct = False
            if staging is not None and first.header.port:
                _, peer_port = context.connection.ports()
                is_direct = peer_port == first.header.port
            if staging is not None and is_direct:
                _check_pieces(first.header)
                with _borrowed(context.connection) as (incoming, thread):
                    yield raft_pb2.SnapshotAck(accepted=True, unframed=True)
                    await asyncio.wrap_future(thread.submit(_receive, incoming, first.header, staging, self._count))
                if await anext(requests, None) is not None:
                    raise Corruption("snapshot stream: a chunk follows the unframed files")
            else:
                yield raft_pb2.SnapshotAck(accepted=True)
                await self._stage(requests, offer, staging)

            # 3. Verify them. Raft gets the message only after that.
            if staging is not None:
                await _verified(staging)
                staging.finish()
                staging = None  # A finished staging must not be aborted below.
        except (NoKVError, OSError) as error:
            self._endpoint.counters["snapshots_refused"] += 1
            self._endpoint.last_failure = f"arriving snapshot: {error}"
            if staging is not None:
                staging.abort()
                staging = None
            yield raft_pb2.SnapshotAck(accepted=False, reason=str(error))
            return
        finally:
            if staging is not None:
                staging.abort()
        self._endpoint.counters["snapshots_received"] += 1
        self._deliver(offer.from_node, [(offer.group_id, offer.message)])
        yield raft_pb2.SnapshotAck(accepted=True)

    def _count(self, size: int) -> None:
        """Count received bytes, from which a waiting command sees that a copy advances. Any thread may call this."""
        with self._counting:
            self._endpoint.counters["snapshot_bytes_received"] += size

    def _offer(self, header: Any) -> SnapshotOffer:
        """Check the header of an incoming snapshot, and convert it. Raises UsageError or Corruption."""
        if header.to_node != self._endpoint.node_id:
            raise UsageError(f"this is node {self._endpoint.node_id}, not {header.to_node}")
        if header.from_node in self._endpoint.blocked:
            raise UsageError(f"node {header.from_node} is blocked")
        messages = decode_messages(header.message)
        snaps = [one for group_id, one in messages if group_id == header.group_id and one.type is MessageType.SNAP]
        if len(messages) != 1 or not snaps:
            raise Corruption("snapshot stream: the header holds no single MsgSnap of its group")
        return SnapshotOffer(header.from_node, header.group_id, snaps[0], bytes(header.manifest), header.total_bytes)

    async def _stage(self, requests: AsyncIterator[Any], offer: SnapshotOffer, staging: SnapshotStaging | None) -> None:
        """Check each chunk and write it to `staging`. Raises Corruption unless they add up to the offered size."""
        total = 0
        async for chunk in requests:
            name, data = chunk.file, chunk.data
            if chunk.HasField("header") or len(data) > SNAPSHOT_CHUNK_BYTES_MAX:
                raise Corruption(f"snapshot stream: bad chunk after {total} bytes")
            if not _is_base_name(name):
                raise Corruption(f"snapshot stream: bad file name {name[:80]!r}")
            found = crc32c(data)
            if found != chunk.crc32c:
                raise Corruption("snapshot stream: checksum mismatch", path=name, expected=chunk.crc32c, found=found)
            total += len(data)
            self._count(len(data))
            if total > offer.total_bytes:
                raise Corruption(f"snapshot stream: more than the {offer.total_bytes} bytes announced")
            if staging is not None:
                staging.write(name, data)
        if total != offer.total_bytes:
            raise Corruption(f"snapshot stream: {total} of {offer.total_bytes} bytes arrived")


@contextmanager
def _borrowed(connection: Connection) -> Iterator[tuple[LentSocket, ThreadPoolExecutor]]:
    """Yield the connection's socket and a thread for it. The thread has ended on exit, even after a cancellation."""
    with connection.lend_socket(GIVE_UP_S) as lent, ThreadPoolExecutor(1, "nokv-snapshot") as thread:
        try:
            yield lent, thread
        except BaseException:
            with suppress(OSError):  # the connection has ended already
                lent.shutdown(socket.SHUT_RDWR)
            raise


def _receive(
    incoming: LentSocket, header: raft_pb2.SnapshotHeader, staging: SnapshotStaging, count: Callable[[int], None]
) -> None:
    """Move the files of an unframed snapshot from the socket to `staging`. This runs on the transfer's own thread."""
    # A mapping is aligned to pages, which writes past the page cache require.
    buffer = memoryview(mmap.mmap(-1, UNFRAMED_WRITE_BYTES, mmap.MAP_PRIVATE))
    for piece in header.pieces:
        # An empty file needs one write too.
        for at in range(0, piece.size or 1, len(buffer)):
            unfilled = data = buffer[: piece.size - at]
            while unfilled:
                if not (received := incoming.recv_into(unfilled)):
                    raise ConnectionResetError(f"the sender went away in {piece.file}")
                unfilled = unfilled[received:]
                count(received)
            began = time.monotonic()
            log_is_in_use = staging.write(piece.file, data)
            if log_is_in_use:
                time.sleep(min(DISK_COOLDOWN * (time.monotonic() - began), DISK_COOLDOWN_MAX_S))


def _check_pieces(header: raft_pb2.SnapshotHeader) -> None:
    for piece in header.pieces:
        if not _is_base_name(piece.file):
            raise Corruption(f"snapshot stream: bad file name {piece.file[:80]!r}")
    if (total := sum(piece.size for piece in header.pieces)) != header.total_bytes:
        raise Corruption(f"snapshot stream: the files have {total} bytes, not the {header.total_bytes} announced")


async def _verified(staging: SnapshotStaging) -> None:
    """Wait for `staging.verify`, and raise its error if it has one."""
    ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
    staging.verify(lambda error: None if ended.done() else ended.set_result(error))
    if (error := await ended) is not None:
        raise error


def _is_base_name(name: str) -> bool:
    """Return True if `name` is safe as the name of a file, and cannot lead out of the staging directory."""
    return (
        0 < len(name.encode()) <= FILE_NAME_BYTES_MAX
        and name not in (".", "..")
        and not any(c in "/\\\0" for c in name)
        and name.isprintable()
    )
