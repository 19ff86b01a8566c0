"""Supports a rolling upgrade: reports each process's release, prepares one for stopping, and enables new formats.

Each process reports its version and the named formats that it supports. Releases 0.1.0 and 0.2.0 report nothing, so
`_release` recognizes them by their responses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from nokv.admin.maintenance.boundaries import Boundaries, unrecorded_boundaries
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.health import disruptions, judge
from nokv.admin.maintenance.leader import Waiter
from nokv.admin.maintenance.reports import FormatRow, ReleaseRow, UpgradeStatus
from nokv.admin.maintenance.root_members import enable_format
from nokv.admin.maintenance.truth import read_truth
from nokv.cluster.clients.blocking import AdminClient, CoordinatorAdmin, RootAdmin
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.control import FORMAT_V2, FORMAT_V3, FORMATS, Release, no_rolling_upgrade
from nokv.cluster.release import release_from_pb
from nokv.errors import NoKVError, NotFound, PreconditionFailed, RetryError, Unavailable, UsageError
from nokv.pb import meta_pb2
from nokv.rpc.region import PeerRole
from nokv.rpc.tls import Tls

__all__ = ["Upgrade"]

SETTLE_S = 1.0
"""After a leader transfer, active clients find the new leader within this time."""
RESUME_S = 2.0
"""Once timestamps are handed out again, the calls that have waited for them finish within this time."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The upgrade of one cluster. `meta_roots` (id -> address) is used if no coordinator names them."""

    coordinators: list[str]
    tls: Tls | None = None
    meta_roots: Mapping[int, str] | None = None

    def status(self) -> UpgradeStatus:
        """Return the release of each process, and for each format whether it is on and what keeps it off.

        The top-level `format`, `enabled` and `blockers` describe the first format that is off, or the last one if all
        are on.
        """
        return self._status(self._facts())

    def _status(self, facts: Facts) -> UpgradeStatus:
        processes = [self._about("coordinator", c.address, c.address) for c in facts.coordinators]
        # The lease holder counts even if the caller's list of coordinators lacks it.
        named = {process["name"] for process in processes} | set(self.coordinators)
        holders = {c.holder: c.holder_address for c in facts.coordinators if c.holder_address not in {"", *named}}
        processes += [self._about("coordinator", name, holders[name]) for name in holders if name not in named]

        processes += [self._about("meta-root", f"meta-root-{root.node_id}", root.address) for root in facts.meta_roots]
        processes += [self._about("store", f"store-{store.store_id}", store.address) for store in facts.members()]

        unknown = [] if facts.meta_roots else ["the meta-roots are not known, or cannot be reached from here"]
        formats = _formats(processes, unknown)
        first = next((row for row in formats if not row["enabled"]), formats[-1])
        for process in processes:
            process["enabled"] = first["format"] in process["formats_enabled"]
        return {
            "format": first["format"],
            "enabled": first["enabled"],
            "blockers": first["blockers"],
            "formats": formats,
            "processes": processes,
        }

    def _about(self, role: str, name: str, address: str) -> ReleaseRow:
        """Ask one process for its release. A coordinator that answers gets its own id as its name."""
        row = ReleaseRow(name=name, role=role, address=address, release=None, formats=[], formats_enabled=[])
        status: Any
        # `since_0_2` is True if the answer has a field that release 0.2.0 added.
        try:
            if role == "coordinator":
                with CoordinatorAdmin(address, tls=self.tls) as coordinator:
                    status = coordinator.status()
                name = status.coordinator_id
                since_0_2 = bool(status.format)
            elif role == "meta-root":
                with RootAdmin(address, tls=self.tls) as root:
                    status = root.status()
                since_0_2 = bool(status.format)
            else:
                with AdminClient(address, tls=self.tls) as store:
                    status = store.execution_status(brief=True)
                since_0_2 = status.HasField("figures")
        except NoKVError as error:
            return {**row, "error": str(error)}
        release = _release(status.release, status.cluster_id, since_0_2=since_0_2)
        row["formats"] = list(release.formats)
        row["formats_enabled"] = list(release.enabled)
        return {**row, "name": name, "release": release.version}

    def _facts(self) -> Facts:
        return gather(self.coordinators, meta_roots=self.meta_roots, tls=self.tls)

    # -- one process --------------------------------------------------------------------------------------------------
    def wait_healthy(self, waiter: Waiter) -> None:
        waiter.until(lambda: _obstacle(self._facts()))

    def prepare(self, name: str, waiter: Waiter) -> list[str]:
        """Wait until the process `name` may be stopped, and move the leaders away if it is a store.

        The cluster must be healthy and hand out timestamps. A new lease holder has none for about three seconds, and
        two such pauses in a row would outlast the deadline of a call.

        Returns a warning for whatever will still pause, because the cluster has too few processes to continue without
        it.
        """
        roles: dict[str, str] = {}  # `waits_for` fills in the role of each process by its name.

        def waits_for() -> str:
            processes = self.status()["processes"]
            _refuse_earlier(processes)
            facts = self._facts()
            if obstacle := _obstacle(facts) or self._timestamp_obstacle(facts):
                return obstacle
            roles.update({one["name"]: one["role"] for one in processes})
            silent = name.startswith("meta-root-") and "meta-root" not in roles.values()
            return "the meta-roots do not answer, or cannot be reached from here" if silent else ""

        waiter.until(waits_for)
        if name not in roles:
            raise NotFound(f"no process {name!r} is known", hint=f"one of: {', '.join(roles)}")

        if roles[name] == "store":
            return self._hand_over(int(name.removeprefix("store-")), waiter)
        waiter.sleep(RESUME_S)  # The calls wait in other programs, so their end cannot be observed.
        # One standby replaces a coordinator, but the meta-roots need a majority.
        needed = 2 if roles[name] == "coordinator" else 3
        enough = list(roles.values()).count(roles[name]) >= needed
        return [] if enough else [f"scans, snapshots and new clients may wait while {name} is down"]

    def _timestamp_obstacle(self, facts: Facts) -> str:
        """Return why the lease holder gives clients no timestamp, or "" if it does.

        `_obstacle` reports a cluster without a holder. The caller's address for the holder is preferred, because the
        advertised one may not be reachable from here.
        """
        holders = [one.address for one in facts.coordinators if one.holds]
        holders += [one.holder_address for one in facts.coordinators if one.holder_address]
        try:
            if holders:
                with CoordinatorAdmin(holders[0], tls=self.tls) as holder:
                    holder.tso(hold_ms=1)
        except (RetryError, Unavailable) as error:
            return f"no timestamps are handed out yet: {error}"
        return ""

    def _hand_over(self, store_id: int, waiter: Waiter) -> list[str]:
        """Move the store's leaders to other voters. Return a warning for each region that needs this store."""
        facts = self._facts()
        store = facts.stores[store_id]
        voter_counts = {
            region.region_id: sum(peer.role is PeerRole.VOTER for peer in region.peers)
            for region in store.regions.values()
        }

        # 1. Move the leadership of each region that has another voter.
        led = {region_id for region_id in store.leads if voter_counts[region_id] > 1}
        with AdminClient(store.address, tls=self.tls) as client:

            def waits_for() -> str:
                # Each region is moved once: a coordinator may send leaders back, and a store that is new enough to
                # have many regions hands those over itself when it stops.
                for region_id in sorted(led):
                    status = client.region_status(region_id)
                    if status.is_leader:
                        try:
                            reason = f"store {store_id} is about to be upgraded"
                            client.transfer_leader(region_id, _best_successor(status), waiter.left(), reason=reason)
                        except (RetryError, PreconditionFailed) as error:
                            return str(error)
                    led.remove(region_id)
                return ""

            if led:
                waiter.until(waits_for)
                waiter.sleep(SETTLE_S)

        # 2. A region with fewer than three voters has no majority without this one.
        few = [number for number, count in voter_counts.items() if count < 3]
        return [
            f"region {number} has fewer than three voters, and stops while store-{store_id} is down" for number in few
        ]

    # -- the format ---------------------------------------------------------------------------------------------------
    def finish(self) -> str:
        """Switch on the formats without which this release cannot serve, or return what is missing for that.

        Raises MemberRefused if a process still runs an earlier release. Every meta-root and every store with a replica
        has to answer, because a silent one might come back with such a release.
        """
        facts = self._facts()
        processes = self._status(facts)["processes"]
        _refuse_earlier(processes)
        roots = [process for process in processes if process["role"] == "meta-root"]
        hosts = {f"store-{peer.store_id}" for region in facts.regions for peer in region.peers}
        for process in (*roots, *(process for process in processes if process["name"] in hosts)):
            if not process["release"]:
                return f"{process['name']} does not answer at {process['address']}"
        if not roots:
            return "the meta-roots do not answer"
        for name in (FORMAT_V2, FORMAT_V3):
            enable_format([process["address"] for process in roots], name, self.tls)
        return ""

    def boundaries(self) -> Boundaries:
        """Return the boundaries that cluster-v5 lets stores remove, although an operator has or may have made them."""
        if not (roots := self._facts().meta_roots):  # `enable` refuses that, unless the format is on already.
            return Boundaries([], [])
        truth = read_truth([root.address for root in roots], self.tls)
        regions = truth.state.ranges.overlapping(b"", b"")
        return unrecorded_boundaries((record.event for record in truth.records), regions)

    def enable(self, name: str, waiter: Waiter, agreed: Callable[[], bool] = lambda: True) -> UpgradeStatus:
        """Turn the format on permanently, and return the status once every process uses it. Safe to repeat.

        `agreed` is called after all checks and before the change, and cancels it by returning False.
        """
        if name not in FORMATS:
            raise UsageError(f"there is no format {name!r}", hint=f"this release has: {', '.join(FORMATS)}")

        # 1. A format that is still off needs the support of every process, and the user's agreement.
        status = self.status()
        state = next(one for one in status["formats"] if one["format"] == name)
        if not state["enabled"]:
            if state["blockers"]:
                hint = "every process has to answer and to support the format; `nokv upgrade status` lists them"
                raise PreconditionFailed(f"{name} stays off: {'; '.join(state['blockers'])}", hint=hint)
            if not agreed():
                return status

        # 2. Record it in the rooted log. A recovered log may have lost a format that the stores use already.
        roots = [one for one in status["processes"] if one["role"] == "meta-root"]
        if roots and not any(name in one["formats_enabled"] for one in roots):
            enable_format([one["address"] for one in roots], name, self.tls)

        # 3. Wait until every process uses it.
        def waits_for() -> str:
            status.update(self.status())
            late = [one["name"] for one in status["processes"] if name not in one["formats_enabled"]]
            return f"{name} is on, and {late[0]} does not use it yet" if late else ""

        waiter.until(waits_for)
        return status


