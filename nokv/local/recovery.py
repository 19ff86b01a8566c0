"""`nokv cluster recover`, which lets a cluster continue on one machine after most of the others are lost.

It combines the recovery of the meta-root with that of the regions. Both work on the directory of a stopped server, but
the second needs a running coordinator, which needs a meta-root. The procedure therefore recovers the meta-root first,
and stops each server only while it works on that server's directory. Each part is left out once it is done.

If no meta-root has a log any more, this machine rebuilds one from the stores. A machine that had no meta-root then gets
one, in addition to those that the site lists.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from nokv.admin.core.admin import Admin
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.health import judge
from nokv.admin.maintenance.lost_regions import RegionGoal, RegionsRecovered, recover_regions
from nokv.admin.maintenance.lost_truth import RootGoal, ask_stores, recover_root
from nokv.admin.maintenance.recovery import NoCopyLeft, NothingToRecover
from nokv.admin.maintenance.reports import RootRecovery
from nokv.api.hints import Hint, Needs
from nokv.cluster.coordinator.placement import host_of
from nokv.cluster.metaroot.recovery import survey
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.errors import NoKVError, NotTrusted, PreconditionFailed, UsageError
from nokv.local.advice import RESTORE_SITE
from nokv.local.ports import MachineFolder, Process
from nokv.local.site import STORE_PORT
from nokv.pb.root_pb2 import RootStatusResponse

ELECTION_S = 10.0
"""How long meta-roots that have only just started get to find out that they have a majority."""


@dataclass(frozen=True, slots=True)
class MachineGoal:
    """The options of a recovery. Without `region_ids`, it takes every region that needs it."""

    region_ids: Sequence[int] = ()
    recreate_empty: bool = False
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class MachineRecovered:
    """The report of a recovery, or its plan. Only a working meta-root can say which regions are lost."""

    cluster_id: str
    root: RootRecovery | None = None
    regions: RegionsRecovered = field(default_factory=RegionsRecovered)

    @property
    def is_needed(self) -> bool:
        return self.root is not None or bool(self.regions.recovered)


async def recover_machine(
    admin: Admin, machine: MachineFolder, goal: MachineGoal, confirm: Callable[[MachineRecovered], None]
) -> MachineRecovered:
    """Recover what has no majority. `confirm` sees the plan before any change, and may raise.

    The machine's servers run afterwards only if one of them ran before.
    """
    was_running = any(process.is_running for process in _servers(machine))
    place = machine.meta_root_place()
    if place is not None and not machine.role("meta-root") and machine.files.exists(place.workdir):
        # An interrupted run has rebuilt the log, and has not yet described its server.
        if goal.dry_run:
            raise PreconditionFailed("a recovery of this machine was interrupted", hint="run this without --dry-run")
        await machine.replan()
    try:
        await machine.start(_names(machine, "meta-root"))
        await machine.start(_names(machine, "coordinator"))
        report = await _recover(admin, machine, goal, confirm)
        if was_running and not goal.dry_run:
            await machine.start(_names(machine, "store"))
        return report
    finally:
        if not was_running:
            await machine.stop(process.name for process in _servers(machine))


def recreate_hint(machine: MachineFolder) -> Hint:
    return Hint(
        "cluster recover --db {} --recreate-empty",
        machine.directory,
        needs=Needs.NOTHING,
        condition="if no other disk has those keys",
        loses_data=True,
    )


async def _recover(
    admin: Admin, machine: MachineFolder, goal: MachineGoal, confirm: Callable[[MachineRecovered], None]
) -> MachineRecovered:
    # 1. Make the plan.
    root_goal = await _root_goal(admin, machine)
    if root_goal is None:
        cluster_id = (await admin.state()).status.cluster_id
        plan = MachineRecovered(cluster_id, regions=await _recover_regions(admin, machine, replace(goal, dry_run=True)))
    elif goal.recreate_empty or goal.region_ids:
        option = "--recreate-empty" if goal.recreate_empty else "--region"
        raise UsageError("it is not known yet which keys are lost", hint=f"run this without {option} first")
    else:
        root = await _recover_root(admin, machine, replace(root_goal, dry_run=True))
        plan = MachineRecovered(root["cluster_id"], root)
    if not plan.is_needed:
        return plan

    # 2. Carry it out. The lost machines may have returned while the operator was reading it.
    confirm(plan)
    if goal.dry_run:
        return plan
    if root_goal is not None and (root_goal := await _root_goal(admin, machine)) is not None:
        await _recover_root(admin, machine, root_goal)
    return replace(plan, regions=await _recover_regions(admin, machine, goal))


def _servers(machine: MachineFolder) -> list[Process]:
    """Return the machine's processes in the order in which they stop."""
    return [process for role in ("store", "coordinator", "meta-root") for process in machine.role(role)]


