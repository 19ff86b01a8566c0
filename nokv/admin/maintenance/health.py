"""Judges a cluster's health for `nokv`, the dashboard and /readyz: what is wrong, and which command to run next.

Pure: it does no IO. `judge` turns the result of `facts.py` into sentences. One dead store affects thousands of regions,
so causes are listed before their effects, and equal problems are counted in one line.

The verdict is cautious in both directions. A leader counts only if its own process confirms that now and, for a region,
if it has a majority. The coordinator's view is not enough, because it may be several seconds old. On the other hand, a
store that has merely timed out, or that still sends heartbeats, is not called lost, because the commands for lost
stores cannot be undone.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import TYPE_CHECKING

from nokv.admin.maintenance.conversion import convert_without, missing_members
from nokv.admin.maintenance.facts import (
    CoordinatorFacts,
    Facts,
    OperationFacts,
    RootFacts,
    StoreFacts,
    expiring_clients,
    lease_reporter,
    leaving_roots,
    voting_roots,
)
from nokv.api.hints import NO_TARGET, Hint, Needs, Target, aimed
from nokv.cluster.control import NEWEST_FORMAT, NO_TIMESTAMPS
from nokv.cluster.coordinator.placement import host_of
from nokv.cluster.coordinator.repairs import Basis, empty_stores, wanted_replicas
from nokv.rpc.region import Peer, PeerRole, Region

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import Health, OperationRow, RegionRow, RootRow, StoreRow, Verdict
    from nokv.cluster.clients.store import RegionStatus
    from nokv.cluster.control import CatchUpProgress, Reach

MIB = 1 << 20
LAG_ENTRIES = 1_000
"""A replica is reported if it is more than this many entries behind its leader."""
ALIKE_MAX = 3
"""Maximum number of problems that differ only in their numbers. More of them are counted in one line."""
SLOW_MS_MAX = 30_000
"""A store whose calls time out may be merely slow, until it has sent no heartbeat for this long."""
STALL_MS_MAX = 300_000
"""The same limit for a store that keeps reporting why it stands still."""
META_ROOTS = 3
"""The smallest number of meta-roots that survives the loss of one."""

DEGRADED = {
    "coordinator-degraded": "no holder of the lease is known to {}",
    "root-lagging": "the meta-roots are far ahead of {}",
    "root-unavailable": "no news from the meta-roots reaches {}",
    "view-only": "no news from the meta-roots has reached {} for longer than a lease lasts",
}
"""The message for each degraded state of a coordinator (docs/internals/control_plane.md)."""

_REASONS_FOR_REPLICAS = {
    Basis.OPTION: "although the coordinators ask for {wanted}",
    Basis.ROOTED: "although the cluster should have {wanted}",
    Basis.EMPTY_STORES: "while {idle} empty",
    Basis.LEAVING_STORE: "while a store leaves",
    Basis.REMOVED_STORE: "after a store was removed",
    Basis.OTHER_REGIONS: "while others have {wanted}",
}
"""The end of the sentence "region 7 has 2 replicas ...", for each source of the wanted number of replicas."""

_NO_REGION = "the cluster has no region, so no key can be read or written: it has not received its data yet"
_NEEDS_ROOTS = "scans, snapshots and changes of the cluster"

START_IT = "start it on its machine"
"""The note of each hint that starts a server which does not answer."""
IF_LOST = "if it is lost for good"
"""The condition of replacing a store that does not answer."""
IF_RETIRED = "if the silent coordinator is to stay off"
"""The condition of the hints after which a coordinator is no longer missed."""
NEW_STORE = Hint("serve --store-id NEW_ID ...", needs=Needs.NOTHING, note="start another store")
RECOVER_REGIONS = Hint(
    "region recover --all --workdir STOPPED_STORE",
    needs=Needs.CERTIFICATE,
    condition="if the missing replicas never come back",
    loses_data=True,
)
RECREATE_REGIONS = Hint(
    "region recover --all --recreate-empty --workdir STOPPED_STORE",
    needs=Needs.CERTIFICATE,
    condition="if no disk with those regions is left",
    note="their keys are empty afterwards",
    loses_data=True,
)
RECOVER_ROOT = Hint(
    "root recover --workdir STOPPED_META_ROOT",
    needs=Needs.NOTHING,
    condition="if a majority of the meta-roots never comes back with its directories",
    note="take the one with the highest revision",
    loses_data=True,
)
REBUILD_ROOT = Hint(
    "root recover --workdir NEW_DIR --addr HOST:PORT --store ID=HOST:PORT",
    needs=Needs.CERTIFICATE,
    condition="if no directory of a meta-root is left",
    note="name every store",
    loses_data=True,
)
RESTORE = Hint(
    "backup restore REPOSITORY --workdir NEW_DIR",
    needs=Needs.NOTHING,
    condition="if every disk with the data is lost",
    note="`nokv migrate run` makes a new cluster of it",
)
MOVE_DIRECTORY = Hint(
    "migrate run --db DATA --to source --leave",
    needs=Needs.NOTHING,
    condition="if a directory is to become its data",
    note="on the machine of that directory, which may be empty",
)
RESTORE_BACKUP = Hint(
    "cluster restore REPOSITORY --db source",
    needs=Needs.NOTHING,
    condition="if a backup is to become its data",
    note="on the machine that has the folder `source`",
)
FIRST_STORE = Hint("serve --store-id ID ...", needs=Needs.NOTHING, note="start the first store")
FIND_STORES = Hint("root recover --help", needs=Needs.NOTHING, condition="if this cluster has had stores")
NEW_META_ROOT = Hint("root member add ID=HOST:PORT", note="prints the command that starts it")
_READVERTISE = Hint(
    "coordinator --advertise-addr HOST:PORT ...",
    needs=Needs.NOTHING,
    note="restart it with an address that all can reach",
)
_START_FORGOTTEN = Hint(
    "serve --store-id ID ...",
    needs=Needs.NOTHING,
    note="start the stores that were down when the meta-root was rebuilt",
)
_IF_UNCOVERED = (_START_FORGOTTEN, Hint("regions"), Hint("root log"), RECOVER_REGIONS, RECREATE_REGIONS)
_SHOW_LOAD = Hint("hot", note="shows the keys and clients that cause the load")


class Severity(IntEnum):
    """The effect of a problem. The worst one sorts first."""

    STOPS = 0  # Some requests fail now.
    WEAKENS = 1  # Requests succeed, but the cluster tolerates fewer failures.
    WARNS = 2  # It needs an operator, so waiting does not help. It does not make the restart of a process unsafe.


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem, and the commands that fix it or show its cause."""

    severity: Severity
    text: str
    commands: Sequence[Hint]
    is_cause: bool = False
    """True if a process is missing or behind, which explains the problems of regions and reads."""
    silent: Sequence[str] = ()
    """The addresses of the processes whose silence is all that it reports."""


