"""What a meta-root may do when it starts. Pure: facts in, a verdict out.

Raft's promise rests on members that remember. One whose disk came back empty, or as an older copy, has forgotten which
entries it acknowledged and for whom it voted; if it voted again, committed events could vanish. So a member compares
what it has with what the others know before it takes part:

    nothing here, nothing anywhere, everybody asked    FOUND    the first start of the cluster
    a log that nobody contradicts                      RUN      an ordinary restart: enough others for a majority
    a copied log, like that of most others             RUN      behind a floor: all were moved together
    nothing, or less than the others remember          REJOIN   the leader gives it another peer id, and it is filled
    no place among the members                         REFUSE

A member that rejoins counts for nothing under its old peer id, so that a majority without it decides alone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from nokv.metaroot.events import RootPeer

__all__ = ["NO_FLOOR", "Floor", "Judgement", "Report", "Self", "Verdict", "judge", "next_peer_id", "node_of"]

NODE_BITS = 40
"""A peer id is the node id, and above it how often the node has begun with an empty log."""


def node_of(peer_id: int) -> int:
    return peer_id & ((1 << NODE_BITS) - 1)


def next_peer_id(peer_id: int) -> int:
    return peer_id + (1 << NODE_BITS)


class Verdict(Enum):
    WAIT = "wait"
    FOUND = "found"
    RUN = "run"
    REJOIN = "rejoin"
    REFUSE = "refuse"


@dataclass(frozen=True, slots=True)
class Floor:
    """What the best log among all members reaches, and their highest term. A member that may have forgotten something
    votes only for a log that reaches as far, and only in a later term."""

    log_term: int = 0
    index: int = 0
    term: int = 0


NO_FLOOR = Floor()


@dataclass(frozen=True, slots=True)
class Self:
    """This member. `copied`: the directory is not where it was written: somebody copied or restored it."""

    node_id: int
    peer_id: int
    directory: str
    last_index: int = 0
    last_term: int = 0
    term: int = 0
    copied: bool = False
    noun: str = "meta-root"
    """What the reasons call a member."""


@dataclass(frozen=True, slots=True)
class Report:
    """What another member says. `matches`: how far the log of each peer goes, from a leader. `empty`: it has no log,
    or one without any event from the release that made one at once."""

    node_id: int
    empty: bool
    leads: bool = False
    knows_leader: bool = False
    copied: bool = False
    cluster_id: str = ""
    last_index: int = 0
    last_term: int = 0
    term: int = 0
    founders: Mapping[int, str] = field(default_factory=dict)
    roots: Mapping[int, RootPeer] = field(default_factory=dict)
    members: Collection[int] = ()
    matches: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Judgement:
    verdict: Verdict
    reason: str = ""
    floor: Floor = NO_FLOOR


def judge(me: Self, reports: Sequence[Report], others: Collection[int]) -> Judgement:
    """`others`: the node ids of the members beside this one, as far as it knows. `reports`: of those that answered."""
    if not others:
        return Judgement(Verdict.RUN if me.last_index else Verdict.FOUND)
    known = [report for report in reports if not report.empty]
    missing = sorted(set(others) - {report.node_id for report in reports})
    if me.last_index:
        return _judge_log(me, reports, others, missing)
    if any(report.founders.get(me.node_id) == me.directory and not me.peer_id for report in known):
        return Judgement(Verdict.FOUND)  # another founder was quicker, and had seen this directory
    if known:
        places = [r.roots[me.node_id] for r in known if me.node_id in r.roots]
        if any(not place.address for place in places) or not (
            places or any(me.node_id in report.members for report in known)
        ):
            best = max(known, key=lambda report: report.last_index)
            name = f"cluster {best.cluster_id}" if best.cluster_id else "the cluster"
            return Judgement(Verdict.REFUSE, f"{name} has the {me.noun}s {sorted(best.members)}, and not {me.node_id}")
        return Judgement(Verdict.REJOIN, "its directory is empty, and the others have a log")
    if missing:
        silent = _names(me, missing)
        return Judgement(Verdict.WAIT, f"the first start needs every {me.noun}: {silent} did not answer yet")
    return Judgement(Verdict.FOUND)


def _judge_log(me: Self, reports: Sequence[Report], others: Collection[int], missing: list[int]) -> Judgement:
    for report in reports:
        place = report.roots.get(me.node_id)
        if place is not None and not place.address and place.peer_id >= me.peer_id:
            return Judgement(Verdict.REFUSE, f"{me.noun} {me.node_id} was removed from cluster {report.cluster_id}")
        if place is not None and place.peer_id > me.peer_id:
            return Judgement(Verdict.REJOIN, "its directory is older than the member that took its place")
        match = report.matches.get(me.peer_id, 0)
        if match > me.last_index:
            text = f"its log ends at entry {me.last_index}, and it has acknowledged entry {match}"
            return Judgement(Verdict.REJOIN, text)
    if not me.copied:
        majority = (len(others) + 1) // 2 + 1
        if len(reports) + 1 >= majority:
            return Judgement(Verdict.RUN)
        return Judgement(Verdict.WAIT, f"no majority can be reached: {_names(me, missing)} did not answer")
    if any(report.leads or report.knows_leader for report in reports):
        return Judgement(Verdict.REJOIN, "its directory was copied or restored, and may lack what it acknowledged")
    at_home = [report for report in reports if not report.copied and not report.empty]
    if missing or len(at_home) >= (len(others) + 1) // 2 + 1 or any(report.empty for report in reports):
        who = f", or for {_names(me, missing)}" if missing else ""
        return Judgement(Verdict.WAIT, f"its directory was copied or restored: it waits for a leader{who}")
    log_term, index = max([(me.last_term, me.last_index), *((r.last_term, r.last_index) for r in reports)])
    return Judgement(Verdict.RUN, floor=Floor(log_term, index, max(me.term, *(r.term for r in reports))))


def _names(me: Self, nodes: Sequence[int]) -> str:
    return me.noun + (" " if len(nodes) == 1 else "s ") + ", ".join(map(str, nodes))
