"""Reads all changes of a cluster for a follower, with the requests and the GC pins of a watcher.

A watcher keeps a request waiting at each region, so every batch of writes costs its store an answer. This tail instead
takes a timestamp once a second, and asks each region for everything up to it.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from itertools import count, groupby
from operator import attrgetter

from nokv._ext.base.batch import WriteBatch
from nokv.backup.catalog import Catalog as BackupCatalog
from nokv.backup.chain import Ending, Entry
from nokv.backup.cluster import ClusterReader, is_recovered, read_regions
from nokv.backup.create import name_in, upload_cluster
from nokv.backup.resuming import Resumable
from nokv.backup.storage import Storage
from nokv.backup.tail import READ_BYTES, Broken, Reading, Start
from nokv.backup.upload import Created, Upload
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.loop_thread import LoopThread
from nokv.client.opening import connect_async
from nokv.client.txn.feed import PAGE_BYTES_MIN, PAGES_BYTES, RENEW_S
from nokv.client.txn.listings import ChangeLister
from nokv.client.txn.ordering import CHANGE_BYTES, ChangeOrder
from nokv.cluster.keyspace import (
    AREA_END,
    CATALOG_KEY,
    PLAIN,
    PLAIN_NAME,
    PREFIX_BYTES,
    RESERVED,
    Catalog,
    KeyRange,
    decode_catalog,
    in_area,
    intersection,
    outside_area,
)
from nokv.cluster.mvcc.changes import EXPIRY, WITH_EXPIRIES, WITH_UNDATED, RawChange
from nokv.cluster.raftstore.meta import undated
from nokv.engine.tree.versions import FIRST_FREE_FAMILY, RESERVED_FAMILIES
from nokv.errors import NotSupported, PreconditionFailed, RetryError, Unavailable, UsageError, WrongCluster

POLL_S = 1.0
TIMEOUT_S = 5.0
BASE_TIMEOUT_S = 30.0
ALL_KEYS: list[KeyRange] = [(b"", b"")]
_CATALOG_RANGE = (CATALOG_KEY, CATALOG_KEY + b"\0")  # holds only that key
_FAMILY_ID = slice(len(RESERVED), PREFIX_BYTES)  # the place of the id in the raw key of a named family
_PLAIN_NUMBER = 0  # the id of the plain family in a directory
_PLACEHOLDER_SEQUENCE = 1  # An encoded batch needs a sequence number, which a restore ignores.


class ClusterTail:
    """Implements `Tail`. A change has the timestamp of its commit, however late it is read.

    `find_coordinators` returns the addresses that the cluster has now. It may raise Unavailable."""

    def __init__(self, find_coordinators: Callable[[], Sequence[str]], tls_dir: str | None) -> None:
        self._find_coordinators = find_coordinators
        self._coordinators = coordinators = find_coordinators()
        self._tls_dir = tls_dir
        self._run = LoopThread.shared().run
        client = connect_async(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir)
        with ExitStack() as stack:
            stack.callback(lambda: self._run(client.close()))
            if not isinstance(client.backend, ClusterBackend):
                raise NotSupported("only a directory or a cluster of NoKV can be followed", hint="use backup create")
            self._backend = client.backend
            self._run(self._connect())
            self._resources = stack.pop_all()
        self.knows_times = True
        self.private = True
        self.poll_s = POLL_S
        self._lister = ChangeLister(self._backend.sender, flags=WITH_EXPIRIES | WITH_UNDATED)
        # True after a fetch that stopped early or failed, because `_now` pins only the changes after its timestamp.
        self._pin_needs_renewal = False

    def default_name(self, storage: Storage, earlier: BackupCatalog | None) -> tuple[str, BackupCatalog]:
        with closing(ClusterReader(self._coordinators, at=0, timeout_s=TIMEOUT_S, tls_dir=self._tls_dir)) as reader:
            return name_in(storage, reader, earlier)

    def begin(self) -> Start:
        reader = ClusterReader(self._coordinators, at=0, timeout_s=BASE_TIMEOUT_S, tls_dir=self._tls_dir)
        self._reader = reader
        self._base_resources = self._resources.enter_context(ExitStack())
        self._base_resources.enter_context(closing(reader))
        self._regions = reader.regions
        self._order = ChangeOrder(ALL_KEYS, reader.timestamp)
        self._backlog = Backlog(reader.timestamp, Translator(reader.catalog, reader.families))
        return Start(reader.timestamp, reader.timestamp, reader.families)

    def resume(self, found: Resumable) -> bool:
        lineage, position = found.chain.base.history, found.last.after
        if lineage is None or found.chain.base.source != "cluster":
            return False
        try:
            reader = ClusterReader(self._coordinators, at=position, timeout_s=TIMEOUT_S, tls_dir=self._tls_dir)
            with closing(reader):
                self._run(self._backend.renew_watch(position, ALL_KEYS, RENEW_S))
        except PreconditionFailed, UsageError:  # The cluster has not kept that state, or is another one.
            return False
        # The number of recoveries is that of the region with the most, so only 0 proves that there was none since.
        is_same = (reader.name, reader.identity.database) == (lineage.location, lineage.database)
        if not is_same or reader.identity.incarnation or reader.families.keys() != found.families.keys():
            return False
        self._regions = reader.regions
        self._order = ChangeOrder(ALL_KEYS, position)
        self._backlog = Backlog(position, Translator(reader.catalog, found.families))
        return True

    def make_durable(self) -> None:
        """Do nothing, because a cluster reports only changes that a majority has synced."""

    def store_base(self, upload: Upload) -> Created:
        with self._base_resources:
            return upload_cluster(upload, self._reader)

    def check_base(self) -> None:
        """Do nothing, because the snapshot holds no file."""

    def read(self) -> Reading:
        try:
            is_current = self._run(self._fetch())
            regions = self._run(read_regions(self._backend))
        except (Unavailable, RetryError) as error:
            if set(self._find_coordinators()).isdisjoint(self._coordinators):
                raise Broken(Ending.REPLACED, "its folder names other machines now") from error
            raise
        except WrongCluster as error:
            raise Broken(Ending.REPLACED, error) from error
        except PreconditionFailed as error:
            raise Broken(Ending.MISSED, error) from error
        # The changes of a recovered region continue an older state than the one that the chain has.
        if is_recovered(self._regions, regions):
            raise Broken(Ending.REPLACED, "a region has been recovered")
        self._regions = regions
        return self._backlog.take(self._order.released_ts, is_current=is_current)

    def held_bytes(self) -> int:
        return 0  # The cluster itself limits the time for which it keeps changes.

    def stop_reading(self) -> None:
        self._backlog.clear()

    def close(self) -> None:
        self._resources.close()

    def _deadline(self) -> float:
        return self._backend.deadlines.deadline(None)

    async def _connect(self) -> None:
        await self._backend.founded_ts(self._deadline())  # the answer also has the cluster's id
        await self._now()  # from here on, the cluster keeps all changes

    async def _now(self) -> int:
        """Return a new timestamp, after which the cluster keeps all changes as long as it does for a watcher."""
        return (await self._backend.begin_watch(ALL_KEYS, self._deadline())).timestamp

    async def _fetch(self) -> bool:
        """Collect the changes up to the present and return True, or stop at about READ_BYTES and return False."""
        if self._pin_needs_renewal:
            await self._backend.renew_watch(self._order.released_ts, ALL_KEYS, RENEW_S)
        self._pin_needs_renewal = True  # It stays set if this fetch does not reach `now`.
        now = await self._now()
        while self._order.released_ts < now:
            if self._backlog.size_bytes >= READ_BYTES:
                return False
            parts = [part for bounds in self._order.next_ranges(now) for part in self._backend.known_parts(*bounds)]
            if self._order.is_within_large_commit:  # Such a commit is fetched in key order, one part at a time.
                parts = parts[:1]
            page_bytes = max(PAGE_BYTES_MIN, PAGES_BYTES // len(self._backend.known_parts(b"", b"")))
            requests = (self._fetch_page(low, high, now, page_bytes) for low, high in parts)
            for outcome in await asyncio.gather(*requests, return_exceptions=True):  # none may outlive this read
                if outcome is not None:
                    raise outcome
        self._pin_needs_renewal = False
        return True

    async def _fetch_page(self, low: bytes, high: bytes, until_ts: int, page_bytes: int) -> None:
        page = await self._lister.page(low, high, self._order.resolved_ts(low, high), until_ts, page_bytes)
        if page.end != high and not page.resolved_ts:
            # The range spans regions, so the page is empty and only says where the first region ends. Fetch that region
            # and then the rest. This also caches their routes, so that later rounds can ask all regions at once.
            await self._fetch_page(low, page.end, until_ts, page_bytes)
            if not self._order.is_within_large_commit:
                await self._fetch_page(page.end, high, until_ts, page_bytes)
            return
        self._backlog.add(self._order.add(low, high, page), page.undated)


class Backlog:
    """The changes that `ChangeOrder` has released and no reading has yet. If a read fails, they wait for the next one.

    A region that reaches no coordinator takes *undated* writes, whose timestamps lie at the beginning of the outage.
    The state at a timestamp within such a span may have writes that were made much later, so the span must become a
    gap. A reading therefore ends where a span begins, and again at the first timestamp after it."""

    def __init__(self, after_ts: int, translator: Translator) -> None:
        self.size_bytes = 0
        self._translator = translator
        self._changes: list[RawChange] = []  # in commit order
        self._taken_ts = after_ts
        self._spans: undated.Spans = ()  # those of all regions that do not end before `_taken_ts`

    def add(self, changes: list[RawChange], spans: undated.Spans) -> None:
        self._changes += changes
        self.size_bytes += _size_of(changes)
        self._spans = undated.joined(self._spans, spans) or ()

    def take(self, released_ts: int, *, is_current: bool) -> Reading:
        """Return the next reading. All changes and spans up to `released_ts` must have been added."""
        # 1. Find the end of the reading.
        until = released_ts
        is_blurred = ends_blurred = False
        if self._spans:
            low, high = self._spans[0]
            is_blurred = low <= self._taken_ts and low < released_ts
            until = min(released_ts, high + 1 if is_blurred else low)
            # A span that ends at `released_ts` may still be open. It stays, so that its next part is joined to it.
            ends_blurred = is_blurred and until <= high
            if is_blurred and not ends_blurred:
                self._spans = self._spans[1:]
        self._taken_ts = until

        # 2. Take the changes up to there. Only the first parts of a large commit are later than `released_ts`.
        is_all = until == released_ts
        count = len(self._changes) if is_all else bisect_right(self._changes, until, key=attrgetter("commit_ts"))
        entries = self._translator.entries(self._changes[:count])
        del self._changes[:count]
        self.size_bytes = _size_of(self._changes)
        return Reading(
            entries, until, until, is_current=is_current and is_all, is_blurred=is_blurred, ends_blurred=ends_blurred
        )

    def clear(self) -> None:
        self._changes, self.size_bytes = [], 0


def _size_of(changes: list[RawChange]) -> int:
    return sum(CHANGE_BYTES + len(change.key) + len(change.value or b"") for change in changes)


class Translator:
    """Turns a cluster's raw changes into the write batches of a directory, one for each commit.

    Each raw value begins with its expiry time. The catalog of families is a key like any other, so its changes arrive
    in order with the rest. A family has one id in the cluster, and another in a directory, here called its *number*."""

    def __init__(self, catalog: Catalog, families: dict[str, int]) -> None:
        self._catalog = catalog
        self._numbers = {family: families[name] for name, family in catalog.ids.items()}  # by the id in the cluster

    def entries(self, changes: list[RawChange]) -> list[Entry]:
        entries: list[Entry] = []
        for commit_ts, commit in groupby(changes, attrgetter("commit_ts")):
            batch = WriteBatch()
            for change in commit:
                if change.end is not None:
                    self._delete_range(batch, change.key, change.end)
                elif change.key != CATALOG_KEY:
                    self._write(batch, change)
                else:  # the writes so far use the ids of the previous catalog, so they end their batch
                    if len(batch):
                        entries.append(Entry(commit_ts, batch.payload(_PLACEHOLDER_SEQUENCE)))
                    catalog = decode_catalog(change.value and change.value[EXPIRY.size :])
                    entries.append(Entry(commit_ts, self._change_families(catalog)))
                    batch = WriteBatch()
            if len(batch):
                entries.append(Entry(commit_ts, batch.payload(_PLACEHOLDER_SEQUENCE)))
        return entries

    def _write(self, batch: WriteBatch, change: RawChange) -> None:
        raw, value = change.key, change.value
        if in_area(raw):
            key = raw[PREFIX_BYTES:]
            number = self._numbers.get(int.from_bytes(raw[_FAMILY_ID]))
            if number is None:
                return  # no reader sees a write to a family that has been dropped
        else:
            key = PLAIN.unwrap(raw)
            number = _PLAIN_NUMBER
        if value is None:
            batch.delete(key, number)
        else:
            (expires_at_ms,) = EXPIRY.unpack_from(value)  # 0 if the value never expires
            batch.put(key, value[EXPIRY.size :], number, expires_at_ms=expires_at_ms or None)

    def _delete_range(self, batch: WriteBatch, low: bytes, high: bytes) -> None:
        """Add a delete of the raw range [low, high) to `batch`, for each family that it applies to."""
        if outside_area(low, high):
            batch.delete_range(_plain_bound(low), _plain_bound(high) if high else None)
            # The catalog and the named families are stored between plain keys (nokv/cluster/keyspace.py). No family's
            # range includes the catalog, so a range that does is one of plain keys, which skips the families inside it.
            if intersection(low, high, *_CATALOG_RANGE):
                return
        for name, family in self._catalog.ids.items():
            space = self._catalog.find(name)
            family_low, family_high = space.bounds(b"", b"")
            if common := intersection(low, high, family_low, family_high):
                common_low, common_high = common
                end = None if common_high == family_high else space.unwrap(common_high)
                batch.delete_range(space.unwrap(common_low), end, self._numbers[family])

    def _change_families(self, catalog: Catalog) -> dict[str, int]:
        """Give each new family a free id of a directory, and return the ids of all by name."""
        numbers = {family: self._numbers[family] for family in catalog.ids.values() if family in self._numbers}
        free = (number for number in count(FIRST_FREE_FAMILY) if number not in numbers.values())
        for name, family in catalog.ids.items():
            if family not in numbers:
                numbers[family] = RESERVED_FAMILIES.get(name) or next(free)
        self._catalog = catalog
        self._numbers = numbers
        return {PLAIN_NAME: _PLAIN_NUMBER, **{name: numbers[family] for name, family in catalog.ids.items()}}


def _plain_bound(raw: bytes) -> bytes:
    """Return the first plain key that is not below this raw key."""
    return AREA_END if in_area(raw) else PLAIN.unwrap(raw)
