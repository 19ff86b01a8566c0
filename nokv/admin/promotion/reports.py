"""The results of changes to a region's replicas: ordinary dicts, whose keys are the fields of `--json`. Pure."""

from typing import Literal, TypedDict

from nokv.rpc.region import Region


class Member(TypedDict):
    peer_id: int
    store_id: int
    role: str


def membership(region: Region | None) -> list[Member]:
    peers = region.peers if region is not None else ()
    return [{"peer_id": peer.peer_id, "store_id": peer.store_id, "role": peer.role.value} for peer in peers]


class RegionMembers(TypedDict):
    region_id: int
    leads: bool
    membership: list[Member]


class PeerChange(TypedDict, total=False):
    """The result of `remove_peer` or `transfer_leader`. A dry run has `effect` and `command` instead of `outcome`."""

    region_id: int
    peer_id: int
    outcome: Literal["started", "already", "removed", "transferred"]
    membership_before: list[Member]
    membership_after: list[Member]
    leader_before: int
    leader: int
    dry_run: bool
    effect: str
    command: str
    remaining: str


class TargetOutcome(TypedDict):
    store_id: int
    peer_id: int
    outcome: str


class RolloutStatus(TypedDict):
    """The fields of `checkpoint.Rollout`. `stage` is the value of a `Stage`."""

    stage: str
    region_id: int
    command: str
    targets: tuple[str, ...]
    current: str
    completed: int
    last_finished: str
    pending: bool
