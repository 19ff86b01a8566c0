"""The gRPC transport on the loopback interface. With CHAOS_TRACE_METRICS=1 the counters are printed."""

import asyncio
import datetime
import errno
import itertools
import os
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest

from nokv._ext.base.crc32c import crc32c
from nokv.cluster.multiraft.endpoint import MESSAGE_BYTES_MAX, TransportOptions
from nokv.cluster.multiraft.ports import SnapshotOffer, SnapshotPayload
from nokv.cluster.multiraft.snapshot_files import IncomingFiles
from nokv.cluster.multiraft.wire import encode_messages
from nokv.cluster.raft.types import ConfState, Message, MessageType, RaftSnapshot, SnapshotMetadata
from nokv.env.files import OsFiles
from nokv.errors import Busy, UsageError
from nokv.pb import raft_pb2, raft_pb2_grpc
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.cluster import ClusterId
from nokv.rpc.server import open_server
from nokv.rpc.tls import Tls
from tests.unit.cluster.multiraft.transports import FAST, Process, append, heartbeat, processes


async def send_until_one_arrives(sender: Process, receiver: Process) -> None:
    """Send a message again whenever one is reported lost, as Raft would."""
    for number in range(1000, 1100):
        lost, received = len(sender.sink.lost), len(receiver.sink.received)
        sender.transport.send(receiver.node_id, [append(number)])
        waiting = {
            asyncio.create_task(receiver.sink.until(lambda count=received: len(receiver.sink.received) > count)),
            asyncio.create_task(sender.sink.until(lambda count=lost: len(sender.sink.lost) > count)),
        }
        _, pending = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        if len(receiver.sink.received) > received:
            return
    raise AssertionError("nothing arrives")


async def test_messages_arrive_in_order_and_batched() -> None:
    async with processes() as (one, two):
        sent = [heartbeat(i) for i in range(500)]
        for item in sent:
            one.transport.send(2, [item])
        await two.sink.until(lambda: len(two.sink.received) == 500)
        assert two.sink.received == [(1, item) for item in sent]
        assert two.transport.stats()["received_batches"] <= 2  # messages of one loop iteration are batched
        two.transport.send(1, [heartbeat(1)])
        await one.sink.until(lambda: len(one.sink.received) == 1)


async def test_one_port_serves_other_services_too() -> None:
    from grpc_health.v1 import health, health_pb2, health_pb2_grpc

    addresses: dict[int, str] = {}
    process = Process(1, addresses, FAST)
    server = open_server(MESSAGE_BYTES_MAX, ClusterId())
    process.transport.register(server)
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        answer = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert answer.status == health_pb2.HealthCheckResponse.SERVING
    await process.stop()
    await server.stop(None)


async def test_dead_peer_counts_failures_and_watchdog(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "nokv.multiraft")
    async with processes() as (one, two):
        await two.server.stop(None)
        two.server = None
        for number in range(3):
            one.transport.send(2, [append(number)])
            await one.sink.until(lambda number=number: len(one.sink.lost) >= number + 1)
        stats = one.transport.stats()
        assert stats["failures"] >= 6 and stats["dial_failures"] >= 6
        assert stats["retries"] >= 3 and stats["retry_exhausted"] == 3
        assert stats["watchdog"]["active"] and stats["watchdog"]["consecutive"] >= 5
        assert "node 2" in stats["watchdog"]["reason"] and "node 2" in stats["last_failure"]
        await two.start(two.port)
        await send_until_one_arrives(one, two)
        watchdog = one.transport.stats()["watchdog"]
        assert not watchdog["active"] and watchdog["consecutive"] == 0 and watchdog["reason"] == ""
        said = [record.getMessage() for record in caplog.records]
        assert len(said) == 2 and "node 2 at" in said[0] and "does not answer" in said[0] and "again" in said[1]


async def test_peer_restarts_on_the_same_address() -> None:
    async with processes() as (one, two):
        one.transport.send(2, [heartbeat(1)])
        await two.sink.until(lambda: len(two.sink.received) == 1)
        await two.server.stop(None)
        await two.start(two.port)
        await send_until_one_arrives(one, two)


