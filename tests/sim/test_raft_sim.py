"""Simulated groups under faults, and the planted bugs that must be found. The seed is in every failure."""

import pytest

from nokv.cluster.raft import ConfState, HardState, Message, RaftSnapshot, SnapshotMetadata
from nokv.cluster.raft.core import RaftCore
from tests.counts import sampled
from tests.sim.__main__ import main, run_mutants
from tests.sim.disk import NodeDisk
from tests.sim.mutants import MUTANTS
from tests.sim.raft import RaftSim
from tests.sim.seeds import first_found, run_seed
from tests.sim.values import Bugs, Violation
from tests.support.fakes.files import CrashPoint

SLICE = 20
"""The number of seeds that `make test` plays."""
CI_SEEDS = 100
FIRST_SEED = {
    "vote_twice": 5,
    "vote_for_shorter_log": 5,
    "no_sync_before_vote": 3,
    "restart_forgets_vote": 1,
    "answer_before_sync": 5,
    "commit_old_term": 201,
    "read_without_quorum": 32,
    "read_before_own_commit": 51,
    "conf_change_too_early": 6,
    "joint_needs_one_half": 1,
    "snapshot_forgets_members": 4,
    "any_answer_confirms_read": 7244,  # rare: search among seeds with three voters, no loss and no pre-vote
    "leader_counts_unstable": 2,
    "own_appends_count_early": 2,
    "snapshot_goes_back": 13,
    "learners_count": 4,
    "restart_forgets_members": 4,
    "forget_directory_sync": 2,
    "recover_without_sync": 2,
    "log_before_data": 15,
    "start_over_when_damaged": 24,
    "lease_after_transfer": 1,
    "lease_from_the_answer": 2,
    "lease_counts_ticks": 12,
    "lease_with_wild_clocks": 54,
    "restart_forgets_promise": 4,
    "quiet_leader_reads": 182,
    "quiet_host_is_deaf": 1,
}
"""The seed that last found each planted bug, which is tried first. A change of the schedules may move it."""


def play(seed: int) -> None:
    try:
        report = RaftSim(seed).run()
    except Violation as violation:
        pytest.fail(f"{violation}\nreplay: python -m tests.sim raft --seeds {seed}:{seed + 1}")
    assert report.events > 100


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", sampled(range(SLICE), 4))
def test_seeds(seed: int) -> None:
    play(seed)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("first", range(SLICE, CI_SEEDS, 20))
def test_more_seeds(first: int) -> None:
    for seed in range(first, first + 20):
        play(seed)


@pytest.mark.long(ci=True)
def test_the_same_seed_gives_the_same_trace() -> None:
    traces = [[RaftSim(seed).run().trace for seed in range(5)] for _ in range(2)]
    assert traces[0] == traces[1]
    assert len(set(traces[0])) == 5


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", sampled(MUTANTS, 6, ci=False))
def test_planted_bugs_are_found(name: str) -> None:  # `--mutants` prints this as a table
    hint = FIRST_SEED.get(name, 0)
    found = first_found("raft", name, [hint, *range(500)])
    assert not found.error, found.error
    assert found.violation, f"{name} survived 500 seeds"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("first", sampled(range(0, 20, 2), 10))
def test_lease_reads_are_safe_while_clocks_keep_their_bound(first: int) -> None:
    """Clocks drift, processes pause and restart, leaders transfer, and elections happen as early as possible.

    With clocks outside the bound, the same schedules find stale reads (the planted bug `lease_with_wild_clocks`).
    """
    for seed in range(first, first + 2):
        RaftSim(seed, bugs=Bugs(lease=True)).run()


PROFILES = ("lease", "storm", "echo", "learners", "left_behind", "joint", "quiet")


@pytest.mark.parametrize(
    "name", sampled([name for name, bugs in MUTANTS.items() if any(getattr(bugs, p) for p in PROFILES)], 15)
)
def test_the_profile_of_a_planted_bug_alone_finds_nothing(name: str) -> None:
    """The schedule that finds a bug must pass without the bug, which proves that the bug caused the violation."""
    profile = {key: getattr(MUTANTS[name], key) for key in PROFILES}
    RaftSim(FIRST_SEED.get(name, 0), bugs=Bugs(**profile)).run()


class _Crashes(RaftCore):
    """A planted bug that raises an unrelated exception instead of violating an invariant."""

    __slots__ = ()

    def step(self, message: Message) -> None:
        raise KeyError("not in the book")


class _AssertsElsewhere(RaftCore):
    __slots__ = ()

    def step(self, message: Message) -> None:
        raise AssertionError("of the driver, not of the machine")


class _AppliesTooMuch(RaftCore):
    """Breaks an assertion inside the real state machine."""

    __slots__ = ()

    def tick(self) -> None:
        self.state.log.applied = self.state.log.committed + 1


@pytest.mark.parametrize("core", [_Crashes, _AssertsElsewhere])
def test_a_crash_is_not_a_catch(
    core: type[RaftCore], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(MUTANTS, "broken", Bugs(core=core))
    outcome = run_seed("raft", 0, "broken", False)
    assert outcome.error and not outcome.violation and outcome.report is None
    found = first_found("raft", "broken", range(2))
    assert found.error.startswith("seed 0: ") and not found.violation
    assert run_mutants("raft", ["broken"], range(2)) == 1
    assert "ERROR, not a violation: seed 0: " in capsys.readouterr().out


def test_an_assertion_of_the_machine_is_a_catch() -> None:
    with pytest.raises(Violation, match=r"an assertion of the machine: log\.py"):
        RaftSim(0, bugs=Bugs(core=_AppliesTooMuch)).run()


def test_a_plain_register_is_judged_by_order_alone() -> None:
    sim = RaftSim(2)
    sim.run()
    assert sim.clients.plain.outcomes["put ok"] and sim.clients.plain.outcomes["get ok"]
    read = sim.clients.plain.begin(b"plain", ("get",))
    sim.now += 1
    sim.clients.plain.ok(read, (1 << 31).to_bytes(4, "big"))  # a value that was never put
    with pytest.raises(Violation, match=r"plain register: .*not linearizable"):
        sim.clients.check_histories()


def test_a_recovery_relies_on_nothing_that_a_crash_may_take() -> None:
    """The process dies between renaming its state file and syncing the directory.

    The next process recovers and resets the log to that state, and then the power fails. This once looked like a lost
    log.
    """
    for operation in range(1, 40):
        disk = NodeDisk(0)
        disk.open()
        disk.crash_after(operation)
        try:
            disk.write(HardState(1, 0, 9), [], RaftSnapshot(SnapshotMetadata(9, 1, ConfState((1,))), b"nine"))
        except CrashPoint:
            disk.crash("process", lambda bound: 0)
            disk.open()
        disk.crash("drop", lambda bound: 0)
        disk.open()
        assert disk.log.first_index() == disk.stored_snapshot().metadata.index + 1, operation


@pytest.mark.long(ci=True)
def test_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["raft", "--seeds", "0:2", "--twice"]) == 0
    out = capsys.readouterr().out
    assert "2 seeds, 0 violations" in out
    assert main(["raft", "--seeds", "0:10", "--mutant", "vote_twice"]) == 1
    assert "--mutant vote_twice" in capsys.readouterr().out
    assert main(["raft", "--seeds", "0:10", "--mutants", "--mutant", "vote_twice"]) == 0
    assert "vote_twice" in capsys.readouterr().out
