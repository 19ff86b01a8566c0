"""Asks the leaders of regions for lists that no scan returns: when values expire, and what has changed.

A range is *resolved* up to a timestamp once all its changes up to there are known, and no further one can commit there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from nokv._ext.cluster.command import pack_reads, pack_scan
from nokv.client.routing.attempt import Again, results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.cluster.mvcc.changes import SCAN_CHANGES, ChangePage, decode_page
from nokv.errors import NoKVError, NotSupported, RetryError, Unavailable
from nokv.pb import admin_pb2

WAITS_S = 2.5
"""A store answers a request for changes within this time, even if there are none."""

_Arguments = tuple[bytes, bytes, int, int, int]
"""The arguments of `ChangeLister.page`: (low, high, after_ts, until_ts, bytes_max)."""


async def read_expiries(sender: Sender, low: bytes, high: bytes, read_ts: int, deadline: float) -> dict[bytes, int]:
    """Return the expiry time of each expiring raw key that a reader at `read_ts` sees in [low, high).

    The times are in Unix milliseconds.
    """
    expiries, low = await first_expiries(sender, low, high, read_ts, deadline)
    while _goes_on(low, high):
        more, low = await first_expiries(sender, low, high, read_ts, deadline)
        expiries |= more
    return expiries


async def first_expiries(
    sender: Sender, low: bytes, high: bytes, read_ts: int, deadline: float
) -> tuple[dict[bytes, int], bytes]:
    """Like `read_expiries` for the first keys of the range. The second result is the end of those keys."""
    request = admin_pb2.ExpiriesRequest(start_key=low, end_key=high, read_ts=read_ts)
    answer = await sender.at(low, _expiries_call(sender, deadline, request), deadline, read_ts=read_ts)
    return {expiry.key: expiry.expires_at_ms for expiry in answer.found}, answer.next_key


async def expiries_of(sender: Sender, keys: Sequence[bytes], read_ts: int, deadline: float) -> dict[bytes, int]:
    """Like `read_expiries` for single keys, with one request to each region."""
    expiries: dict[bytes, int] = {}

    async def ask(route: Route, positions: list[int]) -> None:
        key, *more = (keys[position] for position in positions)
        request = admin_pb2.ExpiriesRequest(start_key=key, end_key=key + b"\0", read_ts=read_ts, more_keys=more)
        answer = await _expiries_call(sender, deadline, request)(route)
        if more and not answer.covers_more_keys:  # The other keys would seem never to expire.
            raise NotSupported(
                f"a store of region {route.region.region_id} is too old for this client",
                hint="upgrade the cluster (docs/guide/upgrading.md), or use the client of its own release",
            )
        expiries.update((expiry.key, expiry.expires_at_ms) for expiry in answer.found)

    await sender.everywhere([(key, None) for key in keys], ask, deadline, read_ts=read_ts)
    return expiries


async def guess_expiries(sender: Sender, key: bytes, deadline: float) -> dict[bytes, int | None]:
    """See `Backend.guess_expiries`. After a failure, the caller asks with `expiries_of`, which repeats or raises."""
    route = sender.cache.find(key)
    if route is None or not route.leader_address:
        return {}
    request = admin_pb2.ExpiriesRequest(region_id=route.region.region_id, start_key=key, end_key=key + b"\0")
    try:
        answer = await sender.pool.call(route.leader_address, "Expiries", request, sender.deadlines.left(deadline) / 2)
    except NoKVError:
        return {}
    return {key: answer.found[0].expires_at_ms if answer.found else None}


class _SharedRequest:
    """One request and the watchers that wait for its page. It is cancelled when the last of them leaves."""

    def __init__(self, task: asyncio.Task[ChangePage]) -> None:
        self.task = task
        self.is_abandoned = False
        self._answers: dict[asyncio.Future[None], None] = {}
        task.add_done_callback(self._ended)

    async def page(self) -> ChangePage:
        """Wait for the page. Each watcher waits on its own future, so that cancelling one leaves the others."""
        answer = self.task.get_loop().create_future()
        self._answers[answer] = None
        try:
            await answer
        finally:
            del self._answers[answer]
            if not self._answers:
                self.is_abandoned = self.task.cancel()
        return self.task.result()

    def _ended(self, task: asyncio.Task[ChangePage]) -> None:
        if not task.cancelled():
            task.exception()  # mark it as retrieved, because all callers may have left
        for answer in self._answers:
            if not answer.done():
                answer.set_result(None)


class ChangeLister:
    """Sends the requests of a client's watchers to the stores. Equal ones share a request.

    `flags` ask for more than the changes themselves (nokv/cluster/mvcc/changes.py).
    """

    def __init__(self, sender: Sender, *, flags: int = 0) -> None:
        self._sender = sender
        self._flags = SCAN_CHANGES | flags
        self._requests: dict[_Arguments, _SharedRequest] = {}

    async def page(self, low: bytes, high: bytes, after_ts: int, until_ts: int, bytes_max: int) -> ChangePage:
        """Wait until [low, high) is resolved up to `until_ts`, or has a change if that is 0, and return its changes.

        The wait may end early, and the page ends at about `bytes_max`. If the range spans regions, return at once an
        empty page that ends with the first one and is resolved up to 0.
        """
        arguments = (low, high, after_ts, until_ts, bytes_max)
        shared = self._requests.get(arguments)
        if shared is None or shared.task.done() or shared.is_abandoned:
            shared = self._requests[arguments] = _SharedRequest(asyncio.create_task(self._ask(*arguments)))
            shared.task.add_done_callback(partial(self._forget, arguments))
        return await shared.page()

    def _forget(self, arguments: _Arguments, task: asyncio.Task[ChangePage]) -> None:
        if arguments in self._requests and self._requests[arguments].task is task:
            del self._requests[arguments]

    async def _ask(self, low: bytes, high: bytes, after_ts: int, until_ts: int, bytes_max: int) -> ChangePage:
        """Send one request for `page`, with retries."""
        sender = self._sender
        deadline = sender.deadlines.deadline(None) + WAITS_S

        async def ask(route: Route) -> ChangePage:
            end = route.region.end_key
            if end and (not high or end < high):
                return ChangePage(changes=[], end=end, resolved_ts=0)  # The range spans regions.
            # The request has the form of a scan, with `after_ts` in the place of the limit.
            commands = pack_reads([(low, high, after_ts, self._flags)])
            _, results = await sender.attempt(
                route,
                commands,
                write=False,
                read_ts=until_ts,
                deadline=deadline,
                waits_s=WAITS_S,
                answer_bytes_max=bytes_max,
            )
            if (page := decode_page(results)).lock is not None:
                raise Again(page.lock)
            return page

        page = await sender.at(low, ask, deadline, read_ts=until_ts)
        sender.seen_ts = max((change.commit_ts for change in page.changes), default=0)
        return page


def _goes_on(next_key: bytes, high: bytes) -> bool:
    """Return True if keys below `high` remain from `next_key` on. An empty `next_key` means the end of all keys."""
    return bool(next_key) and (not high or next_key < high)


def _expiries_call(sender: Sender, deadline: float, request: Any) -> Callable[[Route], Awaitable[Any]]:
    """Return a function that sends this request once to the leader of a region, and raises Again if it may repeat."""
    read_ts = request.read_ts
    silence_s = sender.deadlines.left(deadline) / 2  # leaves time to find another leader

    async def ask(route: Route) -> Any:
        # 1. Ask the leader. An error is kept for later, because the read below may show that the route was at fault.
        request.region_id = route.region.region_id
        failure = None
        try:
            if not (stores := route.candidates()):
                raise Unavailable("the region has no known store")
            timeout_s = min(sender.deadlines.left(deadline), silence_s)
            _, address = stores[0]
            answer = await sender.pool.call(address, "Expiries", request, timeout_s)
        except NoKVError as error:
            # Admin reports a changed range as a plain NoKVError.
            is_transient = isinstance(error, (RetryError, Unavailable)) or type(error) is NoKVError
            failure = Again(error) if is_transient else error

        # 2. The request has no epoch. An ordinary read proves that the region is unchanged, or else updates the route.
        #    It also proves that the versions at `read_ts` had not been collected.
        commands = pack_scan(request.start_key, request.start_key + b"\0", 1, keys_only=True)
        _, packed = await sender.attempt(route, commands, write=False, read_ts=read_ts, deadline=deadline)
        results_of(packed, 1)  # This raises Again if a lock is in the way.
        if failure is not None:
            raise failure
        return answer

    return ask
