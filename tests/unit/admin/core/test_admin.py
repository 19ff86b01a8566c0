"""The waits of an `Admin`, its concurrent work, and what an interrupt does to a procedure."""

import asyncio
import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from nokv.admin.core import system
from nokv.admin.core.admin import CONCURRENT_MAX, Admin, NotYet
from nokv.admin.core.loop import is_interrupt
from nokv.admin.core.system import connect_admin
from nokv.errors import Busy, DeadlineExceeded, NotTrusted, PreconditionFailed, Unavailable
from nokv.pb import root_pb2, root_pb2_grpc
from tests.support.admin import FakeAdminClock


@pytest.fixture
def admin() -> Admin:
    return Admin(None, FakeAdminClock(), wait_s=5, poll_s=1)


async def test_a_wait_ends_only_when_progress_stops(admin: Admin) -> None:
    arrived = itertools.chain(range(101), itertools.repeat(100))
    with pytest.raises(DeadlineExceeded, match="after 5 s: copying"):
        await admin.until(AsyncMock(side_effect=NotYet("copying")), progress=AsyncMock(side_effect=arrived))
    assert admin.now_s() == 104


@pytest.mark.parametrize("error", [NotTrusted("expired"), Busy("later"), PreconditionFailed("never")])
async def test_an_error_that_is_not_awaited_ends_a_wait_at_once(admin: Admin, error: Exception) -> None:
    with pytest.raises(type(error)):
        await admin.until(AsyncMock(side_effect=error))
    assert admin.now_s() == 0


async def test_a_wait_can_end_with_its_obstacle_or_its_last_reading(admin: Admin) -> None:
    async def blocked() -> None:
        raise NotYet("no room") from PreconditionFailed("the disk is full")

    with pytest.raises(PreconditionFailed, match="the disk is full"):
        await admin.until(blocked, reraise=True)
    assert await admin.observe(AsyncMock(side_effect=itertools.count()), lambda count: count > 9, wait_s=3) == 3
    assert await admin.observe(AsyncMock(side_effect=itertools.count()), lambda count: count > 1, wait_s=3) == 2


async def test_concurrent_work_is_bounded_and_ends_with_its_first_error(admin: Admin) -> None:
    running: set[int] = set()

    async def work(number: int) -> int:
        running.add(number)
        try:
            assert len(running) <= CONCURRENT_MAX
            await asyncio.sleep(0)
            if number == 70:
                raise Unavailable("no answer")
            return number
        finally:
            running.remove(number)

    assert await admin.each(map(work, range(70))) == list(range(70))
    with pytest.raises(Unavailable):
        await admin.each(map(work, range(200)))
    assert not running


@pytest.mark.parametrize("while_it", ["waits", "blocks", "offloads"])
def test_an_interrupted_procedure_cleans_up_and_keeps_its_notes(while_it: str) -> None:
    def steps():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        yield from itertools.count()

    async def procedure(admin: Admin) -> None:
        try:
            if while_it == "blocks":
                signal.raise_signal(signal.SIGINT)
            elif while_it == "offloads":
                await admin.offload_steps(itertools.chain(started(), steps()))
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
            await asyncio.Event().wait()
        except BaseException as error:
            assert is_interrupt(error)
            await asyncio.sleep(0)
            error.add_note("the progress is kept")
            raise

    def started():
        """Return once the event loop has nothing left to do but wait."""
        is_idle = threading.Event()
        loops[0].call_soon_threadsafe(is_idle.set)
        yield is_idle.wait()

    async def main(admin: Admin) -> None:
        loops.append(asyncio.get_running_loop())
        await procedure(admin)

    loops: list[asyncio.AbstractEventLoop] = []
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # A job in the background ignores it.
    try:
        with pytest.raises(KeyboardInterrupt) as caught:
            connect_admin().run(main)
    finally:
        signal.signal(signal.SIGINT, before)
    assert caught.value.__notes__ == ["the progress is kept"]


async def test_a_blocking_caller_may_be_inside_an_event_loop() -> None:
    assert connect_admin().run(Admin.until, AsyncMock(return_value=7)) == 7


async def test_a_server_that_has_restarted_is_called_without_a_backoff() -> None:
    class Root(root_pb2_grpc.RootServicer):
        def Status(self, request, context):
            return root_pb2.RootStatusResponse(node_id=1)

    admin, port = connect_admin(), 0
    for _ in range(3):
        server = grpc.server(ThreadPoolExecutor(1))
        root_pb2_grpc.add_RootServicer_to_server(Root(), server)
        port = server.add_insecure_port(f"127.0.0.1:{port}")
        server.start()
        try:
            assert (await admin.root(f"127.0.0.1:{port}").status()).node_id == 1
        finally:
            server.stop(None).wait()
        with pytest.raises(Unavailable, match="meta-root"):
            await admin.root(f"127.0.0.1:{port}").status()


async def test_idle_connections_of_other_certificates_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A status that is repeated loads its folder's certificate each time."""
    channels = [Mock() for _ in range(3)]
    monkeypatch.setattr(system, "open_blocking_channel", Mock(side_effect=channels))
    monkeypatch.setattr(system, "IDLE_S_MAX", -1.0)
    admin = connect_admin()
    for _ in channels:
        await admin.with_tls(None).network.call("store", "127.0.0.1:1", AsyncMock(), 1.0)
    assert [channel.close.called for channel in channels] == [True, True, False]