def _names(machine: MachineFolder, role: str) -> list[str]:
    return [process.name for process in machine.role(role)]


@asynccontextmanager
async def _stopped(machine: MachineFolder, *roles: str) -> AsyncIterator[None]:
    """Keep the processes of these roles stopped during the block, and then start those that were running."""
    processes = [process for role in roles for process in machine.role(role)]
    running = [process.name for process in processes if process.is_running]
    await machine.stop(process.name for process in processes)
    try:
        yield
    finally:
        for name in reversed(running):
            await machine.start([name])


# -- the meta-root ----------------------------------------------------------------------------------------------------
async def _root_goal(admin: Admin, machine: MachineFolder) -> RootGoal | None:
    """Return how to recover the meta-root on this machine, or None if it needs no recovery."""

    def is_settled(logs: dict[int, RootStatusResponse]) -> bool:
        return _has_majority(logs, taking_part=True) or not _has_majority(logs, taking_part=False)

    logs = await admin.observe(partial(_roots_with_logs, admin, machine), is_settled, wait_s=ELECTION_S)
    for own in machine.role("meta-root"):
        if own.id in logs and (_is_half_recovered(logs[own.id]) or not _has_majority(logs, taking_part=True)):
            return RootGoal(own.workdir)
    if _has_majority(logs, taking_part=True):
        return None
    if logs:
        best = max(logs.values(), key=lambda status: (status.last_term, status.last_index))
        note = f"first on the machine of meta-root {best.node_id}, and then here"
        raise PreconditionFailed(
            f"the meta-roots have no majority, and meta-root {best.node_id} still has their log",
            hint=Hint("cluster recover --db FOLDER", needs=Needs.NOTHING, note=note),
        )
    return await _rebuilding_goal(admin, machine)


async def _roots_with_logs(admin: Admin, machine: MachineFolder) -> dict[int, RootStatusResponse]:
    """Ask the meta-roots that the folder, a coordinator or one of them knows. Return the answers that have a log."""
    waiting = {process.address for process in machine.role("meta-root")} | set(machine.meta_roots().values())
    for coordinator in machine.role("coordinator"):
        waiting |= {root.address for root in (await admin.coordinator(coordinator.address).status_message()).meta_roots}
    asked: set[str] = set()
    logs: dict[int, RootStatusResponse] = {}

    async def ask(address: str) -> None:
        try:
            status = await admin.root(address).status()
        except NotTrusted:
            raise
        except NoKVError:
            return
        if status.last_term:  # A member that has given up its peer id reports no index, although it has a log.
            logs[status.node_id] = status

    while waiting:
        await admin.each(map(ask, sorted(waiting)))
        asked |= waiting
        waiting = {member.address for status in logs.values() for member in status.members} - asked - {""}
    return logs


def _has_majority(logs: dict[int, RootStatusResponse], *, taking_part: bool) -> bool:
    """Return True if most voters of one log are among `logs`. With `taking_part`, they must also have started Raft."""
    present = {status.peer_id for status in logs.values() if status.standing in ("voter", "learner") or not taking_part}
    for status in logs.values():
        voters = {member.peer_id for member in status.members if member.voter}
        if 2 * len(voters & present) > len(voters):
            return True
    return False


def _is_half_recovered(status: RootStatusResponse) -> bool:
    """Return True if an interrupted recovery has made a new peer the only voter, and the directory is not that peer."""
    voters = [member for member in status.members if member.voter]
    return [voter.node_id for voter in voters] == [status.node_id] and voters[0].peer_id != status.peer_id


