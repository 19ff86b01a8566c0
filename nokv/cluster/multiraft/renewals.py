"""Replaces the heartbeats of all busy groups with one message per pair of processes. Pure.

With many groups, most of them are written too rarely for appends to serve as heartbeats, and too often to go quiet. A
*renewal* lists (group, member, term) for the groups that its sender leads. The receiver restarts the election timeout
of each member that follows a leader in that term, and returns those items. Neither side produces a Ready.

A leader sends Raft's own heartbeats to a member whose item does not come back, for example because its process runs a
release without renewals. docs/internals/formats/raft_message.md has the layout.
"""

import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from nokv._ext.cluster.cycle import Group
from nokv.errors import Corruption

RENEWAL, RENEWED = b"\x04", b"\x05"
"""The first byte of a renewal and of its answer."""
ITEMS_MAX = 2048
"""Further items go into another renewal."""
_ITEM = struct.Struct("<3Q")


def renewals_of(leaders: Iterable[Group], process_of: Callable[[int, int], int | None]) -> Iterator[tuple[int, bytes]]:
    """Yield (process, renewal), except for processes whose members have all answered since the previous tick."""
    items: defaultdict[int, list[bytes]] = defaultdict(list)
    due: set[int] = set()
    for group in leaders:
        state = group.node.state
        for member_id, progress in state.progress.items():
            if member_id != state.id and (process := process_of(group.group_id, member_id)) is not None:
                items[process].append(_ITEM.pack(group.group_id, member_id, state.term))
                if progress.silent_ticks > 1:
                    due.add(process)
    for process in sorted(due):
        for first in range(0, len(items[process]), ITEMS_MAX):
            yield process, RENEWAL + b"".join(items[process][first : first + ITEMS_MAX])


def answer_renewal(renewal: bytes, groups: Mapping[int, Group]) -> bytes:
    """Tell the listed followers that their leaders are alive, and return the answer. Raises Corruption."""
    renewed = []
    for group_id, member_id, term in _items(renewal):
        group = groups.get(group_id)
        if group is not None and group.node.state.id == member_id and group.node.hear_leader(term):
            renewed.append(_ITEM.pack(group_id, member_id, term))
    return RENEWED + b"".join(renewed)


def take_renewed(answer: bytes, groups: Mapping[int, Group]) -> None:
    """Tell the leaders which members still follow them. Raises Corruption."""
    for group_id, member_id, term in _items(answer):
        group = groups.get(group_id)
        if group is not None:
            group.node.hear_member(member_id, term)


def _items(message: bytes) -> Iterator[tuple[int, ...]]:
    """Return the (group, member, term) items after the first byte. Raises Corruption."""
    count, stray_bytes = divmod(len(message) - 1, _ITEM.size)
    if stray_bytes or count > ITEMS_MAX:
        raise Corruption(f"renewal: {len(message)} bytes are not a list of at most {ITEMS_MAX} items")
    return _ITEM.iter_unpack(message[1:])
