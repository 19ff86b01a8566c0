"""The data that the page receives, for constructed facts about a cluster."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.rpc.metering import bucket_of
from nokv.admin.maintenance.facts import CoordinatorFacts, StoreFacts, coordinator_facts
from nokv.admin.promotion.init import init
from nokv.api.hints import Target
from nokv.dashboard.client import Watcher
from nokv.dashboard.events import Event
from nokv.dashboard.migration import LINGER_MS, Migration
from nokv.dashboard.model import SNAPSHOTS_MAX, Cursor, Model
from nokv.dashboard.responses import JOINING_MS, Responses
from nokv.dashboard.samples import Sampler
from nokv.pb import admin_pb2, coordinator_pb2, root_pb2
from tests.unit.dashboard.scenes import healthy, lead, lose, reading


class Viewer:
    def __init__(self, regions: int) -> None:
        self.facts, self.responses = healthy(regions), Responses()
        self.model, self.cursor, self.now_ms = Model(self.responses, Sampler(), 0), Cursor(), 0
        assert self.look() == ("well", [])

    def look(self, *, reads: bool = True) -> tuple[str, list[str]]:
        self.now_ms += 200
        if reads:
            self.responses.take(reading(self.facts), {}, self.now_ms)
        self.model.update(self.now_ms)
        self.frame = self.model.frame(self.cursor)
        self.health = self.frame["picture"]["health"]
        return self.health["level"], [event["text"] for event in self.frame["events"]]


def test_a_failover_of_hundreds_of_regions_is_three_sentences() -> None:
    viewer = Viewer(1000)
    led = lose(viewer.facts, 1)
    assert viewer.look() == ("down", ["store-1 does not answer", "No leader in 334 regions"])
    for region in led:
        lead(viewer.facts, region, 2)
    assert viewer.look() == ("weak", ["store-2 took the lead of 334 regions"])
    assert len(viewer.frame["regions"]["rows"]) == 334 and "order" not in viewer.frame["regions"]
    assert viewer.look() == ("weak", []) and viewer.frame["regions"] == {}
    assert viewer.model.snapshot_at(1)["picture"]["health"]["problems"][1].startswith("334 regions have no leader")


def test_the_page_has_the_problems_and_commands_of_the_status() -> None:
    viewer = Viewer(1)
    viewer.facts.stores[2].slow_disk = "a sync takes 200 ms"
    assert viewer.look()[0] == "weak"
    lose(viewer.facts, 2)
    lose(viewer.facts, 3)
    assert viewer.look()[0] == "down"
    status = reading(viewer.facts).status
    assert (viewer.health["problems"], viewer.health["next"]) == (status["problems"], status["next"])
    (row,) = viewer.frame["regions"]["rows"]
    assert (row.leader, row.health) == (0, "lost")


@pytest.mark.parametrize(("still_beats", "health"), [(True, "unseen"), (False, "weak")])
def test_a_store_behind_a_firewall_is_told_from_a_dead_one(still_beats: bool, health: str) -> None:
    viewer = Viewer(1)
    lose(viewer.facts, 2)
    viewer.facts.stores[2].sends_heartbeats = still_beats
    viewer.look()
    stores = viewer.frame["picture"]["execution"]["members"]
    assert [store["still_beats"] for store in stores] == [False, still_beats, False]
    assert viewer.frame["regions"]["rows"][0].health == health


def test_a_status_that_fails_leaves_nothing_healthy_on_the_page() -> None:
    viewer = Viewer(1)
    viewer.responses.fail(nokv.Unavailable("no coordinator answers", hint="start one"))
    assert viewer.look(reads=False)[0] == "unreachable"
    assert (viewer.health["up"], viewer.health["next"]) == (0, ["start one"])
    assert viewer.frame["picture"]["truth"]["leader"] is None and viewer.frame["regions"]["rows"][0].health == "unknown"
    assert viewer.look()[0] == "well"


def test_a_merged_region_leaves_the_page() -> None:
    viewer = Viewer(3)
    viewer.facts = replace(viewer.facts, regions=viewer.facts.regions[::2])
    viewer.look()
    assert viewer.frame["regions"] == {"rows": [], "order": [1, 3]}


async def test_an_event_waits_until_the_regions_show_its_effect() -> None:
    async def read_message(first: int, count: int) -> SimpleNamespace:
        return SimpleNamespace(events=[root_pb2.RootEvent(token={"revision": first + n}) for n in range(count)])

    root = SimpleNamespace(read_message=read_message)
    watcher = Watcher(SimpleNamespace(coordinators=[], root=lambda *_: root), None, Target("c"))
    facts = healthy(1)
    facts.meta_roots[0].answer.last.revision = 3
    for facts.revision, revisions in ((2, [1, 2]), (2, []), (3, [3])):
        assert [event["token"]["revision"] for event in await watcher._read_log(facts)] == revisions


async def test_a_new_dashboard_reads_the_events_behind_thousands_of_routine_ones() -> None:
    kept = [*range(1, 30), *range(5_000, 20_000)]  # The log has folded those in between.

    async def read_message(first: int, count: int) -> SimpleNamespace:
        revisions = [revision for revision in kept if revision >= first][:count]
        return SimpleNamespace(events=[root_pb2.RootEvent(token={"revision": revision}) for revision in revisions])

    root = SimpleNamespace(read_message=read_message)
    watcher = Watcher(SimpleNamespace(coordinators=[], root=lambda *_: root), None, Target("c"))
    facts = healthy(1)
    facts.meta_roots[0].answer.last.revision = kept[-1]
    for facts.revision, revisions in ((5_010, kept[:40]), (kept[-1], kept[40:])):
        read = [*await watcher._read_log(facts), *await watcher._read_log(facts)]
        assert [event["token"]["revision"] for event in read] == revisions


@pytest.mark.parametrize("still_known", [[], [1], [2], [3], [1, 3]])
def test_without_a_coordinator_the_last_known_regions_stay(still_known: list[int]) -> None:
    viewer = Viewer(3)
    whole = viewer.facts
    regions = [region for region in whole.regions if region.region_id in still_known]
    viewer.facts = replace(whole, coordinators=[CoordinatorFacts("127.0.0.1:2", error="refused")], regions=regions)
    viewer.look()
    shown = [(row.route.id, row.health) for row in viewer.responses.rows]
    assert shown == [(number, "well" if number in still_known else "unknown") for number in (1, 2, 3)]
    viewer.look()
    assert viewer.frame["regions"] == {}

    viewer.facts.regions = [replace(whole.regions[0], end_key=b"")]  # A store knows that the others were merged.
    viewer.facts.leaders = {}
    viewer.look()
    assert [row.route.id for row in viewer.responses.rows] == [1]


def test_a_process_that_is_added_joins_and_is_not_missed_while_it_starts() -> None:
    viewer = Viewer(1)
    viewer.facts.coordinators.append(CoordinatorFacts("127.0.0.1:9", error="refused"))
    viewer.facts.stores[4] = StoreFacts(4, "127.0.0.1:8", error="refused")
    assert viewer.look()[1] == []
    assert viewer.frame["picture"]["execution"]["members"][3]["state"] == "joining"
    answer = coordinator_pb2.CoordinatorStatusResponse(coordinator_id="coordinator-2")
    viewer.facts.coordinators[1] = coordinator_facts("127.0.0.1:9", answer)
    assert viewer.look()[1] == ["coordinator-2 joined"]
    viewer.facts.coordinators[1] = CoordinatorFacts("127.0.0.1:9", error="refused")
    assert viewer.look()[1] == ["coordinator-2 does not answer"]
    viewer.now_ms += JOINING_MS
    assert viewer.look()[1] == ["store-4 does not answer"]
    viewer.facts.stores[5] = replace(viewer.facts.stores[3], store_id=5, address="127.0.0.1:7", regions={})
    assert viewer.look()[1] == ["store-5 joined"]


def test_old_snapshots_are_dropped() -> None:
    model = Viewer(1).model
    for _ in range(SNAPSHOTS_MAX + 1):
        model.note(Event("drill", "again"), 1)
    assert model.frame(Cursor())["first_moment"] == 2
    with pytest.raises(nokv.NotFound):
        model.snapshot_at(1)


def test_figures_are_differences_and_a_restart_is_a_gap() -> None:
    figures = Sampler()
    for at_ms, reads, latencies in ((0, 50, {9000: 50}), (2000, 150, {9000: 50, 100: 98, 800: 2}), (3000, 1, {100: 1})):
        counters = admin_pb2.StoreFigures(reads=reads, latencies_us=latencies)
        figures.add({1: (at_ms, counters)}, {1: counters}, at_ms)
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
    strip, whole = Migration(None), Viewer(1).responses.rows
    learning = whole[0].route._replace(voters=(1, 2), learners=(3,))
    assert strip.progress([whole[0]._replace(route=learning)], 0)["running"]
    assert strip.progress(whole, 1)["replicas"] == [{"region": 1, "store": 3, "state": "votes"}]
    assert strip.progress(whole, 1 + LINGER_MS) is None