async def _rebuilding_goal(admin: Admin, machine: MachineFolder) -> RootGoal:
    """Return the goal of rebuilding the rooted log on this machine, from the stores that answer."""
    place = machine.meta_root_place()
    if place is None:
        raise PreconditionFailed("no meta-root is left, and this machine has none", hint="nokv root recover --help")
    addresses = await _store_addresses(admin, machine)
    await machine.start(_names(machine, "store"))
    reports, errors = await ask_stores(admin, addresses)
    regions = survey(reports).regions
    if not regions:
        raise PreconditionFailed("no meta-root is left, and no store that answers has any data", hint=RESTORE_SITE)

    # A silent store without replicas may have been removed long ago. If it has not, it joins again by itself.
    holders = {store_id for region in regions for store_id in region.stores()}
    stores = {number: address for number, address in addresses.items() if number in holders or number not in errors}
    return RootGoal(place.workdir, place.address, stores=stores, node_id=place.node_id, others=machine.meta_roots())


async def _store_addresses(admin: Admin, machine: MachineFolder) -> dict[int, str]:
    """Return the addresses of all stores that this machine has heard of, by their ids."""
    (store,) = machine.role("store")
    addresses: dict[int, str] = {}
    for coordinator in machine.role("coordinator"):
        with suppress(NoKVError):  # A coordinator that has started since the loss has no view.
            views = (await admin.coordinator(coordinator.address).stores_message()).stores
            addresses |= {view.store.store_id: view.store.address for view in views if view.liveness != "tombstone"}
    if not addresses:
        await machine.start([store.name])  # This gives a new disk its directory.
        async with _stopped(machine, "store"):
            with machine.open_store(store) as db:
                addresses = LocalMeta(db).addresses()

    # The store may never have had a region in common with that of another machine.
    async def identify(address: str) -> None:
        with suppress(NoKVError):
            addresses[(await admin.store(address).execution_status(brief=True)).store_id] = address

    guessed = {f"{host_of(address)}:{STORE_PORT}" for address in admin.coordinators}
    await admin.each(map(identify, sorted(guessed - set(addresses.values()))))
    return {store.id: store.address} | addresses


async def _recover_root(admin: Admin, machine: MachineFolder, goal: RootGoal) -> RootRecovery:
    if goal.dry_run:
        async with _stopped(machine, "meta-root"):  # It has no majority, so nothing depends on it.
            return (await recover_root(admin, machine.files, goal)).plan

    admin.say("rebuilding the meta-root from the stores" if goal.stores else "recovering the meta-root")
    # The coordinator is restarted too, because it may have seen events that are now lost.
    async with _stopped(machine, "coordinator", "meta-root"):
        recovered = await recover_root(admin, machine.files, goal)
        await machine.replan()
    await machine.start(_names(machine, "meta-root"))
    return recovered.plan


# -- the regions ------------------------------------------------------------------------------------------------------
async def _recover_regions(admin: Admin, machine: MachineFolder, goal: MachineGoal) -> RegionsRecovered:
    """Recover the regions on the machine's store. If that fails half-way, the store stays stopped until it is done."""
    (store,) = machine.role("store")
    restarted = [store.name] if store.is_running else []
    if store.is_running and await _has_all_majorities(admin):
        return RegionsRecovered()  # Stopping the store needlessly could take a majority away.

    admin.say(f"{'examining' if goal.dry_run else 'recovering'} the regions of {store.name}")
    wanted = RegionGoal(goal.region_ids, not goal.region_ids, goal.recreate_empty, goal.dry_run)
    is_changing = False

    def begin(_plan: RegionsRecovered) -> bool:
        nonlocal is_changing
        is_changing = not goal.dry_run
        return False

    await machine.stop([store.name])
    try:
        with machine.open_store(store) as db:
            return await recover_regions(admin, db, store.id, wanted, begin)
    except NothingToRecover:
        return RegionsRecovered()
    except NoCopyLeft as refusal:
        raise PreconditionFailed(str(refusal), hint=recreate_hint(machine)) from None
    finally:
        if not is_changing:
            await machine.start(restarted)


async def _has_all_majorities(admin: Admin) -> bool:
    """Return True if the status finds every key in a region with a majority. A store with a new disk has no vote."""
    state = await admin.state()
    facts = await gather(admin.using(coordinators=[state.holder]), probe=True)
    return not facts.coverage and all(region["majority"] for region in judge(facts)["regions"])
