"""The data that the page receives, for constructed responses of the processes."""

from __future__ import annotations

from pathlib import Path

import pytest

import nokv
from nokv._ext.rpc.metering import bucket_of
from nokv.admin.promotion.init import init
from nokv.api.hints import Target
from nokv.dashboard.events import Event
from nokv.dashboard.migration import LINGER_MS, Migration
from nokv.dashboard.model import SNAPSHOTS_MAX, Cursor, Model
from nokv.dashboard.regions import UNCLAIMED_MS
from nokv.dashboard.samples import Sampler
from nokv.pb import admin_pb2, coordinator_pb2
from tests.unit.dashboard.scenes import healthy


class Viewer:
    def __init__(self, regions: int) -> None:
        self.responses = healthy(regions)
        self.stores = {store.id: store for store in self.responses.of("store")}
        self.model, self.cursor, self.now_ms = Model(self.responses, 0, target=Target("c")), Cursor(), 0
        assert self.look() == ("well", [])

    def look(self, after_ms: int = 200) -> tuple[str, list[str]]:
        self.now_ms += after_ms
        self.model.update(self.now_ms)
        self.frame = self.model.frame(self.cursor)
        return self.frame["picture"]["health"]["level"], [event["text"] for event in self.frame["events"]]


def test_a_failover_of_thousands_of_regions_is_three_sentences() -> None:
    viewer = Viewer(10_000)
    viewer.stores[1].error = "refused"
    assert viewer.look() == ("down", ["store-1 does not answer", "No leader in 3,334 regions"])
    viewer.stores[2].leads |= viewer.stores[1].leads
    assert viewer.look() == ("weak", ["store-2 took the lead of 3,334 regions"])
    assert len(viewer.frame["regions"]["rows"]) == 3_334 and "order" not in viewer.frame["regions"]
    assert viewer.look() == ("weak", []) and viewer.frame["regions"] == {}
    assert viewer.model.snapshot_at(1)["picture"]["health"]["problems"][0] == "no leader in 3,334 regions"


def test_a_hand_over_is_no_failure_but_a_leader_that_stays_away_is() -> None:
    viewer = Viewer(1)
    viewer.stores[1].leads = frozenset()
    assert viewer.look() == ("well", [])
    viewer.stores[2].leads = frozenset({1})
    assert viewer.look() == ("well", ["store-2 took the lead of region 1"])
    viewer.stores[2].leads = frozenset()
    viewer.look()
    assert viewer.look(UNCLAIMED_MS) == ("down", ["No leader in region 1"])


def test_a_store_without_a_majority_is_not_believed() -> None:
    viewer = Viewer(1)
    viewer.responses.routes = [viewer.responses.routes[0]._replace(operations_per_s=500)]
    viewer.stores[2].error = viewer.stores[3].error = "refused"
    assert viewer.look()[0] == "down"
    (row,) = viewer.frame["regions"]["rows"]
    assert (row.leader, row.health, row.route.operations_per_s) == (0, "lost", 0)


def test_one_replica_beside_empty_stores_is_not_healthy() -> None:
    viewer = Viewer(1)
    viewer.responses.routes = [viewer.responses.routes[0]._replace(voters=(1,))]
    assert viewer.look()[0] == "weak" and viewer.frame["regions"]["rows"][0].health == "single"
    assert viewer.frame["picture"]["health"]["next"] == ["nokv region replicate --replicas 3 --db c"]
    viewer.responses.of("coordinator")[0].answer.replicas = 1
    assert viewer.look()[0] == "well"


def test_only_a_process_that_is_not_running_needs_a_start() -> None:
    viewer = Viewer(1)
    viewer.stores[2].error = "timed out"
    viewer.look()
    assert not any("cluster start" in command for command in viewer.frame["picture"]["health"]["next"])
    viewer.responses.stopped = frozenset({"store-2"})
    viewer.look()
    assert viewer.frame["picture"]["health"]["next"] == ["nokv cluster start store-2 --db c"]


