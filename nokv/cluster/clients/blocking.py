"""Blocking clients of a meta-root, a coordinator and a store's admin service, on grpcio.

Each one talks to a single address and is used by one thread at a time. It raises failures as `nokv.errors`, and a
certificate problem as `NotTrusted`. It never retries, because only the caller knows which steps are safe to repeat.

The methods are those of the asyncio clients. Here their calls block inside grpcio and never suspend, so they run
without an event loop. To offer another method, add one line to the class.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, cast

from nokv.rpc.blocking import open_blocking_channel  # before grpc, whose import it prepares

# isort: split
import grpc

from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import DeadlineExceeded, InvariantError, NoKVError, NotLeader, Unavailable, WrongCluster
from nokv.pb import admin_pb2_grpc, coordinator_pb2, coordinator_pb2_grpc, root_pb2_grpc
from nokv.rpc.callers import MESSAGE_BYTES_MAX, Failover, NoAnswer, Send
from nokv.rpc.client import error_from_rpc, is_reported
from nokv.rpc.folder import SiteFolder
from nokv.rpc.http2.metadata import user_agent
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls, refusal
from nokv.rpc.transport import short_details

__all__ = ["AdminClient", "CoordinatorAdmin", "RootAdmin", "ask_coordinators", "first_answer", "run_blocking"]

_OPTIONS = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise a new client inherits the reconnection backoff of an older one.
]
_C = TypeVar("_C")
_P = ParamSpec("_P")
_T = TypeVar("_T")


class _GrpcioDispatcher:
    """A `Dispatcher` for one address whose coroutines block in grpcio. It connects on the first call.

    `role` names the server in error messages. Raises UsageError if `address` is not host:port.
    """

    def __init__(self, address: str, role: str, make_stub: Any, timeout_s: float, tls: Tls | None) -> None:
        self.addresses = [address]
        self._role = role
        self._timeout_s = timeout_s
        self._tls = tls
        self._folder = SiteFolder.of(tls, self.addresses)
        options = [*_OPTIONS, ("grpc.primary_user_agent", user_agent())]
        self._channel = open_blocking_channel(address, options, tls)
        self._stub = make_stub(self._channel)

    async def call(self, send: Send[_T], timeout_s: float | None = None, *, write: bool = False) -> _T:
        limit = timeout_s or self._timeout_s
        try:
            answer = send(self._stub, limit)  # A blocking stub returns the response, not an awaitable.
        except grpc.RpcError as error:
            raise self._translate(error, limit) from None
        # A coordinator's answer lists the other coordinators, which the folder remembers for later commands.
        view = getattr(answer, "view", None)
        if self._folder is not None and isinstance(view, coordinator_pb2.ViewInfo):
            self._folder.learn(view.cluster_id, view.coordinators)
        return cast(_T, answer)

    async def at(self, address: str, send: Send[_T], timeout_s: float | None = None) -> _T:
        assert address in self.addresses
        return await self.call(send, timeout_s)

    async def close(self) -> None:
        self._channel.close()

    def _translate(self, error: grpc.RpcError, timeout_s: float) -> NoKVError:
        """Return our error for a failed call. One that arose in the connection, not in the server, gets advice."""
        role, (address,) = self._role, self.addresses
        if not isinstance(error, grpc.Call):
            return NoKVError(f"{role} at {address}: {error}")
        status, details = error.code(), error.details() or ""

        # A status that our server has not reported comes from the connection: a certificate, no listener or a timeout.
        if not is_reported(error) and status is grpc.StatusCode.UNAVAILABLE:
            untrusted = refusal(address, self._tls, details)
            if untrusted is not None:
                return untrusted
            hint = f"check that the {role} runs at that address"
            hint += "" if self._folder is None else f". {self._folder.silence_hint}"
            return Unavailable(f"no {role} answers at {address}: {short_details(details) or 'unavailable'}", hint=hint)
        if not is_reported(error) and status is grpc.StatusCode.DEADLINE_EXCEEDED:
            hint = f"read the {role}'s log"
            return DeadlineExceeded(f"{role} at {address} did not answer within {timeout_s:g} s", hint=hint)
        return error_from_rpc(error, f"{role} at {address}")


def run_blocking(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Return the result of a coroutine that awaits nothing but a `_GrpcioDispatcher`."""
    try:
        coroutine.send(None)  # it never suspends, so this runs it to its end
    except StopIteration as finished:
        return cast(_T, finished.value)
    coroutine.close()
    raise InvariantError(f"{coroutine!r} needs an event loop, so a blocking client cannot offer it")


