"""The examples and the model test of a directory run unchanged on a cluster with several regions."""

import re
import runpy
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.split import split_region
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.timestamps import physical_ms
from nokv.local.first_start import first_start
from tests.counts import count
from tests.e2e.checks.history import ShiftedCluster
from tests.model.store_model import FAMILIES, StoreModel

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]
IN_CI = pytest.mark.long(ci=True)

EXAMPLES = Path(__file__).parents[3] / "examples"
TIMEOUT_S = 60.0
BORDERS = [b"\1", b"2026-03-04T10:30", b"b", b"running:", b"word:d"]
"""The keys of every example but the cache, which has only one, are on both sides of a border."""
LEAD_MS = 60_000
"""The cluster's clock jumps this much further than the model's, because clients round a time to live up."""


def split(coordinators: Any, *keys: bytes) -> None:
    for key in keys:
        connect_admin(coordinators, wait_s=TIMEOUT_S, poll_s=0.05).run(split_region, key)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShiftedCluster]:
    running = ShiftedCluster.create(tmp_path_factory.mktemp("unchanged") / "c", meta_roots=1, stores=3)
    try:
        first_start(running, [(number, number * 100 + 1) for number in (1, 2, 3)])
        split(running.coordinator_addresses, *BORDERS)
        with connect(running) as db:
            spaces = [Keyspace(name, db.family(name, create=True).id) for name in FAMILIES[1:]]
        split(running.coordinator_addresses, *(space.wrap(b"b") for space in spaces))
        yield running
    finally:
        running.stop_all()


def connect(cluster: ShiftedCluster) -> Any:
    return nokv.connect(cluster.coordinator_addresses, timeout_s=TIMEOUT_S)


def output_of(name: str, capsys: Any) -> list[str]:
    runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
    varying = r" *[\d.]+ ms|'asked at': '.*'"
    return re.sub(varying, "", capsys.readouterr().out).splitlines()


@IN_CI
@pytest.mark.parametrize("name", ["cache", "event_log", "prefix_index"])
def test_an_example_prints_the_same(name: str, cluster: ShiftedCluster, monkeypatch: Any, capsys: Any) -> None:
    expected = sorted(output_of(name, capsys))
    with connect(cluster) as db:
        db.clear()
    monkeypatch.setattr(nokv, "open", lambda _folder: connect(cluster))
    assert sorted(output_of(name, capsys)) == expected != []


class ClusterClock:
    """The model's time. It stands still, unless it `moves`: then the coordinator restarts with a later wall clock."""

    def __init__(self, cluster: ShiftedCluster, *, moves: bool) -> None:
        self._cluster = cluster
        self._moves = moves
        self._offset_ms = 0
        self.catch_up()

    def catch_up(self) -> None:
        self._now_ms = time.time_ns() // 1_000_000 + self._offset_ms

    def time_ms(self) -> int:
        return self._now_ms

    def advance_ms(self, ms: int) -> None:
        if not self._moves:
            return
        self._now_ms += ms
        self._offset_ms += ms + LEAD_MS
        self._cluster.stop("coordinator-1")
        self._cluster.start("coordinator-1", environment={"CLOCK_OFFSET_MS": str(self._offset_ms)})
        with connect(self._cluster) as db:
            assert physical_ms(db.timestamp()) >= self._now_ms


@pytest.mark.parametrize("time_passes", [pytest.param(False, marks=IN_CI), pytest.param(True, marks=pytest.mark.long)])
def test_the_model_of_a_directory_holds(cluster: ShiftedCluster, time_passes: bool) -> None:
    clock = ClusterClock(cluster, moves=time_passes)

    class ClusterModel(StoreModel):
        def __init__(self) -> None:
            super().__init__(clock)
            clock.catch_up()
            self.open()
            for name in FAMILIES:
                self.target(name).clear()

        def open(self) -> None:
            super().open()
            self.db = connect(cluster)

    few = settings(
        max_examples=count(3, 3, 30), stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(ClusterModel, settings=few)
