"""Tests of which regions a leader's heartbeat reports. A new coordinator must learn about all of them."""

from dataclasses import dataclass, field
from typing import Any, cast

from nokv.cluster.control import LeaderReport
from nokv.cluster.raftstore.control.reporting import LeaderReports
from nokv.cluster.raftstore.data.sizes import RegionSize
from nokv.cluster.raftstore.hosting.loads import RegionLoad
from nokv.rpc.region import Peer, Region, RegionEpoch

MEMBER = Peer(101, 1)


@dataclass
class Led:
    """A fake peer with the attributes that `LeaderReports` reads."""

    region_id: int
    term: int = 1
    conf_version: int = 1
    is_leader: bool = True
    hosted: bool = True
    leader: Peer | None = MEMBER
    applied: Any = field(default_factory=lambda: type("Applied", (), {"index": 7}))

    @property
    def region(self) -> Region:
        return Region(self.region_id, epoch=RegionEpoch(self.conf_version, 1), peers=(MEMBER,))


def size_of(_region_id: int) -> RegionSize:
    return RegionSize(4096, 12)


def heartbeat(reports: LeaderReports, led: list[Led], *, arrives: bool = True) -> list[list[int]]:
    sent = []
    for message in reports.due(cast(Any, led)):
        sent.append([report.region.region_id for report in message])
        if arrives:
            reports.told(message)
    return sent


def test_changes_are_reported_at_once_and_the_rest_in_rotation() -> None:
    led = [Led(region_id) for region_id in range(1, 8)]
    reports = LeaderReports(size_of, per_heartbeat=3)
    assert heartbeat(reports, led) == [[1, 2, 3], [4, 5, 6], [7]]
    assert [heartbeat(reports, led) for _ in range(3)] == [[[1]], [[2]], [[3]]]
    led[3].term = 2
    led[5].conf_version = 2
    assert heartbeat(reports, led) == [[4, 6, 5]]
    assert heartbeat(reports, led) == [[7]]


def test_a_coordinator_that_knows_nothing_is_told_everything() -> None:
    led = [Led(region_id) for region_id in range(1, 8)]
    reports = LeaderReports(size_of, per_heartbeat=3)
    heartbeat(reports, led)
    reports.repeat()
    assert heartbeat(reports, led, arrives=False) == [[1, 2, 3]]
    assert [heartbeat(reports, led) for _ in range(4)] == [[[1, 2, 3]], [[4, 5, 6]], [[7]], [[1]]]


def test_a_region_that_has_grown_is_news() -> None:
    size = RegionSize(100 << 20, 1)
    reports = LeaderReports(lambda _: size, per_heartbeat=9)
    led = [Led(region_id) for region_id in range(1, 4)]
    heartbeat(reports, led)
    size = RegionSize(105 << 20, 1)
    assert heartbeat(reports, led) == [[1]]
    size = RegionSize(120 << 20, 1)
    assert heartbeat(reports, led) == [[1, 2, 3]]


def test_what_did_not_arrive_is_still_news() -> None:
    led = [Led(1), Led(2)]
    reports = LeaderReports(size_of, per_heartbeat=10)
    assert heartbeat(reports, led, arrives=False) == [[1, 2]]
    assert heartbeat(reports, led) == [[1, 2]]
    sent = reports.due(cast(Any, [Led(1, term=2), Led(2)]))
    assert [(r.region.region_id, r.term, r.applied_index) for r in next(sent)] == [(1, 2, 7), (2, 1, 7)]


def test_a_region_that_is_led_elsewhere_is_forgotten_and_news_when_it_comes_back() -> None:
    reports = LeaderReports(size_of, per_heartbeat=1)
    led = [Led(1), Led(2), Led(3)]
    heartbeat(reports, led)
    assert heartbeat(reports, led[:2]) == [[1]]
    assert heartbeat(reports, led) == [[3]]
    assert heartbeat(reports, []) == []
    assert heartbeat(reports, [Led(1, leader=None)]) == []


def test_leadership_that_is_lost_between_two_messages_is_not_reported() -> None:
    led = [Led(1), Led(2)]
    sent = LeaderReports(size_of, per_heartbeat=1).due(cast(Any, led))
    first = next(sent)
    assert first == [LeaderReport(led[0].region, MEMBER, 1, 7, 4096, 12)]
    led[1].is_leader = False
    assert list(sent) == []


def test_a_region_with_another_load_is_news() -> None:
    loads = {1: RegionLoad(), 2: RegionLoad(100, 10)}
    reports = LeaderReports(size_of, per_heartbeat=9, load_of=lambda region_id: loads[region_id])
    led = [Led(1), Led(2)]
    heartbeat(reports, led)
    assert heartbeat(reports, led) == [[1]]
    loads[1], loads[2] = RegionLoad(0, 50), RegionLoad()
    (message,) = reports.due(cast(Any, led))
    assert [(one.reads_per_s, one.writes_per_s) for one in message] == [(0, 50), (0, 0)]
