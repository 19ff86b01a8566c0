"""Watchers under faults, splits, merges and moves. See cluster/watching.py."""

import pytest

from nokv.coordinator.write_leases import WriteLeases
from nokv.raftstore import watchers
from tests.counts import sampled
from tests.sim.cluster.watching import WatchSim
from tests.sim.values import Violation
from tests.support.knobs import drawn_from, knobs
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 200


@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def play(seed):
    values = {}
    if seed % 2:  # so that watchers fall behind the index
        values["raftstore.kv.recent.COMMITS_MAX"] = 4
    if seed % 3 == 0:  # so that other threads look at the locks
        values["raftstore.watchers.RANGE_LOCKS_MAX"] = 1
    with knobs(values):
        sim = WatchSim(seed)
        sim.run()
    assert len(sim.changes) > len(sim.resumed) > 1


@pytest.mark.parametrize("seed", sampled(range(6), 6))
def test_the_first_seeds(seed):
    play(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6, SEEDS))
def test_more_seeds(seed):
    play(seed)


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (watchers, "_resolved", lambda view, waiter, stored, max_ts: (max_ts, None)),
        (WriteLeases, "suspend", lambda self, until_ns: None),
    ],
    ids=["locks_ignored", "leases_go_on"],
)
def test_planted_bugs_are_found(owner, name, bug, monkeypatch):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation, match=r"replay|acknowledged|does not follow|resumed"):
        for seed in range(SEEDS):
            WatchSim(seed).run()
