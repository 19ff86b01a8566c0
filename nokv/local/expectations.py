"""The expected effects of one failed process in a local cluster, and the checks that observe them.

The checks query the other processes and use a real client. They never write.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.health import judge
from nokv.errors import NoKVError, Unavailable
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.readiness import probe
from nokv.rpc.region import Region
from nokv.rpc.tls import load_tls

ASK_S = 1.0
"""Timeout of a call that is expected to succeed."""
REFUSED_S = 3.0
"""An operation that keeps failing for this many seconds counts as stopped."""


@dataclass(frozen=True, slots=True)
class Expectation:
    """An expected effect. `check()` returns what it observed once `text` is true, and until then raises NoKVError."""

    text: str
    check: Callable[[], str]


class Observer:
    """Derives the expectations from the cluster's state at its creation, which must be before the fault."""

    def __init__(self, cluster: LocalCluster, victim: ProcessRecord) -> None:
        self._cluster = cluster
        self._victim = victim
        self._tls = load_tls(cluster.client_tls_dir)
        self._before = self._facts()
        answering = {
            one.address
            for plane in (self._before.meta_roots, self._before.coordinators, self._before.stores.values())
            for one in plane
            if not one.error
        }
        # These are the other processes of the victim's role that have answered before the fault.
        self._others = [r for r in cluster.role(victim.role) if r.name != victim.name and r.address in answering]

    @property
    def _admin(self) -> Admin:
        """A new `Admin` for each check, because checks may run on several threads."""
        return connect_admin(self._cluster.coordinator_addresses, self._tls, timeout_s=ASK_S)

    def during(self) -> list[Expectation]:
        """Return the effects that are expected while the process is unavailable."""
        by_role = {"meta-root": self._of_root, "coordinator": self._of_coordinator, "store": self._of_store}
        return by_role[self._victim.role]()

    def after(self) -> Expectation:
        """Return the effect that is expected once the fault is undone."""
        return Expectation(f"{self._victim.name} comes back and takes part again", self._recovered)

    # -- what should happen -------------------------------------------------------------------------------------------
    def _of_root(self) -> list[Expectation]:
        roots = self._before.meta_roots
        if 2 * len(self._others) <= len(roots):
            return [Expectation("Without a majority of the meta-roots, timestamps stop", _fails(self._timestamp))]
        leads = any(root.leads and root.node_id == self._victim.id for root in roots)
        text = "The other meta-roots elect a leader" if leads else "The leader of the meta-roots keeps its majority"
        return [
            Expectation(text, partial(self._admin.run, self._root_leader)),
            Expectation("Clients get timestamps", self._timestamp),
        ]

    def _of_coordinator(self) -> list[Expectation]:
        if not self._others:
            return [Expectation("Without another coordinator, timestamps stop", _fails(self._timestamp))]
        holds = any(one.holds and one.address == self._victim.address for one in self._before.coordinators)
        text = "Another coordinator takes the lease when it has run out" if holds else "The lease still has a holder"
        return [
            Expectation(text, partial(self._admin.run, self._lease_holder)),
            Expectation("Clients get timestamps", self._timestamp),
        ]

    def _of_store(self) -> list[Expectation]:
        store = self._before.stores[self._victim.id]

        # Sort the victim's regions by whether the other stores keep a majority, and find the kept ones that it leads.
        left = {record.id for record in self._others}
        kept = [region for region in store.regions.values() if _has_majority(region, left)]
        lost = [region for region in store.regions.values() if not _has_majority(region, left)]
        leads = set(store.leads)
        led = [region for region in kept if region.region_id in leads]

        found = []
        if led:
            found.append(
                Expectation(
                    f"Other stores take the lead of {_named(led)}", partial(self._admin.run, self._leaders, led)
                )
            )
        if kept:
            region = led[0] if led else kept[0]  # A region that needs a new leader is the better test.
            found.append(Expectation(f"Clients read from region {region.region_id}", partial(self._read, region)))
        if lost:
            text = f"Without a majority, reads from {_named(lost)} stop"
            found.append(Expectation(text, _fails(partial(self._read, lost[0]))))
        return found

    # -- whether it did -----------------------------------------------------------------------------------------------
    async def _root_leader(self, admin: Admin) -> str:
        for record in self._others:
            root = admin.root(record.address)
            status = await root.status()
            if status.leader_id == record.id:
                await root.snapshot_message(linearizable=True)  # only a leader with a majority answers this
                return f"{record.name} leads in term {status.term}"
        raise Unavailable("no other meta-root leads")

    async def _lease_holder(self, admin: Admin) -> str:
        for record in self._others:
            status = await admin.coordinator(record.address).status_message()
            if status.lease_holder:
                return f"{record.name} holds the lease in era {status.lease.era}"
        raise Unavailable("no other coordinator holds the lease")

    async def _leaders(self, admin: Admin, regions: list[Region]) -> str:
        """Return which other stores lead these regions. Raise Unavailable while one of them has no new leader."""
        missing = {region.region_id for region in regions}
        successors = []
        for record in self._others:
            store = admin.store(record.address)
            taken = missing.intersection((await store.execution_status(brief=True)).leader_region_ids)
            if taken:
                successors.append(
                    f"{record.name} took {len(taken):,}" if len(regions) > 1 else f"{record.name} leads it"
                )
                missing -= taken
        if missing:
            raise Unavailable(f"region {min(missing)} has no new leader")
        return ", ".join(successors)

    def _read(self, region: Region, timeout_s: float = ASK_S) -> str:
        with nokv.connect(self._coordinators(), timeout_s=timeout_s, tls_dir=self._cluster.client_tls_dir) as db:
            db.get(region.start_key or b"\0")
        return "a linearizable read was answered"

    def _timestamp(self, timeout_s: float = ASK_S) -> str:
        with nokv.connect(self._coordinators(), timeout_s=timeout_s, tls_dir=self._cluster.client_tls_dir) as db:
            db.timestamp()
        return "a new client got one"

    def _recovered(self) -> str:
        problems = judge(self._facts())["problems"]
        if len(problems) > len(judge(self._before)["problems"]):
            raise Unavailable(problems[0])
        if waits_for := probe(self._victim.role, self._victim.address, self._tls):
            raise Unavailable(waits_for)
        return "the cluster has no more problems than before" if problems else "the cluster is healthy"

    def _coordinators(self) -> list[str]:
        """Return the coordinators' addresses with the victim's last, so that a client tries a working one first."""
        return sorted(self._cluster.coordinator_addresses, key=lambda address: address == self._victim.address)

    def _facts(self) -> Facts:
        stores, roots = ({r.id: r.address for r in self._cluster.role(role)} for role in ("store", "meta-root"))
        return self._admin.run(gather, stores, roots, probe=True)


def _fails(ask: Callable[[float], str]) -> Callable[[], str]:
    """Return a check that succeeds when `ask` fails."""

    def check() -> str:
        try:
            seen = ask(REFUSED_S)
        except NoKVError as error:
            return f"a client got {type(error).__name__}"
        raise Unavailable(seen)

    return check


def _has_majority(region: Region, stores: set[int]) -> bool:
    voters = region.voter_stores()
    return 2 * len(stores.intersection(voters)) > len(voters)


def _named(regions: list[Region]) -> str:
    return f"region {regions[0].region_id}" if len(regions) == 1 else f"{len(regions):,} regions"
