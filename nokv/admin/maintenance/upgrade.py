"""Supports an upgrade: reports each process's release, prepares one for stopping, and converts an older cluster.

`conversion.py` explains what a conversion waits for.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.conversion import convert_without, heard_stores, required_members
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.health import disruptions, judge
from nokv.admin.maintenance.reports import FormatRow, ReleaseRow, UpgradeStatus
from nokv.admin.maintenance.root_members import convert
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.control import FORMATS, NEWEST_FORMAT, is_too_old, no_rolling_upgrade
from nokv.errors import NoKVError, NotFound, PreconditionFailed, RetryError, Unavailable, UsageError
from nokv.rpc.region import PeerRole

SETTLE_S = 1.0
"""After a leader transfer, active clients find the new leader within this time."""
RESUME_S = 2.0
"""Once timestamps are handed out again, the calls that have waited for them finish within this time."""
UNNAMED_RELEASE = "0.2.0 or earlier"
"""The release of a process that reports none."""

Roots = Mapping[int, str] | None
"""The addresses of the meta-roots by their ids. They are used if no coordinator names any."""


async def upgrade_status(admin: Admin, meta_roots: Roots = None) -> UpgradeStatus:
    """Return the release of each process, whether the cluster is converted, and what keeps it from that."""
    return await _status(admin, await gather(admin, meta_roots=meta_roots))


async def _status(admin: Admin, facts: Facts) -> UpgradeStatus:
    processes = await admin.each(_about(admin, "coordinator", c.address, c.address) for c in facts.coordinators)
    # The lease holder counts even if the caller's list of coordinators lacks it.
    named = {process["name"] for process in processes} | set(admin.coordinators)
    holders = {c.holder: c.holder_address for c in facts.coordinators if c.holder_address not in {"", *named}}
    others = [("coordinator", name, holders[name]) for name in holders if name not in named]
    others += [("meta-root", f"meta-root-{root.node_id}", root.address) for root in facts.meta_roots]
    others += [("store", f"store-{store.store_id}", store.address) for store in facts.members()]
    processes += await admin.each(_about(admin, *process) for process in others)

    # A format is on as soon as one process knows that it is.
    enabled = {name for process in processes for name in process["formats_enabled"]}
    blockers = [] if NEWEST_FORMAT in enabled else _blockers(facts, processes)
    formats = [
        FormatRow(format=name, enabled=name in enabled, blockers=[] if name in enabled else blockers)
        for name in FORMATS
    ]
    for process in processes:
        process["enabled"] = NEWEST_FORMAT in process["formats_enabled"]
    missing = [one["name"] for one in _silent_members(facts, processes)] if blockers else []
    return {**formats[-1], "missing": missing, "formats": formats, "processes": processes}


async def _about(admin: Admin, role: str, name: str, address: str) -> ReleaseRow:
    """Ask one process for its release. A coordinator that answers gets its own id as its name."""
    row = ReleaseRow(name=name, role=role, address=address, release=None, formats=[], formats_enabled=[])
    status: Any
    try:
        if role == "coordinator":
            status = await admin.coordinator(address).status_message()
            name = status.coordinator_id
        elif role == "meta-root":
            status = await admin.root(address).status()
        else:
            status = await admin.store(address).execution_status(brief=True)
    except NoKVError as error:
        return {**row, "error": str(error)}
    release = status.release
    row["formats"] = list(release.formats)
    row["formats_enabled"] = list(release.enabled)
    return {**row, "name": name, "release": release.version or UNNAMED_RELEASE}


# -- one process ------------------------------------------------------------------------------------------------------
async def wait_healthy(admin: Admin, meta_roots: Roots = None) -> None:
    async def check() -> None:
        _check_settled(await gather(admin, meta_roots=meta_roots))

    await admin.until(check)


async def prepare_restart(admin: Admin, name: str, meta_roots: Roots = None) -> list[str]:
    """Wait until the process `name` may be stopped, and move the leaders away if it is a store.

    The cluster must be healthy and hand out timestamps. A new lease holder has none for about three seconds, and
    two such pauses in a row would outlast the deadline of a call.

    Returns a warning for whatever will still pause, because the cluster has too few processes to continue without
    it.
    """

    async def roles_once_safe() -> dict[str, str]:
        facts = await gather(admin, meta_roots=meta_roots)
        status = await _status(admin, facts)
        _refuse_earlier(status["processes"])
        roles = {one["name"]: one["role"] for one in status["processes"]}
        if roles.get(name) in ("meta-root", "store"):
            _check_converted(status)
        _check_settled(facts)
        await _check_timestamps(admin, facts)
        if name.startswith("meta-root-") and "meta-root" not in roles.values():
            raise NotYet("the meta-roots do not answer, or cannot be reached from here")
        return roles

    roles = await admin.until(roles_once_safe)
    if name not in roles:
        raise NotFound(f"no process {name!r} is known", hint=f"one of: {', '.join(roles)}")

    if roles[name] == "store":
        return await _hand_over(admin, int(name.removeprefix("store-")))
    await admin.grace_period(RESUME_S)  # The calls wait in other programs, so their end cannot be observed.
    # One standby replaces a coordinator, but the meta-roots need a majority.
    needed = 2 if roles[name] == "coordinator" else 3
    enough = list(roles.values()).count(roles[name]) >= needed
    return [] if enough else [f"scans, snapshots and new clients may wait while {name} is down"]


async def _check_timestamps(admin: Admin, facts: Facts) -> None:
    """Raise NotYet if the lease holder gives clients no timestamp.

    `_check_settled` reports a cluster without a holder. The caller's address for the holder is preferred, because
    the advertised one may not be reachable from here.
    """
    holders = [one.address for one in facts.coordinators if one.holds]
    holders += [one.holder_address for one in facts.coordinators if one.holder_address]
    try:
        if holders:
            await admin.coordinator(holders[0]).tso(hold_ms=1)
    except (RetryError, Unavailable) as error:
        raise NotYet(f"no timestamps are handed out yet: {error}") from error


async def _hand_over(admin: Admin, store_id: int) -> list[str]:
    """Move the store's leaders to other voters. Return a warning for each region that needs this store."""
    facts = await gather(admin)
    store = facts.stores[store_id]
    voter_counts = {
        region.region_id: sum(peer.role is PeerRole.VOTER for peer in region.peers) for region in store.regions.values()
    }

    # 1. Move the leadership of each region that has another voter.
    led = {region_id for region_id in store.leads if voter_counts[region_id] > 1}
    client = admin.store(store.address)

    async def move_leaders() -> None:
        # Each region is moved once: a coordinator may send leaders back, and a store that is new enough to
        # have many regions hands those over itself when it stops.
        for region_id in sorted(led):
            status = await client.region_status(region_id)
            if status.is_leader:
                try:
                    reason = f"store {store_id} is about to be upgraded"
                    await client.transfer_leader(region_id, _best_successor(status), admin.commit_s, reason=reason)
                except (RetryError, PreconditionFailed) as error:
                    raise NotYet(str(error)) from error
            led.remove(region_id)

    if led:
        await admin.until(move_leaders)
        await admin.grace_period(SETTLE_S)

    # 2. A region with fewer than three voters has no majority without this one.
    few = [number for number, count in voter_counts.items() if count < 3]
    return [f"region {number} has fewer than three voters, and stops while store-{store_id} is down" for number in few]


