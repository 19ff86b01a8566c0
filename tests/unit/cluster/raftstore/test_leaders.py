"""A store tracks the regions that it leads without scanning its replicas, and logs when a region loses its leader."""

from dataclasses import dataclass

import pytest

from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.rpc.region import Peer
from tests.support.fakes.clock import FakeClock


@dataclass(eq=False)
class Replica:
    region_id: int = 1
    hosted: bool = True
    leader: Peer | None = None
    is_leader: bool = False


def test_a_lost_leader_is_told_once_and_so_is_the_next_one(caplog: pytest.LogCaptureFixture) -> None:
    clock, replica = FakeClock(), Replica()
    leaders = Leaders(clock)

    def follow(leader: Peer | None) -> list[str]:
        caplog.clear()
        replica.leader, replica.is_leader = leader, leader == Peer(101, 1)
        leaders.follow(replica)
        leaders.tick()
        return caplog.messages

    assert follow(None) == []  # a region that is starting has not lost a leader
    assert leaders.leaderless() == [replica]
    assert follow(Peer(101, 1)) == []
    assert (leaders.led(), leaders.leaderless()) == ([replica], [])
    assert follow(None) == []
    clock.advance_ms(200)
    assert follow(Peer(201, 2)) == []  # a leadership transfer is not logged
    assert follow(None) == []
    clock.advance_ms(400)
    assert follow(None) == ["region 1 has lost its leader"]
    assert follow(None) == []
    clock.advance_ms(2_100)
    assert follow(Peer(201, 2)) == ["region 1 has a leader again, on store 2, after 2.5 s"]
    assert (leaders.led(), leaders.leaderless()) == ([], [])
    replica.hosted = False
    assert follow(None) == []
    assert leaders.leaderless() == []
