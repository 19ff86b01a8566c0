"""Fixtures that return the address of an empty store of each kind. The tests of a module share the servers."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nokv.client.loop_thread import LoopThread
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.e2e.engines.servers import connect, real_etcd
from tests.e2e.engines.tikv_stand_in import TikvStandIn


def emptied(address: str) -> str:
    with connect(address) as db:
        db.clear()
    return address


@pytest.fixture(scope="module")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    running = LocalCluster.create(tmp_path_factory.mktemp("engines") / "c", meta_roots=1, stores=1)
    try:
        first_start(running, [(1, 101)])
        yield running
    finally:
        running.stop_all()


@pytest.fixture(scope="module")
def running_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with real_etcd(tmp_path_factory.mktemp("engines")) as (host, _):
        yield host


@pytest.fixture
def stand_in() -> Iterator[TikvStandIn]:
    pytest.importorskip("tikv_client")
    server = TikvStandIn()
    LoopThread.shared().run(server.start())
    yield server
    LoopThread.shared().run(server.stop())


@pytest.fixture
def directory(tmp_path: Path) -> str:
    return f"file:{tmp_path}/data"


@pytest.fixture
def cluster(running_cluster: LocalCluster) -> str:
    return emptied(f"nokv://{running_cluster.coordinator_addresses[0]}")


@pytest.fixture
def etcd(running_etcd: str) -> str:
    return emptied(f"etcd://{running_etcd}")


@pytest.fixture
def tikv(stand_in: TikvStandIn) -> str:
    return f"tikv://{stand_in.address}"


@pytest.fixture(params=["directory", pytest.param("cluster", marks=pytest.mark.long(ci=True)), "etcd", "tikv"])
def address(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue(request.param)


@pytest.fixture
def db(address: str) -> Iterator[Any]:
    with connect(address) as opened:
        yield opened


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
