"""Pytest fixtures for applications: an empty database, an etcd server and a local cluster. See docs/guide/testing.md.

Pytest loads this file in every project that has nokv installed, so it imports nothing until a fixture is used.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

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
"""Timeout of each call that empties a cluster after a test."""


class NokvCluster:
    """Real processes on loopback: one coordinator, one meta-root, and stores named store-1, store-2, ..."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._clients: list[ClusterClient] = []

    @property
    def coordinators(self) -> list[str]:
        """The coordinators' addresses, for `nokv.connect` in this or another process."""
        return list(self._cluster.coordinator_addresses)

    def connect(self, **options: Any) -> ClusterClient:
        """Return a new client, which is closed when the test ends. `options` are those of `nokv.connect`."""
        import nokv

        client = nokv.connect(self.coordinators, **options)
        self._clients.append(client)
        return client

    def kill(self, name: str) -> None:
        """Kill a process with SIGKILL. It is restarted before the next test."""
        self._cluster.kill(name)

    def start(self, name: str) -> None:
        """Restart a process, and wait until it is ready."""
        self._cluster.start(name)

    def _clean(self) -> None:
        """Close the clients, restart any stopped process, and delete all keys and column families."""
        import nokv

        for client in self._clients:
            client.close()
        self._clients.clear()
        self._cluster.start_all()
        with nokv.connect(self.coordinators, timeout_s=CLEAN_S) as db:
            db.clear()
            for name in db.families().keys() - {"plain"}:
                db.drop_family(name)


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
    """A function that returns the session's cluster with a given number of stores, starting it on first use."""
    running: dict[int, tuple[LocalCluster, NokvCluster]] = {}

    def start(stores: int) -> NokvCluster:
        from nokv.local.cluster import LocalCluster
        from nokv.local.first_start import first_start

        if stores not in running:
            directory = tmp_path_factory.mktemp("nokv-cluster") / "c"
            cluster = LocalCluster.create(directory, meta_roots=1, coordinators=1, stores=stores)
            try:
                # The first region gets a replica on every store, with the peer ids 101, 201 and so on.
                replicas = [(store_id, store_id * 100 + 1) for store_id in range(1, stores + 1)]
                first_start(cluster, replicas)
            except BaseException:
                cluster.stop_all()
                raise
            running[stores] = cluster, NokvCluster(cluster)
        _, handle = running[stores]
        return handle

    try:
        yield start
    finally:
        for cluster, _ in running.values():
            cluster.stop_all()


@pytest.fixture
def nokv_cluster(_nokv_clusters: Callable[[int], NokvCluster]) -> Iterator[Callable[..., NokvCluster]]:
    """A function: `nokv_cluster(stores=3)` returns an empty `NokvCluster`. Consecutive tests reuse its processes."""
    used: dict[int, NokvCluster] = {}

    def cluster(stores: int = 3) -> NokvCluster:
        used[stores] = _nokv_clusters(stores)
        return used[stores]

    yield cluster
    for used_cluster in used.values():
        used_cluster._clean()
