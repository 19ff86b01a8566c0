"""Paces the elections of a process that hosts many groups. Pure.

When a process dies, all groups that it led time out together. On a slow machine their messages then take longer than an
election timeout, so the groups campaign again and add to the load, and none ever keeps a leader. Here only a few
elections are open at a time. The other groups are *parked*: they get no ticks, but still vote. A slot becomes free when
its election ends, so the pace follows the speed of the machines.

Repeated attempts have slots of their own, so that groups without a quorum do not delay the others.
"""

from collections import OrderedDict

from nokv._ext.cluster.cycle import Group
from nokv.cluster.raft.rawnode import RawNode
from nokv.cluster.raft.types import NodeRole

SLOTS = 32
"""Maximum number of open first attempts, and of open repeated attempts."""


class _Queue:
    def __init__(self) -> None:
        self.parked: OrderedDict[int, Group] = OrderedDict()
        self.open: list[tuple[Group, int]] = []  # each with the tick at which it loses its slot


class ElectionPacer:
    """Moves groups out of `ticking`, the host's awake groups by id, and back. `timeout_ticks` limits a slot."""

    def __init__(self, ticking: dict[int, Group], timeout_ticks: int) -> None:
        self._ticking = ticking
        self._timeout_ticks = timeout_ticks
        self._first = _Queue()
        self._repeated = _Queue()

    def __len__(self) -> int:
        """Return the number of parked groups."""
        return len(self._first.parked) + len(self._repeated.parked)

    def before_tick(self, now: int) -> None:
        """Park the groups that would campaign at this tick, and resume as many as there are free slots."""
        ticking = self._ticking
        if len(ticking) <= SLOTS and not len(self):
            return
        for group_id in [group_id for group_id, group in ticking.items() if group.node.election_is_due]:
            group = ticking.pop(group_id)
            queue = self._first if group.node.state.role is NodeRole.FOLLOWER else self._repeated
            queue.parked[group_id] = group
        for queue in (self._first, self._repeated):
            queue.open = [(group, end) for group, end in queue.open if now < end and _is_electing(group.node)]
            while queue.parked and len(queue.open) < SLOTS:
                group_id, group = queue.parked.popitem(last=False)
                ticking[group_id] = group
                if group.node.election_is_due:
                    queue.open.append((group, now + self._timeout_ticks))

    def resume(self, group_id: int) -> None:
        """Give the group its ticks back if it is parked, because it has a leader now, goes quiet or is removed."""
        for queue in (self._first, self._repeated):
            if (group := queue.parked.pop(group_id, None)) is not None:
                self._ticking[group_id] = group


def _is_electing(node: RawNode) -> bool:
    """Return True for a candidate, and for a leader that has not committed an entry of its term yet."""
    state = node.state
    if state.role is NodeRole.LEADER:
        return state.log.term_or_zero(state.log.committed) != state.term
    return state.role is not NodeRole.FOLLOWER
