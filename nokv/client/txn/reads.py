"""Reads of several keys or of a range, at one timestamp over all regions.

A scan gets its pairs in *pages*, each of which is one answer of one region. An empty upper bound means the last key.
The keys of named families lie in one reserved range, the *area* (nokv/cluster/keyspace.py), which other scans jump
over.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from functools import partial
from typing import NamedTuple

from nokv._ext.cluster.calls import TOGETHER_KEYS_MAX
from nokv._ext.cluster.command import pack_gets, pack_reads
from nokv.api.types import Timeout
from nokv.client.backend import LastingPairs, Pair, Scan, SummarizedPage
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again, Overtaking, results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import Oracle
from nokv.cluster.keyspace import AREA_END, AREA_START, in_area
from nokv.cluster.timestamps import NONE_EXPIRES
from nokv.errors import AmbiguousTimestamp, Corruption, UsageError

SCAN_REVERSE, SCAN_KEYS_ONLY, SCAN_FAMILIES, SCAN_ASKS = 1, 2, 16, 64
"""The flag bits of a scan command, as docs/internals/formats/command.md defines them."""


def scan_flags(scan: Scan) -> int:
    """Return the flags of the command for a scan."""
    flags = SCAN_REVERSE if scan.reverse else 0
    if not scan.values:
        flags |= SCAN_KEYS_ONLY
    if in_area(scan.low):
        flags |= SCAN_FAMILIES
    return flags


class Tail(NamedTuple):
    """The end of a region, where a scan from `low` to the region's `end` found only this many `pairs`."""

    low: bytes
    end: bytes
    pairs: int


NO_TAIL = Tail(low=b"", end=b"", pairs=0)  # an empty range, in which no scan begins


class _Page(NamedTuple):
    """The pairs of one answer, with the bounds of the range that remains, and whether that is empty."""

    pairs: list[Pair]
    low: bytes
    high: bytes
    done: bool


