"""Decides what a member of a single Raft group may do when it starts. Pure: it does no IO.

Raft is safe only if members remember their votes and the entries that they acknowledged. A member whose disk is empty
or restored from an older copy has forgotten some, and committed entries could be lost if it voted again. So before it
takes part, a member compares its directory with the reports of the others:

    all members answered, and none has a log          FOUND    the first start of the cluster
    its log is consistent with a majority's reports   RUN      an ordinary restart
    its directory is an old copy, as are most others  RUN      with a vote floor; all were restored together
    it has no log, or less than the others recorded   REJOIN   it gets a new peer id and is rebuilt
    it is not a member                                REFUSE

The old peer id of a rejoining member no longer counts, so the remaining members must form a majority without it.

A member takes a new *incarnation* at each start and once a minute, and the other members remember its number. A
directory with a lower number is an old copy. A copy that is newer than everything that the members who answer have seen
cannot be recognised: its content is the same as after a power cut, and then the member must vote.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

NODE_BITS = 40
"""The low bits of a peer id are the node id. The higher bits count how often the node has rejoined."""


def node_of(peer_id: int) -> int:
    """Return the node id of the member that has, or once had, this peer id."""
    return peer_id & ((1 << NODE_BITS) - 1)


def next_peer_id(peer_id: int) -> int:
    """Return the peer id that the same node gets when it rejoins."""
    return peer_id + (1 << NODE_BITS)


@dataclass(frozen=True, slots=True)
class MemberEntry:
    """The cluster's record of one member.

    `peer_id` is its id in the Raft group. A member that lost its log gets a new one, so that its earlier votes and
    acknowledgements no longer count. If `directory` is empty, it may join with any directory. If `address` is empty, it
    has been removed.
    """

    node_id: int
    peer_id: int
    address: str
    directory: str


class Verdict(Enum):
    """What a starting member does next."""

    WAIT = "wait"  # Ask the others again.
    FOUND = "found"  # Take part in founding the cluster, with a new log.
    RUN = "run"  # Start Raft with the existing log.
    REJOIN = "rejoin"  # Give up the peer id, and ask the leader to rebuild this member.
    REFUSE = "refuse"  # End the process.


@dataclass(frozen=True, slots=True)
class Floor:
    """The end of the most up-to-date log among all members, and their highest term.

    A member that may have lost data votes only for a log that reaches at least as far, and only in a later term.
    """

    log_term: int = 0
    index: int = 0
    term: int = 0


NO_FLOOR = Floor()


@dataclass(frozen=True, slots=True)
class LocalMember:
    """This member's identity, and the end of its log.

    `directory` is the random id of its directory, and `copied` is True if that is known to be an old copy. `peer_id` is
    0 if the directory has never been a member, and `last_index` is 0 if it has no log.
    """

    node_id: int
    peer_id: int
    directory: str
    last_index: int = 0
    last_term: int = 0
    term: int = 0
    copied: bool = False
    noun: str = "meta-root"
    """The word for a member in messages."""
    incarnation: int = 0


@dataclass(frozen=True, slots=True)
class Report:
    """Another member's report about itself and the cluster.

    `matches` maps peer ids to their acknowledged log index, and only a leader fills it. `empty` is True if the member
    has no log or, in a directory of release 0.1.0, a log without events. `incarnations` maps directory
    ids to the newest incarnation that it knows of, and has its own while it takes part. `founders` maps the node ids of
    the cluster's founders to their directory ids. `roots` has the recorded members. A removed one is listed only after
    it has left the Raft group. `members` has the node ids of the present ones.
    """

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
    roots: Mapping[int, MemberEntry] = field(default_factory=dict)
    members: Collection[int] = ()
    matches: Mapping[int, int] = field(default_factory=dict)
    incarnations: Mapping[str, int] = field(default_factory=dict)

    def has_removed(self, node_id: int) -> bool:
        entry = self.roots.get(node_id)
        return entry is not None and not entry.address


@dataclass(frozen=True, slots=True)
class Judgement:
    """How a member starts. `reason` explains a verdict that keeps it from voting, and `floor` applies to RUN."""

    verdict: Verdict
    reason: str = ""
    floor: Floor = NO_FLOOR


def newest_incarnation(me: LocalMember, reports: Sequence[Report]) -> int:
    """Return the newest incarnation of this directory. If it is above `me.incarnation`, this is an old copy."""
    return max([me.incarnation, *(report.incarnations.get(me.directory, 0) for report in reports)])


def judge(me: LocalMember, reports: Sequence[Report], others: Collection[int]) -> Judgement:
    """Decide how this member starts.

    `others` are the node ids of the other members that it knows of, and `reports` come from those that answered.
    """
    if not others:
        return Judgement(Verdict.RUN if me.last_index else Verdict.FOUND)
    with_log = [report for report in reports if not report.empty]
    missing = sorted(set(others) - {report.node_id for report in reports})
    if me.last_index:
        return _judge_log(me, reports, others, missing)

    never_ran = not (me.peer_id or me.copied or newest_incarnation(me, reports))
    if never_ran and any(report.founders.get(me.node_id) == me.directory for report in with_log):
        return Judgement(Verdict.FOUND)  # Another founder started first, and recorded this directory.
    if with_log:
        # The cluster exists, so this member must not found another. It may rejoin only if the cluster lists it.
        entries = [report.roots[me.node_id] for report in with_log if me.node_id in report.roots]
        was_removed = any(not entry.address for entry in entries)
        is_listed = entries or any(me.node_id in report.members for report in with_log)
        if was_removed or not is_listed:
            best = max(with_log, key=lambda report: report.last_index)
            name = f"cluster {best.cluster_id}" if best.cluster_id else "the cluster"
            return Judgement(Verdict.REFUSE, f"{name} has the {me.noun}s {sorted(best.members)}, and not {me.node_id}")
        return Judgement(Verdict.REJOIN, "its directory is empty, and the others have a log")

    # No member that has answered has a log. A silent one might, so founding needs all of them.
    if missing:
        silent = _names(me, missing)
        return Judgement(Verdict.WAIT, f"the first start needs every {me.noun}: {silent} did not answer yet")
    if _is_copy(me, reports) and sum(not report.copied for report in reports) >= _majority(others):
        # Its original has founded the cluster, and may have voted. The others will follow it, and rebuild this member.
        return Judgement(Verdict.WAIT, "its directory was copied or restored: it waits for a leader")
    return Judgement(Verdict.FOUND)


def _is_copy(me: LocalMember, reports: Sequence[Report]) -> bool:
    return me.copied or newest_incarnation(me, reports) > me.incarnation


def _majority(others: Collection[int]) -> int:
    """Return the size of a majority of `others` and this member together."""
    return (len(others) + 1) // 2 + 1


def _judge_log(me: LocalMember, reports: Sequence[Report], others: Collection[int], missing: list[int]) -> Judgement:
    """Decide how a member that has a log starts. `missing` has the members that did not answer."""
    # 1. One report is enough to prove that this member was removed or replaced, or has lost entries.
    for report in reports:
        entry = report.roots.get(me.node_id)
        if entry is not None and not entry.address and entry.peer_id >= me.peer_id:
            return Judgement(Verdict.REFUSE, f"{me.noun} {me.node_id} was removed from cluster {report.cluster_id}")
        if entry is not None and entry.peer_id > me.peer_id:
            return Judgement(Verdict.REJOIN, "its directory is older than the member that took its place")
        match = report.matches.get(me.peer_id, 0)
        if match > me.last_index:
            text = f"its log ends at entry {me.last_index}, and it has acknowledged entry {match}"
            return Judgement(Verdict.REJOIN, text)

    # 2. A directory that no member knows as outdated may run once a majority has had the chance to say so.
    majority = _majority(others)
    if not _is_copy(me, reports):
        if len(reports) + 1 >= majority:
            return Judgement(Verdict.RUN)
        return Judgement(Verdict.WAIT, f"no majority can be reached: {_names(me, missing)} did not answer")

    # 3. An old copy is rebuilt if the others can do without it. It votes only if all members are there, and too few of
    # them are current to elect a leader.
    all_have_logs = not missing and not any(report.empty for report in reports)
    if any(report.leads or report.knows_leader for report in reports):
        return Judgement(Verdict.REJOIN, "its directory was copied or restored, and may lack what it acknowledged")
    if not all_have_logs or sum(not report.copied for report in reports) >= majority:
        who = f", or for {_names(me, missing)}" if missing else ""
        return Judgement(Verdict.WAIT, f"its directory was copied or restored: it waits for a leader{who}")
    return Judgement(Verdict.RUN, floor=_floor(me, reports))


def _floor(me: LocalMember, reports: Sequence[Report]) -> Floor:
    """Return the end of the most up-to-date log, and the highest term, among this member and the reports."""
    members: list[LocalMember | Report] = [me, *reports]
    log_term, index = max((member.last_term, member.last_index) for member in members)
    return Floor(log_term, index, max(member.term for member in members))


def _names(me: LocalMember, nodes: Sequence[int]) -> str:
    """Name members in a message, as in "meta-root 2" or "meta-roots 2, 3"."""
    return me.noun + (" " if len(nodes) == 1 else "s ") + ", ".join(map(str, nodes))
