"""Splits and merges the regions of a real cluster, and moves replicas and leaders, while clients use it."""

import contextlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.merge import merge_regions, regions_at
from nokv.admin.maintenance.move import move_region
from nokv.admin.maintenance.split import split_region
from nokv.cluster.clients.store import RegionStatus
from nokv.errors import NoKVError, PreconditionFailed
from nokv.local.cluster import LocalCluster, ProcessRecord
from tests.support.admin import AdminClient

WAIT_S = 10.0
PAUSE_S = 1.0
REGIONS_MIN = 3
REGIONS_MAX = 16


class RegionChanges:
    """Makes random changes to regions. `borders` are the keys at which a region may be split."""

    def __init__(
        self, cluster: LocalCluster, rng: random.Random, borders: Sequence[bytes], *, joins: bool = False
    ) -> None:
        self.cluster = cluster
        self.rng = rng
        self.borders = borders
        self.done: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        """Refusals are expected from a store that has just been killed or is lagging."""
        self._failure: BaseException | None = None
        self._ending = threading.Event()
        self._table: dict[str, Callable[[], None]] = {
            "split": self._divide if joins else self._split,
            "merge": self._merge,
            "move": self._move,
            "transfer": self._transfer,
        }

    @contextlib.contextmanager
    def going_on(self) -> Iterator[None]:
        """Make changes on a background thread during the block, and re-raise the thread's exception at the end."""
        self._ending.clear()
        thread = threading.Thread(target=self._run, name="changes of regions")
        thread.start()
        try:
            yield
        finally:
            self._ending.set()
            thread.join()
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        try:
            while not self._ending.wait(self.rng.uniform(0, 2 * PAUSE_S)):
                kind = self.rng.choice(list(self._table))
                try:
                    self._table[kind]()
                except NoKVError as error:
                    self.refused[f"{kind}: {type(error).__name__}: {error}"[:160]] += 1
                else:
                    self.done[kind] += 1
        except BaseException as error:
            self._failure = error

    def leaders(self) -> dict[int, ProcessRecord]:
        """Wait until every region has a leader, and return the leader's process by region id."""
        deadline = time.monotonic() + 3 * WAIT_S
        while True:
            found: dict[int, ProcessRecord] = {}
            hosted: set[int] = set()
            for record in self.cluster.role("store"):
                with contextlib.suppress(NoKVError), AdminClient(record.address, timeout_s=1.0) as store:
                    status = store.execution_status()
                    found |= dict.fromkeys(status.leader_region_ids, record)
                    hosted |= {region.region_id for region in status.regions}
            if found and found.keys() == hosted:
                return found
            assert time.monotonic() < deadline, f"without a leader: {sorted(hosted - found.keys())}"
            time.sleep(0.05)  # polling interval

    def _some_region(self) -> tuple[ProcessRecord, RegionStatus]:
        region_id, record = self.rng.choice(sorted(self.leaders().items(), key=lambda item: item[0]))
        with AdminClient(record.address) as store:
            status = store.region_status(region_id)
        if not status.hosted:  # An earlier change that timed out may still take effect.
            raise PreconditionFailed("the region has been moved or merged meanwhile")
        return record, status

    def _admin(self) -> Admin:
        return connect_admin(self.cluster.coordinator_addresses, wait_s=WAIT_S, poll_s=0.1)

    # -- the changes --------------------------------------------------------------------------------------------------
    def _split(self) -> None:
        if len(self.leaders()) >= REGIONS_MAX:
            raise PreconditionFailed("there are enough regions")
        self._admin().run(split_region, self.rng.choice(self.borders))

    def _divide(self) -> None:
        """Split a region at several borders, as for a copy, so that the stores join the parts again."""
        record, status = self._some_region()
        with AdminClient(record.address) as store:
            for key in sorted(filter(status.region.contains, self.borders), reverse=True)[:-1:2]:
                store.split_region(status.region.region_id, key, WAIT_S, for_copy=True)

    def _merge(self) -> None:
        """Merge a random region with the next one."""
        _, status = self._some_region()
        assert status.region is not None
        if not status.region.end_key or len(self.leaders()) <= REGIONS_MIN:
            raise PreconditionFailed("the region is the last one, or there are too few")
        self._admin().run(merge_regions, *self._admin().run(regions_at, status.region.end_key))

    def _transfer(self) -> None:
        record, status = self._some_region()
        assert status.region is not None
        others = [peer.peer_id for peer in status.region.peers if peer.peer_id != status.local_peer_id]
        with AdminClient(record.address) as store:
            store.transfer_leader(status.region.region_id, self.rng.choice(others), WAIT_S)

    def _move(self) -> None:
        _, status = self._some_region()
        assert status.region is not None
        present = {peer.store_id for peer in status.region.peers}
        every = map(set, itertools.combinations([store.id for store in self.cluster.role("store")], 3))
        stores = self.rng.choice([stores for stores in every if stores != present])
        self._admin().run(move_region, status.region.region_id, stores)
