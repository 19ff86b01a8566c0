"""A region that changes while the status is collected is no problem, and one that stays incomplete is."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from nokv.admin.maintenance.facts import CoordinatorFacts, Facts, StoreFacts, _follow_changes, _probe
from nokv.admin.maintenance.health import judge
from nokv.admin.maintenance.probes import LedRegion, Probes, _read
from nokv.cluster.clients.store import RegionStatus
from nokv.errors import Busy, NotFound, Unavailable
from nokv.rpc.region import Peer, Region
from tests.support.knobs import knobs

LOWER = Region(1, b"", b"m", peers=(Peer(11, 1), Peer(12, 2), Peer(13, 3)))
UPPER = Region(2, b"m", b"", peers=(Peer(21, 1), Peer(22, 2), Peer(23, 3)))


def status(region: Region | None, store_id: int, leader: int = 1, merged_into: int = 0) -> RegionStatus:
    base = 0 if region is None else 10 * region.region_id
    leading = base + leader if leader else 0
    return RegionStatus(
        "",
        bool(region),
        region,
        base + store_id,
        leading,
        leader,
        "",
        5,
        9,
        9,
        5,
        (),
        "cluster",
        merged_into=merged_into,
    )


class Stores:
    """Connections to stores whose addresses are their ids. `answer(region id, store id)` gives a region's status."""

    def __init__(self, answer, read=None):
        self._answer, self._read = answer, read

    def store(self, address):
        async def region_status(region_id):
            return self._answer(region_id, int(address))

        return SimpleNamespace(region_status=region_status, read_at=self._read)

    def coordinator(self, _address):
        status = AsyncMock(return_value=SimpleNamespace(coordinator_id="c"))
        return SimpleNamespace(status_message=status, tso=AsyncMock(return_value=1))

    async def each(self, work):
        return [await one for one in work]


@pytest.fixture
def facts() -> Facts:
    """The coordinator knows both regions, but only one store has named the upper one, and none has led it."""
    stores = {number: StoreFacts(number, str(number), regions={1: LOWER}) for number in (1, 2, 3)}
    stores[3].regions[2] = UPPER
    found = Facts(0, [CoordinatorFacts("c", holder="c", holds=True)], [], stores, [LOWER, UPPER], {1: status(LOWER, 1)})
    assert not judge(found)["healthy"]
    return found


async def test_a_region_that_was_merged_away_is_shown_as_a_part_of_its_neighbour(facts):
    whole = replace(LOWER, end_key=b"")
    stores = Stores(lambda number, store: status(whole, store) if number == 1 else status(None, store, merged_into=1))
    assert not await _follow_changes(stores, facts)
    found = judge(facts)
    assert found["healthy"] and [(row["id"], row["end_key"]) for row in found["regions"]] == [(1, b"")]


async def test_a_new_region_is_asked_until_it_has_a_leader(facts):
    assert await _follow_changes(Stores(lambda _, store: status(UPPER, store, leader=0)), facts)
    assert judge(facts)["problems"] == ["region 2 has no leader: its voters are electing one"]
    assert not await _follow_changes(Stores(lambda _, store: status(UPPER, store, leader=2)), facts)
    assert judge(facts)["healthy"]


async def test_a_read_that_a_merge_holds_up_is_repeated(facts):
    refusals = [Busy("region 2 is about to become a part of its neighbour")] * 2

    async def read(*_):
        if refusals:
            raise refusals.pop()

    facts.stores[1].regions[2], facts.stores[1].leads = UPPER, (2,)
    stores = Stores(lambda _, store: status(UPPER, store), read)
    await _probe(stores, facts)
    assert await _follow_changes(stores, facts)
    assert "a read of region 2 fails" in judge(facts)["problems"][0]
    assert not await _follow_changes(stores, facts)
    assert judge(facts)["healthy"]


async def test_many_incomplete_regions_are_not_asked_again(facts):
    with knobs({"admin.maintenance.facts.CHANGING_MAX": 0}):
        assert not await _follow_changes(Stores(lambda *_: pytest.fail("a store was asked")), facts)
    assert not judge(facts)["healthy"]


def test_a_recovery_is_advised_only_if_a_store_is_silent_or_reports_a_loss(facts):
    assert "recover" not in str(judge(facts))
    facts.stores[1].problems, facts.stores[1].waiting = ("no replica votes yet",), frozenset({2})
    facts.stores[2].error = "refused"
    assert "recover" not in str(judge(facts))
    facts.stores[1].waiting = frozenset()
    facts.stores[1].problems = ("its replica of region 2 is lost",)
    assert [hint.words[:2] for hint in judge(facts)["next"] if hint.loses_data] == [("region", "recover")]


@pytest.mark.parametrize(
    ("error", "stays", "fails"),
    [(Unavailable(""), True, True), (Unavailable(""), False, False), (NotFound(""), True, False)],
)
async def test_a_read_does_not_count_if_its_region_or_its_family_is_gone(error, stays, fails):
    hosted = [UPPER]

    async def read(*_):
        hosted[0] = UPPER if stays else None
        raise error

    probes = Probes()
    await _read(Stores(lambda _, store: status(hosted[0], store), read), "1", LedRegion(2, 1, frozenset()), 1, probes)
    assert probes.failed == fails