def _release(reported: meta_pb2.Release, cluster_id: str, *, since_0_2: bool) -> Release:
    """Return what a process reports, or what is known about the two releases that report nothing.

    `since_0_2` says that the answer has a field that release 0.2.0 added.
    """
    if (release := release_from_pb(reported)) is not None:
        return release
    if not since_0_2:
        return Release("0.1.0")
    return Release("0.2.0", formats=(FORMAT_V2,), enabled=(FORMAT_V2,) if cluster_id else ())


def _refuse_earlier(processes: list[ReleaseRow]) -> None:
    """Raise MemberRefused if one of the processes runs a release that this one cannot run beside."""
    for process in processes:
        if process["release"] and Release(process["release"]).is_too_old:
            raise no_rolling_upgrade(process["name"])


def _formats(processes: list[ReleaseRow], common_blockers: list[str]) -> list[FormatRow]:
    """Return the state of each format of this release. A format is on as soon as one process knows that it is."""
    formats: list[FormatRow] = []
    for name in FORMATS:
        blockers = [
            f"{one['name']} runs release {one['release']}" if one["release"] else f"{one['name']} does not answer"
            for one in processes
            if name not in one["formats"]
        ]
        blockers += common_blockers
        blockers += [f"{one['format']} has to be switched on first" for one in formats if not one["enabled"]]
        enabled = any(name in one["formats_enabled"] for one in processes)
        formats.append({"format": name, "enabled": enabled, "blockers": blockers})
    return formats


def _obstacle(facts: Facts) -> str:
    """Return a problem or a voter that has not caught up yet, or "" if another process may be stopped."""
    if problems := disruptions(judge(facts)):
        return problems[0]
    for region_id, status in facts.leaders.items():
        for peer in status.progress:
            if not peer.learner and peer.state != "replicate" and peer.match_index < status.commit_index:
                return f"peer {peer.peer_id} of region {region_id} has not caught up"
    return ""


def _best_successor(status: RegionStatus) -> int:
    """Return the peer id of the other voter with the longest log."""
    others = [peer for peer in status.progress if not peer.learner and peer.peer_id != status.local_peer_id]
    if not others:
        raise PreconditionFailed("a region has no other voter any more")
    return max(others, key=lambda peer: peer.match_index).peer_id
