"""The four roles, their encoding in a certificate, and the role that each call requires. Pure: it does no IO."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import NamedTuple

from nokv.errors import UsageError

UNIT_PREFIX = "nokv:"
"""A certificate names its role in an organizational unit of its subject: `OU=nokv:reader`."""


class Role(StrEnum):
    """The roles in ascending order. Each includes the rights of those before it."""

    READER = "reader"
    WRITER = "writer"
    ADMIN = "admin"
    NODE = "node"

    def includes(self, other: Role) -> bool:
        return _RANK[self] >= _RANK[other]


_RANK: dict[str, int] = {role: rank for rank, role in enumerate(Role)}


def parse_role(text: str) -> Role:
    """Return the role named `text`. Raises UsageError if there is none."""
    if text not in _RANK:
        raise UsageError(f"{text[:64]!r} is not a role", hint=f"one of {', '.join(Role)}")
    return Role(text)


def role_of_units(units: Iterable[str]) -> Role | None:
    """Return the role of a certificate with these organizational units. If it names several, the lowest applies.

    A certificate without a role has full rights. An unknown role gives None, which allows nothing,
    so a misspelling grants no rights.
    """
    lowered = [unit.strip().lower() for unit in units]
    names = [unit.removeprefix(UNIT_PREFIX) for unit in lowered if unit.startswith(UNIT_PREFIX)]
    if any(name not in _RANK for name in names):
        return None
    return Role(min(names, key=_RANK.__getitem__, default=Role.NODE))


class Rule(NamedTuple):
    """The lowest `role` that may make a call. If `logged` is true, the server logs each call and its caller."""

    role: Role
    logged: bool = False


# _ACT is for the operations of an administrator, and _PEER for the calls between the servers of a cluster.
_READ, _WRITE, _ACT, _PEER = Rule(Role.READER), Rule(Role.WRITER), Rule(Role.ADMIN, logged=True), Rule(Role.NODE)

RULES: Mapping[str, Rule] = {
    "Kv/Batch": _READ,  # The store itself refuses a reader's writes.
    "Kv/ClearLock": _READ,
    "Kv/About": _READ,
    "Kv/Compact": _WRITE,
    "Kv/HandOver": _WRITE,
    "TxnKv/KvGet": _READ,
    "TxnKv/KvBatchGet": _READ,
    "TxnKv/KvScan": _READ,
    "TxnKv/KvFamily": _READ,
    "TxnKv/KvPrewrite": _WRITE,
    "TxnKv/KvCommit": _WRITE,
    "TxnKv/KvBatchRollback": _WRITE,
    "TxnKv/KvResolveLock": _WRITE,
    "TxnKv/KvCheckTxnStatus": _WRITE,
    "TxnKv/KvTxnHeartBeat": _WRITE,
    "Admin/RegionStatus": _READ,
    "Admin/RegionDigest": _READ,
    "Admin/RangeChecksum": _READ,
    "Admin/Usage": _READ,
    "Admin/Expiries": _READ,
    "Admin/ExplainGet": _READ,
    "Admin/ExecutionStatus": _READ,
    "Admin/Stats": _READ,
    "Admin/HotKeys": _READ,
    "Admin/SlowRequests": _READ,
    "Admin/Blockers": _READ,
    "Admin/Elections": _READ,
    "Admin/AddPeer": _ACT,
    "Admin/PromotePeer": _ACT,
    "Admin/SwapVoters": _ACT,
    "Admin/RemovePeer": _ACT,
    "Admin/TransferLeader": _ACT,
    "Admin/SplitRegion": _ACT,
    "Admin/MergeRegions": _ACT,
    "Admin/DrainStore": _ACT,
    "Admin/ExportSnapshot": _ACT,
    "Admin/Measure": _ACT,
    "Admin/PrepareTarget": _PEER,
    "Admin/MeetCoordinator": _PEER,
    "Admin/ReachStore": _PEER,
    "RaftTransport/Step": _PEER,
    "RaftTransport/InstallSnapshot": _PEER,
    "Coordinator/GetRegionByKey": _READ,
    "Coordinator/GetRegionById": _READ,
    "Coordinator/ScanRegions": _READ,
    "Coordinator/Tso": _READ,
    "Coordinator/GetTimestamp": _READ,
    "Coordinator/GetStore": _READ,
    "Coordinator/ListStores": _READ,
    "Coordinator/AssessRootEvent": _READ,
    "Coordinator/ListTransitions": _READ,
    "Coordinator/Status": _READ,
    "Coordinator/Stats": _READ,
    "Coordinator/Holds": _READ,
    "Coordinator/AllocId": _WRITE,
    "Coordinator/PutStore": _ACT,
    "Coordinator/RemoveRegion": _ACT,
    "Coordinator/RecoverRegions": _ACT,
    "Coordinator/RequestRepair": _ACT,
    "Coordinator/PausePlacement": _ACT,
    "Coordinator/ReleaseHolds": _ACT,
    "Coordinator/PublishRootEvent": _ACT,
    "Coordinator/StoreHeartbeat": _PEER,
    "Coordinator/RegionHeartbeat": _PEER,
    "Coordinator/StoreIdentity": _PEER,
    "Coordinator/DateWrites": _PEER,
    "Coordinator/ReportStall": _PEER,
    "Root/Read": _READ,
    "Root/Snapshot": _READ,
    "Root/Tail": _READ,
    "Root/Assess": _READ,
    "Root/Status": _READ,  # The meta-root accepts an address in the request only from a node.
    "Root/Stats": _READ,
    "Root/Elections": _READ,
    "Root/ChangeMember": _ACT,
    "Root/EnableFormat": _ACT,
    "Root/Append": _PEER,
    "Root/Join": _PEER,
}
"""The rule for every call in the package nokv.v1. A test compares this with docs/internals/server_design.md."""


def rule_of(call: str) -> Rule:
    """Return the rule for `call`. A call that is not listed requires the node role."""
    return RULES.get(call, _PEER)
