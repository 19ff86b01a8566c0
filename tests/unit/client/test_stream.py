"""One stream between the client's transport and the store's service, over real gRPC."""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.rpc.metering import Meter
from nokv.client import transport
from nokv.client.routing.attempt import error_of
from nokv.client.transport import Silent, StoreStream, StreamBroken
from nokv.client.wait_clock import WaitClock
from nokv.cluster.raftstore.request import ReadRequest, WatchRequest
from nokv.cluster.raftstore.service import kv
from nokv.cluster.raftstore.service.kv import KvService
from nokv.errors import Busy
from nokv.rpc.cluster import ClusterId
from nokv.rpc.server import open_server
from nokv.rpc.transport import open_channel


class EchoStore:
    """A minimal store for the service, which echoes each request or holds on to it."""

    def __init__(self) -> None:
        self.kept: list[Any] = []
        self.keeps = False
        self.admission = self
        self.service = KvService(self)  # type: ignore[arg-type]
        self.meter = Meter()

    def submit(self, group: RegionCommands, reply: Any, replies: Any = None) -> None:
        request = ReadRequest(group.request_id, group.commands, reply, 0, answer_bytes_max=group.answer_bytes_max)
        if self.keeps:
            self.kept.append(request)
        else:
            reply(request, None, group.commands, 0)


@pytest.fixture
async def store() -> EchoStore:
    return EchoStore()


@pytest.fixture
async def stream(store: EchoStore) -> AsyncIterator[StoreStream]:
    server = open_server(65 << 20, ClusterId())
    store.service.register(server)
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    channel = open_channel(f"127.0.0.1:{port}", message_bytes_max=transport.MESSAGE_BYTES_MAX)
    stream = StoreStream(f"127.0.0.1:{port}", channel, WaitClock(lambda: False), lambda _: None)
    yield stream
    await stream.close()
    await channel.close()
    await server.stop(None)


def group(data: bytes) -> RegionCommands:
    made = RegionCommands(data)
    made.answer_bytes_max = 1
    return made


def soon(seconds: float = 30.0) -> float:
    return asyncio.get_running_loop().time() + seconds


async def test_large_requests_and_answers_arrive_whole_and_hold_up_nothing(stream: StoreStream) -> None:
    large = random.Random(3).randbytes((5 << 20) + 3)
    order: list[str] = []

    async def ask(name: str, data: bytes) -> None:
        _, results = await stream.submit(group(data), deadline=soon())
        assert results == data
        order.append(name)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(ask("large", large))
        tasks.create_task(ask("small", b"x"))
    assert order == ["small", "large"]
    assert stream.messages_sent > 5


async def test_a_request_that_is_too_large_is_refused_and_no_part_of_it_is_submitted(
    store: EchoStore, stream: StoreStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "UPLOAD_BYTES_MAX", 3 << 20)
    store.keeps = True
    reply, _ = await stream.submit(group(bytes(9 << 20)), deadline=soon(5))
    assert "a request has at most 3,145,728 bytes" in str(error_of(reply))
    assert not store.kept

    # The discarded pieces do not count against the next request.
    store.keeps = False
    _, results = await stream.submit(group(bytes(3 << 20)), deadline=soon())
    assert len(results) == 3 << 20


async def test_the_meter_counts_neither_watchers_nor_errors(store: EchoStore, stream: StoreStream) -> None:
    answers = iter([(ReadRequest, None), (WatchRequest, None), (ReadRequest, Busy("no room"))])

    def submit(group, reply, replies):
        request_type, error = next(answers)
        reply(request_type(group.request_id, b"", reply, 0, reads=[b"a", b"b"]), error, b"", 0)

    store.submit = submit
    for _ in range(3):
        await stream.submit(group(b"a"), deadline=soon())
    assert (store.meter.reads, store.meter.latencies_us.total()) == (2, 2)