async def test_set_peer_moves_the_stream() -> None:
    async with processes(3) as (one, two, three):
        one.transport.send(2, [heartbeat(1)])
        await two.sink.until(lambda: len(two.sink.received) == 1)
        one.transport.set_peer(2, three.addresses[3])
        one.transport.send(2, [append(2)])
        await one.sink.until(lambda: len(one.sink.lost) == 1)  # node 3 refuses what is meant for node 2
        assert three.sink.received == [] and three.transport.stats()["rejected_batches"] > 0
        assert "this is node 3, not 2" in one.transport.stats()["last_failure"]
        one.transport.set_peer(2, None)
        one.transport.send(2, [heartbeat(3)])
        await two.sink.until(lambda: len(two.sink.received) == 2)


async def test_unknown_address_is_reported() -> None:
    async with processes(1) as (one,):
        one.transport.send(99, [append(1)])
        await one.sink.until(lambda: len(one.sink.lost) == 1)
        assert "no address for node 99" in one.transport.stats()["last_failure"]


async def test_blocked_peers_both_directions() -> None:
    async with processes() as (one, two):
        one.transport.block_peer(2)
        assert one.transport.stats()["blocked_peers"] == [2]
        one.transport.send(2, [append(1)])
        await one.sink.until(lambda: len(one.sink.lost) == 1)

        async def arriving() -> AsyncIterator[Any]:
            yield 2, 1, encode_messages([heartbeat(1)])

        await one.transport.serve_step(arriving(), None)
        assert one.sink.received == [] and one.transport.stats()["blocked_messages"] == 2
        one.transport.unblock_peer(2)
        one.transport.send(2, [append(3)])
        await two.sink.until(lambda: len(two.sink.received) == 1)
        two.transport.send(1, [heartbeat(9)])
        await one.sink.until(lambda: any(m.commit == 9 for _, (_, m) in one.sink.received))
        assert one.transport.stats()["blocked_peers"] == []


class Stalled(raft_pb2_grpc.RaftTransportServicer):
    """A servicer that accepts the stream and never reads from it."""

    def __init__(self) -> None:
        self.over = asyncio.Event()

    async def Step(self, request_iterator: Any, context: Any) -> Any:
        await self.over.wait()
        return raft_pb2.RaftBatchAck()


@pytest.mark.long(ci=True)
async def test_stalled_peer_bounds_memory_and_counts_drops() -> None:
    options = TransportOptions(
        send_timeout_s=0.2, backoff_initial_s=0.01, retries_max=0, queue_messages_max=50, queue_bytes_max=1 << 20
    )
    servicer = Stalled()
    server = open_server(MESSAGE_BYTES_MAX, ClusterId())
    raft_pb2_grpc.add_RaftTransportServicer_to_server(servicer, server)
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    one = Process(1, {2: f"127.0.0.1:{port}"}, options)
    one.transport.attach(one.sink)
    for number in range(1000):
        one.transport.send(2, [append(number, 40_000)])
        assert one.transport.stats()["queued_messages"] <= 50
        assert one.transport.stats()["queued_bytes"] <= 1 << 20
    await one.sink.until(lambda: len(one.sink.lost) >= 900)
    while not one.transport.stats()["failures"]:  # then nothing is read for longer than the timeout
        one.transport.send(2, [append(number, 40_000) for number in range(30)])
        count = len(one.sink.lost)
        await one.sink.until(lambda count=count: len(one.sink.lost) > count)
    stats = one.transport.stats()
    assert stats["dropped_messages"] >= 900 and "TimeoutError" in stats["last_failure"]
    servicer.over.set()
    await one.stop()
    await server.stop(None)


async def test_what_cannot_be_encoded_is_dropped_and_the_stream_goes_on() -> None:
    async with processes() as (one, two):
        one.transport.send(2, [(7, Message(MessageType.HUP, to=2, sender=1))])
        await one.sink.until(lambda: len(one.sink.lost) == 1)
        one.transport.send(2, [heartbeat(1)])
        await two.sink.until(lambda: len(two.sink.received) == 1)