# -- the format -------------------------------------------------------------------------------------------------------
async def finish_upgrade(admin: Admin) -> None:
    """Convert the cluster unless it has the newest format. A coordinator calls this when it starts.

    Raises MemberRefused if a process runs a release that is too old, and PreconditionFailed if one is missing.
    """
    facts = await gather(admin)
    status = await _status(admin, facts)
    _refuse_earlier(status["processes"])
    if not any(one["role"] == "meta-root" and one["release"] for one in status["processes"]):
        raise PreconditionFailed("the meta-roots do not answer")
    if not _is_recorded(status):
        _check_members(facts, status["processes"], without=())
        await convert(admin, [root.address for root in facts.meta_roots], ())


async def enable_format(
    admin: Admin, name: str, agreed: Callable[[], bool] = lambda: True, without: Collection[str] = ()
) -> UpgradeStatus:
    """Convert the cluster, and return the status once the running processes know that. It is safe to repeat this.

    Every `name` of a format leads to the newest one. The processes named in `without` need not answer. `agreed` is
    called after all checks and before the change, and cancels it by returning False.
    """
    if name not in FORMATS:
        raise UsageError(f"there is no format {name!r}", hint=f"this release has: {', '.join(FORMATS)}")
    facts = await gather(admin)
    status = await _status(admin, facts)
    members = [one["name"] for one in status["processes"] if one["role"] != "coordinator"]
    if unknown := sorted(set(without).difference(members)):
        raise NotFound(f"no store or meta-root {unknown[0]!r} is known", hint=f"one of: {', '.join(members)}")

    if not _is_recorded(status):
        _refuse_earlier(status["processes"])
        _check_members(facts, status["processes"], without)
        if not agreed():
            return status
        lost_roots = [root.node_id for root in facts.meta_roots if f"meta-root-{root.node_id}" in without]
        await convert(admin, [root.address for root in facts.meta_roots if not root.error], lost_roots)

    async def status_once_known() -> UpgradeStatus:
        status = await upgrade_status(admin)
        for one in status["processes"]:
            if one["release"] and not one["enabled"]:
                raise NotYet(f"{NEWEST_FORMAT} is on, and {one['name']} does not use it yet")
        return status

    return await admin.until(status_once_known)


