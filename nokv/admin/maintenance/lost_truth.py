"""`nokv root recover`, which revives the rooted log after the meta-roots have lost their majority.

The procedure describes what it would keep and lose, has that confirmed, and rewrites one stopped meta-root's directory
(`nokv/cluster/metaroot/recovery.py`). If no such directory is left, it asks the stores what they know.
"""

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.reports import RootRecovery
from nokv.cluster.control import NEWEST_FORMAT
from nokv.cluster.keytext import format_raw_key
from nokv.cluster.metaroot import recovery
from nokv.cluster.metaroot.directory import read_stopped
from nokv.cluster.metaroot.recovery import StoreReport, survey
from nokv.cluster.metaroot.state import RootState
from nokv.env.ports import Files
from nokv.errors import NoKVError, PreconditionFailed, Unavailable, UsageError
from nokv.rpc.region import Store
from nokv.rpc.region_wire import region_from_pb


@dataclass(frozen=True, slots=True)
class RootGoal:
    """The directory that is to be the only voter. The fields after `stores` apply only together with that one."""

    workdir: str
    address: str = ""
    dry_run: bool = False
    stores: Mapping[int, str] = field(default_factory=dict)
    """The address of every store by its id, if the log is to be rebuilt from them."""
    node_id: int = 1
    cluster_id: str = ""
    """This is needed only if no store knows it."""
    others: Mapping[int, str] = field(default_factory=dict)
    """The addresses of the lost meta-roots, which may rejoin."""


@dataclass(frozen=True, slots=True)
class RootRecovered:
    """The plan, and the state of the new log. That is None after a dry run."""

    plan: RootRecovery
    state: RootState | None = None


async def recover_root(
    admin: Admin, files: Files, goal: RootGoal, confirm: Callable[[RootRecovery], None] = lambda _plan: None
) -> RootRecovered:
    """Make the meta-root of `goal` the only voter. `confirm` sees the plan before any change, and may raise."""
    # 1. Make the plan, from the stores or from the surviving meta-root.
    if goal.stores:
        if not goal.address:
            raise UsageError("a new meta-root needs an address", hint="--addr HOST:PORT")
        reports, errors = await ask_stores(admin, goal.stores)
        plan = _plan_from_stores(reports, errors, goal)
    else:
        plan = _plan_from_directory(goal.workdir, files)
    confirm(plan)
    if goal.dry_run:
        return RootRecovered(plan)

    # 2. Rewrite the directory.
    directory, now_ms = secrets.token_hex(8), admin.time_ms()
    if goal.stores:
        machine = recovery.rebuild(
            goal.workdir,
            files,
            reports,
            node_id=goal.node_id,
            address=goal.address,
            cluster_id=plan["cluster_id"],
            directory=directory,
            time_ms=now_ms,
            others=goal.others,
        )
    else:
        machine = recovery.recover(goal.workdir, files, address=goal.address, directory=directory, time_ms=now_ms)
    return RootRecovered(plan, machine.state)


async def ask_stores(admin: Admin, addresses: Mapping[int, str]) -> tuple[list[StoreReport], dict[int, NoKVError]]:
    """Return a report for each store, and the errors of the silent ones by id. Their reports have no regions."""
    errors: dict[int, NoKVError] = {}

    async def ask(store: Store) -> StoreReport:
        try:
            status = await admin.store(store.address).execution_status()
        except NoKVError as error:
            errors[store.store_id] = error
            return StoreReport(store, regions=())
        if status.store_id != store.store_id:
            raise UsageError(f"--store {store.store_id}={store.address}: that is store {status.store_id}")
        return StoreReport(
            store,
            tuple(region_from_pb(region) for region in (*status.regions, *status.waiting)),
            status.cluster_id,
            status.incarnation,
            status.token,
            status.newest_timestamp,
            is_converted=NEWEST_FORMAT in status.release.enabled,
            heard_fence=status.heard_fence,
        )

    reports = await admin.each(ask(Store(store_id, address)) for store_id, address in sorted(addresses.items()))
    return reports, dict(sorted(errors.items()))


def _plan_from_directory(workdir: str, files: Files) -> RootRecovery:
    """Return the plan for recovering from the directory of one surviving, stopped meta-root."""
    survivor = read_stopped(workdir, files)
    state = survivor.state
    newest_ms = survivor.records[-1].time_ms if survivor.records else 0
    when = f"{datetime.fromtimestamp(newest_ms / 1000):%Y-%m-%d %H:%M:%S}" if newest_ms else "never"

    keeps = [
        f"everything up to revision {state.last.revision}, the newest of {when}",
        f"{len(state.ranges)} regions, {len(state.stores)} stores",
    ]
    if survivor.undecided:
        keeps.append(f"{survivor.undecided} entries that the others may not have had")
    loses = ["nothing: there is no other meta-root"]
    if others := sorted(set(survivor.members) - {survivor.node_id}):
        loses = [
            f"every event that only the meta-roots {others} had: changes of regions and stores after that moment",
            f"the votes of {others}: each of them is rebuilt from this one when it starts again",
        ]
    return {"node_id": survivor.node_id, "cluster_id": state.cluster_id, "keeps": keeps, "loses": loses}


def _plan_from_stores(reports: list[StoreReport], errors: Mapping[int, NoKVError], goal: RootGoal) -> RootRecovery:
    """Return the plan for rebuilding from the reports. Raises unless they are those of one whole cluster."""
    if len(errors) == len(reports):
        raise Unavailable(
            f"none of the stores answers: {errors[min(errors)]}",
            hint="start them. They refuse to while coordinators of another cluster run: stop those first",
        )
    names = {goal.cluster_id, *(report.cluster_id for report in reports)} - {""}
    if len(names) != 1:
        hint = "name the stores of one cluster" if names else "--cluster-id: nokv root status showed it"
        raise PreconditionFailed(
            f"the stores belong to {sorted(names) or 'a cluster that none of them names'}", hint=hint
        )
    surveyed = survey(reports)
    if surveyed.silent_stores:  # The regions have replicas on stores that were not named.
        raise PreconditionFailed(
            f"stores {surveyed.silent_stores} hold replicas too", hint="name every store, also those that are down"
        )

    keeps = []
    for region in surveyed.regions:
        store_ids = [peer.store_id for peer in region.peers]
        keeps.append(f"region {region.region_id} {_range(region.start_key, region.end_key)} on stores {store_ids}")
    loses = ["the history of the rooted log, and changes that were planned and not begun"]
    loses += [f"store {number} does not answer: what only it knows is lost ({why})" for number, why in errors.items()]
    loses += surveyed.passed_over
    loses += [f"no store has the range {_range(start, end)}" for start, end in surveyed.holes]
    return {"cluster_id": names.pop(), "keeps": keeps, "loses": loses, "node_id": goal.node_id}


def _range(start: bytes, end: bytes) -> str:
    """Format a range of raw keys, with "-" for a missing bound."""
    low, high = (format_raw_key(key, {}, limit=30) if key else "-" for key in (start, end))
    return f"[{low}, {high})"