class Reader:
    """Divides reads among the regions and puts their answers together."""

    def __init__(self, sender: Sender, oracle: Oracle) -> None:
        self._sender = sender
        self._oracle = oracle
        self.tail = NO_TAIL
        """Where the last short scan ran over the end of its region."""

    async def read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        """Return the values at `read_ts`, or from one snapshot taken during the call if that is 0."""
        read = partial(self._read_keys, keys, read_ts, deadline, follower)
        return await (read() if read_ts else self._sender.deadlines.repeat(read, AmbiguousTimestamp, deadline))

    async def _read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        """Make one attempt of `read_keys`. Without a `read_ts`, take a timestamp only if one is needed."""
        values: list[bytes | None] = [None] * len(keys)
        needs_ts = False
        overtaking = Overtaking()

        async def read(route: Route, positions: list[int]) -> None:
            """Fill in `values` at these positions, whose keys are in one region, or set `needs_ts`."""
            nonlocal needs_ts, follower
            if not read_ts and len(positions) < len(keys):  # several answers are consistent only at a timestamp
                needs_ts = True
                return

            ts, done = read_ts, 0
            # All requests use one replica, because only it keeps the versions that the first one has read.
            replica = self._sender.followers.choose(route, ts) if follower else None
            while done < len(positions):  # large values arrive in several answers, all at one timestamp
                wanted = positions[done:]
                commands = pack_gets([keys[position] for position in wanted])
                try:
                    reply, packed = await self._sender.read(replica, route, commands, read_ts=ts, deadline=deadline)
                except AmbiguousTimestamp:
                    if read_ts or not done:
                        raise
                    needs_ts = True  # Values have expired since the region's time, at which the first answer was read.
                    return
                try:
                    results = results_of(packed, len(wanted), partial=reply.resume_ts != 0)
                except Again as again:
                    # A key is locked. The sender tries again, unless new locks keep overtaking this read.
                    follower = False  # only the leader can hurry the clean-up of a commit
                    if read_ts or not overtaking.shows_in(again.cause):
                        raise
                    needs_ts = True  # a read at a timestamp passes the locks of later transactions
                    return

                for position, result in zip(wanted, results, strict=False):
                    if result is not None and not isinstance(result, bytes):
                        raise Corruption(f"a point read was answered with {type(result).__name__}")
                    values[position] = result
                ts = reply.resume_ts
                done += len(results)

        await self._sender.everywhere([(key, None) for key in keys], read, deadline, read_ts=read_ts)
        if needs_ts:
            hold = await self._oracle.hold(deadline)
            return await self._read_keys(keys, hold.timestamp, deadline, follower)
        return values

    def crosses(self, scan: Scan) -> bool:
        """Return True if a scan with a limit will probably need the next region too, as the last one there did."""
        return not scan.reverse and self.tail.low <= scan.low < self.tail.end and (scan.limit or 0) > self.tail.pairs

    async def pages(self, scan: Scan, hold: Hold, timeout_s: Timeout) -> AsyncIterator[list[Pair]]:
        """Yield the pairs of a scan, one answer at a time. `timeout_s` bounds each request."""
        low, high, left = scan.low, scan.high, scan.limit
        done = bool(high and low >= high)
        is_named_family = in_area(low)
        ahead: _Page | None = None  # the second region's page, if that was read together with the first
        boundary = b"" if done else self._boundary_in(scan)

        while not done:
            # 1. Get the next page. A scan that will cross a `boundary` between two regions asks both at once.
            remainder = scan._replace(low=low, high=high, limit=left)
            deadline = self._sender.deadlines.deadline(timeout_s)
            if boundary:
                page, ahead = await self._both_sides(remainder, boundary, hold.timestamp, deadline)
                boundary = b""
            elif ahead is not None:
                page, ahead = ahead, None
            else:
                page = await self._scan_page(remainder, hold.timestamp, deadline)

            # 2. Apply the limit, and narrow the range to what remains.
            pairs, low, high, done = page
            if left is not None:
                del pairs[left:]
                left -= len(pairs)
            if not is_named_family:  # skip the regions that hold only named families
                low = AREA_END if in_area(low) else low
                high = AREA_START if in_area(high) else high
            done = done or left == 0 or bool(high and low >= high)
            yield pairs

    def _boundary_in(self, scan: Scan) -> bytes:
        """Return the key at which the scan goes from its first region to its last, if it will read just these two.

        Return b"" if it will not, or if the cached routes cannot tell."""
        find = self._sender.cache.find
        first = find(scan.low)
        key = b"" if first is None else first.region.end_key
        leaves_first_region = key and not b"" < scan.high <= key
        if not leaves_first_region or in_area(key) != in_area(scan.low) or (second := find(key)) is None:
            return b""

        if self.crosses(scan):
            return key
        if scan.limit is not None and scan.limit < TOGETHER_KEYS_MAX:
            return b""  # The first region probably has enough pairs.
        # The scan must end within the second region.
        end = second.region.end_key
        return key if scan.high and (not end or scan.high <= end) else b""

    async def _both_sides(self, scan: Scan, key: bytes, read_ts: int, deadline: float) -> tuple[_Page, _Page | None]:
        """Read a page on each side of `key` at once. Return the first, and the second if it directly follows that."""
        await self._sender.deadlines.on_loop()
        beyond = scan._replace(high=key) if scan.reverse else scan._replace(low=key)
        second = asyncio.ensure_future(self._scan_page(beyond, read_ts, deadline))
        second.add_done_callback(lambda task: task.cancelled() or task.exception())  # its error may be of no concern
        try:
            first = await self._scan_page(scan, read_ts, deadline)
            if len(first.pairs) == scan.limit:
                self.tail = NO_TAIL  # the region has grown, and fills the limit alone now
                return first, None
            is_adjacent = (first.low, first.high) == (beyond.low, beyond.high)
            return first, (await second if is_adjacent else None)
        finally:
            second.cancel()

    async def _scan_page(self, scan: Scan, read_ts: int, deadline: float) -> _Page:
        """Read one page from one region."""
        low, high, reverse, left, _, follower, notes_expiry, question = scan
        limit = min(left or 0, sys.maxsize)

        async def read(route: Route) -> tuple[list[Pair], bytes | None, Route]:
            """Return the pairs, the last key that was read or None if the region has no more, and the route."""
            nonlocal follower, question
            region = route.region
            # Ask for the part of the range that is in this region.
            first = max(low, region.start_key)
            last = min(high, region.end_key) if high and region.end_key else high or region.end_key
            commands = pack_reads([(first, last, limit, scan_flags(scan) | (SCAN_ASKS if question else 0))], question)
            replica = self._sender.followers.choose(route, read_ts) if follower else None
            try:
                reply, packed = await self._sender.read(replica, route, commands, read_ts=read_ts, deadline=deadline)
            except UsageError:
                if question is None:
                    raise
                question = None  # The store is of a release that does not understand it.
                return await read(route)
            follower = False  # if it has met a lock, only the leader can hurry the clean-up of a commit

            # The result is either the key at which the store has stopped without a pair, or (pairs, more follow).
            result, *parts = results_of(packed, 2, partial=True) if question else results_of(packed, 1)
            if isinstance(result, bytes) and first <= result and (not last or result < last):
                return [], result, route  # All keys up to this one are deleted, expired or newer.
            if not isinstance(result, tuple):
                raise Corruption(f"a scan was answered with {type(result).__name__}")
            pairs, more = result
            if more and not pairs:
                raise Corruption("a scan stopped early without a pair")
            if notes_expiry and reply.commit_ts == NONE_EXPIRES:
                pairs = LastingPairs(pairs)
            last_key = pairs[-1][0] if pairs else None
            if last_key is not None and parts:
                pairs = SummarizedPage(parts[0], scan._replace(low=first, high=last_key + b"\0", question=None))
            return pairs, last_key if more else None, route

        before = high if reverse else None
        pairs, stop, route = await self._sender.at(low, read, deadline, before=before, read_ts=read_ts)

        # The remaining range begins behind the last key that was read, or else at the region's border.
        if reverse:
            new_high = route.region.start_key if stop is None else stop
            return _Page(pairs, low, new_high, not new_high or new_high <= low)
        new_low = route.region.end_key if stop is None else stop + b"\0"
        return _Page(pairs, new_low, high, not new_low or bool(high and new_low >= high))
