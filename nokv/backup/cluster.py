"""Reads all families of a cluster at one timestamp, in the order of a directory."""

import contextlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.api.hidden import RECORDS_FAMILY
from nokv.backup.bulk import directory_ids
from nokv.backup.cluster_scans import KeyRange, Page, divide, read_ahead
from nokv.backup.cluster_times import check_issued
from nokv.backup.transfer.cluster import AsyncClusterRows
from nokv.backup.transfer.digest import ContentDigest
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.hold import HOLD_MS
from nokv.client.loop_thread import LoopThread
from nokv.client.routing.routes import Route
from nokv.cluster.keyspace import HISTORY_KEY
from nokv.engine.directory.history import Identity, decode_identity
from nokv.errors import Busy, NoKVError
from nokv.rpc.cluster import founded_ms
from nokv.rpc.region import EPOCH_JUMP, Region
from nokv.rpc.tls import load_tls

if TYPE_CHECKING:
    from nokv.api.types import Row


def name_of_cluster(client: Any) -> str:
    """Return the default name of the source. The client must have reached its cluster, to know the id."""
    known = getattr(getattr(client, "cluster", None), "value", "")
    return f"cluster:{known or ','.join(sorted(client.coordinators))}"


async def read_regions(backend: Any) -> list[Region]:
    """Return the regions in order, each at least as new as in the last answer to this client. etcd has none."""

    async def region_of(route: Route) -> Region:
        return route.region

    regions: list[Region] = []
    while isinstance(backend, ClusterBackend) and (not regions or regions[-1].end_key):
        key = regions[-1].end_key if regions else b""
        regions.append(await backend.sender.at(key, region_of, backend.deadlines.deadline(None)))
    return regions


def is_recovered(before: Sequence[Region], after: Sequence[Region]) -> bool:
    """Return True if a region has been recovered, and so may have lost writes, between two calls of `read_regions`."""
    ends = [region.end_key for region in before[:-1]]
    return any(region.epoch.is_recovered_since(before[bisect_right(ends, region.start_key)].epoch) for region in after)


class ClusterReader:
    """Reads the rows of a cluster from one snapshot, which it keeps until it is closed.

    `families` gives each family the id that it has in the rows, and `seen` is the digest of the rows so far, without
    the hidden ones. `seed` is the directory from which the cluster has grown, if the promotion has recorded it."""

    def __init__(self, coordinators: Sequence[str], *, at: int, timeout_s: float, tls_dir: str | None) -> None:
        """Take the snapshot at the timestamp `at`, or at the present one if that is 0."""
        self._run = LoopThread.shared().run
        self._store = store = AsyncClusterRows(coordinators, timeout_s=timeout_s, tls_dir=tls_dir)
        self._tls = load_tls(tls_dir)
        self._pages = read_ahead(store, ())
        self.seen = ContentDigest()
        self.may_lack_writes = False
        try:
            # The present timestamp is needed in any case, because `at` is checked against it.
            self.timestamp = self._run(store.pin(renew_ms=HOLD_MS))
            if at:
                check_issued(at, self.timestamp, store.client.coordinators, self._tls)
                self.timestamp = self._run(store.pin(at, renew_ms=HOLD_MS))
            self.catalog = self._run(store.catalog())
            self.regions = self._run(read_regions(store.client.backend))
            self.seed = self._run(self._read_seed()) if self.regions else None
        except BaseException:
            self.close()
            raise
        self.families = directory_ids(self.catalog.ids)
        self.name = name_of_cluster(store.client)
        backend = store.client.backend
        self.founded_ms = founded_ms(backend.cluster.value) if isinstance(backend, ClusterBackend) else 0
        recoveries = max(
            (min(one.epoch.version, one.epoch.conf_version) // EPOCH_JUMP for one in self.regions), default=0
        )
        self.identity = (self.seed or Identity())._replace(
            location=self.name, incarnation=recoveries, position=self.timestamp
        )

    async def _read_seed(self) -> Identity | None:
        backend = self._store.client.backend
        deadline = backend.deadlines.deadline(None)
        (record,) = await backend.read_keys([HISTORY_KEY], self.timestamp, deadline, follower=False)
        return None if record is None else decode_identity(record, "the cluster's record of its history")

    def check_not_recovered(self) -> None:
        """Raise Busy if the rows may mix the states before and after a recovery."""
        if is_recovered(self.regions, self._run(read_regions(self._store.client.backend))):
            raise Busy("a region was recovered while the cluster was being read", hint="run the command again")

    def now(self) -> int:
        """Return a new timestamp of the cluster. Unlike `timestamp()`, it does not keep versions for ten minutes."""

        async def take() -> int:
            backend = self._store.client.backend
            return (await backend.hold(backend.deadlines.deadline(None))).timestamp

        return self._run(take())

    def estimate_bytes(self) -> int:
        """Estimate the size of all keys and values. Return 0 if that is not possible."""
        return sum(self._run(self._store.family(name)).estimate_bytes() for name in self.families)

    def _ranges(self) -> list[KeyRange]:
        """Return the part of each family in each region. That only divides the work, so stale routes do no harm."""
        starts: list[bytes] = []
        with contextlib.suppress(NoKVError):
            admin = connect_admin(self._store.client.coordinators, self._tls)
            routes = admin.run(Admin.ask_coordinators, lambda one: one.all_routes())
            starts = [route.region.start_key for route in routes]
        return [keys for name in self.families for keys in divide(name, self.catalog.find(name), starts)]

    def pages(self) -> Iterator[tuple[int, Sequence[Row]]]:
        """Yield family ids with some of their rows, in order. A second call starts again, at the same timestamp."""

        async def restart(ranges: list[KeyRange]) -> None:
            await self._pages.aclose()
            self._pages = read_ahead(self._store, ranges)

        async def following() -> Page | None:
            async for page in self._pages:
                return page
            return None

        self._run(restart(self._ranges()))
        self.seen = ContentDigest()
        while (page := self._run(following())) is not None:
            name, rows = page
            if name != RECORDS_FAMILY:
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
        """Return sentences for the user about the data that the rows do not include. A running cluster has none."""
        return []

    def close(self) -> None:
        async def finish() -> None:
            with contextlib.suppress(RuntimeError):  # it still runs, because an interrupt is cancelling it
                await self._pages.aclose()
            await self._store.close()

        self._run(finish())
