"""Brings machines into a site's running cluster, and takes them out, with the steps of the commands for single servers.

site.json records the operator's decision, and the cluster how far it has been carried out. Each step looks before it
acts, so a repeated call continues. The order keeps as many voters as possible: a running member leaves only after its
successor votes, and a lost meta-root leaves first, because a majority would otherwise have to count it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from nokv.admin.maintenance.liveness import POLL_S, ClusterState, LivenessProbe, with_probe
from nokv.admin.maintenance.repair import Goal, Repair
from nokv.admin.maintenance.root_members import change_member, members_now
from nokv.api.hints import Hint, Needs
from nokv.client.routing.coordinators import REFRESH_S
from nokv.cluster.clients.blocking import CoordinatorAdmin, RootAdmin
from nokv.errors import DeadlineExceeded, NoKVError, NotTrusted, PreconditionFailed, Unavailable, UsageError
from nokv.local.cluster import LocalCluster, Machine
from nokv.local.plan import REPLICAS
from nokv.local.site import FORMAT, TOPOLOGY_FILE, Node, Site
from nokv.rpc.tls import Tls, load_tls, split_address

__all__ = ["SiteCluster", "has_store", "root_answers"]

SOURCE_STORE_MIN = 100
"""The stores of moved directories have this id or higher ones, and are no machines of the site."""


def has_store(state: ClusterState, node: Node) -> bool:
    """Return True if the machine's store is a member of the cluster."""
    return node.machine.number in state.members()


def _has_replicas(state: ClusterState, node: Node) -> bool:
    return bool(state.regions_on(node.machine.number))


def _host_in(address: str) -> str:
    host, _port = split_address(address)
    return host


def _roots(state: ClusterState) -> dict[int, str]:
    """Return the addresses of the meta-roots by their ids."""
    return {root.node_id: root.address for root in state.status.meta_roots}


