"""The real ports of an `Admin`: connections on grpcio, and the system's clock.

Calls use the futures of grpcio's blocking channels. Unlike `grpc.aio`, those are not tied to an event loop, so commands
on several threads of one process do not disturb each other.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Unpack

from nokv.rpc.blocking import open_blocking_channel  # before grpc, whose import it prepares

# isort: split
import grpc

from nokv.admin.core.admin import Admin, Settings
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import DeadlineExceeded, NoKVError, Unavailable
from nokv.pb import admin_pb2_grpc, coordinator_pb2, coordinator_pb2_grpc, root_pb2_grpc
from nokv.rpc.callers import MESSAGE_BYTES_MAX, Send
from nokv.rpc.client import error_from_rpc, is_reported
from nokv.rpc.folder import SiteFolder
from nokv.rpc.http2.metadata import user_agent
from nokv.rpc.tls import Tls, refusal, served_expiry_s, split_address
from nokv.rpc.transport import short_details

IDLE_S_MAX = 1.0
"""A connection that has been idle for longer is replaced, because its server's machine may have restarted."""

_OPTIONS = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise a new channel inherits the reconnection backoff of an older one.
]
_STUBS: dict[str, Callable[[grpc.Channel], object]] = {
    "meta-root": root_pb2_grpc.RootStub,
    "coordinator": coordinator_pb2_grpc.CoordinatorStub,
    "store": admin_pb2_grpc.AdminStub,
}
_Key = tuple[object, str, str]
"""The network that has made a connection, and the role and address of its server."""


def connect_admin(coordinators: Sequence[str] = (), tls: Tls | None = None, **settings: Unpack[Settings]) -> Admin:
    """Return an `Admin` of the cluster with these coordinators. It connects to each server on the first call."""
    return Admin(_GrpcioNetwork(tls, {}), _SystemClock(), list(coordinators), tls, **settings)


class _SystemClock:
    def now_s(self) -> float:
        return time.monotonic()

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def offload[T](self, work: Callable[[], T], stop: Callable[[], None]) -> T:
        with ThreadPoolExecutor(1, "nokv-admin") as thread:  # Leaving the block waits for the thread.
            try:
                return await asyncio.get_running_loop().run_in_executor(thread, work)
            except asyncio.CancelledError:
                stop()
                raise


class _Connection:
    """A channel to one server. Its attributes with the names of the service's methods stand in for a stub's."""

    def __init__(self, role: str, address: str, tls: Tls | None) -> None:
        self.channel = open_blocking_channel(address, [*_OPTIONS, ("grpc.primary_user_agent", user_agent())], tls)
        self.folder = SiteFolder.of(tls, [address])
        self.calls = 0  # the number of calls in progress
        self.used_s = time.monotonic()
        self._stub = _STUBS[role](self.channel)

    def __getattr__(self, method: str) -> Callable[..., Awaitable[Any]]:
        return partial(_unary, getattr(self._stub, method))


async def _unary(method: Any, request: object, timeout: float) -> Any:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def notify(_call: object) -> None:
        with suppress(RuntimeError):  # After an interrupt, the loop may be closed already.
            loop.call_soon_threadsafe(ended.set)

    call = method.future(request, timeout=timeout)
    try:
        call.add_done_callback(notify)
        await ended.wait()
        return call.result()
    finally:
        call.cancel()


