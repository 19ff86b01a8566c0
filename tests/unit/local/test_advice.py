"""The status of a site: it names the machines that are lost, and its commands have the site's real names."""

from dataclasses import replace

import pytest

from nokv.admin.maintenance.facts import CoordinatorFacts, Facts, RootFacts, StoreFacts
from nokv.admin.maintenance.health import disruptions, judge, risks
from nokv.api.hints import NO_TARGET, aimed
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.control import NO_TIMESTAMPS
from nokv.local.advice import SiteNames, for_site
from nokv.rpc.region import Peer, Region

REGION = Region(1, peers=tuple(Peer(100 + number, number) for number in (1, 2, 3)))
NAMES = SiteNames("/srv/site")


def site(*lost: int, machines: int = 3) -> Facts:
    """Return a site whose first three machines have the meta-roots and the region."""
    facts = Facts(1_000_000, regions=[REGION], is_site=True)
    left = [number for number in (1, 2, 3) if number not in lost]
    leader = left[0] if len(left) >= 2 else 0
    for number in range(1, machines + 1):
        error, host, leads = "refused" * (number in lost), f"h{number}", number == leader
        degraded = "" if error else "healthy" if leader else "view-only"
        holder = {"holder": "c", "holds": True} if leads else {}
        facts.coordinators.append(CoordinatorFacts(f"{host}:2379", error, degraded=degraded, **holder))
        if number <= 3:
            facts.meta_roots.append(RootFacts(number, f"{host}:2380", error, leads=leads, standing="voter"))
        hosted, problems = {1: REGION} if number in left else {}, () if leader or error else (NO_TIMESTAMPS,)
        facts.stores[number] = StoreFacts(
            number, f"{host}:20160", error, heard_ms=940_000, regions=hosted, problems=problems
        )
    if leader:
        facts.leaders[1] = RegionStatus("", True, REGION, 100 + leader, 100 + leader, leader, "", 1, 1, 1, 1, (), "")
    return facts


def advice(facts: Facts, names: SiteNames = NAMES) -> list[str]:
    health = judge(facts)
    answering = [coordinator.address for coordinator in facts.coordinators if not coordinator.error]
    return [hint.removeprefix("nokv ") for hint in aimed(for_site(health["next"], health, names, answering), NO_TARGET)]


def test_two_lost_machines_are_one_problem_with_a_start_and_a_recovery() -> None:
    cause, effect = judge(site(1, 3))["problems"]
    assert cause.startswith("the machines h1 and h3 are silent for 60 s: without a majority of the meta-roots")
    assert effect.startswith("region 1 has no majority") and effect.endswith("nokv cluster recover")
    assert advice(site(1, 3)) == [
        "cluster up --db node-1  # on h1, and with node-3 on h3; if it runs, read the logs there",
        "cluster recover --db node-2  # if the missing machines never come back; on h2; this can lose data",
        "root status",
        "regions",
    ]
    assert advice(site(1, 3), SiteNames(paths={2: "/srv/node-2"}))[1].startswith("cluster recover --db /srv/node-2 ")


def test_one_lost_machine_is_started_or_replaced() -> None:
    assert judge(site(2))["problems"][0].startswith("the machine h2 is silent for 60 s: one more loss stops scans")
    assert advice(site(2)) == [
        "cluster up --db node-2  # on h2; if it runs, read the logs there",
        "cluster replace /srv/site h2 --with NEW_HOST  # if it is lost for good",
        "regions",
    ]
    assert "SITE is the folder" in advice(site(2), SiteNames())[1]


def test_a_machine_on_which_one_server_answers_is_not_called_silent() -> None:
    facts = site(2)
    facts.coordinators[1].error = ""
    assert not any("machine" in problem for problem in judge(facts)["problems"])


def test_a_recovery_begins_on_a_machine_with_a_meta_root() -> None:
    assert advice(site(2, 3, machines=5))[1].startswith("cluster recover --db node-1 ")
    assert "--db node-4  # if the missing machines never come back; on h4, then with node-5 on h5" in "".join(
        advice(site(1, 2, 3, machines=5))
    )


def test_without_the_rooted_log_a_recovery_names_every_machine_that_answers() -> None:
    facts = replace(site(2, 3, machines=4), stores={}, regions=[])
    assert "never come back; on h1, then with FOLDER on h4" in advice(facts)[1]
    assert "never come back; on h1, then with node-4 on h4" in advice(facts, SiteNames(hosts={4: "h4"}))[1]


def test_a_lost_machine_that_the_log_never_knew_can_be_replaced() -> None:
    facts = site(4, machines=4)
    del facts.stores[4]
    assert judge(facts)["problems"] == ["the machine h4 is silent"]
    assert advice(facts, replace(NAMES, hosts={4: "h4"})) == [
        "cluster up --db node-4  # on h4; if it runs, read the logs there",
        "cluster replace /srv/site h4 --with NEW_HOST  # if it is lost for good",
    ]


@pytest.mark.parametrize("is_site", [True, False])
def test_a_cluster_without_a_region_says_so(is_site: bool) -> None:
    facts = replace(site(), regions=[], leaders={}, is_site=is_site)
    for store in facts.stores.values():
        store.regions = {}
    health = judge(facts)
    (said,) = health["problems"] if is_site else risks(health)
    assert "no key can be read" in said and health["healthy"] != is_site and not disruptions(health)
    assert [hint.words[:2] for hint in health["next"]] == [("cluster", "restore"), ("migrate", "run")] * is_site