@pytest.mark.parametrize(("silent_ms", "still_beats"), [(100, True), (9_000, False)])
def test_a_store_behind_a_firewall_is_told_from_a_dead_one(silent_ms: int, still_beats: bool) -> None:
    viewer = Viewer(1)
    viewer.stores[2].error = "timed out"
    viewer.responses.routes_ms = viewer.stores[2].answered_ms + 9_000
    viewer.responses.store_views[2] = coordinator_pb2.StoreView(store={"store_id": 2}, silent_ms=silent_ms)
    viewer.look()
    stores = viewer.frame["picture"]["execution"]["members"]
    assert [store["still_beats"] for store in stores] == [False, still_beats, False]
    said = "cannot be reached from here" if still_beats else "is missing"
    problems = viewer.frame["picture"]["health"]["problems"]
    assert [text for text in problems if text.startswith("a replica")] == [f"a replica {said} in 1 region"]


def test_the_page_shares_the_judgement_of_the_status() -> None:
    viewer = Viewer(2)
    viewer.responses.routes = [viewer.responses.routes[0], viewer.responses.routes[1]._replace(voters=(1, 2))]
    assert viewer.look()[0] == "weak"
    assert viewer.frame["picture"]["health"]["problems"] == ["region 2 has only 2 replicas while others have 3"]
    viewer.responses.probes.timestamp_error = "refused"
    assert viewer.look()[0] == "down"


def test_a_slow_disk_is_a_problem() -> None:
    viewer = Viewer(1)
    viewer.responses.store_views[2] = coordinator_pb2.StoreView(store={"store_id": 2}, slow_disk="a sync takes 200 ms")
    assert viewer.look()[0] == "weak"
    assert viewer.frame["picture"]["health"]["problems"][0].startswith("store 2 has a slow disk")


def test_a_nearly_full_disk_is_a_problem() -> None:
    viewer = Viewer(1)
    counters = viewer.stores[3].answer.figures
    counters.disk_size_bytes, counters.disk_free_bytes = 100 << 30, 5 << 30
    assert viewer.look()[0] == "well"
    counters.disk_free_bytes = 0
    viewer.look()
    assert viewer.frame["picture"]["health"]["problems"] == [
        "store 3 is nearly full: its disk has 0 MiB free, and should have 256"
    ]


def test_a_merged_region_leaves_the_page() -> None:
    viewer = Viewer(3)
    viewer.responses.routes = viewer.responses.routes[::2]
    viewer.look()
    assert viewer.frame["regions"] == {"rows": [], "order": [1, 3]}


def test_old_snapshots_are_dropped() -> None:
    model = Viewer(1).model
    for _ in range(SNAPSHOTS_MAX + 1):
        model.note(Event("drill", "again"), 1)
    assert model.frame(Cursor())["first_moment"] == 2
    with pytest.raises(nokv.NotFound):
        model.snapshot_at(1)


def test_figures_are_differences_and_a_restart_is_a_gap() -> None:
    figures, store = Sampler(), healthy(1).of("store")[0]
    for at_ms, reads, latencies in ((0, 50, {9000: 50}), (2000, 150, {9000: 50, 100: 98, 800: 2}), (3000, 1, {100: 1})):
        store.answer = admin_pb2.ExecutionStatusResponse(figures={"reads": reads, "latencies_us": latencies})
        store.answered_ms = at_ms
        figures.update([store], at_ms)
    found = [(sample["reads"], sample["p50_us"], sample["p99_us"]) for sample in figures.samples]
    assert found == [(None, None, None), (50, 100, 800), (None, None, None)]


def test_a_bucket_is_at_most_an_eighth_above_its_durations() -> None:
    assert all(us <= bucket_of(us) <= us * 1.125 for us in range(20_000))
    assert len({bucket_of(us) for us in range(20_000)}) < 100


def test_the_strip_follows_a_promotion(tmp_path: Path) -> None:
    nokv.open(tmp_path).close()
    strip = Migration(str(tmp_path))
    assert strip.progress([], 0)["mode"] == "standalone"
    init(str(tmp_path), store_id=1, region_id=1, peer_id=101)
    assert "nokv serve" in strip.progress([], 0)["hint"]
    (tmp_path / "MODE.json").write_text("damaged")
    assert "mode" not in strip.progress([], 0)


def test_the_strip_goes_some_time_after_the_last_replica_has_come() -> None:
    strip, whole = Migration(None), healthy(1).routes
    assert strip.progress([whole[0]._replace(voters=(1, 2), learners=(3,))], 0)["running"]
    assert strip.progress(whole, 1)["replicas"] == [{"region": 1, "store": 3, "state": "votes"}]
    assert strip.progress(whole, 1 + LINGER_MS) is None