class _GrpcioNetwork:
    """Keeps one connection to each server, until a call on it fails.

    A new connection is made at once, without grpcio's backoff, and with the certificate files as they are then.
    """

    def __init__(self, tls: Tls | None, connections: dict[_Key, _Connection]) -> None:
        self._tls = tls
        self._open = connections

    def with_tls(self, tls: Tls | None) -> _GrpcioNetwork:
        return _GrpcioNetwork(tls, self._open)

    def root(self, address: str, timeout_s: float) -> RootCalls:
        return RootCalls(_Dispatcher(self, "meta-root", address, timeout_s))

    def coordinator(self, address: str, timeout_s: float) -> CoordinatorCalls:
        return CoordinatorCalls(_Dispatcher(self, "coordinator", address, timeout_s), timeout_s)

    def store(self, address: str, timeout_s: float) -> StoreCalls:
        return StoreCalls(_Dispatcher(self, "store", address, timeout_s))

    async def certificate_expiry_s(self, address: str, timeout_s: float) -> float | None:
        return None if self._tls is None else await asyncio.to_thread(served_expiry_s, address, self._tls, timeout_s)

    def close(self) -> None:
        for key in list(self._open):
            self._discard(key)

    async def call[T](self, role: str, address: str, send: Send[T], timeout_s: float) -> T:
        key = (self, role, address)
        # Those of other servers and certificates are closed too, because they may never be used again.
        for idle in [one for one, other in self._open.items() if time.monotonic() - other.used_s > IDLE_S_MAX]:
            self._discard(idle)
        if key not in self._open:
            self._open[key] = _Connection(role, address, self._tls)
        connection = self._open[key]
        connection.calls += 1
        try:
            answer = await send(connection, timeout_s)
        except grpc.RpcError as error:
            if not (isinstance(error, grpc.Call) and is_reported(error)) and self._open.get(key) is connection:
                self._discard(key)
            raise await self._translate(error, role, address, timeout_s, connection.folder) from None
        finally:
            connection.calls -= 1
            connection.used_s = time.monotonic()
            if not connection.calls and self._open.get(key) is not connection:
                connection.channel.close()

        # A coordinator's answer lists the other coordinators, which the folder remembers for later commands.
        view = getattr(answer, "view", None)
        if connection.folder is not None and isinstance(view, coordinator_pb2.ViewInfo):
            connection.folder.learn(view.cluster_id, view.coordinators)
        return answer

    def _discard(self, key: _Key) -> None:
        """Stop using a connection. If it still has calls, the last of them closes it."""
        connection = self._open.pop(key)
        if not connection.calls:
            connection.channel.close()

    async def _translate(
        self, error: grpc.RpcError, role: str, address: str, timeout_s: float, folder: SiteFolder | None
    ) -> NoKVError:
        """Return our error for a failed call. One that arose in the connection, not in the server, gets advice."""
        if not isinstance(error, grpc.Call):
            return NoKVError(f"{role} at {address}: {error}")
        status, details = error.code(), error.details() or ""

        # A status that our server has not reported comes from the connection: a certificate, no listener or a timeout.
        if not is_reported(error) and status is grpc.StatusCode.UNAVAILABLE:
            untrusted = await asyncio.to_thread(refusal, address, self._tls, details)
            if untrusted is not None:
                return untrusted
            hint = f"check that the {role} runs at that address"
            hint += "" if folder is None else f". {folder.silence_hint}"
            return Unavailable(f"no {role} answers at {address}: {short_details(details) or 'unavailable'}", hint=hint)
        if not is_reported(error) and status is grpc.StatusCode.DEADLINE_EXCEEDED:
            hint = f"read the {role}'s log"
            return DeadlineExceeded(f"{role} at {address} did not answer within {timeout_s:g} s", hint=hint)
        return error_from_rpc(error, f"{role} at {address}")


class _Dispatcher:
    """The `Dispatcher` of one server. Raises UsageError if `address` is not host:port."""

    def __init__(self, network: _GrpcioNetwork, role: str, address: str, timeout_s: float) -> None:
        split_address(address)
        self.addresses = [address]
        self._network = network
        self._role = role
        self._timeout_s = timeout_s

    async def call[T](self, send: Send[T], timeout_s: float | None = None, *, write: bool = False) -> T:
        return await self._network.call(self._role, self.addresses[0], send, timeout_s or self._timeout_s)

    async def at[T](self, address: str, send: Send[T], timeout_s: float | None = None) -> T:
        assert address in self.addresses
        return await self.call(send, timeout_s)

    async def close(self) -> None:
        """Do nothing, because the network owns the connection."""
