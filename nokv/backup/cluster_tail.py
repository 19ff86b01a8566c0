"""Reads all changes of a cluster for a follower, with the requests and the holds of a watcher.

A watcher keeps a request waiting at each region, so every batch of writes costs its store an answer. This tail instead
takes a timestamp once a second, and asks each region for everything up to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import count, groupby
from operator import attrgetter

from nokv._ext.base.batch import WriteBatch
from nokv.backup.chain import Ending, Entry
from nokv.backup.cluster import ClusterReader, name_of_cluster
from nokv.backup.create import upload_cluster
from nokv.backup.tail import READ_BYTES, Broken, Reading, Start
from nokv.backup.upload import Created, Say, Upload
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.loop_thread import LoopThread
from nokv.client.opening import connect_async
from nokv.client.txn.feed import PAGE_BYTES_MIN, PAGES_BYTES, RENEW_S
from nokv.client.txn.listings import ChangeLister
from nokv.client.txn.ordering import CHANGE_BYTES, ChangeOrder
from nokv.engine.tree.versions import FIRST_FREE_FAMILY, RESERVED_FAMILIES
from nokv.errors import NotSupported, PreconditionFailed, WrongCluster
from nokv.keyspace import (
    AREA_END,
    AREA_START,
    CATALOG_KEY,
    PLAIN,
    PLAIN_NAME,
    PREFIX_BYTES,
    Catalog,
    KeyRange,
    decode_catalog,
    in_area,
    intersection,
    outside_area,
)
from nokv.mvcc.changes import EXPIRY, RawChange

__all__ = ["ClusterTail", "Translator"]

POLL_S = 1.0
TIMEOUT_S = 5.0
BASE_TIMEOUT_S = 30.0
ALL_KEYS: list[KeyRange] = [(b"", b"")]


class ClusterTail:
    """Implements `Tail`. A change has the timestamp of its commit, however late it is read."""

    def __init__(self, coordinators: Sequence[str], tls_dir: str | None, say: Say) -> None:
        self._coordinators, self._tls_dir, self._say = coordinators, tls_dir, say
        self._run = LoopThread.shared().run
        client = connect_async(coordinators, timeout_s=TIMEOUT_S, tls_dir=tls_dir)
        with ExitStack() as stack:
            stack.callback(lambda: self._run(client.close()))
            if not isinstance(client.backend, ClusterBackend):
                raise NotSupported("only a directory or a cluster of NoKV can be followed", hint="use backup create")
            self._backend = client.backend
            self._run(self._connect())
            self._resources = stack.pop_all()
        self.name, self.private, self.poll_s = name_of_cluster(client), True, POLL_S
        self._lister = ChangeLister(self._backend.sender, with_expiries=True)
        self._released: list[RawChange] = []  # they stay here if a later request of the same read fails
        self._released_bytes = 0
        self._is_behind = False

    def begin(self) -> Start:
        reader = ClusterReader(self._coordinators, at=0, timeout_s=BASE_TIMEOUT_S, tls_dir=self._tls_dir)
        self._reader, self._base_resources = reader, self._resources.enter_context(ExitStack())
        self._base_resources.enter_context(closing(reader))
        self._order = ChangeOrder(ALL_KEYS, reader.timestamp)
        self._translator = Translator(reader.catalog, reader.families)
        return Start(reader.timestamp, reader.timestamp, reader.families)

    def store_base(self, upload: Upload) -> Created:
        with self._base_resources:
            return upload_cluster(upload, self._reader, self._say)

    def read(self) -> Reading:
        try:
            self._run(self._fetch())
        except WrongCluster as error:
            raise Broken(Ending.REPLACED, error) from error
        except PreconditionFailed as error:
            raise Broken(Ending.MISSED, error) from error
        changes, self._released, self._released_bytes = self._released, [], 0
        until = self._order.released_ts
        return Reading(self._translator.entries(changes), until, until, is_current=not self._is_behind)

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

    async def _fetch(self) -> None:
        """Collect the changes up to the present, or about READ_BYTES of them."""
        if self._is_behind:  # otherwise the previous call of `_now` holds the position
            await self._backend.renew_watch(self._order.released_ts, ALL_KEYS, RENEW_S)
        self._is_behind = True
        now = await self._now()
        while self._order.released_ts < now:
            if self._released_bytes >= READ_BYTES:
                return
            parts = [part for bounds in self._order.next_ranges(now) for part in self._backend.known_parts(*bounds)]
            parts = parts[:1] if self._order.is_within_large_commit else parts
            page_bytes = max(PAGE_BYTES_MIN, PAGES_BYTES // len(self._backend.known_parts(b"", b"")))
            requests = (self._fetch_page(low, high, now, page_bytes) for low, high in parts)
            for outcome in await asyncio.gather(*requests, return_exceptions=True):  # none may outlive this read
                if outcome is not None:
                    raise outcome
        self._is_behind = False

    async def _fetch_page(self, low: bytes, high: bytes, until_ts: int, page_bytes: int) -> None:
        page = await self._lister.page(low, high, self._order.resolved_ts(low, high), until_ts, page_bytes)
        if page.end != high and not page.resolved_ts:
            # The range spans regions. The rest must be looked up now, because the first part may never be behind.
            await self._fetch_page(low, page.end, until_ts, page_bytes)
            if not self._order.is_within_large_commit:
                await self._fetch_page(page.end, high, until_ts, page_bytes)
            return
        if not page.has_expiries and any(change.value is not None for change in page.changes):
            hint = "upgrade all stores first (docs/guide/upgrading.md)"
            raise NotSupported("a store of release 0.8.0 or earlier does not report expiry times", hint=hint)
        released = self._order.add(low, high, page)
        self._released += released
        self._released_bytes += sum(CHANGE_BYTES + len(change.key) + len(change.value or b"") for change in released)


class Translator:
    """Turns a cluster's raw changes into the write batches of a directory, one for each commit.

    Each raw value begins with its expiry time. The catalog of families is a key like any other, so its changes arrive
    in order with the rest."""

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
                    entries += [Entry(commit_ts, batch.payload(1))] if len(batch) else []
                    catalog = decode_catalog(change.value and change.value[EXPIRY.size :])
                    entries.append(Entry(commit_ts, self._change_families(catalog)))
                    batch = WriteBatch()
            if len(batch):
                entries.append(Entry(commit_ts, batch.payload(1)))
        return entries

    def _write(self, batch: WriteBatch, change: RawChange) -> None:
        _, raw, value, _ = change
        if in_area(raw):
            key, number = raw[PREFIX_BYTES:], self._numbers.get(int.from_bytes(raw[PREFIX_BYTES - 4 : PREFIX_BYTES]))
            if number is None:
                return  # no reader sees a write to a family that has been dropped
        else:
            key, number = PLAIN.unwrap(raw), 0
        if value is None:
            batch.delete(key, number)
        else:
            batch.put(key, value[EXPIRY.size :], number, expires_at_ms=EXPIRY.unpack_from(value)[0] or None)

    def _delete_range(self, batch: WriteBatch, low: bytes, high: bytes) -> None:
        if outside_area(low, high):  # the named families lie between plain keys, and a plain range leaves them out
            batch.delete_range(_plain_bound(low), _plain_bound(high) if high else None)
            if intersection(low, high, AREA_START, AREA_START + b"\0"):
                return
        for name, family in self._catalog.ids.items():
            space = self._catalog.find(name)
            first, last = space.bounds(b"", b"")
            if common := intersection(low, high, first, last):
                end = None if common[1] == last else space.unwrap(common[1])
                batch.delete_range(space.unwrap(common[0]), end, self._numbers[family])

    def _change_families(self, catalog: Catalog) -> dict[str, int]:
        """Give each new family a free id of a directory, and return the ids of all by name."""
        numbers = {family: self._numbers[family] for family in catalog.ids.values() if family in self._numbers}
        free = (number for number in count(FIRST_FREE_FAMILY) if number not in numbers.values())
        for name, family in catalog.ids.items():
            if family not in numbers:
                numbers[family] = RESERVED_FAMILIES.get(name) or next(free)
        self._catalog, self._numbers = catalog, numbers
        return {PLAIN_NAME: 0, **{name: numbers[family] for name, family in catalog.ids.items()}}


def _plain_bound(raw: bytes) -> bytes:
    """Return the first plain key that is not below this raw key."""
    return AREA_END if in_area(raw) else PLAIN.unwrap(raw)
