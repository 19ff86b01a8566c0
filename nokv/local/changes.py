"""The procedure that adds, replaces and removes the machines of a site, in its folders and in its running cluster.

site.json records the operator's decision, and the cluster how far it has been carried out. Each step looks before it
acts, so a repeated call continues. The order keeps as many voters as possible: a running member leaves only after its
successor votes, and a lost meta-root leaves first, because a majority would otherwise have to count it.

A *node* is one machine of the site, and its number is the id of its store and of its meta-root. A change has *arriving*
nodes, which join the cluster or take on a meta-root, and *leaving* ones.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from nokv.admin.core.admin import FAILOVER_S, Admin, NotYet, require
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.liveness import POLL_S, publish_departure
from nokv.admin.maintenance.repair import Goal, check_repair, repair
from nokv.admin.maintenance.root_members import change_member, members_now
from nokv.api.hints import Hint, Needs
from nokv.client.routing.coordinators import REFRESH_S
from nokv.cluster.metaroot.events import StoreJoined, StoreLeft
from nokv.errors import NoKVError, NotFound, NotTrusted, PreconditionFailed, Unavailable, UsageError
from nokv.local.advice import SOURCE_STORE_MIN
from nokv.local.cluster import Machine
from nokv.local.machine import join_address
from nokv.local.plan import REPLICAS
from nokv.local.ports import SiteFolders
from nokv.local.site import FORMAT, META_ROOTS, STORE_PORT, TOPOLOGY_FILE, Node, Site, edit_site
from nokv.rpc.region import Store
from nokv.rpc.tls import split_address


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteGoal:
    """The machines to add, the last of which takes the place of the host `replaced`, or else the host to remove."""

    add: Sequence[Machine] = ()
    replaced: str | None = None
    removed: str | None = None
    dry_run: bool = False
    confirm: Callable[[str], None] = lambda _host: None
    """Receives the host that is to leave, before anything is changed. It cancels the change by raising."""


@dataclass(frozen=True, slots=True)
class SiteChange:
    """The steps that were left at the start, the site's hosts afterwards, and the host that has left, or ""."""

    plan: list[str]
    machines: list[str]
    left: str


async def change_site(admin: Admin, folders: SiteFolders, goal: SiteGoal) -> SiteChange:
    """Write the folders of the changed site, wait until its new machines run, and take the old ones out."""
    admin = admin.using(poll_s=POLL_S)

    # 1. Record the decision. The lock gives the machines of concurrent commands different numbers.
    async with folders.locked():
        before = folders.load()
        state = await _running_state(admin)
        site, arriving, leaving = _decide(state, before, goal, admin.say)
        for node in arriving:
            _check_can_join(state, node)
        await _check(admin, state, before, site, leaving)
        steps = _steps(state, arriving, leaving)
        report = SiteChange(
            steps, [node.machine.host for node in site.active], leaving[0].machine.host if leaving else ""
        )
        if goal.dry_run:
            return report
        admin.say("\n".join(["plan:", *(f"  {step}" for step in steps)]))
        if leaving:
            goal.confirm(report.left)
        folders.write(site)

    # 2. A meta-root that is lost or has never come leaves at once, so that no majority has to count it.
    for node in leaving:
        has_joined = node.machine.number in state.stores
        if node.machine.number in state.roots() and not (has_joined and await root_answers(admin, node.root_address)):
            await _remove_root(admin, node)

    # 3. Bring the new machines in. Meanwhile another command may have added one, and given these a meta-root.
    await _admit(admin, folders, arriving)
    async with folders.locked():
        site = folders.load()
    if not leaving:
        await _admit(admin, folders, _lacking_roots(await admin.state(), site))

    # 4. Take the old machines out.
    for node in leaving:
        await _remove_root(admin, node)
        await _empty_store(admin, site, node)
        if len(site.active) == 1 and has_store(await admin.state(), node):
            # Running programs may know only the old machine, which stops once its store is retired. They learn the new
            # address when they next ask the old coordinator, which each does every REFRESH_S. The second period covers
            # a slow call.
            await admin.grace_period(2 * REFRESH_S)
        await _until(admin, partial(_retire_store, admin, node))

    # 5. Add the replicas for which there are enough machines now, unless coordinators would remove them again.
    if not (outdated := await _outdated_machines(admin, site)):
        await _replicate(admin, site)
    elif not leaving:
        names = " and ".join(f"node-{node.machine.number}" for node in outdated)
        admin.say(f"regions get more replicas once you have copied {names} again, restarted there, and repeated this")
    return report