def _is_recorded(status: UpgradeStatus) -> bool:
    """Return True if the rooted log has the newest format. A recovered log may lack it although the stores have it."""
    return any(one["enabled"] for one in status["processes"] if one["role"] != "store")


def _refuse_earlier(processes: list[ReleaseRow]) -> None:
    """Raise MemberRefused if one of the processes runs a release that this one cannot run beside."""
    for process in processes:
        if process["release"] and is_too_old(process["release"]):
            raise no_rolling_upgrade(process["name"])


def _silent_members(facts: Facts, processes: list[ReleaseRow]) -> list[ReleaseRow]:
    """Return the processes that a conversion waits for."""
    required = required_members(facts)
    return [one for one in processes if one["name"] in required and not one["release"]]


def _blockers(facts: Facts, processes: list[ReleaseRow]) -> list[str]:
    """Return the reasons why the cluster cannot be converted now."""
    old = [one for one in processes if one["release"] and is_too_old(one["release"])]
    blockers = [f"{one['name']} runs release {one['release']}" for one in old]
    blockers += [f"{one['name']} does not answer" for one in _silent_members(facts, processes)]
    return blockers if facts.meta_roots else [*blockers, "the meta-roots are not known, or cannot be reached from here"]


def _check_members(facts: Facts, processes: list[ReleaseRow], without: Collection[str]) -> None:
    """Raise PreconditionFailed unless each member that a conversion needs answers, or is silent and in `without`."""
    if all(root.error for root in facts.meta_roots):
        raise PreconditionFailed("the meta-roots do not answer, or cannot be reached from here")
    silent = _silent_members(facts, processes)
    heard = heard_stores(facts)
    for one in silent:
        if one["name"] in heard:
            raise PreconditionFailed(
                f"{one['name']} does not answer at {one['address']}, but it has just sent a heartbeat",
                hint="stop it, or start it with this release",
            )
    if missing := [one for one in silent if one["name"] not in without]:
        raise PreconditionFailed(
            ", and ".join(f"{one['name']} does not answer at {one['address']}" for one in missing),
            hint=convert_without(one["name"] for one in silent),
        )


def _check_converted(status: UpgradeStatus) -> None:
    """Raise NotYet while a coordinator converts the cluster, because a restarted store would not serve until then."""
    if not status["enabled"]:
        problem = f"the cluster does not have the format {NEWEST_FORMAT} yet, and this release serves in no other"
        raise NotYet("; ".join([problem, *status["blockers"]]))


def _check_settled(facts: Facts) -> None:
    """Raise NotYet if the cluster has a problem or a voter has not caught up, so that no process may be stopped."""
    if problems := disruptions(judge(facts)):
        raise NotYet(problems[0])
    for region_id, status in facts.leaders.items():
        for peer in status.progress:
            if not peer.learner and peer.state != "replicate" and peer.match_index < status.commit_index:
                raise NotYet(f"peer {peer.peer_id} of region {region_id} has not caught up")


def _best_successor(status: RegionStatus) -> int:
    """Return the peer id of the other voter with the longest log."""
    others = [peer for peer in status.progress if not peer.learner and peer.peer_id != status.local_peer_id]
    if not others:
        raise PreconditionFailed("a region has no other voter any more")
    return max(others, key=lambda peer: peer.match_index).peer_id
