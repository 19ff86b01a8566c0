"""The procedure of `nokv region recover`: it plans, has the plan confirmed, carries it out, and reports the losses.

`recovery.py` decides which regions need a recovery, and changes the rooted log and the store's directory.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.recovery import Recovery, RecoveryPlan
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.raftstore.offline.recover import RegionLeft
from nokv.errors import PreconditionFailed, UsageError
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv.engine.db import DB


@dataclass(frozen=True, slots=True)
class RegionGoal:
    """The regions to recover. Without ids, that is the store's only region, or with `every_region` all that need it."""

    region_ids: Sequence[int] = ()
    every_region: bool = False
    recreate_empty: bool = False
    dry_run: bool = False
    options: Sequence[str] = ()
    """The words with which the user has named the cluster, for the hints that suggest another recovery."""


@dataclass(frozen=True, slots=True)
class RegionLoss:
    """A region without a majority, the store's data of it, and the ranges of which the store has none."""

    region: Region
    sources: list[RegionLeft]
    missing: list[KeyRange]


@dataclass(frozen=True, slots=True)
class RegionsRecovered:
    """The report of a recovery on one store, or of its plan."""

    store_id: int = 0
    holder: str = ""
    """The address of the coordinator that holds the lease."""
    named: Sequence[int] = ()
    """The ids that the goal means. There are none if it means every region."""
    recovered: list[RegionLoss] = field(default_factory=list)
    gone: list[RegionLoss] = field(default_factory=list)
    """Further regions without a majority, which can only be recreated."""
    recreate: str | None = None
    """The command that recreates those."""
    skipped: dict[Region, PreconditionFailed] = field(default_factory=dict)
    """Further regions without a majority, each with the reason why it is left to other stores."""

    @property
    def emptied(self) -> list[KeyRange]:
        """The ranges that the recovery makes empty."""
        return [keys for loss in self.recovered for keys in loss.missing]


async def recover_regions(
    admin: Admin,
    db: DB,
    store_id: int,
    goal: RegionGoal,
    confirm: Callable[[RegionsRecovered], bool] = lambda _plan: False,
) -> RegionsRecovered:
    """Recover regions from `db`, the open directory of a stopped store.

    `confirm` sees the plan before any change, and may raise. It returns True if it has waited for the operator.
    """
    recovery = Recovery(db, store_id, goal.options)
    named = _named_regions(recovery.replicas, goal, db.path)
    plan = await recovery.plan(admin, named, recreate_empty=goal.recreate_empty)
    report = _report(recovery, plan, store_id, named)
    has_waited = confirm(report)
    if goal.dry_run:
        return report

    if has_waited:
        shown = plan.regions
        plan = await recovery.plan(admin, named, recreate_empty=goal.recreate_empty)
        if plan.regions != shown:
            raise PreconditionFailed("the cluster has changed since this plan was made", hint="run this again")
        report = _report(recovery, plan, store_id, named)
    await recovery.carry_out(admin, plan)
    return report


def _named_regions(replicas: list[RegionLeft], goal: RegionGoal, workdir: str) -> tuple[int, ...]:
    """Return the ids of the regions that the goal means. The result is empty if it means all."""
    if goal.every_region or goal.region_ids:
        return tuple(dict.fromkeys(goal.region_ids))
    if not replicas:
        raise UsageError(f"{workdir} has no replica of any region", hint="--all names the regions without a majority")
    if all(replica.is_outdated for replica in replicas):  # Their keys may belong to any number of regions by now.
        raise UsageError(f"{workdir} has only outdated data", hint="name the regions to recover: --region N, or --all")
    if len(replicas) > 1:
        raise UsageError(
            f"{workdir} has replicas of {len(replicas)} regions",
            hint="name those without a majority: --region N, or --all",
        )
    return (replicas[0].region.region_id,)


def _report(recovery: Recovery, plan: RecoveryPlan, store_id: int, named: Sequence[int]) -> RegionsRecovered:
    def losses(regions: list[Region]) -> list[RegionLoss]:
        return [RegionLoss(region, recovery.sources(region), recovery.missing(region)) for region in regions]

    recreate = recovery.nothing_left(plan.gone).hint if plan.gone else None
    return RegionsRecovered(
        store_id, plan.state.holder, named, losses(plan.regions), losses(plan.gone), recreate, plan.skipped
    )
