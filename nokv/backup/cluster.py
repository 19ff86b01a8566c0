"""Reads all families of a cluster at one timestamp, in the order of a directory."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv.backup.bulk import directory_ids
from nokv.backup.transfer.cluster import AsyncClusterRows
from nokv.backup.transfer.digest import ContentDigest
from nokv.client.hold import HOLD_MS
from nokv.client.loop_thread import LoopThread
from nokv.cluster.clients.blocking import RootAdmin, ask_coordinators, first_answer
from nokv.cluster.keyspace import Keyspace, in_area
from nokv.cluster.timestamps import physical_ms
from nokv.errors import NoKVError, PreconditionFailed, UsageError
from nokv.rpc.tls import load_tls

if TYPE_CHECKING:
    from nokv.api.types import Row

__all__ = ["ClusterReader", "name_of_cluster"]

REGIONS_AT_ONCE = 2  # the one that is being read, and the next
PAGES_AHEAD_MAX = 4  # per region, of at most about 2 MiB each; at this limit the region's scan waits
EARLIEST_MS = 1_577_836_800_000  # 2020: no cluster is older

_Page = tuple[str, "Sequence[Row]"]
"""The name of a family, and some of its rows."""
_PageQueue = asyncio.Queue["Sequence[Row] | Exception"]


class _Scan(NamedTuple):
    """The task that reads one region's part of a family, and the pages that it has read ahead."""

    family: str
    task: asyncio.Task[None]
    queue: _PageQueue


def name_of_cluster(client: Any) -> str:
    """Return the default name of the source. The client must have reached its cluster, to know the id."""
    known = getattr(getattr(client, "cluster", None), "value", "")
    return f"cluster:{known or ','.join(sorted(client.coordinators))}"


