"""Tests of the choice of the regions that the status reads."""

from nokv.admin.maintenance.probes import LedRegion, _sample
from tests.support.knobs import knobs

REGIONS = [LedRegion(number, number % 3, frozenset({0, 1, 2, 3 + number % 2})) for number in range(1000)]


def test_one_region_stands_for_all_with_the_same_leader_and_voters() -> None:
    chosen = _sample(REGIONS)
    assert len(chosen) == len({(region.leader, region.voters) for region in chosen}) == 6


@knobs({"admin.maintenance.probes.READS_MAX": 2})
def test_the_limit_leaves_no_leading_store_out() -> None:
    assert sorted(region.leader for region in _sample(REGIONS)) == [0, 1, 2]
