"""Configurations, and the commit index and vote result of a majority or of both halves of a joint configuration.

All of Raft's safety rests on one fact: any two quorums have a member in common. That member stops a second leader in a
term, because it has voted already, and stops a candidate without a committed entry, because it has the entry.

An empty set of voters agrees to everything. A configuration that is not joint can therefore be treated as a joint one
with an empty second half.
"""

import enum
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from nokv.cluster.raft.types import NO_LIMIT, ConfState


class VoteResult(enum.Enum):
    PENDING = "VotePending"
    LOST = "VoteLost"
    WON = "VoteWon"


def majority_committed(voters: Collection[int], acked: Mapping[int, int]) -> int:
    """Return the largest index that a majority has acknowledged, or NO_LIMIT if there are no voters."""
    count = len(voters)
    if count == 0:
        return NO_LIMIT
    indexes = sorted([acked.get(node_id, 0) for node_id in voters])
    # In ascending order, this index and those after it belong to exactly a majority of the voters.
    return indexes[count - (count // 2 + 1)]


def majority_vote(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally the `votes` received so far. An empty voter set wins, so that it never blocks the other half."""
    if not voters:
        return VoteResult.WON
    yes = missing = 0
    for node_id in voters:
        vote = votes.get(node_id)
        if vote is None:
            missing += 1
        elif vote:
            yes += 1
    quorum = len(voters) // 2 + 1
    if yes >= quorum:
        return VoteResult.WON
    if yes + missing >= quorum:
        # The members that have not answered could still make a majority.
        return VoteResult.PENDING
    return VoteResult.LOST


def joint_committed(incoming: Collection[int], outgoing: Collection[int], acked: Mapping[int, int]) -> int:
    """Return the largest index that a majority of each half has acknowledged (thesis, section 4.3)."""
    return min(majority_committed(incoming, acked), majority_committed(outgoing, acked))


def joint_vote(incoming: Collection[int], outgoing: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Tally a vote that must be won in both halves, and is therefore lost as soon as one half is."""
    first = majority_vote(incoming, votes)
    second = majority_vote(outgoing, votes)
    if first is second:
        return first
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return VoteResult.PENDING


@dataclass(slots=True)
class Configuration:
    """The members of a group. Learners receive the log, but count towards no quorum.

    `incoming` has the voters. `outgoing` has the former voters during a joint configuration, and is empty otherwise.
    Those of them in `learners_next` become learners when it ends. With `auto_leave` the leader proposes that end.
    """

    incoming: set[int] = field(default_factory=set)
    outgoing: set[int] = field(default_factory=set)
    learners: set[int] = field(default_factory=set)
    learners_next: set[int] = field(default_factory=set)
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def is_singleton(self) -> bool:
        return len(self.incoming) == 1 and not self.outgoing

    @property
    def voters(self) -> set[int]:
        return self.incoming | self.outgoing

    def vote_result(self, votes: Mapping[int, bool]) -> VoteResult:
        return joint_vote(self.incoming, self.outgoing, votes)

    def committed(self, acked: Mapping[int, int]) -> int:
        if self.outgoing:
            return joint_committed(self.incoming, self.outgoing, acked)
        return majority_committed(self.incoming, acked)

    def copy(self) -> Configuration:
        return Configuration(
            set(self.incoming), set(self.outgoing), set(self.learners), set(self.learners_next), self.auto_leave
        )

    def conf_state(self) -> ConfState:
        return ConfState(
            tuple(sorted(self.incoming)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )

    def __str__(self) -> str:
        text = f"voters={_ids(self.incoming)}"
        if self.outgoing:
            text += f"&&{_ids(self.outgoing)}"
        if self.learners:
            text += f" learners={_ids(self.learners)}"
        if self.learners_next:
            text += f" learners_next={_ids(self.learners_next)}"
        if self.auto_leave:
            text += " autoleave"
        return text


def _ids(nodes: Collection[int]) -> str:
    return "(" + " ".join(str(node_id) for node_id in sorted(nodes)) + ")"
