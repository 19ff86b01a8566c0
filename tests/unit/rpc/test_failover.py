"""`Failover` finds the server that answers. These tests script the servers, and run in virtual time."""

import asyncio

import pytest

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.errors import NotLeader, Unavailable
from nokv.rpc.callers import Failover, NoAnswer
from tests.sim.control.host import VirtualLoop

FROZEN_S = 60.0


class Servers:
    """The servers a, b and c. Each names `leader`, after the time in `delays_s` if it has one there."""

    def __init__(self, leader, **delays_s):
        self.leader, self.delays_s, self.asked = leader, delays_s, ""
        self.failover = Failover("abc", 0.25)

    async def ask(self, address, timeout_s, _is_first):
        self.asked += address
        delay_s = self.delays_s.get(address, 0.001)
        await asyncio.sleep(min(delay_s, timeout_s))
        if delay_s > timeout_s:
            return Unavailable(f"{address} is silent")
        return address if address == self.leader else NotLeader(f"{address} does not lead", address=self.leader)

    def call(self, timeout_s=5.0, *, cancel_s=10.0, patient=False):
        async def call():
            async with asyncio.timeout(cancel_s):
                return await self.failover.first_answer(self.ask, timeout_s, patient=patient)

        self.asked = ""
        return VirtualLoop().run(call(), 20)


def test_a_named_leader_is_asked_next_and_first_from_then_on():
    servers = Servers("elsewhere")
    assert (servers.call(), servers.asked) == ("elsewhere", "aelsewhere")
    assert (servers.call(), servers.asked) == ("elsewhere", "elsewhere")


def test_an_operators_call_follows_the_leader_and_reports_its_failure():
    async def ask(address):
        asked.append(address)
        if address in down:
            raise Unavailable(f"{address} is down")
        if address != "leader":
            raise NotLeader(f"{address} does not lead", address="leader")
        return address

    asked, down = [], {"a"}
    assert (connect_admin().run(Admin.first_answer, "abc", ask), asked) == ("leader", ["a", "b", "leader"])
    asked, down = [], {"leader"}
    with pytest.raises(Unavailable, match="leader is down"):
        connect_admin().run(Admin.first_answer, "abc", ask)
    assert asked == ["a", "leader", "b", "c"]


def test_an_operators_call_returns_once_to_a_server_that_was_elected_meanwhile():
    async def ask(address):
        asked.append(address)
        raise NotLeader("it does not lead", address="b" if address == "a" else "a")

    asked = []
    with pytest.raises(NotLeader):
        connect_admin().run(Admin.first_answer, "ab", ask)
    assert asked == ["a", "b", "a", "b"]


def test_a_call_with_a_short_timeout_gets_past_frozen_servers():
    assert Servers("c", a=FROZEN_S, b=FROZEN_S).call(0.1) == "c"


def test_a_distant_server_may_answer_after_the_others_were_asked():
    servers = Servers("a", a=2.0)
    assert servers.call() == "a"
    assert servers.asked.startswith("abc") and servers.asked.count("a") == 1


def test_a_patient_call_leaves_the_followers_of_a_slow_leader_alone():
    servers = Servers("a", a=0.6)
    servers.call(patient=True)
    assert (servers.call(patient=True), servers.asked) == ("a", "a")


@pytest.mark.parametrize(("limit", "error"), [({"timeout_s": 0.1}, NoAnswer), ({"cancel_s": 0.1}, TimeoutError)])
def test_a_server_that_has_used_up_a_call_is_asked_last(limit, error):
    servers = Servers("a")
    servers.call()
    servers.leader, servers.delays_s = "b", {"a": FROZEN_S}
    with pytest.raises(error):
        servers.call(patient=True, **limit)
    assert (servers.call(patient=True, **limit), servers.asked) == ("b", "b")
