"""The base of the etcd and TiKV backends: it pages scans, groups writes and repeats attempts.

An engine is one of those two databases. A lease is etcd's way to expire keys: a key that is attached to one is deleted
when it ends.
"""

import random
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

from nokv._ext.base.batch import expiry_after
from nokv.api.types import Timeout
from nokv.client.address import Address
from nokv.client.arguments import Write
from nokv.client.backend import Backend, Pair, Scan
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again
from nokv.client.routing.deadlines import Deadlines
from nokv.errors import NoKVError, NotSupported

if TYPE_CHECKING:
    from nokv.api.types import Row

FIRST_PAGE_ROWS = 32
PAGE_ROWS_MAX = 8192
PAGE_BYTES = 2 << 20
"""The pages of a scan grow from FIRST_PAGE_ROWS, at most fourfold each time, until they reach one of these limits."""
REVERSED_AT_ONCE = 128
"""A reverse scan reads this many rows forwards, and then yields them backwards."""
GROUP_BYTES = 1 << 20
"""Maximum size of the writes in one request, unless it has only one."""

Entry = tuple[bytes, bytes, int]
"""A key, its value, and the id of its lease or 0."""


class AnswerTooLarge(NotSupported):
    """The answer does not fit into one message. The caller asks for fewer keys."""


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class EngineBackend(Backend):
    """A backend for another database. A subclass supplies the single requests at the end of this class."""

    group_keys: ClassVar[int]
    """Maximum number of keys that one request reads or writes."""

    def __init__(self, address: Address, timeout_s: float) -> None:
        hosts = tuple(f"{address.scheme}://{host}" for host in address.hosts)
        hint = f"is {self.mode} running at {', '.join(address.hosts)}?"
        super().__init__(Deadlines(timeout_s, random.randrange, hosts, hint))
        self._address = address

    @property
    def url(self) -> str:
        return self._address.url

    async def timestamp(self, deadline: float) -> int:
        return (await self.hold(deadline)).timestamp

    # -- rows with expiry times, for transfer -------------------------------------------------------------------------
    async def rows(self, low: bytes, high: bytes, timestamp: int) -> AsyncIterator[list[Row]]:
        """Yield pages of (key, value, expires_at_ms). No page is empty."""
        async for page in self._forwards(Scan(low, high), timestamp, timeout_s=None):
            ends = await self._lease_ends({lease for _, _, lease in page if lease}, timestamp)
            yield [(key, value, ends.get(lease)) for key, value, lease in page]

    async def expiries(self, low: bytes, high: bytes, hold: Hold, deadline: float) -> dict[bytes, int]:
        expiries: dict[bytes, int] = {}
        if self.keeps_ttl:
            async for page in self._forwards(Scan(low, high, values=False), hold.timestamp, timeout_s=None):
                ends = await self._lease_ends({lease for _, _, lease in page if lease}, hold.timestamp)
                expiries.update((key, ends[lease]) for key, _, lease in page if lease)
        return expiries

    async def expiring(self, low: bytes, high: bytes) -> bool:
        """Return True if a key of [low, high) has a time to live."""
        if self.keeps_ttl:
            timestamp = await self.timestamp(self.deadlines.deadline(None))
            async for page in self._forwards(Scan(low, high, values=False), timestamp, timeout_s=None):
                if any(lease for _, _, lease in page):
                    return True
        return False

    def check_rows(self, rows: Sequence[Row]) -> None:
        """Raise NotSupported for a row that the server cannot store."""
        self._check([(key, value) for key, value, _ in rows], _expiries(rows))

    async def put_rows(self, rows: Sequence[Row]) -> None:
        """Write the rows in groups. The client's timeout bounds each group."""
        self.check_rows(rows)
        expiries = _expiries(rows)
        for group in self._groups([(key, value) for key, value, _ in rows]):
            await self._write_group(group, expiries, self.deadlines.deadline(None))

    # -- reads --------------------------------------------------------------------------------------------------------
    async def read_keys(self, keys: list[bytes], read_ts: int, deadline: float, follower: bool) -> list[bytes | None]:
        wanted = [key for key in dict.fromkeys(keys) if key]  # These servers refuse the empty key, and never have it.
        values: dict[bytes, bytes] = {}
        done = 0
        count = self.group_keys  # falls if the values are too large for one answer
        while done < len(wanted):
            group = wanted[done : done + count]
            try:
                pairs, read_ts = await self._read_group(group, read_ts, deadline)
            except AnswerTooLarge:
                if len(group) == 1:
                    raise
                count = max(1, len(group) // 4)
                continue
            values.update(pairs)
            done += len(group)
        return [values.get(key) for key in keys]

    async def pages(self, scan: Scan, hold: Hold, timeout_s: Timeout) -> AsyncIterator[list[Pair]]:
        walk = self._backwards if scan.reverse else self._forwards
        async for page in walk(scan, hold.timestamp, timeout_s):
            yield [(key, value) for key, value, _ in page]

    async def _forwards(self, scan: Scan, timestamp: int, timeout_s: Timeout) -> AsyncIterator[list[Entry]]:
        """Yield pages in key order.

        The servers limit an answer only by its number of rows, so the size of each page determines the next row count.
        """
        # The cap lets `_backwards` read a part with one request: a page with a row to spare shows that the range ends.
        count = min(scan.limit or FIRST_PAGE_ROWS, REVERSED_AT_ONCE + 1)
        while not scan.high or scan.low < scan.high:
            try:
                page = await self._read_range(scan._replace(limit=count), timestamp, self.deadlines.deadline(timeout_s))
            except AnswerTooLarge:  # Ask again for fewer rows, unless a single one is too large.
                if count == 1:
                    raise
                count = max(1, count // 8)
                continue
            if page:
                yield page
            if len(page) < count:  # A page that is not full is the last one.
                return

            # Ask next for as many rows as would fill PAGE_BYTES, from just after the last key.
            size = sum(len(key) + len(value) for key, value, _ in page)
            fitting = count * PAGE_BYTES // (size + 1)  # The 1 avoids a division by zero.
            count = max(1, min(4 * count, PAGE_ROWS_MAX, fitting))
            last_key, _, _ = page[-1]
            scan = scan._replace(low=last_key + b"\0")

    async def _keys_in(self, low: bytes, high: bytes, hold: Hold, timeout_s: Timeout = None) -> list[bytes]:
        """Return the keys of [low, high) at the timestamp of `hold`."""
        pages = self._forwards(Scan(low, high, values=False), hold.timestamp, timeout_s)
        return [key async for page in pages for key, _, _ in page]

    async def _backwards(self, scan: Scan, timestamp: int, timeout_s: Timeout) -> AsyncIterator[list[Entry]]:
        """Yield pages in reverse key order, by cutting the range into parts in one forward pass and reading those.

        TiKV's package cannot scan backwards, and etcd would load and sort the whole range for every page.
        """
        starts: list[bytes] = []
        async for page in self._forwards(Scan(scan.low, scan.high, values=False), timestamp, timeout_s):
            starts += [key for key, _, _ in page[::REVERSED_AT_ONCE]]
        high = scan.high
        for low in reversed(starts):
            part = Scan(low, high, limit=REVERSED_AT_ONCE + 1, values=scan.values)
            yield [entry async for page in self._forwards(part, timestamp, timeout_s) for entry in page][::-1]
            high = low

    # -- writes -------------------------------------------------------------------------------------------------------
    async def write(self, writes: Sequence[Write], deadline: float) -> None:
        await self._write_groups(writes, {}, deadline)

    async def put_whole(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        """Write the pairs in one transaction, whose limits are those of the server."""
        values = dict(pairs)
        expiries = {} if ttl_ms is None else dict.fromkeys(values, expiry_after(now_ms(), ttl_ms))
        self._check(pairs, expiries)
        try:
            await self._write_group(list(values.items()), expiries, deadline)
        except NoKVError as error:
            if len(values) > self.group_keys or isinstance(error, NotSupported):
                error.add_note("this put_many was one transaction; for a large load pass atomic=False")
            raise

    async def put_expiring(self, pairs: Sequence[Pair], ttl_ms: int | None, deadline: float) -> None:
        assert ttl_ms is not None
        await self._write_groups(pairs, dict.fromkeys(dict(pairs), expiry_after(now_ms(), ttl_ms)), deadline)

    async def _write_groups(self, writes: Sequence[Write], expiries: Mapping[bytes, int], deadline: float) -> None:
        """Write one group after another. An error says how many writes have happened before it."""
        self._check(writes, expiries)
        done = 0
        try:
            for group in self._groups(writes):
                await self._write_group(group, expiries, deadline)
                done += len(group)
        except NoKVError as error:
            if done:
                error.add_note(f"the first {done} of {len(writes)} writes have happened")
            raise

    def _groups(self, writes: Sequence[Write]) -> Iterator[list[Write]]:
        """Divide the writes into groups that fit into one request. Only the last write of a key is kept."""
        group: list[Write] = []
        size = 0
        for key, value in dict(writes).items():
            write_bytes = len(key) + len(value or b"")
            if group and (len(group) == self.group_keys or size + write_bytes > GROUP_BYTES):
                yield group
                group, size = [], 0
            group.append((key, value))
            size += write_bytes
        if group:
            yield group

    def _check(self, writes: Sequence[Write], expiries: Mapping[bytes, int]) -> None:
        """Raise NotSupported for a write that the server cannot store."""
        if not all(key for key, _ in writes):
            raise self._absent("the empty key", "use a key of at least one byte")
        if expiries and not self.keeps_ttl:
            raise self._absent("ttl", "delete the key yourself; nokv copy has --drop-ttl")

    # -- errors -------------------------------------------------------------------------------------------------------
    def _absent(self, what: str, hint: str) -> NotSupported:
        return NotSupported(f"{what} is not supported on {self.mode}://", hint=hint)

    async def _repeating[T](self, attempt: Callable[[], Awaitable[T]], deadline: float) -> T:
        """Call `attempt` until it no longer raises Again, which means that it has changed nothing."""
        backoff = self.deadlines.backoff()
        while True:
            self.deadlines.check_open()
            self.stats["attempts"] += 1
            try:
                return await attempt()
            except Again as again:
                self.stats["retries"] += 1
                await self.deadlines.pause(backoff, deadline, again.cause)

    # -- methods that each engine implements --------------------------------------------------------------------------
    async def _lease_ends(self, leases: set[int], timestamp: int) -> Mapping[int, int]:
        """Return the Unix time in milliseconds at which each lease ends."""
        return {}

    @abstractmethod
    async def _read_group(self, keys: list[bytes], read_ts: int, deadline: float) -> tuple[list[Pair], int]:
        """Return the pairs that exist, and the timestamp they were read at. A `read_ts` of 0 means the present."""

    @abstractmethod
    async def _read_range(self, scan: Scan, read_ts: int, deadline: float) -> list[Entry]:
        """Return the first `scan.limit` entries, or fewer if the range ends."""

    @abstractmethod
    async def _write_group(self, writes: Sequence[Write], expiries: Mapping[bytes, int], deadline: float) -> None:
        """Write one group atomically and unconditionally."""


def _expiries(rows: Sequence[Row]) -> dict[bytes, int]:
    """Return the expiry time of each key whose last row has one."""
    last = {key: expires_at_ms for key, _, expires_at_ms in rows}
    return {key: expires_at_ms for key, expires_at_ms in last.items() if expires_at_ms is not None}