class ClusterReader:
    """Reads the rows of a cluster from one snapshot, which it keeps until it is closed.

    `families` gives each family the id that it has in the rows, and `seen` is the digest of the rows so far."""

    def __init__(self, coordinators: Sequence[str], *, at: int, timeout_s: float, tls_dir: str | None) -> None:
        """Take the snapshot at the timestamp `at`, or at the present one if that is 0."""
        self._run = LoopThread.shared().run
        self._store = store = AsyncClusterRows(coordinators, timeout_s=timeout_s, tls_dir=tls_dir)
        self._tls = load_tls(tls_dir)
        self._starts: list[bytes] = []  # the raw start keys of the regions, in order
        self._pages = self._read()
        self.seen = ContentDigest()
        try:
            # The present timestamp is needed in any case, because `at` is checked against it.
            self.timestamp = self._run(store.pin(renew_ms=HOLD_MS))
            if at:
                self._check_issued(at, self.timestamp)
                self.timestamp = self._run(store.pin(at, renew_ms=HOLD_MS))
            self.catalog = self._run(store.catalog())
        except BaseException:
            self.close()
            raise
        self.families = directory_ids(self.catalog.ids)
        self.name = name_of_cluster(store.client)

    def now(self) -> int:
        """Return a new timestamp of the cluster. Unlike `timestamp()`, it does not keep versions for ten minutes."""

        async def take() -> int:
            backend = self._store.client.backend
            return (await backend.hold(backend.deadlines.deadline(None))).timestamp

        return self._run(take())

    def _check_issued(self, at: int, now: int) -> None:
        """Raise unless the cluster can have issued the timestamp `at`."""
        hint = "nokv backup mark prints a timestamp that the cluster keeps for ten minutes"
        if at > now:
            raise UsageError(f"timestamp {at} is in the future: the cluster is at {now}", hint=hint)
        if physical_ms(at) < self._founded_ms():
            raise PreconditionFailed(f"timestamp {at} is older than the cluster", hint=hint)

    def _founded_ms(self) -> int:
        """Return the time of the meta-root's first event, or EARLIEST_MS if it has been trimmed or cannot be read."""

        def first_event(address: str) -> int:
            with RootAdmin(address, tls=self._tls) as root:
                return max([EARLIEST_MS, *(e.time_ms for e in root.read(1, 1).events if e.token.revision == 1)])

        try:
            status = ask_coordinators(self._store.client.coordinators, lambda one: one.status(), self._tls)
            return first_answer([root.address for root in status.meta_roots], first_event)
        except NoKVError:
            return EARLIEST_MS

    def estimate_bytes(self) -> int:
        """Estimate the size of all keys and values. Return 0 if that is not possible."""
        return sum(self._run(self._store.family(name)).estimate_bytes() for name in self.families)

    def _find_regions(self) -> None:
        """Learn where the regions begin. That only divides the work, so it may be stale or unknown."""
        with contextlib.suppress(NoKVError):
            routes = ask_coordinators(self._store.client.coordinators, lambda one: one.all_routes(), self._tls)
            self._starts = sorted({route.region.start_key for route in routes})

    def pages(self) -> Iterator[tuple[int, Sequence[Row]]]:
        """Yield family ids with some of their rows, in order. A second call starts again, at the same timestamp."""

        async def restart() -> None:
            await self._pages.aclose()
            self._pages = self._read()

        async def following() -> _Page | None:
            async for page in self._pages:
                return page
            return None

        self._find_regions()
        self._run(restart())
        self.seen = ContentDigest()
        while (page := self._run(following())) is not None:
            name, rows = page
            self.seen.add([(key, value) for key, value, _ in rows], name)
            yield self.families[name], rows

    def row(self, family: int, key: bytes) -> Row | None:
        """Return the row that has this key in the family with this id, if there is one."""

        async def look_up(name: str) -> Row | None:
            store = await self._store.family(name)
            found = [row async for page in store.rows(key, key + b"\0") for row in page]
            return found[0] if found else None

        names = [name for name, number in self.families.items() if number == family]
        return self._run(look_up(names[0])) if names else None

    def left_out(self) -> list[str]:
        """Return sentences for the user about the data that the rows do not include."""
        return self._store.left_out()

    def close(self) -> None:
        async def finish() -> None:
            with contextlib.suppress(RuntimeError):  # it still runs, because an interrupt is cancelling it
                await self._pages.aclose()
            await self._store.close()

        self._run(finish())

    async def _read(self) -> AsyncGenerator[_Page, None]:
        """Yield the pages of all families in order, while the next region is already being scanned."""
        ranges = deque((name, *bounds) for name in self.families for bounds in self._divided(self.catalog.find(name)))
        scans: deque[_Scan] = deque()
        try:
            while ranges or scans:
                while ranges and len(scans) < REGIONS_AT_ONCE:
                    name, low, high = ranges.popleft()
                    queue: _PageQueue = asyncio.Queue(PAGES_AHEAD_MAX)
                    scans.append(_Scan(name, asyncio.create_task(self._scan(name, low, high, queue)), queue))

                # Only the oldest scan is read. It delivers a page, an error, or an empty page at its end.
                oldest = scans[0]
                page = await oldest.queue.get()
                if isinstance(page, Exception):
                    raise page
                if page:
                    yield oldest.family, page
                else:
                    scans.popleft()
        finally:
            for scan in scans:
                scan.task.cancel()

    def _divided(self, space: Keyspace) -> list[tuple[bytes, bytes]]:
        """Cut a family's keys into one range for each region. An empty upper bound means no bound."""
        # The raw keys of a family begin with its prefix. The plain family, with the id 0, has those of no other family.
        inside = (key for key in self._starts if (key.startswith(space.prefix) if space.id else not in_area(key)))
        return list(pairwise([*sorted({b"", *map(space.unwrap, inside)}), b""]))

    async def _scan(self, name: str, low: bytes, high: bytes, queue: _PageQueue) -> None:
        """Put the pages of one range into `queue`. An empty page marks its end."""
        try:
            family = await self._store.family(name)
            async for page in family.rows(low or None, high or None):
                await queue.put(page)
            await queue.put(())
        except Exception as error:  # the reader raises it
            await queue.put(error)