# -- the decision -----------------------------------------------------------------------------------------------------
async def _running_state(admin: Admin) -> ClusterState:
    try:
        return await admin.state()
    except NotTrusted:  # This kind of Unavailable is about a certificate, and is no reason for a recovery.
        raise
    except Unavailable as error:
        condition = "on a machine that is left, if most are lost for good"
        hint = Hint("cluster recover --db FOLDER", needs=Needs.NOTHING, condition=condition, loses_data=True)
        raise Unavailable(f"the cluster must run for this: {error}", hint=hint) from None


def _decide(
    state: ClusterState, before: Site, goal: SiteGoal, say: Callable[[str], None]
) -> tuple[Site, list[Node], list[Node]]:
    """Return the changed site, its arriving nodes, and its leaving ones, of which the goal names the first."""
    if goal.removed is not None:
        site = edit_site(before, say, removed=[goal.removed])
        named = site.find(goal.removed)
        successor = site.successor_of(named)
        return site, [] if successor is None else [successor], _leaving(state, site, named)

    if goal.replaced is not None:
        # A successor that has never joined, perhaps because its address was mistyped, gives way to the new one.
        replaced = goal.replaced
        earlier = before.successor_of(before.find(replaced))
        is_corrected = earlier is not None and not any(earlier.is_at(machine) for machine in goal.add)
        if earlier is not None and is_corrected and earlier.machine.number not in state.stores:
            if any(before.find(replaced).is_at(machine) for machine in goal.add):
                raise UsageError(f"{replaced} cannot take its own place", hint="name another address with --with")
            replaced = earlier.machine.host
        site = edit_site(before, say, goal.add, replaced=replaced)
        return site, [site.find(machine.host) for machine in goal.add], _leaving(state, site, site.find(goal.replaced))

    # A machine whose store was removed by hand comes back under a new number.
    gone = [
        node.machine.host
        for node in before.active
        if node.machine.number in state.stores and not (has_store(state, node) or node.has_meta_root)
    ]
    site = edit_site(before, say, goal.add, removed=gone)
    arriving = [site.find(machine.host) for machine in goal.add]
    return site, arriving + [node for node in _lacking_roots(state, site) if node not in arriving], []


def _leaving(state: ClusterState, site: Site, named: Node) -> list[Node]:
    """Return `named`, and the other former nodes with the same successor that are still in the cluster."""
    successor = site.successor_of(named)
    others = [node for node in site.nodes if node is not named and successor and site.successor_of(node) is successor]
    return [named, *(node for node in others if has_store(state, node) or node.machine.number in state.roots())]


def _lacking_roots(state: ClusterState, site: Site) -> list[Node]:
    """Return the running nodes whose meta-root is no member. The second machine gets one when a third comes."""
    lacking = _stores_up(state) - state.roots().keys()
    return [node for node in site.active if node.has_meta_root and node.machine.number in lacking]


async def _check(admin: Admin, state: ClusterState, before: Site, site: Site, leaving: Sequence[Node]) -> None:
    """Raise PreconditionFailed if the change cannot be made. Nothing has been written at this point."""
    for node in site.nodes[len(before.nodes) :]:
        if node.machine.number in state.stores or node.machine.number in state.roots():
            hint = Hint("cluster init NEW_SITE --from FOLDER", needs=Needs.NOTHING, note="with ca.crt and ca.key")
            raise PreconditionFailed(f"the site is outdated: there has been a machine {node.machine.number}", hint=hint)
    for node in leaving:
        number = node.machine.number
        if has_store(state, node):
            address = state.store(number).store.address
            if _host_in(address) not in (node.machine.host, node.machine.listen):
                raise UsageError(f"store {number} is at {address}, and not on {node.machine.host}")
        successor = site.successor_of(node)
        if _has_replicas(state, node) and (successor is None or has_store(state, successor)):
            await check_repair(admin, Goal(leaving=number))  # The other machines must have room for its replicas.