async def test_silence_gives_up_a_read_and_tells_the_store(store: EchoStore, stream: StoreStream) -> None:
    store.keeps = True
    with pytest.raises(Silent) as caught:
        await stream.submit(group(b"a"), deadline=soon(), silence_s=0.05)
    assert caught.value.sent
    store.keeps = False
    await stream.submit(group(b"b"), deadline=soon())  # is sent after the cancellation of `a`
    (request,) = store.kept
    request.reply(request, None, b"late", 0)
    _, results = await stream.submit(group(b"c"), deadline=soon())
    assert results == b"c"


async def test_an_answer_that_moves_is_waited_for(store: EchoStore, stream: StoreStream) -> None:
    """A read may outlast its silence timeout, as long as other responses show that the connection is alive."""
    store.keeps = True
    waiting = stream.submit(group(b"slow"), deadline=soon(), silence_s=0.3)
    store_asked = soon()
    while not store.kept and soon(0) < store_asked:
        await asyncio.sleep(0.001)
    store.keeps = False
    begin = soon(0)
    while soon(0) < begin + 0.9:
        await stream.submit(group(b"tick"), deadline=soon())
        await asyncio.sleep(0.01)
    (request,) = store.kept
    request.reply(request, None, b"done", 0)
    assert (await waiting)[1] == b"done"


async def test_an_idle_connection_is_asked_before_a_write(
    store: EchoStore, stream: StoreStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing was sent when the probe fails, so the write may be repeated."""
    await stream.submit(group(b"a"), deadline=soon())
    monkeypatch.setattr(transport, "IDLE_S", -1.0)
    # The probe gets "unimplemented", which proves that the server is alive.
    await stream.submit(group(b"b"), deadline=soon())

    async def nobody(self: StoreStream) -> None:
        raise TimeoutError

    monkeypatch.setattr(StoreStream, "_probe", nobody)
    with pytest.raises(StreamBroken) as caught:
        await stream.submit(group(b"c"), deadline=soon())
    assert not caught.value.sent


async def test_a_store_that_stops_says_what_it_did_not_read(store: EchoStore, stream: StoreStream) -> None:
    """The unread requests, including writes, may then be sent to another store."""
    await stream.submit(group(b"a"), deadline=soon())
    store.keeps = True
    read = stream.submit(group(b"read"), deadline=soon())
    while not store.kept:
        await asyncio.sleep(0.001)
    store.service.end_streams()
    await asyncio.sleep(0)  # the service has let go of the requests
    unread = stream.submit(group(b"unread"), deadline=soon())
    while not next(reversed(stream._waiting.values())).sent:
        await asyncio.sleep(0.001)
    (request,) = store.kept
    request.reply(request, None, b"done", 0)
    assert (await read)[1] == b"done"
    with pytest.raises(StreamBroken) as caught:
        await unread
    assert not caught.value.sent


@pytest.mark.parametrize("iterations", range(12))
async def test_a_request_that_meets_the_end_of_the_stream_was_not_sent(
    store: EchoStore, stream: StoreStream, iterations: int
) -> None:
    """The requests are submitted in each of the loop iterations between the store's stop and the stream's failure."""
    await stream.submit(group(b"a"), deadline=soon())
    store.service.end_streams()
    for _ in range(iterations):
        await asyncio.sleep(0)
    unread = [stream.submit(group(b"unread"), deadline=soon(), more=True) for _ in range(2)]
    errors = await asyncio.gather(*unread, return_exceptions=True)
    assert [(type(error), error.sent) for error in errors] == [(StreamBroken, False)] * 2


async def test_a_stream_that_is_opened_after_the_stop_reads_nothing(store: EchoStore, stream: StoreStream) -> None:
    store.service.end_streams()
    late = StoreStream(stream.address, stream._channel, WaitClock(lambda: False), lambda _: None)
    with pytest.raises(StreamBroken) as caught:
        await late.submit(group(b"unread"), deadline=soon())
    assert not caught.value.sent
    await late.close()
