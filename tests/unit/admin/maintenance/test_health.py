"""Tests of the health report. Causes come first, and a replica is shown as leader only if it
still leads.
"""

import dataclasses
import itertools
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import health, views
from nokv.admin.maintenance.facts import (
    CoordinatorFacts,
    Facts,
    OperationFacts,
    RootFacts,
    StoreFacts,
    coverage_problems,
    roots_out_of_reach,
)
from nokv.admin.maintenance.health import disruptions, duration
from nokv.admin.maintenance.probes import Probes
from nokv.cluster.clients.store import Progress, RegionStatus
from nokv.cluster.control import CatchUpProgress, Reach
from nokv.cluster.coordinator.disks import Disk
from nokv.rpc.region import Peer, PeerRole, Region

REGION = Region(1, peers=(Peer(101, 1), Peer(201, 2), Peer(301, 3)))


def judge(facts: Facts):
    """Judge the facts, and check that problems come with commands."""
    found = health.judge(facts)
    assert bool(found["next"]) == bool(found["problems"])
    assert all(command.startswith("nokv ") for command in found["next"])
    return found


def leading(peer_id: int, matches: dict[int, int], region: Region = REGION) -> RegionStatus:
    progress = tuple(Progress(p, "replicate", match, match + 1, False, True) for p, match in matches.items())
    return RegionStatus("h:1", True, region, peer_id, peer_id, peer_id // 100, "h:1", 7, 50, 50, 7, progress, "cluster")


@pytest.fixture
def facts() -> Facts:
    stores = {n: StoreFacts(n, f"h:{n}", heard_ms=990_000, regions={1: REGION}) for n in (1, 2, 3)}
    stores[1].leads = (1,)
    leaders = {1: leading(101, {101: 5_000, 201: 5_000, 301: 4_990})}
    meta_roots = [RootFacts(n, f"r:{n}", leads=n == 2, standing="voter") for n in (1, 2, 3)]
    return Facts(1_000_000, [CoordinatorFacts("h:9", holder="c1", holds=True)], meta_roots, stores, [REGION], leaders)


def silence(facts: Facts, store_id: int, heard_ms: int) -> None:
    facts.stores[store_id] = StoreFacts(store_id, f"h:{store_id}", error="no answer", heard_ms=heard_ms)


def test_a_healthy_cluster_has_no_problems(facts: Facts) -> None:
    found = judge(facts)
    assert found["healthy"] and found["problems"] == []
    assert found["regions"][0]["leader"] == {"peer_id": 101, "store_id": 1}
    assert [peer["behind"] for peer in found["regions"][0]["peers"]] == [0, 0, 10]


def test_a_silent_store_is_named_with_its_time(facts: Facts) -> None:
    silence(facts, 3, 938_000)
    found = judge(facts)
    assert found["problems"] == [
        "store 3 at h:3 is silent for 62 s",
        "region 1 works without peer 301 on store 3: one more loss stops its writes",
    ]
    assert found["stores"][2]["state"] == "silent" and found["stores"][2]["silent_s"] == 62


@pytest.mark.parametrize(
    ("done_mb", "left_s", "said"),
    [
        (0, 0, "0 % of about 6,000 MB"),
        (2000, 50, "25 % of about 8,000 MB, and about 50 s to go"),
        (2000, 900, "25 % of about 8,000 MB, and about 15 min to go"),
    ],
)
def test_a_store_that_catches_up_is_named_before_its_regions(facts: Facts, done_mb, left_s, said) -> None:
    facts.stores[3].regions = {}
    facts.stores[3].catch_up = CatchUpProgress(done_bytes=done_mb * 10**6, left_bytes=6 * 10**9, left_s=left_s)
    found = judge(facts)
    assert found["problems"][0] == f"store 3 is catching up: {said}"
    assert not any(step.loses_data for step in found["next"])


@pytest.mark.parametrize("unserved", [(), (Region(7, b"m"),)])
def test_an_empty_region_is_offered_only_if_no_running_store_has_its_data(facts: Facts, unserved) -> None:
    facts.stores[4] = StoreFacts(4, "h:4", heard_ms=990_000, unserved=unserved)
    for store_id in (1, 2, 3):
        silence(facts, store_id, 400_000)
    facts.leaders.clear()
    assert any("--recreate-empty" in step for step in judge(facts)["next"]) == (not unserved)


def test_a_lost_majority_follows_its_causes_and_its_old_leader_is_none(facts: Facts) -> None:
    silence(facts, 2, 0)
    silence(facts, 3, 400_000)
    found = judge(facts)
    assert found["problems"][2] == (
        "region 1 has no majority and cannot be written: peer 201 on store 2 and peer 301 on store 3 are not there; "
        "if they never come back: nokv region recover"
    )
    assert found["problems"][:2] == ["store 2 at h:2 is silent", "store 3 at h:3 is silent for 10 min"]
    assert found["regions"][0]["leader"] is None and not found["regions"][0]["majority"]


def test_an_election_and_a_replica_that_lags(facts: Facts) -> None:
    facts.leaders[1] = leading(101, {101: 5_000, 201: 5_000, 301: 1_000})
    assert judge(facts)["problems"] == ["region 1: peer 301 on store 3 is 4,000 entries behind"]
    facts.leaders.clear()
    assert judge(facts)["problems"] == ["region 1 has no leader: its voters are electing one"]


def test_a_learner_does_not_count_for_the_majority(facts: Facts) -> None:
    region = replace(REGION, peers=(Peer(101, 1), Peer(201, 2, PeerRole.LEARNER)))
    facts.leaders[1] = leading(101, {101: 1, 201: 1}, region)
    silence(facts, 2, 0)
    found = judge(facts)
    assert found["regions"][0]["majority"] and found["problems"] == ["store 2 at h:2 is silent"]


def test_a_store_that_hosts_nothing_is_not_there(facts: Facts) -> None:
    facts.stores[2].regions = {}
    facts.stores[2].problems = ("region 1: peer 201 lost its log",)
    assert judge(facts)["problems"] == [
        "store 2: region 1: peer 201 lost its log",
        "region 1 works without peer 201 on store 2: one more loss stops its writes",
    ]


def test_a_meta_root_that_is_missing_is_named_with_what_the_next_loss_costs(facts: Facts) -> None:
    facts.meta_roots[0].leads, facts.meta_roots[1] = True, RootFacts(2, "r:2", error="no answer")
    found = judge(facts)
    assert found["problems"] == [
        "meta-root-2 does not answer: one more loss stops scans, snapshots and changes of the cluster"
    ]
    assert not found["healthy"] and found["root_leader"] == "meta-root-1"
    assert [(root["state"], root["votes"]) for root in found["meta_roots"]] == [
        ("up", True),
        ("silent", False),
        ("up", True),
    ]
    facts.meta_roots += [RootFacts(4, "r:4"), RootFacts(5, "r:5")]  # They have not been asked yet.
    assert judge(facts)["problems"] == [
        "meta-root-2 does not answer: 2 more losses stop scans, snapshots and changes of the cluster"
    ]


def test_meta_roots_without_a_majority_or_a_leader(facts: Facts) -> None:
    for root in facts.meta_roots:
        root.leads = False
    assert judge(facts)["problems"] == ["the meta-roots are electing a leader: changes of the cluster wait for it"]
    facts.meta_roots[0].error = "no answer"
    facts.meta_roots[2].standing, facts.meta_roots[2].reason = "lost", "it lost its disk"
    assert judge(facts)["problems"] == [
        "meta-root-1 does not answer and meta-root-3 does not vote (it lost its disk): "
        "without a majority of the meta-roots, scans, snapshots and changes of the cluster fail"
    ]


def test_a_coordinator_that_is_missing(facts: Facts) -> None:
    facts.coordinators += [CoordinatorFacts("h:7", error="x"), CoordinatorFacts("h:8", holder="c1")]
    found = judge(facts)
    assert found["problems"] == ["the coordinator at h:7 does not answer: 2 others do the work"]
    assert found["lease_holder"] == "c1"
    facts.coordinators = [CoordinatorFacts("h:7", error="x"), CoordinatorFacts("h:8", error="x")]
    assert judge(facts)["problems"] == [
        "the coordinators at h:7 and h:8 do not answer: without one, scans, snapshots and new clients fail"
    ]


def test_the_hints_lead_away_from_a_coordinator_that_is_to_stay_off(facts: Facts) -> None:
    def retirements() -> list[str]:
        return [" ".join(hint.words) for hint in judge(facts)["next"] if hint.condition == health.IF_RETIRED]

    facts.coordinators += [CoordinatorFacts("h:7", error="x"), CoordinatorFacts("h:8", holder="c1")]
    holder, _, standby = facts.coordinators
    holder.peers = standby.peers = ("h:7", "h:8", "h:9")
    assert retirements() == ["coordinator --addr h:9 ...", "coordinator --addr h:8 ..."]
    holder.peers = ("h:8", "h:9")
    assert retirements() == ["coordinator --addr h:8 ..."]
    standby.peers = holder.peers
    assert retirements() == ["status --db h:9,h:8"]
    silence(facts, 3, heard_ms=1)  # The whole machine is down, so the advice for its store applies.
    assert retirements() == []
    facts.stores[3].state = "offline"
    assert ("store", "remove", "3") in [hint.words for hint in judge(facts)["next"]]


def test_a_holder_of_the_lease_that_does_not_answer_is_none(facts: Facts) -> None:
    facts.coordinators = [
        CoordinatorFacts("h:7", error="x"),
        CoordinatorFacts("h:8", holder="c1", holder_address="h:7"),
    ]
    found = judge(facts)
    assert found["lease_holder"] is None
    assert found["problems"] == [
        "the coordinator at h:7 does not answer: 1 other does the work",
        "no coordinator holds the lease: without ids and timestamps, scans and snapshots wait",
    ]


def test_coordinators_that_hear_nothing(facts: Facts) -> None:
    facts.coordinators = [CoordinatorFacts(f"h:{n}", holder="c1", degraded="root-unavailable") for n in (7, 8, 9)]
    assert judge(facts)["problems"] == [
        "no news from the meta-roots reaches the coordinators at h:7, h:8 and h:9",
    ]


def test_durations() -> None:
    assert [duration(ms) for ms in (-5, 61_999, 120_000, 7_200_000)] == ["0 s", "61 s", "2 min", "2 h"]


def test_a_single_replica_beside_empty_stores_is_not_healthy(facts: Facts, monkeypatch: pytest.MonkeyPatch) -> None:
    alone = dataclasses.replace(REGION, peers=REGION.peers[:1])
    facts.regions, facts.leaders = [alone], {1: leading(101, {101: 5}, alone)}
    facts.stores = {1: StoreFacts(1, "h:1", regions={1: alone}, leads=(1,))}
    assert judge(facts)["healthy"]
    facts.stores |= {n: StoreFacts(n, f"h:{n}") for n in (2, 3)}
    (problem,) = judge(facts)["problems"]
    assert problem.startswith("region 1 has only one replica while stores 2 and 3 are empty")
    assert not disruptions(judge(facts))  # It does not block a rolling upgrade.
    monkeypatch.setattr(views, "gather", AsyncMock(return_value=facts))
    assert not disruptions(connect_admin().run(views.cluster))  # `nokv cluster up` does not wait for it to go away.


def test_a_silent_store_is_started_or_replaced(facts: Facts) -> None:
    silence(facts, 3, 0)
    assert judge(facts)["next"][:2] == [
        "nokv serve --store-id 3 ...  # start it on its machine",
        "nokv store replace 3 --db h:9  # if it is lost for good",
    ]


def test_failed_probes_are_problems_although_every_process_answers(facts: Facts) -> None:
    facts.coordinators = [CoordinatorFacts("h:9", holder="c2", holder_address="h:8")]
    facts.probes = Probes("h:8", "refused", {1: (1, "busy")}, {(1, 3)})
    assert judge(facts)["problems"] == [
        "c2 holds the lease, but gives no timestamp at h:8, the address to which clients are sent: refused",
        "a read of region 1 fails on store 1: busy",
        "the leaders on store 1 hear nothing from store 3, so its replicas fall behind",
    ]


def test_a_standby_that_running_stores_do_not_reach(facts: Facts) -> None:
    facts.coordinators.append(CoordinatorFacts("h:8", holder="c1", reach=Reach(3, 0), advertised="typo:8"))
    (problem,) = disruptions(judge(facts))
    assert problem.startswith("no store reaches the coordinator at typo:8")
    for store_id in facts.stores:
        silence(facts, store_id, 0)
    assert problem not in judge(facts)["problems"]


def test_a_nearly_full_store_is_a_warning(facts: Facts) -> None:
    facts.stores[2].disk = Disk(free_bytes=41 << 20, size_bytes=160 << 20)
    assert judge(facts)["healthy"]
    facts.stores[2].disk = Disk(free_bytes=15 << 20, size_bytes=160 << 20)
    assert judge(facts)["warnings"] == ["store 2 is nearly full: its disk has 15 MiB free, and should have 40"]


def with_voters(facts: Facts, *counts: int) -> None:
    """Replace the regions by ones with these numbers of voters, on four running stores."""
    peers = [Peer(100 * n + 1, n) for n in (1, 2, 3, 4)]
    facts.regions = [Region(number, peers=tuple(peers[:count])) for number, count in enumerate(counts, 1)]
    facts.leaders = {one.region_id: leading(101, {101: 1}, one) for one in facts.regions}
    hosted = {n: {one.region_id: one for one in facts.regions if one.peer_on(n)} for n in (1, 2, 3, 4)}
    facts.stores = {n: StoreFacts(n, f"h:{n}", regions=regions) for n, regions in hosted.items()}


@pytest.mark.parametrize(
    ("counts", "asked", "problems"),
    [
        ((2, 2), 0, []),
        ((3, 2, 2, 2), 0, ["3 regions have only 2 replicas while others have 3"]),
        ((3, 1), 0, ["region 2 has only one replica while others have 3"]),
        ((3, 3, 4), 0, ["region 3 has 4 replicas while others have 3"]),
        ((2, 2), 3, ["2 regions have only 2 replicas although the coordinators ask for 3"]),
        ((1, 1), 1, []),
    ],
)
def test_the_number_of_replicas(facts: Facts, counts: tuple[int, ...], asked: int, problems: list[str]) -> None:
    with_voters(facts, *counts)
    facts.coordinators[0].replicas = asked
    found = judge(facts)
    assert found["problems"] == found["warnings"] == problems


def test_replicas_that_went_with_a_removed_store_are_missed(facts: Facts) -> None:
    with_voters(facts, 2, 2)
    facts.stores[4].state = "tombstone"
    assert judge(facts)["next"] == ["nokv region replicate --replicas 3 --db h:9"]


def test_the_extra_voter_of_a_move_is_no_problem(facts: Facts) -> None:
    with_voters(facts, 3, 4)
    facts.coordinators[0].operations = (OperationFacts(1, "remove-peer", 2, 4, "", 0),)
    assert judge(facts)["healthy"]


def test_too_few_stores_are_a_problem_except_in_a_local_cluster(facts: Facts) -> None:
    with_voters(facts, 2)
    facts.stores = {n: facts.stores[n] for n in (1, 2)}
    facts.coordinators[0].replicas = 3
    assert judge(facts)["next"][0].endswith("# start another store")
    facts.coordinators[0].replicas_up_to = True
    assert judge(facts)["healthy"]


def spread(facts: Facts, stores: int, copies: int) -> None:
    """Give each combination of three stores `copies` regions, which the first of them leads."""
    facts.stores = {n: StoreFacts(n, f"h:{n}") for n in range(1, stores + 1)}
    facts.regions = []
    for number, hosts in enumerate(list(itertools.combinations(facts.stores, 3)) * copies, 1):
        region = Region(number, peers=tuple(Peer(100 * host + 1, host) for host in hosts))
        facts.regions.append(region)
        facts.leaders[number] = leading(region.peers[0].peer_id, {}, region)
        for host in hosts:
            facts.stores[host].regions[number] = region


def test_equal_problems_are_counted_and_a_dead_store_keeps_its_regions(facts: Facts) -> None:
    spread(facts, 3, 26)
    silence(facts, 3, 0)
    found = judge(facts)
    assert found["problems"] == [
        "store 3 at h:3 is silent",
        "26 regions work without store 3: one more loss stops their writes",
    ]
    assert found["stores"][2]["regions"] == 26


def test_the_loss_of_many_stores_and_replicas_fits_on_one_screen(facts: Facts) -> None:
    spread(facts, 12, 1)
    for store_id in range(8, 13):
        silence(facts, store_id, 0)
    facts.stores[1].problems = tuple(f"region {n}: peer 101 lost its log" for n in range(1, 31))
    assert judge(facts)["problems"] == [
        "store 8 at h:8 is silent (and 4 more like this)",
        "80 regions have no majority and cannot be written: replicas are missing; "
        "if they never come back: nokv region recover",
        "store 1: region 1: peer 101 lost its log (and 29 more like this)",
        "105 regions lack replicas: one more loss stops their writes",
    ]


def test_stores_behind_a_firewall_are_neither_silent_nor_lost(facts: Facts) -> None:
    for store_id in (1, 2):
        silence(facts, store_id, 999_900)
        facts.stores[store_id].sends_heartbeats = True
    facts.leaders.clear()
    found = judge(facts)
    assert [store["state"] for store in found["stores"]] == ["unreachable", "unreachable", "up"]
    assert found["problems"][2:] == ["region 1 has no leader that can be reached from here"]
    said = " ".join(found["problems"] + found["next"])
    assert "firewall" in said and not any(word in said for word in ("silent", "recover", "replace"))


@pytest.mark.parametrize("stall", ["", "its event loop has been blocked"])
@pytest.mark.parametrize(("heard_ms", "is_lost"), [(0, False), (990_000, False), (400_000, True)])
def test_a_timeout_alone_brings_no_advice_for_lost_stores(
    facts: Facts, stall: str, heard_ms: int, is_lost: bool
) -> None:
    for store_id in (1, 2):
        silence(facts, store_id, heard_ms)
        facts.stores[store_id].timed_out, facts.stores[store_id].stall = True, stall
    facts.leaders.clear()
    found = judge(facts)
    said = " ".join(found["problems"] + found["next"])
    assert [words in said for words in ("no majority", "region recover", "store replace")] == [is_lost] * 3


@pytest.mark.parametrize(("heard_ms", "silent_ms"), [(820_000, 180_000), (0, 180_000), (990_000, 10_000)])
def test_a_store_without_heartbeats_is_not_called_overloaded(facts: Facts, heard_ms: int, silent_ms: int) -> None:
    silence(facts, 3, heard_ms)
    facts.stores[3].timed_out, facts.stores[3].silent_ms = True, silent_ms
    found = judge(facts)
    said = " ".join(found["problems"] + found["next"])
    assert "overloaded" not in said and "nokv hot" not in said and "serve --store-id 3" in said
    assert ("store replace" in said) == (silent_ms == 180_000)


def test_meta_roots_that_are_awaited_since_a_recovery_are_missed_without_another_one(facts: Facts) -> None:
    facts.coordinators[0].degraded = "healthy"
    facts.meta_roots[1].voters = frozenset({2})
    for root in facts.meta_roots[::2]:
        root.error, root.is_invited = "no answer", True
    assert not roots_out_of_reach(facts)
    found = judge(facts)
    assert found["problems"] == [
        "meta-root-1 and meta-root-3 do not answer: one more loss stops scans, snapshots and changes of the cluster"
    ]
    assert not any(hint.loses_data for hint in found["next"])


@pytest.mark.parametrize(("machines", "is_healthy"), [(2, True), (3, False)])
def test_coordinators_on_three_machines_need_three_meta_roots(facts: Facts, machines: int, is_healthy: bool) -> None:
    for number, store in facts.stores.items():
        store.address = f"m{number}:20160"
    facts.coordinators[0].peers = tuple(f"m{number}:2379" for number in range(1, machines + 1))
    assert judge(facts)["healthy"]
    del facts.meta_roots[::2]
    assert judge(facts)["healthy"] == is_healthy


@pytest.mark.parametrize("has_data", [False, True])
def test_the_backups_are_suggested_if_every_disk_is_lost(facts: Facts, has_data: bool) -> None:
    for root in facts.meta_roots:
        root.leads, root.standing, root.has_log = False, "checking", False
    if not has_data:
        facts = replace(facts, stores={}, regions=[], leaders={})
    said = " ".join(judge(facts)["next"])
    assert "root recover --workdir NEW_DIR" in said and ("backup restore" in said) != has_data


def test_stores_that_are_starting_are_neither_started_nor_given_up(facts: Facts) -> None:
    for store_id in (1, 2):
        silence(facts, store_id, 400_000)
        facts.stores[store_id].starting_log = f"c/store-{store_id}.log"
    facts.leaders.clear()
    found = judge(facts)
    assert found["problems"][0] == "store 1 at h:1 is starting, and writes its progress to c/store-1.log"
    assert {hint.words[0] for hint in found["next"]} == {"execution", "regions"}


def test_an_overloaded_store_leads_to_its_hot_keys(facts: Facts) -> None:
    facts.stores[1].overloaded = True
    found = judge(facts)
    assert found["problems"][0].startswith("store 1 is overloaded") and not disruptions(found)
    assert found["next"][0].startswith("nokv hot --db h:9")


@pytest.mark.parametrize(
    ("zones", "warns"), [("aabc", True), ("aaab", True), ("abca", False), ("aaaa", False), ("  bc", False)]
)
def test_a_majority_in_one_zone_is_a_warning_of_a_healthy_cluster(facts: Facts, zones: str, warns: bool) -> None:
    facts.stores[4] = StoreFacts(4, "h:4")
    for store, zone in zip(facts.stores.values(), zones, strict=True):
        store.zone = zone.strip()
    found = judge(facts)
    assert found["healthy"]
    assert ["region 1 has too many voters in zone a" in text for text in health.risks(found)] == [True] * warns


def test_regions_are_healthy_only_if_they_cover_every_key_once(facts: Facts) -> None:
    bounds = [b"", b"a", b"b", b""]
    ranges = [Region(1, low, high) for low, high in itertools.combinations(bounds, 2)]
    for count in range(4):
        for regions in itertools.product(ranges, repeat=count):
            facts.coverage = coverage_problems(regions)
            exact = all(sum(region.contains(key) for region in regions) == 1 for key in bounds)
            assert judge(facts)["healthy"] == exact, regions


def test_a_coordinator_that_knows_no_store_is_not_healthy(facts: Facts) -> None:
    found = judge(replace(facts, stores={}, regions=[], leaders={}))
    assert not found["healthy"] and "know no store" in found["problems"][0]


def test_a_region_without_a_leader_has_no_load(facts: Facts) -> None:
    facts.loads = {1: (70, 30)}
    assert judge(facts)["regions"][0]["reads_per_s"] == 70
    silence(facts, 2, 0)
    silence(facts, 3, 0)
    (row,) = judge(facts)["regions"]
    assert row["reads_per_s"] == row["writes_per_s"] == 0


@pytest.mark.parametrize(
    ("standings", "is_advised"), [(("lost", "lost"), True), (("lost", "waiting"), False), (("lost", "voter"), False)]
)
def test_root_recover_is_advised_only_if_no_majority_can_form(facts: Facts, standings, is_advised) -> None:
    facts.meta_roots[0].standing, facts.meta_roots[2].standing = standings
    assert any("root recover" in hint for hint in judge(facts)["next"]) == is_advised


def test_meta_roots_on_dead_machines_are_not_taken_for_a_private_network(facts: Facts) -> None:
    facts.coordinators[0].degraded = "healthy"  # It has not noticed yet.
    facts.meta_roots = [RootFacts(n, f"m{n}:1", error="no answer" * (n > 1), knows_leader=n == 1) for n in (1, 2, 3)]
    assert roots_out_of_reach(facts)
    facts.meta_roots[0].knows_leader = False
    assert not roots_out_of_reach(facts)
    facts.meta_roots[0].knows_leader = True
    facts.stores[2] = StoreFacts(2, "m2:2", error="no answer")
    assert not roots_out_of_reach(facts)


def test_a_learner_that_remembers_a_waiting_removal_does_not_hide_a_lost_majority(facts: Facts) -> None:
    learner = RootFacts(4, "r:4", knows_leader=True, standing="learner", leaving=frozenset({3}))
    facts.meta_roots = [RootFacts(1, "r:1", error="no answer"), RootFacts(2, "r:2", error="no answer"), learner]
    assert any("without a majority of the meta-roots" in problem for problem in judge(facts)["problems"])