class _BlockingClient(Generic[_C]):
    """The base of the blocking clients. It owns the connection, and closes it at the end of a `with` block."""

    def __init__(self, dispatcher: _GrpcioDispatcher, calls: _C) -> None:
        (self.address,) = dispatcher.addresses
        self._dispatcher = dispatcher
        self.calls = calls
        """The asyncio client behind the blocking methods. `run_blocking` runs its coroutines."""

    def close(self) -> None:
        run_blocking(self._dispatcher.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _blocking(
    method: Callable[Concatenate[_C, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[_BlockingClient[_C], _P], _T]:
    """Turn a method of an asyncio client into a method of a blocking client."""

    def call(self: _BlockingClient[_C], /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        return run_blocking(method(self.calls, *arguments, **options))

    call.__doc__ = method.__doc__
    return call


class RootAdmin(_BlockingClient[RootCalls]):
    """A blocking client of the meta-root at `address`."""

    def __init__(self, address: str, *, timeout_s: float = 3.0, tls: Tls | None = None) -> None:
        dispatcher = _GrpcioDispatcher(address, "meta-root", root_pb2_grpc.RootStub, timeout_s, tls)
        super().__init__(dispatcher, RootCalls(dispatcher))

    status = _blocking(RootCalls.status)
    read = _blocking(RootCalls.read_message)
    snapshot = _blocking(RootCalls.snapshot_message)
    change_member = _blocking(RootCalls.change_member)
    enable_format = _blocking(RootCalls.enable_format)


class CoordinatorAdmin(_BlockingClient[CoordinatorCalls]):
    """A blocking client of the coordinator at `address`."""

    def __init__(self, address: str, *, timeout_s: float = 3.0, tls: Tls | None = None) -> None:
        dispatcher = _GrpcioDispatcher(address, "coordinator", coordinator_pb2_grpc.CoordinatorStub, timeout_s, tls)
        super().__init__(dispatcher, CoordinatorCalls(dispatcher, timeout_s))

    status = _blocking(CoordinatorCalls.status_message)
    routes = _blocking(CoordinatorCalls.routes_message)
    all_routes = _blocking(CoordinatorCalls.all_routes)
    stores = _blocking(CoordinatorCalls.stores_message)
    alloc_id = _blocking(CoordinatorCalls.alloc_id)
    tso = _blocking(CoordinatorCalls.tso)

    def route(self, key: bytes) -> tuple[Region, str]:
        """Return the region of `key` and its leader's address, or any of its stores' if the leader is unknown."""
        route, _view = run_blocking(self.calls.region_by_key(key))
        addresses = {store.store_id: store.address for store in route.stores}
        leader = addresses.get(route.leader.store_id) if route.leader is not None else None
        return route.region, leader or next(iter(addresses.values()))

    def store_address(self, store_id: int) -> str:
        """Return the address of a store. Raises NoKVError if the coordinator does not know it."""
        for view in self.stores().stores:
            if view.store.store_id == store_id:
                return str(view.store.address)
        raise NoKVError(
            f"coordinator at {self.address} knows no store {store_id}",
            hint=f"start it: nokv serve --store-id {store_id} --coordinator-addr {self.address}",
        )


class AdminClient(_BlockingClient[StoreCalls]):
    """A blocking client of the admin service of the store at `address`."""

    def __init__(self, address: str, *, timeout_s: float = 5.0, tls: Tls | None = None) -> None:
        dispatcher = _GrpcioDispatcher(address, "store", admin_pb2_grpc.AdminStub, timeout_s, tls)
        super().__init__(dispatcher, StoreCalls(dispatcher))

    region_status = _blocking(StoreCalls.region_status)
    execution_status = _blocking(StoreCalls.execution_status)
    hosted_regions = _blocking(StoreCalls.hosted_regions)
    add_learner = _blocking(StoreCalls.add_learner)
    promote = _blocking(StoreCalls.promote)
    swap_voters = _blocking(StoreCalls.swap_voters)
    remove_peer = _blocking(StoreCalls.remove_peer)
    split_region = _blocking(StoreCalls.split_region)
    merge_regions = _blocking(StoreCalls.merge_regions)
    transfer_leader = _blocking(StoreCalls.transfer_leader)
    usage = _blocking(StoreCalls.usage)
    explain_get = _blocking(StoreCalls.explain_get)
    measure = _blocking(StoreCalls.measure)
    measured = _blocking(StoreCalls.measured)
    digest = _blocking(StoreCalls.digest)
    range_checksum = _blocking(StoreCalls.range_checksum)
    reach_store = _blocking(StoreCalls.reach_store)
    stats = _blocking(StoreCalls.stats)


def first_answer(addresses: Iterable[str], ask: Callable[[str], _T]) -> _T:
    """Return the first result of the blocking `ask(address)`, for which a `Failover` chooses the servers.

    If no server answers, raise the last error that says more than who the leader is. `WrongCluster` comes before all
    others, because the advice for a silent server would mislead the user then.
    """

    async def attempt(address: str, _timeout_s: float, _is_first: bool) -> _T | NoKVError:
        try:
            return ask(address)
        except NoKVError as error:
            return error

    # `ask` blocks and has its own timeout, so the servers are asked one at a time, and without a deadline here.
    failover = Failover(list(addresses), hedge_s=math.inf)
    if not failover.addresses:
        raise Unavailable("no address to ask")
    try:
        return run_blocking(failover.first_answer(attempt, math.inf))
    except NoAnswer as failed:
        refusals = failed.refusals

    causes = [error for error in refusals if not (isinstance(error, NotLeader) and error.address)]
    wrong_clusters = [error for error in refusals if isinstance(error, WrongCluster)]
    raise (wrong_clusters or causes or refusals)[-1]


def ask_coordinators(
    addresses: Iterable[str], ask: Callable[[CoordinatorAdmin], _T], tls: Tls | None, timeout_s: float = 3.0
) -> _T:
    """Like `first_answer`, but `ask` receives a client of the coordinator instead of its address."""

    def ask_at(address: str) -> _T:
        with CoordinatorAdmin(address, timeout_s=timeout_s, tls=tls) as coordinator:
            return ask(coordinator)

    return first_answer(addresses, ask_at)
