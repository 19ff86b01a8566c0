"""Random programs over the whole API on a simulated cluster, with drawn knobs in the client and in every server."""

from types import SimpleNamespace

import pytest

from tests.counts import count
from tests.model import programs
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER

STEPS = 150


@pytest.mark.counted
@pytest.mark.parametrize(
    "seed", [2, *(pytest.param(seed, marks=pytest.mark.long(ci=True)) for seed in range(3, count(10, 60, 1000)))]
)
@drawn_from(CLUSTER)
def test_a_program_means_the_same_as_on_a_dict(seed, monkeypatch):
    sim, steps = ClusterSim(seed), programs.program(seed, STEPS)
    sim.borders = [b"ab", b"job:5"]
    clock = sim.coordinators[0].clock
    monkeypatch.setattr(programs, "time", SimpleNamespace(time_ns=lambda: clock.time_ms() * 1_000_000))

    async def compare():
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        found, expected = await programs.run(db, steps), await programs.run(programs.Model(), steps)
        for number, step in enumerate([*steps, "the contents at the end"]):
            assert found[number] == expected[number], f"step {number}: {step}"

    with sim.founded():
        sim.finish("the program", compare(), 120)
        sim.checks.look(replicas=True)