def _check_can_join(state: ClusterState, node: Node) -> None:
    """Raise PreconditionFailed if the machine's store leaves the cluster or has left it, because that is permanent."""
    number, host = node.machine.number, node.machine.host
    if number in state.stores and state.store(number).liveness in ("offline", "tombstone"):
        hint = Hint("cluster replace SITE {} --with NEW_HOST", host, needs=Needs.NOTHING)
        raise PreconditionFailed(f"store {number} on {host} has been taken out of the cluster for good", hint=hint)


def _steps(state: ClusterState, arriving: Sequence[Node], leaving: Sequence[Node]) -> list[str]:
    """Describe the steps that are left."""
    steps = []
    for node in arriving:
        number = node.machine.number
        if node.has_meta_root and number not in state.roots():
            steps.append(f"add meta-root {number} at {node.root_address}")
        steps.append(f"wait until node-{number} runs on {node.machine.host}")
    for node in leaving:
        number = node.machine.number
        if number in state.roots():
            steps.append(f"remove meta-root {number}")
        if _has_replicas(state, node):
            steps.append(f"rebuild the replicas of store {number} on the others")
        if has_store(state, node):
            steps.append(f"retire store {number}; its directory can never join again")
    return steps


# -- the steps --------------------------------------------------------------------------------------------------------
async def _admit(admin: Admin, folders: SiteFolders, nodes: Sequence[Node]) -> None:
    """Announce all these machines before waiting for any, so that the operator can start them together."""
    for node in nodes:
        name = f"node-{node.machine.number}"
        if node.has_meta_root and node.machine.number not in (roots := (await admin.state()).roots()):
            await _change_root(admin, list(roots.values()), "add", node)
        if await _awaited(admin, node):
            start = Hint("cluster up --db {}", name, needs=Needs.NOTHING, note="or, as root, cluster install")
            admin.say(f"copy {folders.directory / name} to {node.machine.host} now, and run there: {start}")

    async def check_joined(node: Node) -> None:
        if folders.load().nodes[node.machine.number - 1].is_former:
            raise PreconditionFailed(f"another command has taken {node.machine.host} out of the site meanwhile")
        missing = await _awaited(admin, node)
        require(not missing, missing)

    for node in nodes:
        await _until(admin, partial(check_joined, node))
        admin.say(f"{node.machine.host} has joined")


async def _awaited(admin: Admin, node: Node) -> str:
    """Return "" if the machine takes part, and otherwise what is missing. Raise PreconditionFailed if it never can."""
    state = await admin.state()
    number = node.machine.number
    _check_can_join(state, node)
    if number not in _stores_up(state):
        return f"store {number} does not run on {node.machine.host}"
    if node.has_meta_root:
        members = (await members_now(admin, list(state.roots().values())))["members"]
        if not any(member.get("node_id") == number and member.get("voter") for member in members):
            return f"meta-root {number} does not vote"
    return ""


async def _change_root(admin: Admin, addresses: list[str], action: str, node: Node) -> None:
    """Add or remove the machine's meta-root. A refusal does not count if another command has just done the same."""
    number, is_wanted = node.machine.number, action == "add"
    try:
        await change_member(admin, addresses, action, number, node.root_address if is_wanted else "")
    except NotFound, PreconditionFailed:
        if (number in (await admin.state()).roots()) != is_wanted:
            raise


async def _remove_root(admin: Admin, node: Node) -> None:
    roots = (await admin.state()).roots()
    number = node.machine.number

    async def check_gone() -> None:
        require(number not in (await admin.state()).roots(), "the coordinators still list it")

    if number in roots:
        # The leaving member is asked last, because it may be dead.
        await _change_root(admin, sorted(roots.values(), key=lambda one: one == roots[number]), "remove", node)
        admin.say(f"meta-root {number} has been removed")
        await _until(admin, check_gone)


async def _empty_store(admin: Admin, site: Site, node: Node) -> None:
    """Rebuild the replicas of a leaving machine on the others. A successor that is still empty gets them."""
    state = await admin.state()
    successor = site.successor_of(node)
    running = len(_stores_up(state) - {node.machine.number})
    # After a recovery the store has no replicas, and the regions get theirs back once there are enough machines.
    can_replicate = bool(state.routes) and has_store(state, node) and running >= state.status.replicas
    if _has_replicas(state, node) or can_replicate:
        successor_id = 0 if successor is None or _has_replicas(state, successor) else successor.machine.number
        await repair(admin, Goal(leaving=node.machine.number, successor=successor_id))