@dataclass(frozen=True, slots=True)
class _RegionFinding:
    """A problem of one region, in three wordings. `_count_regions` chooses one of them."""

    severity: Severity
    text: str
    """The whole sentence about this region."""
    of_several: str
    """The words after "N regions", if several have this problem on the same stores."""
    in_general: str
    """The words after "N regions", if the stores are too many to name."""
    remedies: tuple[Hint, ...] = ()


def judge(facts: Facts, target: Target = NO_TARGET) -> Health:
    """Return the health report: "healthy", "problems", "next", and a row for each process, region and operation.

    `target` names the cluster in commands. By default they list the coordinators.
    """
    target = target._replace(db=target.db or ",".join(c.address for c in facts.coordinators))
    regions: list[RegionRow] = []
    of_regions: list[_RegionFinding] = []
    ids_by_voter_count: dict[int, list[int]] = {}
    for region in facts.regions:
        row, problems = _judge_region(region, facts)
        regions.append(row)
        of_regions += problems
        voter_count = sum(peer["voter"] for peer in row["peers"])
        ids_by_voter_count.setdefault(voter_count, []).append(region.region_id)
    counted = _count_regions(of_regions)
    # A region that is down explains failed reads. One that is only weak is the effect of a store's problem.
    # The sort is stable, so it keeps this order within each severity.
    findings = [finding for finding in counted if finding.severity is Severity.STOPS]
    findings += cluster_findings(facts, ids_by_voter_count)
    findings += [finding for finding in counted if finding.severity is not Severity.STOPS]
    findings.sort(key=lambda finding: (not finding.is_cause, finding.severity))

    warnings = [finding.text for finding in findings if finding.severity is Severity.WARNS]
    operations = [operation for c in facts.coordinators if c.holds for operation in c.operations]
    replicas = Counter(peer["store_id"] for row in regions for peer in row["peers"])
    reporter = lease_reporter(facts.coordinators)
    return {
        "healthy": not findings,
        "disrupted": any(finding.severity is Severity.STOPS for finding in findings),
        "problems": [finding.text for finding in findings],
        "warnings": warnings + _emptiness_risks(facts) + _zone_risks(regions, facts) + expiring_clients(facts),
        "next": next_commands(findings, target),
        "source": "truth" if any(not c.error for c in facts.coordinators) else "stores",
        "degraded": next((c.degraded for c in facts.coordinators if not c.error), ""),
        "root_leader": next((_name(root) for root in facts.meta_roots if root.leads), None),
        "lease_holder": None if reporter is None else reporter.holder,
        "coordinators": [
            {"address": c.address, "lease_holder": c.holds, "error": c.error or None} for c in facts.coordinators
        ],
        "meta_roots": [_root_json(root) for root in facts.meta_roots],
        "stores": [_store_json(store, replicas[store.store_id], facts.now_ms) for store in facts.members()],
        "regions": regions,
        "operations": [_operation_json(operation, facts.now_ms) for operation in operations],
    }


def cluster_findings(facts: Facts, voters: Mapping[int, Sequence[int]]) -> list[Finding]:
    """Return all problems except those of single regions, the worst first.

    `voters` maps a number of voters to the ids of the regions that have that many. The work does not grow with the
    number of regions, so the dashboard can repeat it several times a second.
    """
    renew = Hint("cert issue CA NAME --renew", needs=Needs.NOTHING)
    findings = [
        *_judge_format(facts),
        *_judge_meta_roots(facts),
        *_judge_root_count(facts),
        *_judge_coordinators(facts),
        *_judge_stores(facts),
        *_judge_emptiness(facts),
        *_judge_probes(facts),
        *(Finding(Severity.WARNS, text, [renew]) for text in facts.certificates),
        *_judge_replicas(facts, voters),
        *(Finding(Severity.WARNS, text, _IF_UNCOVERED) for text in facts.coverage),
    ]
    if facts.is_site:
        findings = _by_machine(findings, facts)
    return sorted(_count_alike(findings), key=lambda finding: finding.severity)


