"""The results of changes to a region's replicas. They are plain dicts, whose keys are the fields of `--json`. Pure."""

from typing import Literal, TypedDict


class Member(TypedDict):
    peer_id: int
    store_id: int
    role: str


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


class TargetOutcome(TypedDict):
    store_id: int
    peer_id: int
    outcome: str


class RolloutStatus(TypedDict):
    stage: str
    region_id: int
    command: str
    targets: tuple[str, ...]
    current: str
    completed: int
    last_finished: str
    pending: bool
