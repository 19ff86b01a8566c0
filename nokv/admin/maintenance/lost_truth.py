"""Describes what a recovery of the rooted log would keep and lose, so that an operator can confirm it."""

from __future__ import annotations

import time

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.reports import RootRecovery
from nokv.cluster.control import NEWEST_FORMAT
from nokv.cluster.keytext import format_raw_key
from nokv.cluster.metaroot.directory import read_stopped
from nokv.cluster.metaroot.recovery import StoreReport, survey
from nokv.env.files import OsFiles
from nokv.errors import NoKVError, PreconditionFailed, Unavailable, UsageError
from nokv.rpc.region import Store
from nokv.rpc.region_wire import region_from_pb

__all__ = ["plan_from_directory", "plan_from_stores"]


def plan_from_directory(workdir: str) -> RootRecovery:
    """Return the plan for recovering from the directory of one surviving, stopped meta-root."""
    survivor = read_stopped(workdir, OsFiles())
    state = survivor.state
    newest_ms = survivor.records[-1].time_ms if survivor.records else 0
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(newest_ms / 1000)) if newest_ms else "never"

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
            f"the membership of {others}: their old directories must never be started again",
        ]
    return {"node_id": survivor.node_id, "cluster_id": state.cluster_id, "keeps": keeps, "loses": loses}


async def plan_from_stores(
    admin: Admin, addresses: dict[int, str], cluster_id: str
) -> tuple[list[StoreReport], RootRecovery]:
    """Return the stores' reports and the plan for rebuilding from them, when no meta-root survives.

    `addresses` maps the id of every store to its address. `cluster_id` is needed only if no store knows it.
    """
    # 1. Ask each store for its regions. A silent one is reported without any.
    reports, silent = [], []
    for store_id, address in sorted(addresses.items()):
        try:
            store = admin.store(address)
            status = await store.execution_status()
        except NoKVError as error:
            silent.append(f"store {store_id} does not answer: what only it knows is lost ({error})")
            reports.append(StoreReport(Store(store_id, address), regions=()))
            continue
        if status.store_id != store_id:
            raise UsageError(f"--store {store_id}={address}: that is store {status.store_id}")
        reports.append(
            StoreReport(
                Store(store_id, address),
                tuple(region_from_pb(region) for region in (*status.regions, *status.waiting)),
                status.cluster_id,
                status.incarnation,
                status.token,
                status.newest_timestamp,
                is_converted=NEWEST_FORMAT in status.release.enabled,
            )
        )

    # 2. Check that the reports are those of one whole cluster.
    if len(silent) == len(reports):
        _, _, end_of_error = silent[0].rpartition("(")  # Each line ends with its store's error in parentheses.
        reason = end_of_error.rstrip(")")
        raise Unavailable(
            f"none of the stores answers: {reason}",
            hint="start them. They refuse to while coordinators of another cluster run: stop those first",
        )
    names = {report.cluster_id for report in reports if report.cluster_id} | ({cluster_id} if cluster_id else set())
    if len(names) != 1:
        hint = "name the stores of one cluster" if names else "--cluster-id: nokv root status showed it"
        raise PreconditionFailed(
            f"the stores belong to {sorted(names) or 'a cluster that none of them names'}", hint=hint
        )
    surveyed = survey(reports)
    if surveyed.silent_stores:  # The regions have replicas on stores that are not in `addresses`.
        raise PreconditionFailed(
            f"stores {surveyed.silent_stores} hold replicas too", hint="name every store, also those that are down"
        )

    # 3. Describe the result.
    keeps = []
    for region in surveyed.regions:
        store_ids = [peer.store_id for peer in region.peers]
        keeps.append(f"region {region.region_id} {_range(region.start_key, region.end_key)} on stores {store_ids}")
    loses = ["the history of the rooted log, and changes that were planned and not begun", *silent]
    loses += surveyed.passed_over
    loses += [f"no store has the range {_range(start, end)}" for start, end in surveyed.holes]
    return reports, {"cluster_id": names.pop(), "keeps": keeps, "loses": loses}


def _range(start: bytes, end: bytes) -> str:
    """Format a range of raw keys, with "-" for a missing bound."""
    low, high = (format_raw_key(key, {}, limit=30) if key else "-" for key in (start, end))
    return f"[{low}, {high})"
