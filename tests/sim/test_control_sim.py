"""The control plane under faults in virtual time, and planted bugs that must be found. Each failure names its seed."""

import pytest

from tests.counts import rest_at_night
from tests.sim.__main__ import main
from tests.sim.cluster import mutants as cluster_mutants
from tests.sim.control.mutants import CONTROL_MUTANTS, planted
from tests.sim.control.world import ControlSim
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

FOUND_BY: dict[int, str] = {
    23: "calls whose time is short always began at the first meta-root: stopped, it hid the others for ever",
    208: "a member that had lost its log asked only those for the leader that voted when the log ended",
    65: "a meta-root that had moved and leads asked the others for the leader, who sent it to its old address",
    51: "a copy from before the first start founded the cluster again, and a replaced member waited forever",
    171: "a coordinator that had been silent was left out after it had taken over the lease",
    485: "a copy took part beside its original, which had moved, because all others had been restored from copies",
    493: "a member that moved while there was no leader was not found by the one that waited for it",
    798993103: "a member that had moved, and was replaced before the log had its address, asked to be recorded forever",
    798993241: "a crash left the log of a member that was to be rebuilt without its checkpoints",
    799000096: "a copy founded the cluster beside its original, while the other members were still empty",
    799028220: "the simulator let a copy replace a paused member while another member waited to be rebuilt",
    799120346: "the simulator stopped a member although a copy had just replaced another one",
}
"""Seeds that once found a bug in the product or the simulator, with a description of that bug."""
SLICE = {"serve_past_deadline": range(4, 5), "restore_forgets_changes": range(4, 5)}
"""Seeds that are known to find these mutants quickly. The full search is a long test."""


@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def play(seed: int) -> None:
    try:
        report = ControlSim(seed).run()
    except Violation as violation:
        pytest.fail(f"{violation}\nreplay: python -m tests.sim control --seeds {seed}:{seed + 1}")
    assert report.events > 1000 and report.operations > 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_seeds(seed: int) -> None:
    play(seed)


@pytest.mark.parametrize("seed", rest_at_night(range(2, 25), in_gate=10))
def test_more_seeds(seed: int) -> None:
    play(seed)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", FOUND_BY)
def test_seeds_that_found_something(seed: int) -> None:
    play.__wrapped__(seed)  # without knobs, which would change the schedule


@pytest.mark.long(ci=True)
def test_the_same_seed_gives_the_same_trace() -> None:
    traces = [[ControlSim(seed, seconds=1.0).run().trace for seed in range(2)] for _ in range(2)]
    assert traces[0] == traces[1]
    assert len(set(traces[0])) == 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", SLICE)
def test_planted_bugs_are_found_at_once(name: str) -> None:
    for seed in SLICE[name]:
        try:
            with planted(name):
                ControlSim(seed).run()
        except Violation:
            return
    pytest.fail(f"{name} survived the seeds {SLICE[name]}")


@pytest.mark.long
@pytest.mark.parametrize("name", CONTROL_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:  # `--mutants` prints this as a table
    for seed in range(500):
        try:
            with planted(name):
                ControlSim(seed).run()
        except Violation:
            return
    pytest.fail(f"{name} survived 500 seeds")


@pytest.mark.long(ci=True)
def test_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["control", "--seeds", "3:4", "--twice"]) == 0
    out = capsys.readouterr().out
    assert "1 seeds, 0 violations" in out and "service back" in out and "faults injected: " in out
    assert main(["control", "--seeds", "2:3", "--mutant", "take_beyond_fence"]) == 1
    out = capsys.readouterr().out
    assert "replay: python -m tests.sim control --seeds 2:3 --mutant take_beyond_fence" in out


def test_every_planted_bug_replaces_something_that_exists() -> None:
    """Most of them run only in the long tests, where a renamed method would show late."""
    tables = [table for name, table in vars(cluster_mutants).items() if name.isupper() and isinstance(table, dict)]
    patches = [patch for table in (CONTROL_MUTANTS, *tables) for bug in table.values() for patch in bug]
    assert len(tables) > 1 and [name for owner, name, _ in patches if name not in vars(owner)] == []