def _by_machine(findings: list[Finding], facts: Facts) -> list[Finding]:
    """Replace the findings about the servers of machines that are down as a whole with one about these machines."""
    servers: list[CoordinatorFacts | RootFacts | StoreFacts] = [*facts.coordinators, *facts.meta_roots]
    servers += facts.members()
    hosts = {host_of(server.address) for server in servers}
    running = {host_of(server.address) for server in servers if not server.error}
    running |= {host_of(store.address) for store in facts.members() if store.sends_heartbeats or store.starting_log}
    down = sorted(hosts - running)

    def is_explained(finding: Finding) -> bool:
        return bool(finding.silent) and running.isdisjoint(map(host_of, finding.silent))

    explained = sorted(filter(is_explained, findings), key=lambda finding: finding.severity)
    if not explained:
        return findings
    named = down if len(down) <= ALIKE_MAX else [*down[:ALIKE_MAX], f"{len(down) - ALIKE_MAX:,} more"]
    text = f"the machine {down[0]} is silent" if len(down) == 1 else f"the machines {_listed(named)} are silent"
    if heard_ms := max((store.heard_ms for store in facts.members() if host_of(store.address) in down), default=0):
        text += f" for {duration(facts.now_ms - heard_ms)}"
    if any(root.address in finding.silent for finding in explained for root in facts.meta_roots):
        text += f": {_effect_of_missing_roots(facts.meta_roots)}"
    commands = [command for finding in explained for command in finding.commands]
    machines = Finding(explained[0].severity, text, commands, is_cause=True)
    return [machines, *(finding for finding in findings if not is_explained(finding))]


