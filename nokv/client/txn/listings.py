"""Asks the leaders of regions for lists that no scan returns: when values expire, and what has changed."""

from __future__ import annotations

import asyncio
from typing import Any

from nokv._ext.cluster.command import pack_reads, pack_scan
from nokv.client.backend import Scan
from nokv.client.routing.attempt import Again, results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import Oracle
from nokv.client.txn.reads import Reader
from nokv.errors import AmbiguousTimestamp, Closed, NoKVError, RetryError, Unavailable, UsageError
from nokv.mvcc.changes import SCAN_CHANGES, ChangePage, RawChange, decode_page
from nokv.pb import admin_pb2

__all__ = ["ChangeLister", "first_expiries", "read_expiries"]

WAITS_S = 2.5
"""A store answers a request for changes within this time, even if there are none."""
POLL_PAUSE_S = 0.2
"""The pause after a poll of a store of release 0.3.0 has found nothing."""


async def read_expiries(sender: Sender, low: bytes, high: bytes, read_ts: int, deadline: float) -> dict[bytes, int]:
    """Return the expiry time of each expiring raw key that a reader at `read_ts` sees in [low, high).

    The times are in Unix milliseconds.
    """
    found, low = await first_expiries(sender, low, high, read_ts, deadline)
    while _goes_on(low, high):
        more, low = await first_expiries(sender, low, high, read_ts, deadline)
        found |= more
    return found


async def first_expiries(
    sender: Sender, low: bytes, high: bytes, read_ts: int, deadline: float
) -> tuple[dict[bytes, int], bytes]:
    """Like `read_expiries` for the first keys of the range. The second result is the end of those keys."""
    request = admin_pb2.ExpiriesRequest(start_key=low, end_key=high, read_ts=read_ts)
    answer = await _first_part(sender, "Expiries", request, read_ts, deadline)
    return {expiry.key: expiry.expires_at_ms for expiry in answer.found}, answer.next_key


class ChangeLister:
    """Sends the requests of watchers (nokv/raftstore/watchers.py)."""

    def __init__(self, sender: Sender, oracle: Oracle, reader: Reader) -> None:
        self._sender = sender
        self._oracle = oracle
        self._reader = reader

    async def page(self, low: bytes, high: bytes, after_ts: int, until_ts: int) -> ChangePage:
        """Wait until [low, high) is resolved up to `until_ts`, or has a change if that is 0, and return its changes.

        The wait may end early. If the range spans regions, return at once an empty page that ends with the first one.
        """
        sender = self._sender
        deadline = sender.deadlines.deadline(None) + WAITS_S

        async def ask(route: Route) -> ChangePage | None:
            end = route.region.end_key
            if end and (not high or end < high):
                return ChangePage([], end, 0)
            commands = pack_reads([(low, high, after_ts, SCAN_CHANGES)])
            try:
                answer = await sender.attempt(
                    route, commands, write=False, read_ts=until_ts, deadline=deadline, waits_s=WAITS_S
                )
            except Closed:
                raise
            except UsageError:  # our request is well formed, so the store is of an earlier release
                return None
            if (page := decode_page(answer[1])).lock is not None:
                raise Again(page.lock)
            return page

        if (page := await sender.at(low, ask, deadline, read_ts=until_ts)) is None:
            page = await self._poll(low, high, after_ts, deadline)
            if not (page.changes or until_ts):
                await asyncio.sleep(POLL_PAUSE_S)
        sender.seen_ts = max((change.commit_ts for change in page.changes), default=0)
        return page

    async def _poll(self, low: bytes, high: bytes, after_ts: int, deadline: float) -> ChangePage:
        """Make a store of release 0.3.0 search the stored versions for the changes up to now."""

        async def ask(read_ts: int) -> list[admin_pb2.ChangesResponse]:
            request = admin_pb2.ChangesRequest(start_key=low, end_key=high, read_ts=read_ts, after_ts=after_ts)
            answers: list[admin_pb2.ChangesResponse] = []
            while not answers or _goes_on(request.start_key, high):
                answers.append(await _first_part(self._sender, "Changes", request, after_ts, deadline))
                request.start_key = answers[-1].next_key
            return answers

        now_ts = await self._oracle.watch_timestamp(deadline)
        try:
            answers = await ask(now_ts)
            if any(answer.locked for answer in answers):
                # After a scan at `now_ts`, every transaction in the range has finished or will commit later.
                async for _ in self._reader.pages_until(Scan(low, high, values=False), now_ts, deadline):
                    pass
                answers = await ask(now_ts)
        except AmbiguousTimestamp:
            answers, now_ts = await ask(after_ts), after_ts  # if this is still readable, a later poll succeeds
        found = [
            RawChange(
                one.commit_ts,
                one.key,
                one.value if one.HasField("value") else None,
                one.range_end if one.HasField("range_end") else None,
            )
            for answer in answers
            for one in answer.found
        ]
        return ChangePage(found, high, now_ts)


def _goes_on(next_key: bytes, high: bytes) -> bool:
    return bool(next_key) and (not high or next_key < high)


async def _first_part(sender: Sender, name: str, request: Any, oldest_ts: int, deadline: float) -> Any:
    """Call a method of Admin at the leader of the region in which the request's range begins."""

    async def ask(route: Route) -> Any:
        request.region_id, failure = route.region.region_id, None
        try:
            if not (stores := route.candidates()):
                raise Unavailable("the region has no known store")
            timeout_s = min(sender.deadlines.left(deadline), silence_s)
            answer = await sender.pool.call(stores[0][1], name, request, timeout_s)
        except NoKVError as error:
            # Admin reports a changed range as a plain NoKVError.
            is_passing = isinstance(error, (RetryError, Unavailable)) or type(error) is NoKVError
            failure = Again(error) if is_passing else error
        # The request has no epoch. An ordinary read proves that the region is unchanged, or else updates the route. It
        # also proves that the versions at `oldest_ts` had not been collected.
        commands = pack_scan(request.start_key, request.start_key + b"\0", 1, keys_only=True)
        results_of((await sender.attempt(route, commands, write=False, read_ts=oldest_ts, deadline=deadline))[1], 1)
        if failure is not None:
            raise failure
        return answer

    silence_s = sender.deadlines.left(deadline) / 2  # leaves time to find another leader
    return await sender.at(request.start_key, ask, deadline, read_ts=oldest_ts)
