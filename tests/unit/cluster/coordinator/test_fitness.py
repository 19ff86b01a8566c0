"""Tests of how eagerly a coordinator competes for the lease, and of how it reads the stores' reports."""

import pytest

from nokv.cluster.control import Reach
from nokv.cluster.coordinator.fitness import CHECK_NS, Contact, Fitness
from nokv.cluster.coordinator.wire import contact_from_pb, is_from_old_store
from nokv.pb.coordinator_pb2 import StoreHeartbeatRequest

S = 1_000_000_000
TTL_NS = 10 * S  # so a step is 3 s
MEMBERS = {1, 2, 3, 4}
GOOD = Contact(standbys=1, knows_all_rivals=True)


class Coordinator:
    def __init__(self, *, holds: bool = True, alone: bool = False) -> None:
        self.now_ns, self.holds = 0, holds
        self.fitness = Fitness(0, TTL_NS, alone=alone)

    def run(self, seconds: float, contacts: dict[int, Contact]) -> list[str]:
        """Let the stores report before each check, and return the reasons of the offers that began."""
        reasons = []
        for _ in range(int(seconds * S / CHECK_NS)):
            for store_id, contact in contacts.items():
                self.fitness.heard_store(store_id, contact)
            self.now_ns += CHECK_NS
            reasons.append(self.fitness.check(self.now_ns, MEMBERS, holds_lease=self.holds))
        return list(filter(None, reasons))


@pytest.mark.parametrize(
    ("contacts", "wait_s"),
    [
        (dict.fromkeys((1, 2), GOOD), 0),
        ({1: GOOD, 9: GOOD}, 3),
        (dict.fromkeys(MEMBERS, Contact(at_advertised=False)), 3),
        (dict.fromkeys((1, 2), Contact(best_rival=Reach(3, 3))), 3),
        (dict.fromkeys(MEMBERS, Contact(answered=False)), 6),
        ({}, 6),
    ],
)
def test_a_standby_waits_longer_the_fewer_stores_reach_it(contacts: dict[int, Contact], wait_s: int) -> None:
    standby = Coordinator(holds=False)
    assert not standby.run(5, contacts)
    assert min(s for s in range(9) if standby.fitness.may_campaign(s * S, MEMBERS)) == wait_s


def test_nothing_waits_in_a_new_cluster_or_beside_its_own_meta_root() -> None:
    assert Coordinator().fitness.may_campaign(0, set())
    alone = Coordinator(alone=True)
    assert alone.fitness.may_campaign(0, MEMBERS) and not alone.run(60, {})


def test_a_holder_that_no_store_has_reached_offers_the_lease_again_and_again() -> None:
    holder = Coordinator()
    assert holder.run(4, {}) == ["no store reaches it"]
    assert not holder.fitness.may_renew(4 * S)  # A standby that one store reaches has taken it by now.
    assert holder.fitness.may_renew(5 * S)  # A standby that none reaches is still waiting.
    assert not holder.run(3, {})
    assert holder.run(1, {}) == ["no store reaches it"]  # Only the first offer is repeated so soon.
    assert holder.fitness.may_renew(5 * S)
    assert not holder.run(11, {}) and holder.fitness.may_renew(-S)
    assert holder.run(1, {}) == ["no store reaches it"]
    assert not holder.run(1, dict.fromkeys(MEMBERS, GOOD)) and holder.fitness.may_renew(-S)


@pytest.mark.parametrize(
    ("contacts", "offers"),
    [
        (dict.fromkeys((1, 2), Contact()), False),
        (dict.fromkeys((1, 2, 3), Contact(standbys=1, best_rival=Reach(3, 3))), False),
        (dict.fromkeys((1, 2, 3), Contact(standbys=1, best_rival=Reach(4, 4))), True),
        (dict.fromkeys(MEMBERS, Contact(at_advertised=False, best_rival=Reach(4, 0))), False),
        (dict.fromkeys(MEMBERS, Contact(at_advertised=False, best_rival=Reach(4, 4))), True),
        ({1: GOOD}, False),
        ({1: Contact()}, True),
    ],
)
def test_a_holder_offers_the_lease_only_if_another_may_do_better(contacts: dict[int, Contact], offers: bool) -> None:
    assert bool(Coordinator().run(30, contacts)) == offers


def test_a_pause_of_the_holder_is_no_silence_of_the_stores() -> None:
    holder = Coordinator()
    holder.run(5, dict.fromkeys(MEMBERS, GOOD))
    holder.now_ns += 60 * S
    assert not holder.run(1, {}) and holder.fitness.reach == Reach(4, 4)


def test_a_store_before_the_previous_release_is_recognised_by_its_heartbeat() -> None:
    def heartbeat(*answered: dict[str, str]) -> StoreHeartbeatRequest:
        return StoreHeartbeatRequest(reached={"configured": 1, "answered": answered})

    assert is_from_old_store(StoreHeartbeatRequest()) and is_from_old_store(heartbeat({"id": "c1"}))
    assert not is_from_old_store(heartbeat()) and not is_from_old_store(heartbeat({"id": "c1", "address": "c:1"}))


def test_a_coordinator_that_has_not_answered_is_a_rival_of_unknown_reach() -> None:
    answered = [{"id": "c1", "reach": {"stores": 3}, "at_advertised": True}]
    heartbeat = StoreHeartbeatRequest(standbys=1, reached={"configured": 2, "answered": answered})
    assert contact_from_pb(heartbeat, "c1") == Contact(standbys=1, knows_all_rivals=False, coordinators=2)
