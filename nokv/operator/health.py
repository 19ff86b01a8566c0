"""Evaluates a cluster's health for `nokv`, the shell and scripts: what is wrong, and what the consequences are.

Pure: it does no IO. `judge` turns the result of `facts.py` into sentences, with the worst first. A leader counts only
if its own process confirms that now and, for a region, if it has a majority. The coordinator's view is not enough,
because it may be several seconds old.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from nokv.region import Peer, PeerRole, Region

if TYPE_CHECKING:
    from nokv.admin.store import RegionStatus
    from nokv.operator.facts import CoordinatorFacts, Facts, OperationFacts, RootFacts, StoreFacts
    from nokv.operator.reports import Health, OperationRow, RegionRow, RootRow, StoreRow, Verdict

__all__ = ["disruptions", "duration", "judge", "region_json"]

LAG_ENTRIES = 1_000
"""A replica is reported if it is more than this many entries behind its leader."""

DEGRADED = {
    "coordinator-degraded": "no holder of the lease is known to {}",
    "root-lagging": "the meta-roots are far ahead of {}",
    "root-unavailable": "no news from the meta-roots reaches {}",
    "view-only": "no news from the meta-roots has reached {} for longer than a lease lasts",
}
"""The message for each degraded state of a coordinator (docs/control_plane.md)."""


def judge(facts: Facts) -> Health:
    """Return the health report: "healthy", "problems", and a row for each process, region and operation."""
    regions: list[RegionRow] = []
    lost: list[str] = []  # problems that make requests fail now
    weak: list[str] = []
    late: list[str] = []
    for region in facts.regions:
        row, serious, minor = _judge_region(region, facts)
        regions.append(row)
        lost += serious
        late += minor
    stores = [
        _store_json(store, facts.now_ms) for _, store in sorted(facts.stores.items()) if store.state != "tombstone"
    ]
    silent = [_silence(store, facts.now_ms) for _, store in sorted(facts.stores.items()) if _is_silent(store)]
    reported = [f"store {s.store_id}: {text}" for _, s in sorted(facts.stores.items()) for text in s.problems]
    holder = _lease_holder(facts.coordinators)
    for serious, minor in (_judge_meta_roots(facts.meta_roots), _judge_coordinators(facts.coordinators, holder)):
        lost += serious
        weak += minor
    warnings = [*facts.certificates, *_unreplicated(regions, facts)]
    problems = [*lost, *weak, *silent, *late, *reported, *warnings]
    return {
        "healthy": not problems,
        "problems": problems,
        "warnings": warnings,
        "source": "truth" if any(not c.error for c in facts.coordinators) else "stores",
        "degraded": next((c.degraded for c in facts.coordinators if not c.error), ""),
        "root_leader": next((_name(root) for root in facts.meta_roots if root.leads), None),
        "lease_holder": holder,
        "coordinators": [
            {"address": c.address, "lease_holder": c.holds, "error": c.error or None} for c in facts.coordinators
        ],
        "meta_roots": [_root_json(root) for root in facts.meta_roots],
        "stores": stores,
        "regions": regions,
        "operations": [
            _operation_json(one, facts.now_ms) for c in facts.coordinators if c.holds for one in c.operations
        ],
    }


def disruptions(health: Verdict) -> list[str]:
    """Return the problems that are worth waiting for. Warnings, such as an expiring certificate, need an operator."""
    return [problem for problem in health["problems"] if problem not in health["warnings"]]


# -- meta-roots and coordinators --------------------------------------------------------------------------------------
def _judge_meta_roots(found: list[RootFacts]) -> tuple[list[str], list[str]]:
    """Return (problems that stop the meta-root, problems that only weaken it).

    All missing members share one sentence, because what matters is how many remain.
    """
    if not found:
        return [], []
    silent = [_name(root) for root in found if root.error]
    idle = [root for root in found if not root.error and not _votes(root)]
    causes = [f"{_listed(silent)} {_do(silent)} not answer"] if silent else []
    causes += [f"{_name(root)} does not vote ({root.reason or root.standing})" for root in idle]
    spare = _spare(len(found), len(silent) + len(idle))
    stops = "scans, snapshots and changes of the cluster"
    if spare < 0:
        return [f"{' and '.join(causes)}: without a majority of the meta-roots, {stops} fail"], []
    minor = [f"{' and '.join(causes)}: {_more_losses(spare + 1)} {stops}"] if causes else []
    if not any(root.leads for root in found):
        minor.append("the meta-roots are electing a leader: changes of the cluster wait for it")
    return [], minor


def _judge_coordinators(found: list[CoordinatorFacts], holder: str | None) -> tuple[list[str], list[str]]:
    """Return (problems that stop the coordinators, problems that only weaken them)."""
    silent = [c.address for c in found if c.error]
    answering = [c for c in found if not c.error]
    missing = f"{_coordinators(silent)} {_do(silent)} not answer" if silent else ""
    if missing and not answering:
        return [f"{missing}: without one, scans, snapshots and new clients fail"], []
    serious, minor = [], []
    if answering and holder is None:
        serious.append("no coordinator holds the lease: without ids and timestamps, scans and snapshots wait")
    if missing:
        minor.append(f"{missing}: {len(answering)} {'other does' if len(answering) == 1 else 'others do'} the work")
    for state, text in DEGRADED.items():
        saying = [c.address for c in answering if c.degraded == state]
        if saying and (state != "coordinator-degraded" or holder is not None):
            minor.append(text.format(_coordinators(saying)))
    return serious, minor


def _coordinators(addresses: list[str]) -> str:
    return f"the coordinator{'s' if len(addresses) > 1 else ''} at {_listed(addresses)}"


def _lease_holder(found: list[CoordinatorFacts]) -> str | None:
    """Return the coordinator that claims the lease, or else one that the others name and that was not queried."""
    asked = {c.address for c in found}
    named = [c.holder for c in found if c.holds] or [c.holder for c in found if c.holder_address not in asked]
    return next(filter(None, named), None)


def _name(root: RootFacts) -> str:
    return f"meta-root-{root.node_id}"


def _votes(root: RootFacts) -> bool:
    return root.standing in ("voter", "")  # Release 0.1.0 does not report it.


def _root_json(root: RootFacts) -> RootRow:
    return {
        "id": root.node_id,
        "address": root.address,
        "state": "silent" if root.error else "up",
        "leads": root.leads,
        "votes": not root.error and _votes(root),
    }


# -- stores -----------------------------------------------------------------------------------------------------------
def _is_silent(store: StoreFacts) -> bool:
    return bool(store.error) and store.state == "up"


def _silence(store: StoreFacts, now_ms: int) -> str:
    since = f" for {duration(now_ms - store.heard_ms)}" if store.heard_ms else ""
    return f"store {store.store_id} at {store.address or 'an unknown address'} is silent{since}"


def _store_json(store: StoreFacts, now_ms: int) -> StoreRow:
    return {
        "id": store.store_id,
        "address": store.address,
        "state": "silent" if _is_silent(store) else store.state,
        "silent_s": (now_ms - store.heard_ms) // 1000 if _is_silent(store) and store.heard_ms else None,
        "regions": len(store.regions),
        "leaders": len(store.leads),
        "used_bytes": store.used_bytes,
        "drains": store.drains,
        "zone": store.zone,
        "problems": list(store.problems),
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


# -- regions -----------------------------------------------------------------------------------------------------------
def region_json(region: Region, leader: Peer | None = None) -> RegionRow:
    """Return the JSON form of a region, which all commands share."""
    return {
        "id": region.region_id,
        "start_key": region.start_key,
        "end_key": region.end_key,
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


def _judge_region(region: Region, facts: Facts) -> tuple[RegionRow, list[str], list[str]]:
    """Return (the region's row, problems that stop its writes, problems that only weaken it)."""
    status = facts.leaders.get(region.region_id)
    if status is not None and status.region is not None:
        region = status.region  # The leader's descriptor is newer than the rooted log's.
    name, serious, minor = f"region {region.region_id}", [], []
    voters = [peer for peer in region.peers if peer.role is PeerRole.VOTER]
    missing = [peer for peer in voters if not _is_there(region, peer, facts)]
    has_majority = _spare(len(voters), len(missing)) >= 0
    leader = region.peer(status.local_peer_id) if status is not None and has_majority else None
    if not has_majority:
        serious.append(
            f"{name} has no majority and cannot be written: {_peers(missing)} {_is_or_are(missing)} not there; "
            "if they never come back: nokv region recover"
        )
    elif leader is None:
        serious.append(f"{name} has no leader: its voters are electing one")
    elif missing:
        losses = _more_losses(_spare(len(voters), len(missing)) + 1)
        minor.append(f"{name} works without {_peers(missing)}: {losses} its writes")
    behind = _behind(status) if leader is not None else {}
    for peer in region.peers:
        if behind.get(peer.peer_id, 0) > LAG_ENTRIES and peer not in missing:
            minor.append(
                f"{name}: peer {peer.peer_id} on store {peer.store_id} is {behind[peer.peer_id]:,} entries behind"
            )
    row = region_json(region, leader)
    row["majority"] = has_majority
    row["term"] = status.term if status is not None and leader is not None else None
    reported = facts.sizes.get(region.region_id, (0, 0))
    row["used_bytes"], row["keys"] = reported if status is None else (status.used_bytes, status.keys)
    row["reads_per_s"], row["writes_per_s"] = facts.loads.get(region.region_id, (0, 0))
    for shown, peer in zip(row["peers"], region.peers, strict=True):
        shown["there"] = _is_there(region, peer, facts)
        shown["behind"] = behind.get(peer.peer_id)
    return row, serious, minor


def _unreplicated(regions: list[RegionRow], facts: Facts) -> list[str]:
    """Warn about single-replica regions while a store is empty, which suggests a forgotten migration step."""
    alone = [row["id"] for row in regions if len(row["peers"]) == 1]
    stores = [store for _, store in sorted(facts.stores.items()) if store.state == "up" and not store.error]
    empty = [str(store.store_id) for store in stores if not store.regions and not store.drains]
    if not alone or not empty or any(c.replicas == 1 for c in facts.coordinators):
        return []
    who = f"region {alone[0]} has" if len(alone) == 1 else f"{len(alone)} regions have"
    idle = f"store {empty[0]} is" if len(empty) == 1 else f"stores {_listed(empty)} are"
    return [f"{who} only one replica while {idle} empty: add replicas with nokv migrate expand"]


def _is_there(region: Region, peer: Peer, facts: Facts) -> bool:
    store = facts.stores.get(peer.store_id)
    hosted = store.regions.get(region.region_id) if store is not None and not store.error else None
    return hosted is not None and hosted.peer(peer.peer_id) is not None


def _behind(status: RegionStatus | None) -> dict[int, int]:
    if status is None:
        return {}
    last = max((p.match_index for p in status.progress), default=0)
    return {p.peer_id: 0 if p.peer_id == status.local_peer_id else last - p.match_index for p in status.progress}


def _peers(peers: list[Peer]) -> str:
    return " and ".join(f"peer {peer.peer_id} on store {peer.store_id}" for peer in peers)


def _is_or_are(peers: list[Peer]) -> str:
    return "is" if len(peers) == 1 else "are"


# -- sentences --------------------------------------------------------------------------------------------------------
def _spare(members: int, missing: int) -> int:
    """Return how many more members can be lost while keeping a majority. It is negative if the majority is gone."""
    return members - missing - (members // 2 + 1)


def _more_losses(count: int) -> str:
    return "one more loss stops" if count == 1 else f"{count} more losses stop"


def _listed(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _do(several: Sequence[object]) -> str:
    return "does" if len(several) == 1 else "do"


def duration(milliseconds: int) -> str:
    seconds = max(milliseconds, 0) // 1000
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"
