"""Runs single seeds in the simulator's process pool, whose workers cannot import names from `__main__`."""

import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from tests.sim.backup import BACKUP_MUTANTS, BackupSim
from tests.sim.cluster.commits import COMMITS_MUTANTS, CommitsSim
from tests.sim.cluster.last_copy import LAST_COPY_MUTANTS, LastCopySim
from tests.sim.cluster.ledger import LEDGER_MUTANTS, LedgerSim
from tests.sim.cluster.liveness import LIVENESS_MUTANTS, LivenessSim
from tests.sim.cluster.moves import MOVE_MUTANTS, MoveSim
from tests.sim.cluster.mutants import CLUSTER_MUTANTS
from tests.sim.cluster.percolator import PERCOLATOR_MUTANTS, PercolatorSim
from tests.sim.cluster.progress import PROGRESS_MUTANTS, ProgressSim
from tests.sim.cluster.ranges import RANGE_MUTANTS, RangeSim
from tests.sim.cluster.records import RECORDS_MUTANTS, RecordsSim
from tests.sim.cluster.repairs import REPAIR_MUTANTS, RepairSim
from tests.sim.cluster.watching import WATCH_MUTANTS, run_watch
from tests.sim.cluster.world import ClusterReport, ClusterSim
from tests.sim.control.mutants import CONTROL_MUTANTS, planted
from tests.sim.control.world import ControlReport, ControlSim
from tests.sim.mutants import MUTANTS
from tests.sim.raft import RaftSim
from tests.sim.site.mutants import SITE_MUTANTS
from tests.sim.site.story import SiteSim
from tests.sim.values import SimReport, Violation
from tests.support.knobs import draw, knobs
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

Report = SimReport | ControlReport | ClusterReport


@dataclass(slots=True)
class System:
    """A simulator and its planted bugs.

    `run(seed, mutant)` runs one schedule, with a planted bug if one is named, and raises Violation if a check fails.
    Any other exception is an error in the simulator or the code that it runs, even if a bug was planted.
    """

    run: Callable[[int, str], Report]
    mutants: Sequence[str]
    draws_knobs: bool = True
    """Runs with a planted bug never draw knobs, so that the seeds that find the bug do not depend on the table."""


@dataclass(slots=True)
class Outcome:
    """The result of one seed: a report, a violation, or the traceback of an error."""

    seed: int
    report: Report | None
    violation: str = ""
    error: str = ""


@dataclass(slots=True)
class Found:
    """The search for a planted bug: the violation that exposed it, or the traceback of an unexpected error."""

    mutant: str
    seeds: int = 0
    """The number of seeds that were needed, or 0 if the bug survived all of them."""
    violation: str = ""
    error: str = ""


def _run_raft(seed: int, mutant: str) -> SimReport:
    return RaftSim(seed, bugs=MUTANTS[mutant] if mutant else None).run()


def _run_control(seed: int, mutant: str) -> ControlReport:
    with planted(mutant):
        return ControlSim(seed).run()


def _run_cluster(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, CLUSTER_MUTANTS):
        return ClusterSim(seed).run()


def _run_ledger(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, LEDGER_MUTANTS):
        return LedgerSim(seed).run()


def _run_commits(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, COMMITS_MUTANTS):
        return CommitsSim(seed).run()


def _run_percolator(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, PERCOLATOR_MUTANTS):
        return PercolatorSim(seed).run()


def _run_progress(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, PROGRESS_MUTANTS):
        return ProgressSim(seed).run()


def _run_liveness(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, LIVENESS_MUTANTS):
        return LivenessSim(seed).run()


def _run_ranges(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, RANGE_MUTANTS):
        return RangeSim(seed).run()


def _run_records(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, RECORDS_MUTANTS):
        return RecordsSim(seed).run()


def _run_repair(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, REPAIR_MUTANTS):
        return RepairSim(seed).run()


def _run_last_copy(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, LAST_COPY_MUTANTS):
        return LastCopySim(seed).run()


def _run_moves(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, MOVE_MUTANTS):
        return MoveSim(seed).run()


def _run_backup(seed: int, mutant: str) -> SimReport:
    with planted(mutant, BACKUP_MUTANTS):
        return BackupSim(seed).run()


def _run_site(seed: int, mutant: str) -> ClusterReport:
    with planted(mutant, SITE_MUTANTS):
        return SiteSim(seed).run()


SYSTEMS = {
    "backup": System(_run_backup, tuple(BACKUP_MUTANTS), draws_knobs=False),
    "raft": System(_run_raft, tuple(MUTANTS), draws_knobs=False),
    "control": System(_run_control, tuple(CONTROL_MUTANTS)),
    "cluster": System(_run_cluster, tuple(CLUSTER_MUTANTS)),
    "ledger": System(_run_ledger, tuple(LEDGER_MUTANTS)),
    "commits": System(_run_commits, tuple(COMMITS_MUTANTS), draws_knobs=False),
    "percolator": System(_run_percolator, tuple(PERCOLATOR_MUTANTS)),
    "progress": System(_run_progress, tuple(PROGRESS_MUTANTS), draws_knobs=False),
    "liveness": System(_run_liveness, tuple(LIVENESS_MUTANTS), draws_knobs=False),
    "moves": System(_run_moves, tuple(MOVE_MUTANTS), draws_knobs=False),
    "ranges": System(_run_ranges, tuple(RANGE_MUTANTS)),
    "records": System(_run_records, tuple(RECORDS_MUTANTS)),
    "repair": System(_run_repair, tuple(REPAIR_MUTANTS), draws_knobs=False),
    "last_copy": System(_run_last_copy, tuple(LAST_COPY_MUTANTS), draws_knobs=False),
    "site": System(_run_site, tuple(SITE_MUTANTS), draws_knobs=False),
    "watch": System(run_watch, tuple(WATCH_MUTANTS)),
}


def run_seed(system: str, seed: int, mutant: str, twice: bool) -> Outcome:
    run = SYSTEMS[system].run
    drawn = draw(seed, CLUSTER, every=SIMULATED_EVERY) if SYSTEMS[system].draws_knobs and not mutant else {}
    try:
        with knobs(drawn):
            report = run(seed, mutant)
            if twice and run(seed, mutant).trace != report.trace:
                raise Violation("the same seed gave another trace")
    except Violation as violation:
        return Outcome(seed, None, violation=f"{violation}\nknobs({drawn})" if drawn else str(violation))
    except Exception:
        return Outcome(seed, None, error=traceback.format_exc())
    return Outcome(seed, report)


def first_found(system: str, name: str, seeds: Iterable[int]) -> Found:
    for count, seed in enumerate(seeds, 1):
        outcome = run_seed(system, seed, name, False)
        if outcome.report is None:
            error = f"seed {seed}: {outcome.error}" if outcome.error else ""
            return Found(name, count, outcome.violation, error)
    return Found(name)