@pytest.mark.parametrize("damage", ["flip", "cut", "empty", "long"])
async def test_hostile_batch_is_refused_and_others_served(damage: str) -> None:
    async with processes() as (one, two):
        payload = encode_messages([heartbeat(1)])
        bad = {
            "flip": payload[:-1] + bytes([payload[-1] ^ 1]),
            "cut": payload[:-1],
            "empty": b"",
            "long": payload + b"x",
        }[damage]
        async with grpc.aio.insecure_channel(two.addresses[2]) as channel:
            call = raft_pb2_grpc.RaftTransportStub(channel).Step()
            await call.write(raft_pb2.RaftBatch(from_node=9, to_node=2, payload=bad))
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert "raft message batch" in str(caught.value.details())
        assert two.sink.received == [] and two.transport.stats()["rejected_batches"] == 1
        one.transport.send(2, [heartbeat(1)])
        await two.sink.until(lambda: len(two.sink.received) == 1)


# -- TLS -----------------------------------------------------------------------------------------------
async def test_tls_carries_and_plaintext_is_refused(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    for name in ("one", "two"):
        issue(tmp_path / "ca", name, ["127.0.0.1"], now=now)
    addresses: dict[int, str] = {}
    two = Process(2, addresses, FAST)
    await two.start(tls=Tls(tmp_path / "ca" / "two"))
    one = Process(1, addresses, FAST, tls=Tls(tmp_path / "ca" / "one"))
    plain = Process(3, addresses, FAST)
    plain.transport.attach(plain.sink)
    one.transport.send(2, [heartbeat(1)])
    await two.sink.until(lambda: len(two.sink.received) == 1)
    plain.transport.send(2, [append(2)])
    await plain.sink.until(lambda: len(plain.sink.lost) == 1)
    assert len(two.sink.received) == 1
    for process in (one, plain, two):
        await process.stop()


# -- snapshots -----------------------------------------------------------------------------------------
class Staging:
    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.offer: SnapshotOffer | None = None
        self.state = "open"
        self.refuse: Exception | None = None

    def begin(self, offer: SnapshotOffer) -> Staging:
        if self.refuse is not None:
            raise self.refuse
        self.offer = offer
        return self

    def write(self, file: str, data: bytes) -> None:
        self.files[file] = self.files.get(file, b"") + bytes(data)

    def verify(self, done) -> None:
        done(None)

    def finish(self) -> None:
        self.state = "finished"

    def abort(self) -> None:
        self.state = "aborted"


def snap(data: bytes = b"") -> Message:
    metadata = SnapshotMetadata(50, 3, ConfState((1, 2)))
    return Message(MessageType.SNAP, to=2, sender=1, term=3, snapshot=RaftSnapshot(metadata, data))


FILES = {"000001.sst": os.urandom(3_000_000), "000002.sst": b"", "manifest": b"m" * 10}


def payload(total: int | None = None, closed: list[int] | None = None) -> SnapshotPayload:
    def chunks() -> Iterator[tuple[str, bytes]]:
        for name, data in FILES.items():
            for start in range(0, max(len(data), 1), 1 << 20):
                yield name, data[start : start + (1 << 20)]

    size = sum(map(len, FILES.values())) if total is None else total
    return SnapshotPayload(b"about", size, chunks, lambda: closed.append(1) if closed is not None else None)


async def ship(one: Process, message: Message, files: SnapshotPayload | None) -> bool:
    answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    one.transport.send_snapshot(2, 7, message, files, answer.set_result)
    return await asyncio.wait_for(answer, 20)


async def test_snapshot_files_arrive_whole_then_the_message() -> None:
    async with processes() as (one, two):
        staging, closed = Staging(), []
        two.transport.attach(two.sink, staging)
        assert await ship(one, snap(), payload(closed=closed)) is True
        assert staging.files == FILES and staging.state == "finished" and closed == [1]
        assert staging.offer is not None and staging.offer.manifest == b"about" and staging.offer.from_node == 1
        assert two.sink.received == [(1, (7, snap()))]
        assert one.transport.stats()["snapshots_sent"] == two.transport.stats()["snapshots_received"] == 1


async def test_snapshots_take_no_more_than_their_share_of_the_network() -> None:
    rate = 6_000_000
    async with processes(options=replace(FAST, snapshot_bytes_per_s=rate)) as (one, two):
        staging = Staging()
        two.transport.attach(two.sink, staging)
        began = asyncio.get_running_loop().time()
        assert await ship(one, snap(), payload()) and await ship(one, snap(), payload())
        assert staging.files.keys() == FILES.keys()
        passed = asyncio.get_running_loop().time() - began
        assert passed >= 2 * len(FILES["000001.sst"]) / rate


async def test_snapshot_without_files_carries_its_data() -> None:
    async with processes() as (one, two):
        big = os.urandom(8 << 20)
        assert await ship(one, snap(big), None) is True
        assert two.sink.received == [(1, (7, snap(big)))]


@pytest.mark.parametrize("case", ["refused", "total", "no_receiver", "blocked", "dead"])
async def test_snapshot_that_fails_is_reported_and_not_delivered(case: str) -> None:
    async with processes() as (one, two):
        staging, closed = Staging(), []
        if case != "no_receiver":
            two.transport.attach(two.sink, staging)
        if case == "refused":
            staging.refuse = Busy("too many snapshots")
        if case == "blocked":
            two.transport.block_peer(1)
        if case == "dead":
            await two.server.stop(None)
        files = payload(total=99 if case == "total" else None, closed=closed)
        assert await ship(one, snap(), files) is False
        assert two.sink.received == [] and closed == [1]
        assert staging.state in ("open", "aborted")
        assert one.transport.stats()["snapshots_failed"] == 1
        if case == "refused":
            assert "too many snapshots" in one.transport.stats()["last_failure"]


@pytest.mark.parametrize(
    "chunk",
    [
        raft_pb2.SnapshotChunk(file="a", data=b"xy", crc32c=1),
        raft_pb2.SnapshotChunk(file="../a", data=b"x", crc32c=crc32c(b"x")),
        raft_pb2.SnapshotChunk(file="a/b", data=b"x", crc32c=crc32c(b"x")),
        raft_pb2.SnapshotChunk(file="..", data=b"x", crc32c=crc32c(b"x")),
        raft_pb2.SnapshotChunk(file="", data=b"x", crc32c=crc32c(b"x")),
        raft_pb2.SnapshotChunk(file="a" * 300, data=b"x", crc32c=crc32c(b"x")),
        raft_pb2.SnapshotChunk(file="a", data=b"x" * 20, crc32c=crc32c(b"x" * 20)),
        raft_pb2.SnapshotChunk(file="a", data=b"x" * ((1 << 20) + 1), crc32c=crc32c(b"x" * ((1 << 20) + 1))),
        raft_pb2.SnapshotChunk(header=raft_pb2.SnapshotHeader(to_node=2)),
        None,
    ],
    ids=["crc", "dotdot", "slash", "parent", "noname", "longname", "total", "size", "header", "noheader"],
)
async def test_hostile_snapshot_stream_is_refused_and_cleaned_up(chunk: Any) -> None:
    async with processes() as (_, two):
        staging = Staging()
        two.transport.attach(two.sink, staging)
        header = raft_pb2.SnapshotHeader(
            group_id=7, from_node=1, to_node=2, message=encode_messages([(7, snap())]), total_bytes=10
        )
        async with grpc.aio.insecure_channel(two.addresses[2]) as channel:
            call = raft_pb2_grpc.RaftTransportStub(channel).InstallSnapshot()
            if chunk is not None:
                await call.write(raft_pb2.SnapshotChunk(header=header))
                assert (await call.read()).accepted
                await call.write(chunk)
            else:
                await call.write(raft_pb2.SnapshotChunk(file="a"))
            ack = await call.read()
        assert not ack.accepted and ack.reason
        assert staging.state == ("open" if chunk is None else "aborted")
        assert two.sink.received == []


async def test_snapshot_stream_that_breaks_is_cleaned_up() -> None:
    async with processes() as (_, two):
        staging = Staging()
        seen = asyncio.Event()
        staging.write = lambda file, data: seen.set()  # type: ignore[method-assign]
        aborted = asyncio.Event()
        staging.abort = aborted.set  # type: ignore[method-assign]
        two.transport.attach(two.sink, staging)
        header = raft_pb2.SnapshotHeader(
            group_id=7, from_node=1, to_node=2, message=encode_messages([(7, snap())]), total_bytes=10
        )
        async with grpc.aio.insecure_channel(two.addresses[2]) as channel:
            call = raft_pb2_grpc.RaftTransportStub(channel).InstallSnapshot()
            await call.write(raft_pb2.SnapshotChunk(header=header))
            await call.write(raft_pb2.SnapshotChunk(file="a", data=b"x", crc32c=crc32c(b"x")))
            await asyncio.wait_for(seen.wait(), 10)
            call.cancel()
        await asyncio.wait_for(aborted.wait(), 10)
        assert two.sink.received == []


def on_disk(folder: Path) -> SnapshotPayload:
    """Return FILES as a payload that may be sent unframed."""
    for name, data in FILES.items():
        (folder / name).write_bytes(data)
    return SnapshotPayload(
        b"", sum(map(len, FILES.values())), FILES.items, open=lambda name: (folder / name).open("rb")
    )


class OnDisk(Staging):
    """Writes real files, and notes the threads that do so."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        folder.mkdir()
        self.incoming, self.threads = IncomingFiles(OsFiles(), str(folder)), set()

    def write(self, file: str, data: bytes) -> None:
        assert self.state == "open"
        self.threads.add(threading.current_thread())
        self.incoming.write(file, data)


@asynccontextmanager
async def proxy(address: str) -> AsyncIterator[str]:
    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(*address.rsplit(":", 1))
        await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("log_is_busy", [False, True])
async def test_unframed_files_leave_the_disk_to_a_busy_log(tmp_path: Path, monkeypatch, log_is_busy: bool) -> None:
    rests: list[float] = []
    clock = SimpleNamespace(monotonic=itertools.count(0, 1 / 64).__next__, sleep=rests.append)
    monkeypatch.setattr("nokv.cluster.multiraft.snapshot_stream.time", clock)
    async with processes() as (one, two):
        staging, sizes = Staging(), []
        staging.write = lambda _file, data: sizes.append(len(data)) or log_is_busy
        two.transport.attach(two.sink, staging)
        assert await ship(one, snap(), on_disk(tmp_path))
    assert max(sizes) == 1 << 20 and rests == [2 / 64] * len(sizes) * log_is_busy


@pytest.fixture(params=["plain", "TLS"])
def tls(request: pytest.FixtureRequest, tmp_path: Path) -> Tls | None:
    if request.param == "plain":
        return None
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    issue(tmp_path / "ca", "node", ["127.0.0.1"], now=now)
    return Tls(tmp_path / "ca" / "node")


async def test_unframed_files_are_encrypted_if_the_connection_is(tmp_path: Path, monkeypatch, tls: Tls | None) -> None:
    on_the_wire, recv_into = bytearray(), socket.socket.recv_into

    def recording(lent: socket.socket, buffer: memoryview) -> int:
        size = recv_into(lent, buffer)
        on_the_wire.extend(buffer[:size])
        return size

    monkeypatch.setattr(socket.socket, "recv_into", recording)
    async with processes(tls=tls) as (one, two):
        two.transport.attach(two.sink, Staging())
        assert await ship(one, snap(), on_disk(tmp_path))
    assert len(on_the_wire) >= sum(map(len, FILES.values()))
    assert (FILES["000001.sst"][:64] in on_the_wire) == (tls is None)


@pytest.mark.parametrize("way", ["direct", "limited", "proxy"])
async def test_files_go_unframed_and_off_the_loop_unless_a_proxy_is_in_between(
    tmp_path: Path, way: str, tls: Tls | None
) -> None:
    options = replace(FAST, snapshot_bytes_per_s=16_000_000 if way == "limited" else 0)
    async with processes(options=options, tls=tls) as (one, two), proxy(two.addresses[2]) as relayed:
        staging = OnDisk(tmp_path / "in")
        two.transport.attach(two.sink, staging)
        if way == "proxy":
            one.transport.set_peer(2, relayed)
        began = asyncio.get_running_loop().time()
        assert await ship(one, snap(), on_disk(tmp_path))
        assert way != "limited" or asyncio.get_running_loop().time() - began >= 3 / 16
        staging.incoming.close()
        assert {file.name: file.read_bytes() for file in (tmp_path / "in").iterdir()} == FILES
        assert staging.incoming.written == {name: (len(data), crc32c(data)) for name, data in FILES.items()}
        assert (threading.current_thread() in staging.threads) == (way == "proxy")
        assert staging.state == "finished" and two.sink.received == [(1, (7, snap()))]


@pytest.mark.parametrize("case", ["full disk", "short file", "name", "total", "sender stops", "receiver stops"])
async def test_an_unframed_snapshot_that_fails_ends_its_threads_and_is_not_delivered(
    tmp_path: Path, case: str, tls: Tls | None
) -> None:
    async with processes(tls=tls) as (one, two):
        staging, files, loop = OnDisk(tmp_path / "in"), on_disk(tmp_path), asyncio.get_running_loop()
        aborted, opened, go_on = asyncio.Event(), asyncio.Event(), threading.Event()
        staging.abort = aborted.set
        two.transport.attach(two.sink, staging)

        def no_space(file: str, data: bytes) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        def open_slowly(name: str):
            loop.call_soon_threadsafe(opened.set)
            assert go_on.wait(20)
            return (tmp_path / name).open("rb")

        if case == "full disk":
            staging.write = no_space
        elif case == "short file":
            os.truncate(tmp_path / "000001.sst", 1000)
        elif case == "name":
            files.contents = lambda: [("../a", bytes(files.total_bytes))]
        elif case == "total":
            files.total_bytes -= 1
        else:
            files.open = open_slowly
        shipping = asyncio.ensure_future(ship(one, snap(), files))
        if case.endswith("stops"):
            await opened.wait()
            if case == "receiver stops":
                await two.server.stop(None)
            loop.call_soon(go_on.set)
        if case == "sender stops":
            os.truncate(tmp_path / "manifest", 0)  # so that the thread cannot finish before it is stopped
            await one.transport.close()
            shipping.cancel()
        else:
            assert await shipping is False
        await asyncio.wait_for(aborted.wait(), 10)
        staging.incoming.close()
        assert two.sink.received == []
        assert not [thread for thread in threading.enumerate() if thread.name.startswith("nokv-snapshot")]
        assert case != "full disk" or "No space" in two.transport.stats()["last_failure"]


async def test_a_process_gets_one_snapshot_at_a_time() -> None:
    async with processes() as (one, two):
        staging, events = Staging(), []
        staging.begin = lambda offer: events.append("begin") or staging
        staging.finish = lambda: events.append("finish")
        two.transport.attach(two.sink, staging)
        assert all(await asyncio.gather(ship(one, snap(), payload()), ship(one, snap(), payload())))
        assert events == ["begin", "finish"] * 2


def test_options_are_checked() -> None:
    for bad in ({"send_timeout_s": 0}, {"queue_messages_max": 0}, {"retries_max": -1}, {"batch_bytes_max": 1 << 30}):
        with pytest.raises(UsageError):
            TransportOptions(**bad)


async def test_a_process_of_another_cluster_is_refused_and_a_silent_one_is_served() -> None:
    """The previous release does not send its cluster id."""
    async with processes() as (one, two):
        two.transport.endpoint.accepts = lambda node_id, cluster_id, incarnation: (
            f"not {cluster_id} of {node_id}, start {incarnation}" if cluster_id else ""
        )
        one.transport.send(2, [heartbeat(1)])
        await two.sink.until(lambda: len(two.sink.received) == 1)
        one.transport.endpoint.identity = lambda: ("theirs", 7)
        one.transport.hang_up(2)  # the identity is sent when a stream is opened
        one.transport.send(2, [heartbeat(2)])
        await one.sink.until(lambda: len(one.sink.lost) >= 1)
        assert "not theirs of 1, start 7" in one.transport.stats()["last_failure"]
        assert len(two.sink.received) == 1 and two.transport.stats()["rejected_batches"] >= 1


def test_a_process_that_ends_is_no_longer_connected() -> None:
    async def scenario() -> None:
        async with processes() as (one, two):
            one.transport.send(2, [heartbeat(1)])
            await two.sink.until(lambda: bool(two.sink.received))
            assert one.transport.is_connected(2)
            await two.stop()
            await one.sink.until(lambda: not one.transport.is_connected(2))

    asyncio.run(scenario())
