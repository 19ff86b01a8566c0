"""The calls of a client to the coordinators, for routes, timestamps and holds. They belong to one event loop.

A program may run for longer than any machine of its cluster. The answers therefore name the present coordinators, and
the client asks for them every REFRESH_S, even while it is idle.

A hold asks the cluster to keep the versions at a timestamp for a while. The folder is the client's certificate folder,
if `nokv cluster init` has written it. It also lists the coordinators, and the client keeps that list up to date.
"""

import asyncio
import copy
import logging
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from nokv.client.routing.routes import Route
from nokv.client.routing.timestamp_stream import TimestampStream
from nokv.client.transport import MESSAGE_BYTES_MAX
from nokv.errors import DeadlineExceeded, NoKVError, NotLeader, NotTrusted, Unavailable, UsageError, WrongCluster
from nokv.pb import coordinator_pb2
from nokv.rpc.callers import Failover, NoAnswer
from nokv.rpc.client import ClusterDialer, error_from_rpc, trailers
from nokv.rpc.cluster import ClusterId
from nokv.rpc.folder import SiteFolder, read_members
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.methods import method
from nokv.rpc.region_wire import peer_from_pb, region_from_pb
from nokv.rpc.tls import Tls
from nokv.rpc.transport import Channels, Dialer, short_details

HEDGE_S = 0.25  # after this much silence of a coordinator, the others are asked too
REFRESH_S = 5.0
"""The interval at which a client asks for the coordinators, if the cluster has several or uses TLS."""

logger = logging.getLogger("nokv.client")

_FOR_READS = coordinator_pb2.TSO_READS
FOR_IDS = coordinator_pb2.TSO_IDS
FOR_WATCH = coordinator_pb2.TSO_WATCH
_ANSWERS_WITH_VIEW = (coordinator_pb2.RouteResponse, coordinator_pb2.ScanRegionsResponse)
"""The answers whose field `view` names the cluster and its coordinators."""


