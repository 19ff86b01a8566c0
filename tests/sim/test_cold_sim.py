"""Clusters under faults whose reads often miss the page cache. The simulated disk by itself never makes them wait."""

import random
from collections import Counter

import pytest

from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.raftstore.kv import checked_reads
from nokv.cluster.raftstore.replica import applier, reads, step_queue
from nokv.cluster.raftstore.watch import watchers
from tests.sim.cluster.watching import WatchSim
from tests.sim.cluster.world import ClusterSim


def play(system, seeds, monkeypatch):
    """Return the number of misses in each module."""
    misses, rng = Counter(), random.Random()
    for module in (applier, checked_reads, reads, step_queue, watchers):

        def without_waiting(function, *arguments, module=module):
            if rng.random() < 0.2:
                misses[module] += 1
                raise NotInMemory
            return function(*arguments)

        monkeypatch.setattr(module, "without_waiting", without_waiting)
    for seed in seeds:
        print("seed", seed)
        rng.seed(seed)
        system(seed).run()
    return misses


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("system", "module"), [(ClusterSim, applier), (WatchSim, watchers)])
def test_misses_change_no_result(system, module, monkeypatch):
    assert play(system, range(25), monkeypatch)[module] > 25
