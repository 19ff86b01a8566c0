"""Fixtures for tests of applications: an empty database, and a real cluster on this machine. docs/testing.md.

pytest loads this file in every project that has nokv installed, so it imports nothing of nokv before a fixture is used.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    import nokv
    from nokv.client import ClusterClient
    from nokv.local.cluster import LocalCluster
    from nokv.local.etcd import EtcdThread

__all__ = ["NokvCluster", "nokv_cluster", "nokv_db", "nokv_etcd"]

CLEAN_S = 30.0


class NokvCluster:
    """Real processes on loopback: one coordinator, one meta-root, and stores named store-1, store-2, ..."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._clients: list[ClusterClient] = []

    @property
    def coordinators(self) -> list[str]:
        """For `nokv.connect`, also in another process."""
        return list(self._cluster.coordinator_addresses)

    def connect(self, **options: Any) -> ClusterClient:
        """A client; it is closed when the test ends."""
        import nokv

        client = nokv.connect(self.coordinators, **options)
        self._clients.append(client)
        return client

    def kill(self, name: str) -> None:
        """As `kill -9` does. Before the next test it runs again."""
        self._cluster.kill(name)

    def start(self, name: str) -> None:
        """Returns when it is ready."""
        self._cluster.start(name)

    def _clean(self) -> None:
        """All processes run, and there are no keys."""
        import nokv

        for client in self._clients:
            client.close()
        self._clients.clear()
        self._cluster.start_all()
        with nokv.connect(self.coordinators, timeout_s=CLEAN_S) as db:
            db.delete_range(None, None)


@pytest.fixture
def nokv_db(tmp_path: Path) -> Iterator[nokv.DB]:
    """An empty database in a directory of this test."""
    import nokv

    with nokv.open(tmp_path / "nokv") as db:
        yield db


@pytest.fixture
def nokv_etcd(tmp_path: Path) -> Iterator[EtcdThread]:
    """An empty etcd server inside this process. Clients connect to its `address`, or its `host` and `port`."""
    from nokv.local.etcd import EtcdThread

    with EtcdThread(tmp_path / "nokv-etcd") as server:
        yield server


@pytest.fixture(scope="session")
def _nokv_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[int], NokvCluster]]:
    """By their number of stores; each is started once."""
    running: dict[int, tuple[LocalCluster, NokvCluster]] = {}

    def start(stores: int) -> NokvCluster:
        from nokv.local.cluster import LocalCluster
        from nokv.local.first_start import first_start

        if stores not in running:
            directory = tmp_path_factory.mktemp("nokv-cluster") / "c"
            cluster = LocalCluster.create(directory, meta_roots=1, coordinators=1, stores=stores)
            try:
                first_start(cluster, [(number, number * 100 + 1) for number in range(1, stores + 1)])
            except BaseException:
                cluster.stop_all()
                raise
            running[stores] = cluster, NokvCluster(cluster)
        return running[stores][1]

    try:
        yield start
    finally:
        for cluster, _ in running.values():
            cluster.stop_all()


@pytest.fixture
def nokv_cluster(_nokv_clusters: Callable[[int], NokvCluster]) -> Iterator[Callable[..., NokvCluster]]:
    """`nokv_cluster(stores=3)` is a `NokvCluster` without any keys. Tests share its processes, one after the other."""
    used: dict[int, NokvCluster] = {}

    def cluster(stores: int = 3) -> NokvCluster:
        used[stores] = _nokv_clusters(stores)
        return used[stores]

    yield cluster
    for each in used.values():
        each._clean()
