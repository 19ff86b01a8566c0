"""Repeats the reads of a serializable transaction at its commit timestamp, while it holds its locks.

The short scans of one region share requests, and the requests of all regions are under way together. A scan whose first
answer does not decide its check is then repeated by itself, page by page.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from nokv._ext.cluster.command import pack_reads
from nokv.client.backend import RUN_AGAIN, Pair, Scan, conflict_on
from nokv.client.hold import Hold
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.routing.attempt import results_of
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.reads import Reader, scan_flags
from nokv.client.txn.waves import TimeLimit, waves_of
from nokv.errors import Conflict

SCANS_TOGETHER_MAX = 8
"""Maximum number of scans in one request. A store accepts no more."""
SHORT_SCAN_MAX = 512
"""A scan that has read more pairs is repeated by itself, because one answer may not hold them."""
SCAN_KEYS = 16
"""In a wave, a scan counts as this many keys in addition to its pairs."""


class ReadCheck:
    """One repetition of the reads, at `timestamp`."""

    def __init__(self, sender: Sender, reader: Reader, timestamp: int, limit: TimeLimit) -> None:
        self._sender = sender
        self._reader = reader
        self._timestamp = timestamp
        self._limit = limit

    async def run(self, reads: ReadSet) -> None:
        """Repeat the reads, and raise Conflict if an answer differs."""
        await self._check_values(reads.values)
        if reads.expiries:
            from nokv.client.txn.listings import expiries_of

            await self._check_numbers(reads.expiries, expiries_of, "{} has another time to live now")
        if reads.version_tokens:
            from nokv.client.txn.versions import version_tokens_of

            await self._check_numbers(reads.version_tokens, version_tokens_of, "{} has another version now")

        short: list[RangeRead] = []
        alone: list[RangeRead] = []
        for read in reads.ranges:
            if not read.is_empty:
                (short if self._fits_one_answer(read) else alone).append(read)
        weights = [SCAN_KEYS + read.count for read in short]
        for wave in self._limit.each(waves_of([read.bounds for read in short], weights)):
            alone += await self._check_together(short[wave.start : wave.stop])
        for read in self._limit.each(alone):
            await self._check_alone(read)

    def _fits_one_answer(self, read: RangeRead) -> bool:
        """Return True if the scan has read few pairs, and has stayed in one region as far as the client knows."""
        low, high = read.bounds
        route = self._sender.cache.find(low)
        return read.count <= SHORT_SCAN_MAX and route is not None and _ends_in(route, high)

    async def _check_values(self, values: Mapping[bytes, bytes | None]) -> None:
        pairs = list(values.items())
        for wave in self._limit.each(waves_of(pairs)):
            keys = [pairs[position][0] for position in wave]
            found = await self._reader.read_keys(
                keys, self._timestamp, self._limit.deadline, False
            )  # not from a follower
            for key, value in zip(keys, found, strict=True):
                if value != values[key]:
                    raise conflict_on(key, "{} has changed since it was read")

    async def _check_numbers(
        self,
        numbers: Mapping[bytes, int | None],
        read: Callable[[Sender, Sequence[bytes], int, float], Coroutine[Any, Any, dict[bytes, int]]],
        message: str,
    ) -> None:
        """Compare the expiries or the versions of keys with those that `read` returns now."""
        all_keys = list(numbers)
        for wave in self._limit.each(waves_of([(key, None) for key in all_keys])):
            keys = all_keys[wave.start : wave.stop]
            found = await read(self._sender, keys, self._timestamp, self._limit.deadline)
            for key in keys:
                if found.get(key) != numbers[key]:
                    raise conflict_on(key, message)

    async def _check_together(self, reads: list[RangeRead]) -> list[RangeRead]:
        """Read the parts of the ranges that these scans have passed. Return the scans that this has not decided."""
        undecided: list[RangeRead] = []
        timestamp, deadline = self._timestamp, self._limit.deadline

        async def check(route: Route, positions: list[int]) -> None:
            part = [reads[position] for position in positions]
            # One more pair than before is enough to show that a key is new.
            commands = pack_reads([(*read.bounds, read.count + 1, scan_flags(_scan_of(read))) for read in part])
            _, packed = await self._sender.attempt(
                route, commands, write=False, read_ts=timestamp, deadline=deadline, more=len(reads) > 1
            )
            for read, result in zip(part, results_of(packed, len(part)), strict=True):
                pairs, more = result if isinstance(result, tuple) else ([], True)  # or else it has stopped early
                _, high = read.bounds
                if len(pairs) > read.count or (not more and _ends_in(route, high)):  # The region may have split.
                    _compare(read, _with_pairs(_like(read), pairs))
                else:
                    undecided.append(read)

        bounds = [read.bounds for read in reads]
        await self._sender.everywhere(bounds, check, deadline, read_ts=timestamp, group_max=SCANS_TOGETHER_MAX)
        return undecided

    async def _check_alone(self, read: RangeRead) -> None:
        """Repeat a scan as far as the transaction had followed it."""
        again, pages = _like(read), 0
        timeout_s = self._sender.deadlines.left(self._limit.deadline)
        async for pairs in self._reader.pages(_scan_of(read), Hold(self._timestamp), timeout_s):
            _with_pairs(again, pairs)
            pages += 1
            if pages > 1:
                self._limit.renew()
        _compare(read, again)


def _ends_in(route: Route, high: bytes) -> bool:
    """Return True if a range that begins in this region also ends there. An empty bound is no bound."""
    end = route.region.end_key
    return not end or b"" < high <= end


def _scan_of(read: RangeRead) -> Scan:
    limit = None if read.complete else read.count
    return Scan(read.low, read.high, reverse=read.reverse, limit=limit, values=read.values)


def _like(read: RangeRead) -> RangeRead:
    return RangeRead(read.low, read.high, reverse=read.reverse)


def _with_pairs(read: RangeRead, pairs: list[Pair]) -> RangeRead:
    for key, value in pairs:
        read.add(key, value)
    return read


def _compare(read: RangeRead, again: RangeRead) -> None:
    if not read.same_pairs(again):
        raise Conflict(
            "a range has changed since it was scanned", first=read.low, end=read.high or None, hint=RUN_AGAIN
        )
