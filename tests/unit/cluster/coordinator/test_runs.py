"""The placement of large regions, which move part by part and should end up in few runs of neighbours."""

import random
from dataclasses import dataclass, replace
from itertools import groupby

import pytest

from nokv.cluster.control import StoreReport
from nokv.cluster.coordinator.scheduler import Operation
from nokv.cluster.raftstore.plans.split import RegionSplit
from nokv.rpc.region import PART_BYTES, Region
from tests.unit.cluster.coordinator.placement_world import PlacementWorld

GB = 1 << 30


@dataclass
class PartsWorld(PlacementWorld):
    """Stores that halve a region down to a part before they add a learner."""

    copied: int = 0

    def with_load(self, report: StoreReport) -> StoreReport:
        return replace(report, part_bytes=PART_BYTES)

    def carry_out(self, operation: Operation, store_id: int) -> None:
        while operation.kind == "add-learner" and self.sizes[operation.region_id] > PART_BYTES:
            self.halve(self.view.truth.regions[operation.region_id])
        super().carry_out(operation, store_id)

    def add_learner(self, region: Region, store_id: int, destination: tuple[int, ...] = ()) -> None:
        self.copied += self.sizes[region.region_id]
        super().add_learner(region, store_id, destination)

    def halve(self, region: Region) -> None:
        low, high = (int.from_bytes(key.ljust(16, b"\0")) for key in (region.start_key, region.end_key or b"\xff"))
        self.peer_ids += 10
        split = RegionSplit.of(region, ((low + high) // 2).to_bytes(16), self.peer_ids - 9)
        self.truth(split.event(*split.apply_to(region)))
        self.sizes[split.child_id] = int(self.sizes[region.region_id] * self.rng.uniform(0.45, 0.55))
        self.sizes[region.region_id] -= self.sizes[split.child_id]
        self.leaders[split.child_id], self.terms[split.child_id] = self.leaders[region.region_id], 1

    def runs(self) -> list[frozenset[int]]:
        return [stores for stores, _ in groupby(self.regions(), Region.stores)]

    def fullest_over_mean(self) -> float:
        loads = self.loads().values()
        return max(loads) * len(loads) / sum(loads)


def grown(seed: int, stores: int, regions: int, zones: tuple[str, ...] = ()) -> PartsWorld:
    world = PartsWorld(random.Random(seed), zones=zones)
    for _ in range(stores):
        world.join()
    world.bootstrap(regions, 7 * GB // regions)
    world.settle(4_000)
    return world


@pytest.mark.sample(2)
@pytest.mark.parametrize(("stores", "zones"), [(5, ()), (6, ("a", "b", "c")), (4, ()), (6, ()), (9, ())])
@pytest.mark.parametrize("regions", [1, 32])
def test_new_stores_get_their_share_in_few_runs(stores, zones, regions) -> None:
    world = grown(1, stores, regions, zones)
    assert world.fullest_over_mean() <= 1.2
    assert len(world.runs()) <= stores
    assert world.copied <= 1.1 * sum(world.sizes.values()) * 3 * (stores - 3) / stores


def test_a_drain_spreads_a_large_region_in_few_runs() -> None:
    world = grown(1, 6, 1)
    world.copied, drained = 0, world.loads()[2]
    world.drains.add(2)
    world.settle(4_000)
    assert not any(2 in stores for stores in world.runs())
    assert world.fullest_over_mean() <= 1.2
    assert len(world.runs()) <= 8 and world.copied <= 1.6 * drained