class Coordinators:
    """Calls whichever coordinator can answer. Every call is safe to repeat, which is left to the caller."""

    def __init__(self, addresses: list[str], tls: Tls | None, cluster: ClusterId) -> None:
        assert addresses
        self._folder = SiteFolder.of(tls, addresses)
        self._given = list(addresses)
        if self._folder is not None:
            addresses = [*self._folder.coordinators(), *addresses]
            cluster.learn(cluster.value or read_members(self._folder.path).cluster_id)
        self._failover = Failover(addresses, HEDGE_S)
        self._cluster = cluster
        self._tls = tls
        self._certificate = b"" if tls is None else tls.material().certificate
        self._recorded: tuple[str, list[str]] = ("", [])  # the cluster id and the coordinators in the last answer
        # The timer of the next refresh, or its task while it runs. It is None until refreshes are needed.
        self._refresh: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._is_closed = False
        self._channels = Channels(ClusterDialer(Dialer(tls, message_bytes_max=MESSAGE_BYTES_MAX), cluster))
        self._streams: dict[str, TimestampStream] = {}
        self.watchers_resume = True
        """If False, the position of a watcher that has ended is not held for the cluster's retention."""

    def include(self, addresses: Sequence[str]) -> None:
        """Also call the coordinators at these addresses, until the cluster names others."""
        self._failover.addresses += [address for address in addresses if address not in self._failover.addresses]

    async def route(self, key: bytes, timeout_s: float) -> Route | None:
        """Return the route of the key, or None if no region covers it yet."""
        request = coordinator_pb2.GetRegionByKeyRequest(key=key)
        answer = await self._call("GetRegionByKey", request, timeout_s)
        return _route(answer.route) if answer is not None and answer.HasField("route") else None

    async def routes(self, start: bytes, end: bytes, timeout_s: float) -> list[Route]:
        """Return the routes that overlap [start, end), in key order. A long list may be cut short."""
        request = coordinator_pb2.ScanRegionsRequest(start_key=start, end_key=end)
        answer = await self._call("ScanRegions", request, timeout_s)
        return [_route(route) for route in answer.routes] if answer is not None else []

    async def stores(self, timeout_s: float) -> list[coordinator_pb2.StoreView]:
        """Return the stores of the cluster, each with the content of its last heartbeat."""
        answer = await self._call("ListStores", coordinator_pb2.ListStoresRequest(), timeout_s)
        if answer is None or not answer.stores:
            raise Unavailable("no coordinator knows the stores")
        return list(answer.stores)

    async def timestamps(
        self, count: int, timeout_s: float, hold_ms: int = 0, purpose: coordinator_pb2.TsoPurpose = _FOR_READS
    ) -> int:
        """Allocate `count` consecutive timestamps, and return the first.

        The versions that are visible at it are kept for `hold_ms`, or for ten minutes if that is 0.
        """
        request = coordinator_pb2.TsoRequest(count=count, hold_ms=hold_ms, purpose=purpose)
        return await self._first_timestamp(request, timeout_s)

    async def renew(self, timestamp: int, hold_ms: int, timeout_s: float) -> bool:
        """Keep the versions at `timestamp` and later for another `hold_ms`. Return False if it is too old for that."""
        request = coordinator_pb2.TsoRequest(count=1, hold_ms=hold_ms, held=timestamp)
        return await self._first_timestamp(request, timeout_s) == timestamp

    async def hold_for_watcher(
        self, ranges: Sequence[tuple[bytes, bytes]], hold_ms: int, timeout_s: float, *, count: int = 1, held: int = 0
    ) -> int:
        """Keep the changes of these ranges after `held`, or after the first of `count` new timestamps. Return that."""
        request = coordinator_pb2.TsoRequest(count=count, hold_ms=hold_ms, held=held, purpose=FOR_WATCH)
        request.never_resumes = not self.watchers_resume
        request.watched.SetInParent()
        for low, high in ranges:
            request.watched.ranges.add(start_key=low, end_key=high)
        return await self._first_timestamp(request, timeout_s)

    async def _first_timestamp(self, request: coordinator_pb2.TsoRequest, timeout_s: float) -> int:
        answer = await self._call("GetTimestamp", request, timeout_s)
        if answer is None:
            raise Unavailable("no coordinator gives out timestamps")
        return int(answer.first)

    async def close(self) -> None:
        self._is_closed = True
        if (refresh := self._refresh) is not None:
            refresh.cancel()
            if isinstance(refresh, asyncio.Task):
                await asyncio.wait([refresh])
        await self._channels.close()
        while self._streams:
            _, stream = self._streams.popitem()
            await stream.close()

    async def _call(self, name: str, request: Any, timeout_s: float) -> Any:
        """Return the first answer of any coordinator, or None if that answer is NOT_FOUND.

        Raises NotTrusted or WrongCluster if every coordinator has such a problem, and otherwise Unavailable.
        """
        try:
            answer = await self._failover.first_answer(partial(self._ask, name, request), timeout_s)
        except NoAnswer as failed:
            raise self._error_of(failed.refusals, timeout_s) from None
        self.include([self._failover.preferred])  # It may be a lease holder that another coordinator has named.
        if isinstance(answer, _ANSWERS_WITH_VIEW):
            await self._learn(answer.view.cluster_id, list(answer.view.coordinators))
        return answer

    async def _learn(self, cluster_id: str, coordinators: list[str]) -> None:
        """Call these coordinators from now on, instead of those that were learned earlier."""
        # The first answer that shows a need for refreshes starts them.
        if self._refresh is None and not self._is_closed and (self._tls is not None or len(coordinators) > 1):
            self._plan_refresh()
        if (cluster_id, coordinators) == self._recorded:
            return
        self._recorded = cluster_id, coordinators
        if coordinators:  # A coordinator that has just started names none.
            self._failover.addresses[:] = dict.fromkeys([*coordinators, *self._given])
        if self._folder is not None:
            try:
                await asyncio.to_thread(self._folder.learn, cluster_id, coordinators)
            except RuntimeError as error:  # The interpreter is exiting, and starts no thread.
                logger.debug("the folder stays as it is: %s", error)
            except NoKVError as error:  # The folder has been replaced, and this client stays with its cluster.
                logger.warning("%s", error)

    def _plan_refresh(self) -> None:
        """Call `_ask_again` after REFRESH_S, and then plan the next call."""
        loop = asyncio.get_running_loop()
        reference = weakref.ref(self)  # A dropped client must not be kept alive.

        def begin() -> None:
            if (coordinators := reference()) is not None:
                task = coordinators._refresh = loop.create_task(coordinators._ask_again())
                task.add_done_callback(plan_next)

        def plan_next(_task: asyncio.Task[None]) -> None:  # This also runs if the program has cancelled the task.
            if (coordinators := reference()) is not None and not coordinators._is_closed:
                coordinators._plan_refresh()

        self._refresh = loop.call_later(REFRESH_S, begin)

    async def _ask_again(self) -> None:
        """Make the smallest call whose answer names the coordinators."""
        try:
            if self._tls is not None and (certificate := self._tls.material().certificate) != self._certificate:
                # The coordinators warn of the old certificate until a new connection shows them the renewed one.
                self._certificate = certificate
                self._channels.lost(self._failover.preferred)
            await self._call("ScanRegions", coordinator_pb2.ScanRegionsRequest(limit=1), REFRESH_S)
        except NoKVError as error:
            logger.debug("the coordinators are asked again later: %s", error)
            with suppress(NoKVError, OSError):  # An operator may have copied the folder again, or may be doing so.
                self.include(() if self._folder is None else read_members(self._folder.path).coordinators)

    def _error_of(self, refusals: list[NoKVError], timeout_s: float) -> NoKVError:
        """Return the error of a call that no coordinator has answered."""
        hint = "" if self._folder is None else self._folder.silence_hint
        if not refusals:
            addresses = ", ".join(self._failover.addresses)
            return DeadlineExceeded(f"no coordinator answered within {timeout_s:.3g} s: {addresses}", hint=hint)
        if all(isinstance(refusal, (NotTrusted, WrongCluster)) for refusal in refusals):
            return refusals[0]
        # The client's own coordinators may still come back, so this is not final. But the user must hear of the other
        # cluster first: a folder that is copied from the site again may have no id, and would accept it.
        hint = next((refusal.hint for refusal in refusals if isinstance(refusal, WrongCluster)), hint)
        return Unavailable("; ".join(map(str, refusals)), hint=hint or "is a coordinator running at this address?")

    async def _ask(self, name: str, request: Any, address: str, timeout_s: float, is_first: bool) -> Any:
        """Call one coordinator. Return its answer, None for NOT_FOUND, or the error with which it has refused.

        After the first one, a standby is asked to relay a request for timestamps, because only this client may be
        unable to reach the lease holder.
        """
        if not is_first and name == "GetTimestamp":
            request = copy.copy(request)
            request.relay = True
        try:
            # Plain requests for new timestamps are frequent, and may use a stream. Everything else is a single call.
            if name == "GetTimestamp" and request.purpose == _FOR_READS and not (request.held or request.relay):
                return await self._new_timestamps(address, request, timeout_s)
            call = method(self._channels.get(address), coordinator_pb2.DESCRIPTOR, "Coordinator", name)
            answer = await call(request, timeout=timeout_s)
        except RpcError as error:
            if error.code() is StatusCode.NOT_FOUND:
                return None
            if (untrusted := await self._channels.refusal(address, error)) is not None:
                return untrusted
            details = short_details(error.details() or "")
            failure = error_from_rpc(error, address)
            if error.code() is StatusCode.PERMISSION_DENIED or isinstance(failure, UsageError):
                raise failure from None  # Every coordinator would refuse this request, however often it is asked.
            if isinstance(failure, WrongCluster):
                return self._of_another_cluster(f"{address}: {details}")
            # Any other failure sends `Failover` on to the next coordinator, or to the one that this has named.
            reason = f"{address}: {error.code().name.lower().replace('_', ' ')}: {details}"
            return NotLeader(reason, address=trailers(error).get("nokv-leader", ""))

        # An answer that names its cluster counts only if that is the cluster of this client.
        try:
            self._cluster.learn(answer.view.cluster_id if isinstance(answer, _ANSWERS_WITH_VIEW) else "")
        except WrongCluster as other:
            return self._of_another_cluster(f"{address}: {other}")
        return answer

    async def _new_timestamps(self, address: str, request: coordinator_pb2.TsoRequest, timeout_s: float) -> Any:
        """Ask on the coordinator's stream if it has answered lately, and otherwise with a call. Raises RpcError."""
        loop = asyncio.get_running_loop()
        channel = self._channels.get(address)
        deadline = loop.time() + timeout_s
        stream = self._streams.get(address)
        if stream is not None and (answer := await stream.ask(request, timeout_s)) is not None:
            return answer
        call = method(channel, coordinator_pb2.DESCRIPTOR, "Coordinator", "GetTimestamp")
        answer = await call(request, timeout=deadline - loop.time())
        # The coordinator has answered, so open a stream for the next request, unless another caller has just done so.
        if (stream := self._streams.get(address)) is not None:
            if stream.is_usable:
                return answer
            stream.end()
        self._streams[address] = TimestampStream(channel)
        return answer

    def _of_another_cluster(self, reason: str) -> WrongCluster:
        hint = "check the coordinators' addresses" if self._folder is None else self._folder.wrong_cluster_hint
        return WrongCluster(reason, hint=hint)


def _route(message: coordinator_pb2.Route) -> Route:
    return Route(
        region_from_pb(message.region),
        peer_from_pb(message.leader) if message.HasField("leader") and message.leader.peer_id else None,
        {store.store_id: store.address for store in message.stores},
    )