async def _retire_store(admin: Admin, node: Node) -> None:
    """Remove the empty store even if it runs. Its machine then stops by itself. Raises NotYet until it is gone."""
    state, number = await admin.state(), node.machine.number
    if has_store(state, node):
        await publish_departure(admin, state, number)
    elif number not in state.stores:
        # A rebuilt log may never have known it. Only this record tells the copies of the folders that it has left.
        store = Store(number, join_address(node.machine.host, STORE_PORT))
        await admin.coordinator(state.holder).publish_all([StoreJoined(store), StoreLeft(number)])
    else:
        return
    raise NotYet(f"store {number} has not left yet")


async def _outdated_machines(admin: Admin, site: Site) -> list[Node]:
    """Return the machines whose folders are from a time when the site was too small for its present replicas."""
    outdated = []
    for node in site.active[: REPLICAS - 1]:
        with suppress(Unavailable):
            status = await admin.coordinator(node.coordinator_address, FAILOVER_S).status_message()
            if status.replicas < min(REPLICAS, len(site.active)):
                outdated.append(node)
    return outdated


async def _replicate(admin: Admin, site: Site) -> None:
    """Give regions the replicas that they lack, because the coordinators leave one with a single replica alone."""
    state = await admin.state()
    running = _stores_up(state) & {node.machine.number for node in site.active}
    # A region on another store belongs to a move, which decides its replicas itself.
    regions = [route.region for route in state.routes]
    if all(running.issuperset(region.stores()) for region in regions):
        fewest = min((len(region.voters()) for region in regions), default=state.status.replicas)
        if fewest < state.status.replicas <= len(running):
            await repair(admin, Goal(replicas=state.status.replicas))


async def _until(admin: Admin, check: Callable[[], Awaitable[None]]) -> None:
    await admin.until(check, hint="run the same command again to continue, or raise --wait")


# -- the cluster's machines -------------------------------------------------------------------------------------------
def has_store(state: ClusterState, node: Node) -> bool:
    """Return True if the machine's store is a member of the cluster."""
    return node.machine.number in state.members()


def _has_replicas(state: ClusterState, node: Node) -> bool:
    return bool(state.regions_on(node.machine.number))


def _stores_up(state: ClusterState) -> set[int]:
    return {number for number, view in state.stores.items() if view.liveness == "up"}


def _host_in(address: str) -> str:
    host, _port = split_address(address)
    return host


async def root_answers(admin: Admin, address: str) -> bool:
    """Return True if a meta-root with a log answers at this address. A refused certificate is raised."""
    try:
        return (await admin.root(address, FAILOVER_S).status()).last_index > 0
    except NotTrusted:
        raise
    except NoKVError:
        return False


async def site_of_cluster(admin: Admin) -> Site:
    """Return the site that has the cluster's machines. Every number that the cluster has used is taken."""
    state = await admin.state()
    roots = state.roots()
    hosts = {number: _host_in(view.store.address) for number, view in state.stores.items()}
    hosts |= {number: _host_in(address) for number, address in roots.items()}
    last = max((number for number in hosts if number < SOURCE_STORE_MIN), default=0)
    # A large site's own numbers continue without a gap into the ids of the moved directories.
    while last >= SOURCE_STORE_MIN - 1 and last + 1 in hosts:
        last += 1
    planned_roots = sorted(roots)[:META_ROOTS]  # A recovery may have added another.
    nodes = []
    for number in range(1, last + 1):
        zone = state.stores[number].labels.get("zone", "") if number in state.stores else ""
        # A number that the cluster has never seen becomes a former machine without a real host.
        machine = Machine(hosts.get(number, "unknown.invalid"), zone=zone, topology=TOPOLOGY_FILE, number=number)
        node = Node(machine, has_meta_root=number in planned_roots)
        if number not in roots and not has_store(state, node):
            node.replaced_by = number  # This marks a machine that was removed without a successor.
        nodes.append(node)
    return Site(FORMAT, nodes)
