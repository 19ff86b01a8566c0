"""Builds the timeline's entries from the rooted log and from the differences between two updates. Pure."""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from nokv.dashboard.regions import Row, counted
from nokv.dashboard.responses import Json

ROUTINE = frozenset({"lease-renewed", "allocator-fenced", "holds-announced"})
"""Kinds of events that occur every few seconds and are left out of the timeline."""
TEXTS = {
    "cluster-named": "The cluster has the id {cluster}",
    "root-joined": "meta-root-{root} is a member",
    "root-left": "meta-root-{root} is no longer a member",
    "store-joined": "store-{store} joined",
    "store-started": "store-{store} started",
    "store-left": "store-{store} was removed",
    "store-lost": "store-{store} was declared lost",
    "store-drain-set": "store-{store} drains",
    "replicas-wanted": "Each region should have {replicas} replicas",
    "region-bootstrapped": "Region {region} was created",
    "peer-addition-planned": "Region {region} plans a {role} on store-{store}",
    "peer-added": "Region {region} has a {role} on store-{store}",
    "peer-removal-planned": "Region {region} plans to leave store-{store}",
    "peer-removed": "Region {region} left store-{store}",
    "swap-begun": "Region {region} swaps its voters",
    "swap-ended": "Region {region} has its new voters",
    "split-planned": "Region {region} plans a split",
    "split-committed": "Region {other} was split from region {region}",
    "merge-committed": "Region {other} was merged into region {region}",
    "lease-granted": "Era {era} granted to {holder}",
    "lease-released": "Lease of era {era} released",
    "lease-sealed": "Era {era} sealed",
    "handoff-confirmed": "Hand-over to era {era} confirmed",
    "handoff-closed": "Hand-over to era {era} closed",
}


class Event(NamedTuple):
    plane: str  # truth, control, execution, drill
    text: str
    tone: str = "plain"  # plain, good, bad


def of_root_event(event: Json) -> Event | None:
    """Return the timeline's entry for an event of the rooted log, or None if it is not worth showing."""
    kind = event.get("kind", "unknown")
    if kind in ROUTINE or (kind == "store-drain-set" and not event.get("drains")):
        return None
    region, peer = event.get("region", {}).get("region_id"), event.get("peer", {})
    fallback = kind.replace("-", " ").capitalize() + (" in region {region}" if region else "")
    text = TEXTS.get(kind, fallback).format(
        cluster=event.get("cluster_id"),
        root=event.get("root", {}).get("node_id"),
        store=(event.get("store") or peer).get("store_id"),
        region=region,
        other=event.get("other", {}).get("region_id"),
        role=peer.get("role", "voter"),
        replicas=event.get("replicas"),
        era=event.get("era"),
        holder=event.get("holder"),
    )
    return Event("control" if kind.startswith(("lease", "handoff")) else "truth", text)


def of_planes(before: Json, now: Json) -> Iterator[Event]:
    """Compare two pictures. Yield the processes that joined, went silent or came back, and the new leaders."""
    for plane in ("truth", "control", "execution"):
        states = {member["address"]: member["state"] for member in before[plane]["members"]}
        for member in now[plane]["members"]:
            was = states.get(member["address"])
            if member["state"] == "silent" and was != "silent":
                yield Event(plane, f"{member['name']} does not answer", "bad")
            elif member["state"] == "up" and was == "silent":
                yield Event(plane, f"{member['name']} answers again", "good")
            elif member["state"] == "up" and was != "up" and member["is_new"] and plane != "truth":
                yield Event(plane, f"{member['name']} joined", "good")  # The rooted log has this for a meta-root.

    truth, control = now["truth"], now["control"]
    if (truth["leader"], truth["term"]) != (before["truth"]["leader"], before["truth"]["term"]):
        if truth["leader"]:
            yield Event("truth", f"{truth['leader']} leads in term {truth['term']}", "good")
        else:
            yield Event("truth", "No meta-root leads", "bad")

    if control["holder"] != before["control"]["holder"]:
        if control["holder"]:
            yield Event("control", f"{control['holder']} holds the lease", "good")
        else:
            yield Event("control", "No coordinator holds the lease", "bad")


def of_regions(before: list[Row], now: list[Row]) -> Iterator[Event]:
    """Yield one event for each store that became the leader of regions, however many they are."""
    if before is now:  # The list is replaced whenever a row changes.
        return
    leaders = {row.route.id: row.leader for row in before}
    moved: dict[int, list[int]] = defaultdict(list)  # the ids of the regions by their new leader, or under 0
    for row in now:
        if leaders.get(row.route.id, row.leader) != row.leader:
            moved[row.leader].append(row.route.id)
    for store, numbers in sorted(moved.items()):
        named = f"region {numbers[0]}" if len(numbers) == 1 else counted(len(numbers))
        if store:
            yield Event("execution", f"store-{store} took the lead of {named}", "good")
        else:
            yield Event("execution", f"No leader in {named}", "bad")
