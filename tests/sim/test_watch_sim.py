"""Watchers under faults, splits, merges and moves. See cluster/watching.py."""

import pytest

from nokv.coordinator.write_leases import WriteLeases
from nokv.raftstore import watchers
from nokv.raftstore.kv import recent
from tests.counts import sampled
from tests.sim.cluster.watching import WatchSim
from tests.sim.values import Violation

SEEDS = 200


def play(seed, monkeypatch):
    if seed % 2:  # so that watchers fall behind the index
        monkeypatch.setattr(recent, "COMMITS_MAX", 4)
    if seed % 3 == 0:  # so that other threads look at the locks
        monkeypatch.setattr(watchers, "RANGE_LOCKS_MAX", 1)
    sim = WatchSim(seed)
    sim.run()
    assert len(sim.changes) > len(sim.resumed) > 1


@pytest.mark.parametrize("seed", sampled(range(6), 6))
def test_the_first_seeds(seed, monkeypatch):
    play(seed, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6, SEEDS))
def test_more_seeds(seed, monkeypatch):
    play(seed, monkeypatch)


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