class SiteCluster:
    """The running cluster of a site, as one of its folders reaches it. A wait ends after `wait_s` without progress."""

    def __init__(
        self,
        folder: Path,
        wait_s: float = 60.0,
        say: Callable[[str], None] = lambda _line: None,
        advance: Callable[[int, int], None] = lambda _done, _total: None,
    ) -> None:
        found = LocalCluster.load(folder)
        self.tls = load_tls(found.client_tls_dir)
        self._coordinators = found.coordinator_addresses
        self._wait_s = wait_s
        self._say = say
        self._advance = advance

    def state(self) -> ClusterState:
        state = with_probe(self._coordinators, self.tls, LivenessProbe.state)
        self._coordinators = list(dict.fromkeys([state.holder, *state.status.view.coordinators, *self._coordinators]))
        return state

    def has_majorities(self) -> bool:
        """Return True if every region has a leader, and a majority on stores that send heartbeats."""
        state = self.state()
        running = with_probe(self._coordinators, self.tls, lambda probe: probe.running_stores(state, state.members()))
        return all(route.leader is not None and route.region.has_majority(running) for route in state.routes)

    def site(self) -> Site:
        """Return the site that has the cluster's machines. Every number that the cluster has used is taken."""
        state = self.state()
        roots = _roots(state)
        hosts = {number: _host_in(view.store.address) for number, view in state.stores.items()}
        hosts |= {number: _host_in(address) for number, address in roots.items()}
        last = max((number for number in hosts if number < SOURCE_STORE_MIN), default=0)
        # A large site's own numbers continue without a gap into the ids of the moved directories.
        while last >= SOURCE_STORE_MIN - 1 and last + 1 in hosts:
            last += 1
        nodes = []
        for number in range(1, last + 1):
            zone = state.stores[number].labels.get("zone", "") if number in state.stores else ""
            # A number that the cluster has never seen becomes a former machine without a real host.
            machine = Machine(hosts.get(number, "unknown.invalid"), zone=zone, topology=TOPOLOGY_FILE, number=number)
            node = Node(machine, has_meta_root=number in roots)
            if not node.has_meta_root and not has_store(state, node):
                node.replaced_by = number  # This marks a machine that was removed without a successor.
            nodes.append(node)
        return Site(FORMAT, nodes)

    def check(self, state: ClusterState, before: Site, site: Site, leaving: Node | None) -> None:
        """Raise PreconditionFailed if the change cannot be made. Nothing has been written at this point."""
        for node in site.nodes[len(before.nodes) :]:
            if node.machine.number in state.stores or node.machine.number in _roots(state):
                hint = Hint("cluster init NEW_SITE --from FOLDER", needs=Needs.NOTHING, note="with ca.crt and ca.key")
                raise PreconditionFailed(
                    f"the site is outdated: there has been a machine {node.machine.number}", hint=hint
                )
        if leaving is None:
            return
        view = state.stores.get(leaving.machine.number)
        hosts = (leaving.machine.host, leaving.machine.listen)
        if view is not None and has_store(state, leaving) and _host_in(view.store.address) not in hosts:
            raise UsageError(
                f"store {view.store.store_id} is at {view.store.address}, and not on {leaving.machine.host}"
            )
        successor = site.successor_of(leaving)
        if _has_replicas(state, leaving) and (successor is None or has_store(state, successor)):
            goal = Goal(leaving=leaving.machine.number)  # The other machines must have room for its replicas.
            with_probe(self._coordinators, self.tls, lambda probe: self._repair_on(probe, goal).look())

    def plan(self, state: ClusterState, arriving: Sequence[Node], leaving: Node | None) -> list[str]:
        """Describe the steps that are left."""
        steps = []
        for node in arriving:
            name = f"node-{node.machine.number}"
            if node.has_meta_root and node.machine.number not in _roots(state):
                steps.append(f"add meta-root {node.machine.number} at {node.root_address}")
            steps.append(f"wait until {name} runs on {node.machine.host}")
        if leaving is not None:
            number = leaving.machine.number
            if number in _roots(state):
                steps.append(f"remove meta-root {number}")
            if _has_replicas(state, leaving):
                steps.append(f"rebuild the replicas of store {number} on the others")
            if has_store(state, leaving):
                steps.append(f"retire store {number}; its directory can never join again")
        return steps

    def change(self, site: Site, directory: Path, arriving: Sequence[Node], leaving: Node | None) -> None:
        """Carry out the plan. The folders in `directory` have been written."""
        # 1. A lost meta-root leaves at once, so that the larger group does not need it for a majority.
        if leaving is not None and leaving.has_meta_root and not root_answers(leaving.root_address, self.tls):
            self._remove_root(leaving)

        # 2. Announce all new machines before waiting for any, so that the operator can start them together.
        for node in arriving:
            if node.has_meta_root and node.machine.number not in (roots := _roots(self.state())):
                change_member(list(roots.values()), "add", node.machine.number, node.root_address, tls=self.tls)
            if self._awaited(node):
                name = f"node-{node.machine.number}"
                start = Hint("cluster up --db {}", name, needs=Needs.NOTHING, note="or, as root, cluster install")
                self._say(f"copy {directory / name} to {node.machine.host} now, and run there: {start}")
        for node in arriving:
            self._until(partial(self._awaited, node))
            self._say(f"{node.machine.host} has joined")

        # 3. Take the old machine out.
        if leaving is not None:
            self._remove_root(leaving)
            self._empty_store(site, leaving)
            if len(site.active) == 1 and has_store(self.state(), leaving):
                # Running programs may know only the old machine, which stops once its store is retired. They learn the
                # new address when they next ask the old coordinator, which each does every REFRESH_S. No server knows
                # all clients or can call them, so there is no event to wait for. The second period covers a slow call.
                time.sleep(2 * REFRESH_S)
            self._until(lambda: self._retire_store(leaving))

        # 4. Add the replicas for which there are enough machines now.
        if not self.outdated_machines(site):  # Their coordinators would remove the new replicas again.
            self._replicate(site)

    def outdated_machines(self, site: Site) -> list[Node]:
        """Return the machines whose folders are from a time when the site was too small for its present replicas."""
        outdated = []
        for node in site.active[: REPLICAS - 1]:
            with suppress(Unavailable), CoordinatorAdmin(node.coordinator_address, tls=self.tls) as coordinator:
                if coordinator.status().replicas < min(REPLICAS, len(site.active)):
                    outdated.append(node)
        return outdated

    def _awaited(self, node: Node) -> str:
        """Return "" if the machine takes part, and otherwise what is missing."""
        state = self.state()
        number = node.machine.number
        if number not in state.stores or state.stores[number].liveness != "up":
            return f"store {number} does not run on {node.machine.host}"
        if node.has_meta_root:
            members = members_now(list(_roots(state).values()), self.tls)["members"]
            if not any(member.get("node_id") == number and member.get("voter") for member in members):
                return f"meta-root {number} does not vote"
        return ""

    def _remove_root(self, node: Node) -> None:
        roots = _roots(self.state())
        number = node.machine.number
        if number in roots:
            # The leaving member is asked last, because it may be dead.
            addresses = sorted(roots.values(), key=lambda address: address == roots[number])
            change_member(addresses, "remove", number, tls=self.tls)
            self._say(f"meta-root {number} has been removed")
            self._until(lambda: "the coordinators still list it" if number in _roots(self.state()) else "")

    def _empty_store(self, site: Site, node: Node) -> None:
        """Rebuild the replicas of a leaving machine on the others. A successor that is still empty gets them."""
        state = self.state()
        successor = site.successor_of(node)
        running = sum(view.liveness == "up" for number, view in state.stores.items() if number != node.machine.number)
        # After a recovery the store has no replicas, and the regions get theirs back once there are enough machines.
        can_replicate = bool(state.routes) and has_store(state, node) and running >= state.status.replicas
        if _has_replicas(state, node) or can_replicate:
            successor_id = 0
            if successor is not None and not _has_replicas(state, successor):
                successor_id = successor.machine.number
            self._repair(Goal(leaving=node.machine.number, successor=successor_id))

    def _replicate(self, site: Site) -> None:
        """Give regions the replicas that they lack, because the coordinators leave one with a single replica alone."""
        state = self.state()
        running = {number for number, view in state.stores.items() if view.liveness == "up"}
        running &= {node.machine.number for node in site.active}
        # A region on another store belongs to a move, which decides its replicas itself.
        regions = [route.region for route in state.routes]
        if all(running.issuperset(region.stores()) for region in regions):
            fewest = min((len(region.voters()) for region in regions), default=state.status.replicas)
            if fewest < state.status.replicas <= len(running):
                self._repair(Goal(replicas=state.status.replicas))

    def _repair(self, goal: Goal) -> None:
        with_probe(self._coordinators, self.tls, lambda probe: self._repair_on(probe, goal).run())

    def _repair_on(self, probe: LivenessProbe, goal: Goal) -> Repair:
        return Repair(probe, goal, self._wait_s, self._say, self._advance)

    def _retire_store(self, node: Node) -> str:
        """Remove the empty store even if it runs. Its machine then stops by itself. Return "" once it is gone."""
        state = self.state()
        if not has_store(state, node):
            return ""
        with_probe(self._coordinators, self.tls, lambda probe: probe.publish_departure(state, node.machine.number))
        return f"store {node.machine.number} has not left yet"

    def _until(self, awaited: Callable[[], str]) -> None:
        """Wait until `awaited` returns "". A cluster that does not answer for a moment is no failure."""
        deadline = time.monotonic() + self._wait_s
        while True:
            try:
                if not (missing := awaited()):
                    return
            except NotTrusted:
                raise
            except Unavailable as error:
                missing = str(error)
            if time.monotonic() > deadline:
                hint = "run the same command again to continue, or raise --wait"
                raise DeadlineExceeded(f"after {self._wait_s:g} s: {missing}", hint=hint)
            time.sleep(POLL_S)


def root_answers(address: str, tls: Tls | None) -> bool:
    """Return True if a meta-root with a log answers at this address. A refused certificate is raised."""
    try:
        with RootAdmin(address, tls=tls) as root:
            return root.status().last_index > 0
    except NotTrusted:
        raise
    except NoKVError:
        return False
