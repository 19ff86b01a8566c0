"""Whole clusters under faults in virtual time, and planted bugs that must be found. The seed is in every failure."""

import errno
from collections import Counter
from dataclasses import replace

import pytest

from nokv.client.cluster_backend import ClusterBackend
from nokv.cluster.mvcc import steps
from tests.counts import rest_at_night
from tests.sim.__main__ import main
from tests.sim.cluster.mutants import CLUSTER_MUTANTS
from tests.sim.cluster.world import ClusterSim
from tests.sim.control.mutants import planted
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 300
CI_SEEDS = 100
SHORT_SEEDS = (0, 2)
SHORTCUT_BUGS = ("expect_ignores_version", "scans_end_with_their_region")
TIME_BUGS = ("writes_dated_early", "snapshots_pass_writes", "undated_spans_ignored", *SHORTCUT_BUGS)
"""Only the seeds that concentrate on timestamps are tried for these (`ClusterSim.only_ordered`)."""


@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def play(seed: int) -> None:
    try:
        report = ClusterSim(seed).run()
    except Violation as violation:
        pytest.fail(f"{violation}\nreplay: python -m tests.sim cluster --seeds {seed}:{seed + 1}")
    assert report.events > 1000 and report.operations > 0 and report.compared > 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", SHORT_SEEDS)
def test_seeds(seed: int) -> None:
    play(seed)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", rest_at_night(range(0, CI_SEEDS, 10), in_gate=1))
def test_more_seeds(first: int) -> None:
    for seed in range(first, first + 10):
        if seed not in SHORT_SEEDS:
            play(seed)


@pytest.mark.long(ci=True)
def test_the_source_of_a_merge_may_still_have_a_leader_when_its_target_has_grown() -> None:
    play(799432874)


@pytest.mark.long(ci=True)
def test_the_same_seed_gives_the_same_trace() -> None:
    traces = [ClusterSim(seed, seconds=1.0).run().trace for seed in (7, 7, 8)]
    assert traces[0] == traces[1] != traces[2]


def test_a_full_disk_ends_no_store_that_only_cuts_its_logs() -> None:
    """The store must keep serving reads."""
    sim = ClusterSim(3)
    with sim.founded():
        process = next(each for each in sim.stores if each.hosted())
        assert process.node is not None
        store = process.node.store
        process.node.db.flush()
        store.runtime.options = replace(store.runtime.options, log_entries_max=1, log_entries_slack=0)
        process.files.fail("write", error=errno.ENOSPC, times=None)
        for _ in range(2):  # the second time the log is known to be read-only
            store.cut_logs()
        assert process.files.struck
        assert process.serves


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", CLUSTER_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:  # `--mutants` prints this as a table
    for seed in range(2, SEEDS, 5) if name in TIME_BUGS else range(SEEDS):
        try:
            with planted(name, CLUSTER_MUTANTS):
                ClusterSim(seed).run()
        except Violation:
            return
    pytest.fail(f"{name} survived {SEEDS} seeds")


@pytest.mark.long(ci=True)
def test_the_load_has_scans_without_a_timestamp_and_writes_that_expect_a_version(monkeypatch) -> None:
    seen, scan_newest, put_if_version = Counter(), ClusterBackend.scan_newest, steps.put_if_version

    async def counted_scan(*arguments):
        pairs = await scan_newest(*arguments)
        seen["scan without a timestamp"] += bool(pairs)
        return pairs

    def counted_put(*arguments, **options):
        answer = put_if_version(*arguments, **options)
        seen[answer.outcome.name] += 1
        return answer

    monkeypatch.setattr(ClusterBackend, "scan_newest", counted_scan)
    monkeypatch.setattr(steps, "put_if_version", counted_put)
    for seed in range(2, CI_SEEDS, 5):
        play(seed)
        if min(seen["scan without a timestamp"], seen["DONE"], seen["CONFLICT"]) >= 5:
            return
    pytest.fail(f"the load made only {seen}")


@pytest.mark.long(ci=True)
def test_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "--seeds", "5:6"]) == 0
    out = capsys.readouterr().out
    assert "1 seeds, 0 violations" in out and "operations" in out and "faults injected: " in out


def test_a_planted_bug_is_found_soon(capsys: pytest.CaptureFixture[str]) -> None:
    name = "readers_skip_locks"
    assert main(["cluster", "--mutants", "--mutant", name, "--seeds", "0:12", "--processes", "1"]) == 0
    assert name in capsys.readouterr().out