def _count_alike(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the findings. Of many that differ only in their numbers and addresses, yield the first with a count."""
    groups: dict[tuple[Severity, str], list[Finding]] = {}
    for finding in findings:
        wording = re.sub(r"\S*\d\S*", "", finding.text)  # the text without the words that contain a digit
        groups.setdefault((finding.severity, wording), []).append(finding)
    for alike in groups.values():
        if len(alike) <= ALIKE_MAX:
            yield from alike
        else:
            yield replace(alike[0], text=f"{alike[0].text} (and {len(alike) - 1:,} more like this)")


def next_commands(findings: Iterable[Finding], target: Target) -> list[Hint]:
    """Return the commands of the findings in their order, each once."""
    return aimed((command for finding in findings for command in finding.commands), target)


def disruptions(health: Verdict) -> list[str]:
    """Return the problems that are worth waiting for. Warnings, such as an expiring certificate, need an operator."""
    return [problem for problem in health["problems"] if problem not in health["warnings"]]


def risks(health: Verdict) -> list[str]:
    """Return the warnings that leave the cluster healthy, because the operator may have chosen that layout."""
    return [warning for warning in health["warnings"] if warning not in health["problems"]]


# -- meta-roots and coordinators --------------------------------------------------------------------------------------
def _judge_format(facts: Facts) -> Iterator[Finding]:
    """Yield the problem of an older cluster that has not been converted yet."""
    if any(coordinator.awaits_conversion for coordinator in facts.coordinators):
        missing = missing_members(facts)
        text = f"no store of this release serves until the cluster is converted to the format {NEWEST_FORMAT}"
        if missing:
            text += f", which waits for {_listed(missing)}"
        command = convert_without(missing) if missing else Hint("upgrade status")
        yield Finding(Severity.STOPS, text, [command], is_cause=True)


def _judge_meta_roots(facts: Facts) -> Iterator[Finding]:
    """Yield the problems of the meta-root. All missing members share a sentence, since their number is what matters."""
    roots = facts.meta_roots
    if not roots:
        return
    voting = voting_roots(roots)
    silent = [root for root in roots if root.error]
    non_voting = [root for root in roots if not root.error and not (_votes(root) and root in voting)]
    only_silent = [] if non_voting else [root.address for root in silent]
    causes = [f"{_listed([_name(root) for root in silent])} {_does_or_do(silent)} not answer"] if silent else []
    causes += [f"{_name(root)} does not vote ({_why_no_vote(root)})" for root in non_voting]
    details = [Hint("root status")]
    starts = [Hint("meta-root --node-id {} ...", root.node_id, needs=Needs.NOTHING, note=START_IT) for root in silent]
    spare = _spare_roots(roots)
    if spare < 0 and (leaving := leaving_roots(roots)):
        text = f"{' and '.join(causes)}: the removal of meta-root {min(leaving)} waits, because its vote is needed"
        yield Finding(Severity.WEAKENS, text, [*starts, NEW_META_ROOT], is_cause=True)
        return
    text = f"{' and '.join(causes)}: {_effect_of_missing_roots(roots)}"
    if spare < 0:
        commands = [*starts, *_root_recoveries(facts, voting), *details]
        yield Finding(Severity.STOPS, text, commands, is_cause=True, silent=only_silent)
        return
    if causes:
        # A member that is awaited since a recovery would otherwise be missed forever.
        awaited = [root for root in silent if root not in voting]
        removals = [Hint("root member remove {}", root.node_id, condition=IF_LOST) for root in awaited]
        yield Finding(Severity.WEAKENS, text, [*starts, *removals] or details, is_cause=True, silent=only_silent)
    if not any(root.leads for root in roots):
        text = "the meta-roots are electing a leader: changes of the cluster wait for it"
        yield Finding(Severity.WEAKENS, text, details)


def _spare_roots(roots: list[RootFacts]) -> int:
    """Return how many more meta-roots can be lost. It is negative if their majority is gone."""
    voting = voting_roots(roots)
    return _spare(len(voting), sum(bool(root.error) or not _votes(root) for root in voting))


def _lacks_root_majority(facts: Facts) -> bool:
    return bool(facts.meta_roots) and _spare_roots(facts.meta_roots) < 0 and not leaving_roots(facts.meta_roots)


def _effect_of_missing_roots(roots: list[RootFacts]) -> str:
    if (spare := _spare_roots(roots)) < 0:
        return f"without a majority of the meta-roots, {_NEEDS_ROOTS} fail"
    return f"{_more_losses(spare + 1)} {_NEEDS_ROOTS}"


def _why_no_vote(root: RootFacts) -> str:
    return root.reason or ("it has not joined the others yet" if _votes(root) else root.standing)


def _root_recoveries(facts: Facts, voting: list[RootFacts]) -> list[Hint]:
    """Return the ways out for meta-roots without a majority. There are none if they can get one by themselves."""
    # A member that has lost its log votes only after a leader has rebuilt it. Other states end by themselves.
    gone = [root for root in voting if root.error or root.standing == "lost" or not root.has_log]
    is_founding = all(root.error or root.standing == "founding" for root in voting) and not facts.stores
    if _spare(len(voting), len(gone)) >= 0 or (is_founding and not all(root.error for root in voting)):
        return []
    if len(gone) < len(voting):
        return [RECOVER_ROOT]
    hints = [RECOVER_ROOT, REBUILD_ROOT] if any(root.has_log for root in voting) else [REBUILD_ROOT]
    has_data = any(store.regions or store.waiting or store.unserved for store in facts.stores.values())
    return hints if has_data else [*hints, RESTORE]


def _judge_root_count(facts: Facts) -> Iterator[Finding]:
    """Yield a warning if coordinators run on enough machines to survive the loss of one, and the meta-roots do not."""
    addresses = (address for c in facts.coordinators if c.holds for address in c.peers)
    machines = {host_of(address) for address in addresses} & {host_of(store.address) for store in facts.members()}
    count = len(facts.meta_roots)
    if 0 < count < META_ROOTS <= len(machines):
        roots = "one meta-root" if count == 1 else f"{count} meta-roots"
        text = f"the cluster has {len(machines)} machines, but only {roots}: it needs {META_ROOTS} to survive a loss"
        yield Finding(Severity.WARNS, text, [NEW_META_ROOT])


def _judge_coordinators(facts: Facts) -> Iterator[Finding]:
    silent = [c.address for c in facts.coordinators if c.error]
    answering = [c for c in facts.coordinators if not c.error]
    has_holder = lease_reporter(facts.coordinators) is not None
    missing = f"{_coordinators(silent)} {_does_or_do(silent)} not answer" if silent else ""
    starts = [Hint("coordinator --addr {} ...", address, needs=Needs.NOTHING, note=START_IT) for address in silent]
    if missing and not answering:
        text = f"{missing}: without one, scans, snapshots and new clients fail"
        yield Finding(Severity.STOPS, text, starts, is_cause=True)
        return
    is_explained = _lacks_root_majority(facts)  # The coordinators then get neither the lease nor news.
    if answering and not has_holder and not is_explained:
        text = "no coordinator holds the lease: without ids and timestamps, scans and snapshots wait"
        yield Finding(Severity.STOPS, text, [Hint("lease")])
    if missing:
        others = f"{len(answering)} {'other does' if len(answering) == 1 else 'others do'}"
        commands = [*starts, *_retirements(facts, silent, answering)]
        yield Finding(Severity.WEAKENS, f"{missing}: {others} the work", commands, is_cause=True, silent=silent)
    for state, text in DEGRADED.items():
        saying = [c.address for c in answering if c.degraded == state]
        # If no coordinator has the lease, that has been reported above.
        if saying and not is_explained and (state != "coordinator-degraded" or has_holder):
            yield Finding(Severity.WEAKENS, text.format(_coordinators(saying)), [Hint("root status")])
    # Only a running store can reach a coordinator, and none tries before the cluster is converted.
    if any(not store.error for store in facts.members()):
        for coordinator in answering:
            reach = coordinator.reach
            if reach is not None and not reach.is_whole and not coordinator.awaits_conversion:
                severity = Severity.STOPS if coordinator.holds and not reach.stores else Severity.WEAKENS
                yield Finding(severity, reach_problem(coordinator.advertised, reach), [_READVERTISE])


def _retirements(facts: Facts, silent: list[str], answering: list[CoordinatorFacts]) -> list[Hint]:
    """Return the next steps after which the silent coordinators are no longer missed.

    The rooted log lists no coordinators. One is missed because the user has named it, or because another one has it in
    its topology or remembers it (`nokv/cluster/coordinator/discovery.py`).
    """
    # The coordinator of a machine that is down is forgotten when that machine's store is removed. A silent store has
    # advice of its own, but one that has been replaced is no problem, and so has none.
    hosts = set(map(host_of, silent))
    down = [store for store in facts.members() if store.error and host_of(store.address) in hosts]
    if down:
        replaced = (store for store in down if not _is_silent(store))
        return [Hint("store remove {}", store.store_id, condition="if its machine stays off") for store in replaced]
    note = "restart this one, without the silent one in its topology"
    restarts = [
        Hint("coordinator --addr {} ...", c.address, needs=Needs.NOTHING, condition=IF_RETIRED, note=note)
        for c in answering
        if set(silent).intersection(c.peers)
    ]
    others = ",".join(c.address for c in answering)
    note = "name only these from now on"
    return restarts or [Hint("status --db {}", others, needs=Needs.CERTIFICATE, condition=IF_RETIRED, note=note)]


def reach_problem(address: str, reach: Reach) -> str:
    """Describe a coordinator that advertises `address`, and whose reach is not whole."""
    who = "not every store reaches" if reach.advertised else "no store reaches"
    return f"{who} the coordinator at {address}: a firewall blocks it, or the stores were given another address"


def _coordinators(addresses: list[str]) -> str:
    return f"the coordinator{'s' if len(addresses) > 1 else ''} at {_listed(addresses)}"


def _name(root: RootFacts) -> str:
    return f"meta-root-{root.node_id}"


def _votes(root: RootFacts) -> bool:
    return root.standing in ("voter", "")  # The dashboard may not have its first answer yet.


def _root_json(root: RootFacts) -> RootRow:
    return {
        "id": root.node_id,
        "address": root.address,
        "state": "silent" if root.error else "up",
        "leads": root.leads,
        "votes": not root.error and _votes(root),
    }


# -- stores -----------------------------------------------------------------------------------------------------------
def _answers(facts: Facts, store_id: int) -> bool:
    return store_id in facts.stores and not facts.stores[store_id].error


def _is_coming(region: Region, peer: Peer, facts: Facts) -> bool:
    """Return True if the peer's store is about to start or to create the replica.

    A store that has lost a replica reports that as a problem, so a store with problems is not expected to create one.
    """
    store = facts.stores.get(peer.store_id)
    if store is None or store.error or store.state != "up":
        return False
    return region.region_id in store.waiting or (not store.problems and _has_source(region, facts))


def _has_source(region: Region, facts: Facts) -> bool:
    """Return True if a running store has a replica from which a split or a snapshot can create one of `region`.

    After a recovery that was interrupted, only the rooted log has the region, and waiting does not help.
    """
    # The replicas of a store that cannot be asked are unknown, so it may have one.
    if any(_is_unreachable(facts, peer.store_id) for peer in region.peers):
        return True
    hosted = (replica for store in facts.stores.values() if not store.error for replica in store.regions.values())
    return any(replica.overlaps(region) and not region.epoch.is_recovered_since(replica.epoch) for replica in hosted)


def _inspection(store: StoreFacts, note: str = "") -> Hint:
    return Hint("execution --addr {}", store.address, needs=Needs.CERTIFICATE, note=note)


def _judge_stores(facts: Facts) -> Iterator[Finding]:
    members = facts.members()
    if not members and any(not c.error for c in facts.coordinators):
        text = (
            "the coordinators know no store, so no key can be read: none has joined, or the meta-root has lost its log"
        )
        yield Finding(Severity.WARNS, text, [FIRST_STORE, FIND_STORES, RESTORE])
    for store in filter(_is_silent, members):
        yield _judge_silence(store, facts.now_ms)
    lacks_lease = _lacks_root_majority(facts) or lease_reporter(facts.coordinators) is None
    for store in members:
        if store.catch_up.left_bytes:
            text = f"store {store.store_id} is catching up: {_progress(store.catch_up)}"
            yield Finding(Severity.WEAKENS, text, [Hint("regions")], is_cause=True)
        for text in store.problems:
            if not (text == NO_TIMESTAMPS and lacks_lease):  # That is reported once, with its cause.
                yield Finding(Severity.WEAKENS, f"store {store.store_id}: {text}", [_inspection(store)])
        if store.slow_disk and not store.error:
            text = f"store {store.store_id} has a slow disk, so other stores take its leaders: {store.slow_disk}"
            move = Hint("store replace {} --with NEW_ID", store.store_id, condition="if its disk does not recover")
            yield Finding(Severity.WARNS, text, [NEW_STORE, move])
        elif store.overloaded:
            text = f"store {store.store_id} is overloaded: writes wait for their turn, and some may be refused"
            yield Finding(Severity.WARNS, text, [_SHOW_LOAD])
        if store.disk.nearly_full and not store.error:
            free = store.disk.free_bytes // MIB
            needed = store.disk.reserve_bytes // MIB
            text = f"store {store.store_id} is nearly full: its disk has {free:,} MiB free, and should have {needed:,}"
            move = Hint("store replace {} --with NEW_ID", store.store_id, condition="if its disk cannot grow")
            yield Finding(Severity.WARNS, text, [NEW_STORE, move])


def _is_empty(facts: Facts) -> bool:
    """Return True if stores have joined, and neither they nor the rooted log have a region."""
    has_view = any(not c.error and not c.awaits_conversion for c in facts.coordinators)
    return has_view and bool(facts.members()) and not facts.regions and not facts.coverage


def _judge_emptiness(facts: Facts) -> Iterator[Finding]:
    """Yield the problem of a site without data. Machines that have lost their disks found such a site again."""
    if facts.is_site and _is_empty(facts):
        yield Finding(Severity.WARNS, _NO_REGION, [RESTORE_BACKUP, MOVE_DIRECTORY])


def _emptiness_risks(facts: Facts) -> list[str]:
    """Describe any other cluster without data. It stays healthy, because scripts wait for that before the move."""
    return (
        [f"{_NO_REGION}; nokv migrate run moves a directory into it"] if not facts.is_site and _is_empty(facts) else []
    )


def _progress(catch_up: CatchUpProgress) -> str:
    total_bytes = catch_up.done_bytes + catch_up.left_bytes
    share = f"{100 * catch_up.done_bytes // total_bytes} % of about {total_bytes / 1e6:,.0f} MB"
    if not catch_up.left_s:
        return share
    minutes = round(catch_up.left_s / 60)
    left = f"{minutes:,} min" if minutes >= 2 else f"{catch_up.left_s} s"
    return f"{share}, and about {left} to go"


def _may_be_slow(store: StoreFacts | None, now_ms: int) -> bool:
    """Return True if the call to the store has merely timed out, or it is starting. No advice may then call it lost."""
    if store is not None and store.starting_log:
        return True
    if store is None or not store.timed_out:
        return False
    # A coordinator that has never heard the store counts from its own start.
    silent_ms = now_ms - store.heard_ms if store.heard_ms else store.silent_ms or 0
    return silent_ms <= (STALL_MS_MAX if store.stall else SLOW_MS_MAX)


def _is_silent(store: StoreFacts) -> bool:
    """Return True if the store has not answered, and has not been replaced or removed either."""
    return bool(store.error) and store.state == "up"


def _is_unreachable(facts: Facts, store_id: int) -> bool:
    """Return True if the store runs, as its heartbeats show, although it has not answered this process."""
    return store_id in facts.stores and facts.stores[store_id].sends_heartbeats


def _judge_silence(store: StoreFacts, now_ms: int) -> Finding:
    """Return the problem of a store that has not answered."""
    name = f"store {store.store_id} at {store.address or 'an unknown address'}"
    inspect = _inspection(store)
    since = f" for {duration(now_ms - store.heard_ms)}" if store.heard_ms else ""
    may_be_slow = _may_be_slow(store, now_ms)
    start = Hint("serve --store-id {} ...", store.store_id, needs=Needs.NOTHING, note=START_IT)
    if store.starting_log:
        text = f"{name} is starting, and writes its progress to {store.starting_log}"
        commands = [_inspection(store, "once it has started")]
    elif store.stall:
        text = f"{name} stands still: {store.stall}"
        rebuild = Hint("store replace {}", store.store_id, condition="if it does not recover")
        commands = [inspect if may_be_slow else rebuild]
    elif store.slow_disk and may_be_slow:
        text = f"{name} has a slow disk, and has not answered in time: {store.slow_disk}"
        commands = [inspect]
    elif store.sends_heartbeats:
        text = (
            f"{name} runs and sends heartbeats, but cannot be reached from here; "
            f"check the firewall and its --advertise-addr ({store.error})"
        )
        commands = [_inspection(store, "try this on another machine")]
        if store.timed_out:
            text = (
                f"{name} runs and sends heartbeats, but has not answered in time: "
                "it is overloaded, or cannot be reached from here because of a firewall or its --advertise-addr"
            )
            commands.append(_SHOW_LOAD)
    elif may_be_slow:
        text = f"{name} is silent{since}: it may be switched off, paused or cut off"
        commands = [inspect, start]
    else:
        text = f"{name} is silent{since}"
        commands = [start, Hint("store replace {}", store.store_id, condition=IF_LOST)]
    return Finding(Severity.WEAKENS, text, commands, is_cause=True, silent=[store.address] if store.address else [])


def _store_json(store: StoreFacts, replicas: int, now_ms: int) -> StoreRow:
    """Return the row of a store. `replicas` is the number of regions that list it, in case it cannot tell itself."""
    state = store.state
    if _is_silent(store):
        state = "unreachable" if store.sends_heartbeats else "silent"
    return {
        "id": store.store_id,
        "address": store.address,
        "state": state,
        "silent_s": (now_ms - store.heard_ms) // 1000 if state == "silent" and store.heard_ms else None,
        "regions": replicas if store.error else len(store.regions),
        "leaders": len(store.leads),
        "used_bytes": store.used_bytes,
        "drains": store.drains,
        "zone": store.zone,
        "problems": [store.stall] if store.error and store.stall else list(store.problems),
    }


def _operation_json(operation: OperationFacts, now_ms: int) -> OperationRow:
    return {
        "id": operation.operation_id,
        "kind": operation.kind,
        "region": operation.region_id,
        "store": operation.store_id,
        "reason": operation.reason,
        "for_s": max(now_ms - operation.since_ms, 0) // 1000,
    }


# -- probes -----------------------------------------------------------------------------------------------------------
def _judge_probes(facts: Facts) -> Iterator[Finding]:
    """Yield the failures of the probes. Those of a silent store are left out, because its silence is reported."""
    probes, reporter = facts.probes, lease_reporter(facts.coordinators)
    if probes.timestamp_error and reporter is not None and reporter.holder_address == probes.holder_address:
        text = (
            f"{reporter.holder} holds the lease, but gives no timestamp at {probes.holder_address}, "
            f"the address to which clients are sent: {probes.timestamp_error}"
        )
        yield Finding(Severity.STOPS, text, [Hint("lease"), _READVERTISE])
    for store_id, (region_id, error) in sorted(probes.read_errors.items()):
        if _answers(facts, store_id):
            text = f"a read of region {region_id} fails on store {store_id}: {error}"
            yield Finding(Severity.STOPS, text, [_inspection(facts.stores[store_id])])
    for leader, voter in sorted(probes.unheard):
        runs = _answers(facts, voter) or _is_unreachable(facts, voter)
        if _answers(facts, leader) and runs and not facts.stores[voter].problems:
            text = f"the leaders on store {leader} hear nothing from store {voter}, so its replicas fall behind"
            yield Finding(Severity.WEAKENS, text, [_inspection(facts.stores[voter])])


# -- the number of replicas -------------------------------------------------------------------------------------------
def _judge_replicas(facts: Facts, ids_by_voter_count: Mapping[int, Sequence[int]]) -> Iterator[Finding]:
    """Yield a warning for each number of voters that differs from the wanted one."""
    if not ids_by_voter_count:
        return
    wanted, reason = _wanted_replicas(facts, ids_by_voter_count)
    moving = {operation.region_id for c in facts.coordinators for operation in c.operations}
    for count, region_ids in sorted(ids_by_voter_count.items()):
        if count < wanted:
            commands = [Hint("region replicate --replicas {}", wanted)]
            if sum(not store.drains for store in facts.members()) < wanted:
                commands.insert(0, NEW_STORE)
            elif sum(not store.drains and not _is_silent(store) for store in facts.members()) < wanted:
                commands = []  # The command would fail before the silent stores are started or replaced.
            yield Finding(Severity.WARNS, f"{_have(region_ids)} only {_replicas(count)} {reason}", commands)
        elif count > wanted and not moving.issuperset(region_ids):
            move = Hint("region move {} STORE...", region_ids[0])
            yield Finding(Severity.WARNS, f"{_have(region_ids)} {_replicas(count)} {reason}", [move])


def _wanted_replicas(facts: Facts, ids_by_voter_count: Mapping[int, Sequence[int]]) -> tuple[int, str]:
    """Return the number of voters that each region should have, and the reason as the end of a sentence."""
    asked = max((c.replicas for c in facts.coordinators), default=0)
    if any(c.replicas_up_to for c in facts.coordinators):
        asked = min(asked, len(facts.stores))
    candidates = {number: store.candidate(live=not store.error) for number, store in facts.stores.items()}
    rooted = max((c.rooted_replicas for c in facts.coordinators), default=0)
    wanted, basis = wanted_replicas(asked, rooted, ids_by_voter_count, candidates)
    empty = [str(store_id) for store_id in empty_stores(candidates)]
    idle = f"stores {_listed(empty)} are" if len(empty) > 1 else f"store {''.join(empty)} is"
    return wanted, _REASONS_FOR_REPLICAS[basis].format(wanted=wanted, idle=idle)


def _zone_risks(regions: Iterable[RegionRow], facts: Facts) -> list[str]:
    """Describe each zone whose loss would stop replicated regions, unless all stores are in one zone."""
    zones = {store.store_id: store.zone for store in facts.members()}
    if len(set(zones.values())) < 2:
        return []
    exposed: dict[str, list[int]] = {}
    for region in regions:
        voters = Counter(zones.get(peer["store_id"], "") for peer in region["peers"] if peer["voter"])
        for zone, count in voters.items():
            if zone and count > 1 and _spare(voters.total(), count) < 0:
                exposed.setdefault(zone, []).append(region["id"])
    return [
        f"{_have(region_ids)} too many voters in zone {zone} to survive its loss; nokv region move spreads them"
        for zone, region_ids in sorted(exposed.items())
    ]


def _have(region_ids: Sequence[int]) -> str:
    return f"region {region_ids[0]} has" if len(region_ids) == 1 else f"{len(region_ids):,} regions have"


def _replicas(count: int) -> str:
    return "one replica" if count == 1 else f"{count} replicas"


# -- regions -----------------------------------------------------------------------------------------------------------
def region_json(region: Region, leader: Peer | None = None) -> RegionRow:
    """Return the JSON form of a region, which all commands share."""
    return {
        "id": region.region_id,
        "start_key": region.start_key,
        "end_key": region.end_key,
        "boundary": region.boundary.name.lower(),
        "epoch": {"conf_version": region.epoch.conf_version, "version": region.epoch.version},
        "state": region.state.value,
        "leader": None if leader is None else {"peer_id": leader.peer_id, "store_id": leader.store_id},
        "leader_peer": None if leader is None else leader.peer_id,
        "peers": [
            {
                "peer_id": peer.peer_id,
                "store_id": peer.store_id,
                "name": f"store-{peer.store_id}",
                "role": peer.role.value,
                "voter": peer.role is PeerRole.VOTER,
            }
            for peer in region.peers
        ],
    }


def _judge_region(region: Region, facts: Facts) -> tuple[RegionRow, list[_RegionFinding]]:
    """Return the region's row and its problems."""
    status = facts.leaders.get(region.region_id)
    region = _newest_descriptor(region, status, facts)
    voters = [peer for peer in region.peers if region.may_have_voted(peer)]
    missing = [peer for peer in voters if not _is_there(region, peer, facts)]
    has_majority = region.has_majority({peer.store_id for peer in voters if peer not in missing})
    leader = region.peer(status.local_peer_id) if status is not None and has_majority else None

    problem = _judge_voters(region, voters, missing, facts, has_leader=leader is not None) or _judge_swap(region)
    problems = [problem] if problem else []
    behind = _behind(status) if status is not None and leader is not None else {}
    for peer in region.peers:
        entries = behind.get(peer.peer_id, 0)
        if entries > LAG_ENTRIES and peer not in missing:
            text = f"region {region.region_id}: {_peers([peer])} is {entries:,} entries behind"
            lag = f"have a replica that is more than {LAG_ENTRIES:,} entries behind"
            problems.append(_RegionFinding(Severity.WEAKENS, text, f"{lag}, on store {peer.store_id}", lag))

    row = region_json(region, leader)
    row["majority"] = has_majority
    row["term"] = status.term if status is not None and leader is not None else None
    # The coordinator's figures are coarser than those of the leader.
    size, load = facts.sizes.get(region.region_id, (0, 0)), facts.loads.get(region.region_id, (0, 0))
    if status is not None:
        size = (status.used_bytes + status.unflushed_bytes, status.keys + status.unflushed_keys)
        load = status.load or load
    row["used_bytes"], row["keys"] = size
    # Only a leader reports the load, so the coordinator still has the last one of a region that serves nothing.
    may_serve = leader is not None or (has_majority and any(_is_unreachable(facts, peer.store_id) for peer in voters))
    row["reads_per_s"], row["writes_per_s"] = load if may_serve else (0, 0)
    for shown, peer in zip(row["peers"], region.peers, strict=True):
        shown["there"] = _is_there(region, peer, facts)
        shown["behind"] = behind.get(peer.peer_id)
    return row, problems


def _judge_swap(region: Region) -> _RegionFinding | None:
    """Return a problem if the new voters of a swap could lose a store, but the former ones, who still count, cannot."""
    if not region.former_voters or _spare(len(region.former_voters), 0) or not _spare(len(region.voters()), 0):
        return None
    risk = "until that ends, the loss of a former voter stops"
    text = f"region {region.region_id} is changing its voters: {risk} its writes"
    several = f"are changing their voters: {risk} their writes"
    return _RegionFinding(Severity.WEAKENS, text, several, several)


def _newest_descriptor(region: Region, leader_status: RegionStatus | None, facts: Facts) -> Region:
    """Return the descriptor by which to judge a region. The one from the rooted log, `region`, may be outdated."""
    if leader_status is not None and leader_status.region is not None:
        return leader_status.region
    # A leader may have died before it could publish a swap of voters.
    hosted = (store.regions.get(region.region_id) for store in facts.stores.values())
    swapping = [replica for replica in hosted if replica and replica.former_voters]
    return max([region, *swapping], key=lambda known: known.epoch)


def _judge_voters(
    region: Region, voters: list[Peer], missing: list[Peer], facts: Facts, *, has_leader: bool
) -> _RegionFinding | None:
    """Return the problem of a region that lacks its leader or some of its voters, or None if it has them all."""
    if has_leader and not missing:
        return None
    name = f"region {region.region_id}"
    if has_leader:
        losses = _more_losses(max(_spare(len(voters), len(missing)), 0) + 1)
        text = f"{name} works without {_peers(missing)}: {losses} its writes"
        several = f"work without {_stores(missing)}: {losses} their writes"
        return _RegionFinding(Severity.WEAKENS, text, several, f"lack replicas: {losses} their writes")

    # These cases may end by themselves. They come first, so that no recovery is suggested for them.
    present = {peer.store_id for peer in voters if peer not in missing}
    slow = [peer for peer in missing if _may_be_slow(facts.stores.get(peer.store_id), facts.now_ms)]
    if slow and region.has_majority(present | {peer.store_id for peer in slow}):
        doubt = "may be slow or unavailable"
        several = f"{doubt}: {_stores(slow)} did not answer in time"
        return _RegionFinding(Severity.STOPS, f"{name} {several}", several, f"{doubt}: stores did not answer")
    if region.has_majority(present):
        if any(_is_unreachable(facts, peer.store_id) for peer in voters):
            lost = "no leader that can be reached from here"
            return _RegionFinding(Severity.STOPS, f"{name} has {lost}", f"have {lost}", f"have {lost}")
        several = "have no leader: their voters are electing one"
        return _RegionFinding(Severity.STOPS, f"{name} has no leader: its voters are electing one", several, several)
    if region.has_majority(present | {peer.store_id for peer in missing if _is_coming(region, peer, facts)}):
        several = f"cannot be written yet: the replicas on {_stores(missing)} are not there"
        return _RegionFinding(Severity.STOPS, f"{name} {several}", several, "cannot be written yet")

    # The majority is gone until an operator starts the stores or recovers the region.
    absent = f"{_peers(missing)} {'is' if len(missing) == 1 else 'are'} not there"
    all_absent = f"their replicas on {_stores(missing)} are not there"
    if not present and _is_nowhere(region, facts):
        lost = "no majority, and no copy on any store that runs"
        text, several = f"{name} has {lost}: {absent}", f"have {lost}: {all_absent}"
        remedies = (RECOVER_REGIONS, RECREATE_REGIONS, RESTORE)
        return _RegionFinding(Severity.STOPS, text, several, f"have {lost}", remedies)
    lost = "no majority and cannot be written"
    advice = f"if they never come back: nokv {'cluster' if facts.is_site else 'region'} recover"
    text, several = f"{name} has {lost}: {absent}; {advice}", f"have {lost}: {all_absent}; {advice}"
    in_general = f"have {lost}: replicas are missing; {advice}"
    return _RegionFinding(Severity.STOPS, text, several, in_general, (RECOVER_REGIONS,))


def _count_regions(problems: list[_RegionFinding]) -> list[Finding]:
    """Count the regions that have the same problem. The stores are named unless there are many combinations of them."""
    # For each kind of problem, the sentences of its regions, grouped by the stores that they name.
    kinds: dict[tuple[Severity, str, tuple[Hint, ...]], dict[str, list[str]]] = {}
    for problem in problems:
        groups = kinds.setdefault((problem.severity, problem.in_general, problem.remedies), {})
        groups.setdefault(problem.of_several, []).append(problem.text)
    findings = []
    for (severity, in_general, remedies), groups in kinds.items():
        commands = [Hint("regions"), *remedies]
        if len(groups) > ALIKE_MAX:
            findings.append(Finding(severity, f"{sum(map(len, groups.values())):,} regions {in_general}", commands))
            continue
        for of_several, texts in groups.items():
            text = texts[0] if len(texts) == 1 else f"{len(texts):,} regions {of_several}"
            findings.append(Finding(severity, text, commands))
    return findings


def _is_nowhere(region: Region, facts: Facts) -> bool:
    """Return True if some stores run, and none of them has any data of the region."""
    running = [store for store in facts.stores.values() if not store.error]
    stored = (replica for store in running for replica in (*store.regions.values(), *store.unserved))
    return bool(running) and not any(map(region.overlaps, stored))


def _is_there(region: Region, peer: Peer, facts: Facts) -> bool:
    """Return True if the peer's replica exists on a running store, and so counts towards a majority."""
    if _is_unreachable(facts, peer.store_id):
        return True  # The store runs, so its replicas must not be taken for lost.
    store = facts.stores.get(peer.store_id)
    hosted = store.regions.get(region.region_id) if store is not None and not store.error else None
    # A replica from before a recovery still waits for the lost members, and takes no part in the recovered region.
    if hosted is None or region.epoch.is_recovered_since(hosted.epoch):
        return False
    return hosted.peer(peer.peer_id) is not None


def _behind(status: RegionStatus) -> dict[int, int]:
    """Return the number of entries that each peer lacks, by its id. `status` is the leader's."""
    matched = {member.peer_id: member.match_index for member in status.progress}
    last = max(matched.values(), default=0)
    return {peer_id: 0 if peer_id == status.local_peer_id else last - index for peer_id, index in matched.items()}


def _peers(peers: list[Peer]) -> str:
    return " and ".join(f"peer {peer.peer_id} on store {peer.store_id}" for peer in peers)


def _stores(peers: list[Peer]) -> str:
    numbers = [str(number) for number in sorted(peer.store_id for peer in peers)]
    return f"store{'s' if len(numbers) > 1 else ''} {_listed(numbers)}"


# -- sentences --------------------------------------------------------------------------------------------------------
def _spare(members: int, missing: int) -> int:
    """Return how many more members can be lost while keeping a majority. It is negative if the majority is gone."""
    return members - missing - (members // 2 + 1)


def _more_losses(count: int) -> str:
    return "one more loss stops" if count == 1 else f"{count} more losses stop"


def _listed(names: Sequence[str]) -> str:
    """Return "a", "a and b", "a, b and c", and so on."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def _does_or_do(subjects: Sequence[object]) -> str:
    return "does" if len(subjects) == 1 else "do"


def duration(milliseconds: int) -> str:
    """Format a time in the largest of the units s, min and h of which it has at least two."""
    seconds = max(milliseconds, 0) // 1000
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"
